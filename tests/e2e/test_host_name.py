"""A gateway with real services moves to another address, and the old one goes away."""

import pytest
from paho.mqtt import publish

from tests.e2e.servers import lose
from tests.support.commits import V0_6_0
from tests.support.server import PATIENCE_S, Machine
from tests.support.waiting import wait_until
from tidegate_admin.trust.ca.authority import read_certificates
from tidegate_runtime.enrolment.signing import Statement

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

OLD, NEW = "127.0.0.2", "127.0.0.3"


def listening_at(server, address, *options, host=OLD):
    return [word.replace("127.0.0.1", address) for word in server.server_install(*options, host=host)]


def delivers(plant, server, number):
    """The new reader gets the event with this number, after the site's first event and the earlier ones."""
    publish.single("pump", f"event {number}", qos=1, hostname="127.0.0.1", port=plant.ports["devices"])
    options = ("--client-properties=dashboards.properties", "--from=earliest", f"--count={number + 1}")
    return f"event {number}" in server.must("tail", "events", *options).stdout


@pytest.mark.parametrize("release", [None, pytest.param(V0_6_0, marks=pytest.mark.long)], ids=["current", "0.6.0"])
def test_a_site_follows_to_a_new_name_through_a_restore_and_a_ca_rotation(tmp_path, release):
    with Machine(tmp_path / "server") as server, Machine(tmp_path / "plant-1") as plant:
        backups, edge = tmp_path / "backups", plant.root / "var/lib/tidegate/edge"
        plant.env |= {"PYTHONPATH": release.python_path()} if release else {}
        server.must(*listening_at(server, "0.0.0.0"))
        plant.must(*plant.edge_join(server.token("plant-1")))
        server.must(
            "sink", "parquet", "install", f"--set=to={tmp_path / 'archive'}", "--set=metrics_listen=127.0.0.1:0"
        )
        server.must("server", "backup", backups)
        server.must("pki", "rotate")

        uplink = f"mqtts://{NEW}:{server.ports['uplink']}"
        told = server.must("server", "install", "--host", NEW, "--host", OLD).stderr
        assert (f'uplink = "{uplink}"' in told, "warning" in told) == (True, False), told
        assert Statement.unverified(server.token("plant-2")).uplink == uplink
        server.must("reader", "add", "dashboards", "--stream", "events")
        assert f"bootstrap.servers={NEW}:" in (server.etc / "sink-parquet.properties").read_text()
        wait_until(lambda: NEW in (edge / "bridges.json").read_text(), PATIENCE_S, "the new name")

        server.must(*listening_at(server, NEW))  # nothing listens at the old address from now on
        lose(server)
        assert f"{NEW} is restored" in server.must("server", "restore", backups, "--wait=0").stderr
        assert delivers(plant, server, 1)

        if release:  # the trial takes a minute
            (server.home / "fleet.toml").write_text(f'[all]\nuplink = "{uplink}"\n')
            assert "applied" in server.must("config", "apply", "fleet.toml", "--site", "plant-1").stdout
        server.must("pki", "rotate", "--retire", "--yes")
        assert read_certificates(server.etc / "tls/bridge-1.crt")[0].hosts == (OLD, NEW)
        renewals = (log := plant.root / "tidegate-edge.log").read_text().count("certificate_renewed")
        server.must("pki", "rotate")
        wait_until(lambda: log.read_text().count("certificate_renewed") > renewals, PATIENCE_S, "a renewal")
        assert delivers(plant, server, 2)

        server.must("server", "backup", backups, "--keep=1")
        assert [one.name.rpartition("-")[0] for one in backups.glob("*Z")] == [OLD]


def test_another_gateways_name_is_refused_and_a_failed_start_is_undone(tmp_path, monkeypatch):
    with Machine(tmp_path / "server") as server, Machine(tmp_path / "other") as other:
        other.ports = server.ports
        server.must(*listening_at(server, "127.0.0.1", host="127.0.0.1"))
        other.must(*listening_at(other, NEW, host=NEW))

        def files():
            return {name: one for name, one in server.installed().items() if name.startswith("etc") or ".crt" in name}

        before = files()
        assert "does not arrive at this server" in server.run("server", "install", "--host", NEW).stderr
        other.kill()
        monkeypatch.setattr("tidegate_admin.install.server.install._READY_TIMEOUT_S", 2.0)
        (blocked := tmp_path / "file").touch()
        done = server.run("server", "install", "--host=localhost", f"--set=bridge.ready_file={blocked / 'ready'}")
        assert "the installation was undone" in done.stderr
        assert files() == before
        server.must("site", "sync")
