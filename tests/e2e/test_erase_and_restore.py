"""Erased readings stay erased when a secured server and its database both go back to before the erase."""

import subprocess

import pytest
from paho.mqtt import publish

from tests.e2e.servers import TWO_STREAMS, lose
from tests.sinks.postgres_rig import tables_with
from tests.support.gateway import Gateway
from tests.support.postgres import Postgres, query, row_count
from tests.support.server import PATIENCE_S
from tests.support.waiting import wait_until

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
