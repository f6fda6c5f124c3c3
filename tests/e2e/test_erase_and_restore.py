"""Erased readings stay erased when a secured server and its database both go back to before the erase."""

import asyncio
import subprocess

import pytest
from paho.mqtt import publish

from tests.e2e.servers import TWO_STREAMS, lose
from tests.sinks.postgres_rig import tables_with
from tests.support.gateway import Gateway
from tests.support.homes import private_home
from tests.support.postgres import Postgres, query, row_count
from tests.support.server import PATIENCE_S
from tests.support.waiting import wait_until
from tidegate import Login
from tidegate_sinks.postgres.erasing.core_copy import read_copies
from tidegate_sinks.postgres.erasing.erasure import digest_of

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres"), pytest.mark.timeout(900)]


def test_erased_readings_return_neither_with_the_dump_nor_by_the_sites_resend(tmp_path):
    with Gateway(tmp_path) as gateway:
        gateway.install(TWO_STREAMS)
        postgres = gateway.enter_context(Postgres())
        dsn, server, plant = postgres.new_database(), gateway.server, gateway.machine("plant")

        def send(device, payload):
            port = plant.ports["devices"]
            publish.single(f"pumps/{device}", payload, 1, hostname="127.0.0.1", port=port, client_id=device)

        def wait_for_rows(*payloads):
            rows = "SELECT convert_from(payload, 'UTF8') FROM readings WHERE topic LIKE 'pumps/%' ORDER BY 1"
            wait_until(lambda: [row[0] for row in query(dsn, rows)] == [*payloads], PATIENCE_S, f"rows {payloads}")

        plant.must(*plant.edge_join(server.token("plant")))
        server.must("sink", "postgres", "install", f"--set=dsn={dsn}")
        server.must("acl", "remove", "sink-postgres", "--allow=read", "--stream=tidegate.erasures")  # as before 0.7.0
        send("probe", "91")
        wait_for_rows("91")
        server.must("server", "backup", tmp_path / "backups")
        dump = subprocess.check_output([postgres.programs / "pg_dump", dsn])
        send("probe", "92")
        send("tank", "1")
        wait_for_rows("1", "91", "92")
        config = f"--config={server.etc / 'sink-postgres.toml'}"
        erase = ("sink", "postgres", "erase", config, "--site=plant", "--all-time", "--yes")
        with_context, server.env = server.env, server.env | private_home(tmp_path / "without a context")
        assert "the erase is not finished" in server.run(*erase, "--device=probe").stderr
        server.env = with_context
        assert "warning" not in server.must(*erase, "--device=probe").stderr

        lose(server)
        query(dsn, "DROP SCHEMA public CASCADE; CREATE SCHEMA public")
        subprocess.check_output([postgres.programs / "psql", "-v", "ON_ERROR_STOP=1", dsn], input=dump)
        send("probe", "2")
        wait_for_rows("91")
        server.must("server", "restore", tmp_path / "backups")
        wait_for_rows("1", "2")

        wait_until(lambda: row_count(dsn, "readings_complete"), PATIENCE_S, "the site has a complete time")
        server.must(*erase)
        server.must("sink", "postgres", "reload", config)  # it also updates the complete times
        assert tables_with(dsn, "plant") == []
        send("probe", "3")
        wait_for_rows("3")
        wait_until(lambda: row_count(dsn, "readings_complete"), PATIENCE_S, "the site has a complete time again")


def test_a_customers_erase_lasts_and_shows_it_no_other_erase(tmp_path):
    with Gateway(tmp_path) as gateway:
        gateway.install(TWO_STREAMS)
        postgres, server, plant = gateway.enter_context(Postgres()), gateway.server, gateway.machine("plant")
        plant.must(*plant.edge_join(server.token("plant")))
        for device in ("probe", "tank"):
            publish.single(device, "1", 1, hostname="127.0.0.1", port=plant.ports["devices"], client_id=device)
        dsns = {"acme": postgres.new_database(), "staff": postgres.new_database()}

        def sink(name, *words):
            options = f"--client-properties={server.home}/{name}.properties", f"--dsn={dsns[name]}"
            return server.must("sink", "postgres", *words, *options)

        def copied(name):
            sink(name, "--stream=events", "--until-end")
            return [row[0] for row in query(dsns[name], "SELECT topic FROM readings WHERE topic = device ORDER BY 1")]

        server.must("reader", "add", "acme", "--stream=events")
        server.must("reader", "add", "staff", "--stream=events", "--all-sites")
        wait_until(lambda: copied("acme") == copied("staff") == ["probe", "tank"], PATIENCE_S, "both have the events")
        dump = subprocess.check_output([postgres.programs / "pg_dump", dsns["acme"]])
        erase = ("erase", "--site=plant", "--all-time", "--yes")
        sink("staff", *erase, "--device=tank")
        with_context, server.env = server.env, server.env | private_home(tmp_path / "customer")
        assert "may not record the erase" in sink("acme", *erase, "--device=probe").stderr
        server.env = with_context
        assert "warning" not in sink("acme", *erase, "--device=probe").stderr

        def erased_devices():
            login = Login.from_properties(server.home / "acme.properties")
            return {one.device for one in asyncio.run(read_copies(login.core, login)).values()}

        assert erased_devices() == {digest_of("probe")}
        for stream, devices in (("of-another-customer", set()), ("events", {digest_of("probe")})):
            server.must("reader", "remove", "acme")
            server.must("reader", "add", "acme", f"--stream={stream}")
            assert erased_devices() == devices
        assert "acme" not in server.run("status").stdout.replace("acme-", "")
        query(dsns["acme"], "DROP SCHEMA public CASCADE; CREATE SCHEMA public")
        subprocess.check_output([postgres.programs / "psql", "-v", "ON_ERROR_STOP=1", dsns["acme"]], input=dump)
        assert (copied("acme"), copied("staff")) == (["tank"], ["probe"])
