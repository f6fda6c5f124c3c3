"""A server with real services runs several bridges, and a site delivers through a further one."""

import asyncio
import json
import os
import re
import signal
import socket
import tarfile

import pytest
from paho.mqtt import publish

from tests.e2e.servers import lose
from tests.support.ports import free_ports
from tests.support.server import PATIENCE_S, Machine, systemctl
from tests.support.waiting import until, wait_until
from tidegate_admin.install.bridges.files import BridgeFiles
from tidegate_admin.install.bridges.plan import further_bridges
from tidegate_admin.install.bridges.process import BridgeProcess
from tidegate_admin.observe.doctor.ports import find_holders
from tidegate_bridge.settings import BridgeSettings
from tidegate_runtime.tasks import cancel_and_wait

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


def wait_for_bridges(server, *names):
    """The gateway knows exactly these bridges, and all are online."""

    def states():
        rows = map(json.loads, server.must("version", "--all", "--json").stdout.splitlines())
        return {row["name"]: row["state"] for row in rows if row["part"] == "bridge"}

    wait_until(states, PATIENCE_S, str(names), every_s=1, holds=dict.fromkeys(names, "online").__eq__)


def findings(server):
    return server.must("status", "--all").stdout


def pid_at(port):
    return next((int(holder.split()[0]) for holder in find_holders(port)), None)


def metrics_port():
    """Return a free port for the first of three bridges, whose metrics ports derive from it."""
    ports = set(free_ports(300))
    return next(port for port in ports if {port + 100, port + 200} <= ports)


def delivers(plant, server, number):
    publish.single("pump", f"event {number}", qos=1, hostname="127.0.0.1", port=plant.ports["devices"])
    return f"event {number}" in server.must("tail", "events", "--from=earliest", f"--count={number + 1}").stdout


def test_a_further_bridge_serves_a_site_through_a_crash_a_ca_rotation_and_a_restore(tmp_path):
    with Machine(tmp_path / "server") as server, Machine(tmp_path / "plant-1") as plant:
        (second, third), backups = free_ports(2), tmp_path / "backups"
        metrics = f"--set=bridge.metrics_listen=127.0.0.1:{metrics_port()}"
        server.must(*server.server_install(f"--set=bridge.further_ports={second},{third}", metrics))
        wait_for_bridges(server, "bridge-1", "bridge-1.2", "bridge-1.3")
        found = " ".join(server.must("doctor", "bridge").stdout.split())
        assert ("running bridge-1.3: is ready" in found, "taken by" in found) == (True, False), found

        plant.must(*plant.edge_join(server.token("plant-1")))
        plant.must("edge", "install", f"--set=uplink=mqtts://localhost:{second}")
        assert delivers(plant, server, 1)

        first_pid, crashed = pid_at(server.ports["uplink"]), pid_at(third)
        os.kill(crashed, signal.SIGSTOP)  # A killed bridge could be back before a slow doctor asks it.
        assert "running bridge-1.3: it does not answer" in " ".join(server.run("doctor", "bridge").stdout.split())
        os.kill(crashed, signal.SIGKILL)
        wait_until(lambda: pid_at(third) not in (None, crashed), PATIENCE_S, "the bridge is started again")
        assert pid_at(server.ports["uplink"]) == first_pid

        server.must("server", "install", "--set=bridge.spread_sites=false")  # so the site stays at the second
        server.must("server", "backup", backups)
        with tarfile.open(next(backups.glob("*Z/files.tar"))) as files:
            assert not [name for name in files.getnames() if "/further-bridge-" in name]
        server.must("pki", "rotate")
        server.must("pki", "rotate", "--retire", "--yes")
        assert delivers(plant, server, 2)

        server.must("server", "install", "--bridges=2")
        wait_for_bridges(server, "bridge-1", "bridge-1.2")
        known = plant.root / "var/lib/tidegate/edge/bridges.json"
        wait_until(lambda: f":{third}" not in known.read_text(), PATIENCE_S, "the edge forgets the third bridge")

        lose(server)
        server.must("server", "restore", backups, "--wait=0")
        wait_for_bridges(server, "bridge-1", "bridge-1.2")  # the backup's core has a report of the third
        log = server.root / "tidegate-bridge.log"
        before = len(log.read_text())
        systemctl(plant, "restart", "edge")
        assert delivers(plant, server, 3)
        assert re.search(r'plant-1.*"bridge_id": "bridge-1.2"', log.read_text()[before:])

        server.must("server", "install", "--host=127.0.0.1")
        wait_until(lambda: f"127.0.0.1:{second}" in known.read_text(), PATIENCE_S, "the edge learns the new name")

        server.must("server", "install", "--bridges=1")
        wait_for_bridges(server, "bridge-1")
        assert delivers(plant, server, 4)
        assert (pid_at(second), list(server.root.glob("var/lib/tidegate/*/further-bridge-*"))) == (None, [])


