"""A server is lost and restored from its backup, with real services."""

import json
import re

import psycopg
import pytest
from paho.mqtt import publish

from tests.e2e.servers import TWO_STREAMS, add_server, health, lose
from tests.support.gateway import Gateway
from tests.support.markdown import manual
from tests.support.postgres import Postgres
from tests.support.server import PATIENCE_S, systemctl
from tests.support.waiting import wait_until
from tidegate_admin.fleet.sites.registry import SiteRegistry

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

NAMED_SINK = "tidegate-sink-postgres_archive"


def send(plant, *payloads):
    messages = [("pumps/1", payload, 1, False) for payload in payloads]
    publish.multiple(messages, hostname="127.0.0.1", port=plant.ports["devices"])


@pytest.mark.peer("postgres")
def test_after_a_restore_sites_readers_and_sinks_carry_on_and_revoked_sites_stay_out(tmp_path):
    with Gateway(tmp_path) as gateway:
        gateway.install(TWO_STREAMS)
        dsn = gateway.enter_context(Postgres()).new_database()
        server, (plant, stolen, late) = gateway.server, map(gateway.machine, ("plant", "stolen", "late"))
        database = gateway.enter_context(psycopg.connect(dsn, autocommit=True))

        def wait_for_rows(*payloads):
            def rows(table):
                found = database.execute(f"SELECT payload FROM {table} WHERE topic = 'pumps/1'").fetchall()
                return sorted(payload.decode() for (payload,) in found)

            wait_until(
                lambda: rows("readings") == rows("archive") == sorted(payloads),
                PATIENCE_S,
                "both tables have each reading once",
            )

        plant.must(*plant.edge_join(server.token("plant")))
        stolen.must(*stolen.edge_join(server.token("stolen")))
        server.must("reader", "add", "dashboards", "--stream", "events")
        server.must("sink", "postgres", "install", f"--set=dsn={dsn}")
        server.must("sink", "postgres", "install", "--name=archive", f"--set=dsn={dsn}", "--set=table=archive")
        assert "none yet" in server.must("status").stdout
        send(plant, "before")
        wait_for_rows("before")
        server.follow(manual("operate/backup", "1. Back up every night"))

        server.must("site", "revoke", "stolen")
        server.must("reader", "remove", "dashboards")
        server.must("reader", "add", "auditor", "--stream", "events")
        late.must(*late.edge_join(server.token("late")))
        send(plant, "lost 1", "lost 2")
        wait_for_rows("before", "lost 1", "lost 2")
        lose(server)
        waiting = [f"waited {number}" for number in range(5)]
        send(plant, *waiting)
        send(stolen, "forged")
        page = manual("operate/backup", "3. Restore a server")
        server.follow(page.replace("bridge, sink-postgres", "bridge, sink-postgres, sink-postgres_archive"))

        resend = json.loads(server.must("status", "--json").stdout)["resend"]
        assert (resend["sites_checked"], resend["returned"], resend["sites_unknown"]) == (2, 3, ["stolen"])
        assert (resend["sites_not_heard"], resend["nothing_missing"]) == ([], False)
        assert server.services() == ["tidegate-bridge", "tidegate-core", "tidegate-sink-postgres", NAMED_SINK]
        assert (server.root / "etc/systemd/system/tidegate-backup.timer").exists()
        send(late, "late")
        wait_for_rows("before", "lost 1", "lost 2", *waiting, "late")
        assert json.loads(server.must("site", "list", "--json").stdout)["stolen"] == "revoked"
        read = server.must("tail", "events", "--client-properties=auditor.properties", "--from=earliest", "--count=12")
        payloads = re.findall(r"(?m)pumps/1 (.*)$", read.stdout)  # the other three events are the sites' joins
        payloads.remove("late")  # another site's
        assert payloads == ["before", "lost 1", "lost 2", *waiting]
        assert "dashboards" not in server.must("reader", "list").stdout
        assert f"{NAMED_SINK}.service " in server.run("doctor", "sink-postgres", "--name=archive").stdout
        systemctl(server, "stop", "sink-postgres_archive")
        remedy = f"`journalctl -u {NAMED_SINK}`"
        wait_until(lambda: remedy in server.run("status").stdout, PATIENCE_S, "status names the stopped service")
        server.must("sink", "postgres", "uninstall", "--name=archive")
        assert remedy not in server.run("status").stdout
        server.must("sink", "postgres", "install", "--name=archive")
        server.must("server", "uninstall")
        assert server.services() == []


@pytest.mark.long
def test_a_site_that_has_seen_a_lost_revocation_closes_the_bridge_until_the_operator_syncs(tmp_path):
    with Gateway(tmp_path) as gateway:
        gateway.install(TWO_STREAMS)
        server, plant = gateway.server, gateway.machine("plant")
        plant.must(*plant.edge_join(server.token("plant")))
        server.token("stolen")
        server.must("server", "backup", tmp_path / "usb")
        (tmp_path / "usb").rename(tmp_path / "unplugged")
        assert "make a new backup now" in server.must("site", "revoke", "stolen").stderr
        version = json.loads(gateway.pki.joinpath("site-list.jsonl").read_text().splitlines()[-1])["statement"]
        plant.must("edge", "install")  # an edge asks at its start, and then daily

        def has_seen():
            return any(content == version.encode() for content in plant.installed().values())

        wait_until(has_seen, PATIENCE_S, "the edge has the new version of the site list")
        lose(server)
        server.must("server", "restore", tmp_path / "unplugged")
        plant.must("edge", "install")
        wait_until(lambda: SiteRegistry(gateway.pki).compare().closed_because, PATIENCE_S, "the bridge closes")
        server.must("site", "revoke", "stolen")
        assert not SiteRegistry(gateway.pki).compare().closed_because


@pytest.mark.long
def test_the_first_server_rejoins_nodes_that_were_added_after_its_backup(tmp_path):
    with Gateway(tmp_path) as gateway:
        gateway.install(TWO_STREAMS)
        server, bridge, second, third = gateway.server, *map(gateway.machine, ("bridge-2", "core-2", "core-3"))
        server.must("server", "backup", tmp_path / "backups")
        add_server(gateway, bridge, "bridge")
        for node in (second, third):
            add_server(gateway, node, "node")
        server.must("stream", "create", "later")
        known = bridge.root / "var/lib/tidegate/bridge/core-nodes.json"
        wait_until(lambda: len(json.loads(known.read_text())["addresses"]) == 3, PATIENCE_S, "the bridge knows all")
        lose(server)
        for machine in (second, bridge):
            wait_until(lambda one=machine: "2 of 3 up" in one.run("status").stdout, PATIENCE_S, "status works there")

        assert "no event is missing" in server.must("server", "restore", tmp_path / "backups").stderr
        wait_until(lambda: health(gateway.server)["problems"] == [], PATIENCE_S, "the cluster is healthy")
        assert [one["votes"] for one in health(gateway.server)["nodes"]] == [True, True, True]
        assert "later" in server.must("stream", "list").stdout