def test_an_added_server_leaves_with_its_further_bridges(tmp_path):
    with Machine(tmp_path / "server") as server, Machine(tmp_path / "added") as added:
        server.must(*server.server_install())
        token = server.must("server", "add", "bridge", "--host=localhost").stdout.split()[-1]
        ports = {"listen": added.ports["uplink"], "join_listen": added.ports["join"], "metrics_listen": 0}
        options = [f"--set={name}=127.0.0.1:{port}" for name, port in ports.items()]
        added.must("server", "join", token, *options, f"--set=further_ports={added.ports['devices']}")
        wait_for_bridges(server, "bridge-1", "bridge-2", "bridge-2.2")
        os.kill(pid_at(added.ports["devices"]), signal.SIGSTOP)
        added.kill()
        wait_until(lambda: not pid_at(added.ports["devices"]), PATIENCE_S, "the further bridge exits with the first")

        with socket.create_server(("127.0.0.1", added.ports["devices"])):
            systemctl(added, "start", "bridge")
            status = added.root / "tidegate-bridge.status"
            reason = f"waiting: bridge-2.2 has exited: listen = 127.0.0.1:{added.ports['devices']}"
            wait_until(status.read_text, PATIENCE_S, "the reason", holds=lambda text: text.startswith(reason))
            finding = f"Bridge bridge-2: its further bridge {reason.removeprefix('waiting: ')}"
            wait_until(lambda: finding in findings(server), PATIENCE_S, "status has the reason", every_s=1)
        wait_until(lambda: "has passed" in status.read_text(), PATIENCE_S, "the service works")
        wait_until(lambda: "further bridge" not in findings(server), PATIENCE_S, "the finding is gone", every_s=1)

        server.must("server", "remove", "bridge-2")
        wait_for_bridges(server, "bridge-1")


async def test_a_further_bridge_that_hangs_is_killed_and_started_again(tmp_path, monkeypatch):
    nobody, port = free_ports(2)
    first = BridgeSettings(bridge_id="gw", listen="127.0.0.1:0", core=[f"127.0.0.1:{nobody}"], further_ports=[port])
    process = BridgeProcess(*further_bridges(dict(first)), BridgeFiles(first, tmp_path, port))
    running = asyncio.create_task(process.run())
    try:
        hung = await until(lambda: pid_at(port), "the bridge listens", PATIENCE_S, every_s=0.5)
        os.kill(hung, signal.SIGSTOP)
        monkeypatch.setattr("tidegate_admin.install.bridges.process.WATCHDOG_S", 0.4)
        await until(lambda: "gw.2 has exited: it hung" in process.obstacle, "the bridge is killed", PATIENCE_S)
        monkeypatch.undo()
        await until(lambda: pid_at(port) not in (None, hung), "the bridge listens again", PATIENCE_S, every_s=0.5)
    finally:
        await cancel_and_wait([running])
    assert pid_at(port) is None
