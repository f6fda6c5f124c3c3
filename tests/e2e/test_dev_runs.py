"""Tests `tidegate dev` from start to stop: ports, persistent data, error reports and clean-up."""

import json
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.e2e.dev_environment import Dev
from tests.support.processes import accepts_connections
from tests.support.waiting import wait_until
from tidegate_devtools.dev.data_dir import DataDir, EdgeLog
from tidegate_devtools.dev.options import USUAL, is_free
from tidegate_devtools.dev.state import DevState
from tidegate_devtools.local.processes import identify

pytestmark = pytest.mark.slow


@pytest.mark.long
def test_json_prints_the_endpoints_alone_and_everything_else_on_stderr(tmp_path: Path) -> None:
    with Dev(tmp_path) as dev:
        command = [sys.executable, "-m", "tidegate", "dev", "--json", "--no-devices"]
        with subprocess.Popen(
            command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=dev.environment
        ) as process:
            try:
                assert process.stdout is not None
                fields = json.loads(process.stdout.readline())
                assert fields["mqtt"].endswith(dev.environment["TIDEGATE_DEV_MQTT_PORT"])
                assert fields["stream"] == "events"
                assert [part["name"] for part in dev.status()["parts"]] == [
                    "core-1",
                    "core-2",
                    "core-3",
                    "bridge",
                    "dev-edge",
                    "dev-edge-2",
                    "alarms",
                ]
                result = dev.command("cut-uplink", "1")
                assert result.returncode == 0
                assert "Nothing was published meanwhile" in result.stdout
                stopped = dev.command("stop")
                assert stopped.returncode == 0
                stdout, stderr = process.communicate(timeout=40)
            finally:
                process.kill()
        assert process.returncode == 0
        assert stdout == ""
        assert "everything is stopped" in stderr


def test_data_and_ports_survive_kill_nine_and_a_clean_end_and_nothing_is_left_behind(tmp_path: Path) -> None:
    with Dev(tmp_path) as dev:
        dev.start_and_wait()
        first = dev.status()
        log = EdgeLog(Path(first["edge_log"]))
        wait_until(lambda: log.read().last_sequence >= 100, 60, "a hundred events are stored")
        stored = log.read().last_sequence
        dev.kill()
        wait_until(lambda: dev.pids() == [], 20, "the parts die with it")
        assert dev.command("status").returncode == 3

        for name in [name for name in dev.environment if name.endswith(("_PORT", "_PORTS"))]:
            del dev.environment[name]
        dev.start_and_wait("--devices", "10")
        assert "resumed" in dev.output()
        second = dev.status()
        assert {key: second[key] for key in ("kafka", "mqtt", "uplink")} == {
            key: first[key] for key in ("kafka", "mqtt", "uplink")
        }
        wait_until(lambda: log.read().committed >= stored, 60, "everything is with the core")
        assert_all_can_be_read(second["kafka"], stored)
        assert dev.interrupt() == 0
        assert "everything is stopped" in dev.output()
        assert dev.pids() == []
        assert not (dev.data_dir / "control.sock").exists()
        for address in [*first["kafka"].split(","), first["mqtt"], first["uplink"]]:
            assert not accepts_connections(int(address.rpartition(":")[2]))
        assert dev.command("stop").returncode == 0, "there is nothing to stop, and that is fine"


def assert_all_can_be_read(core: str, through: int) -> None:
    """A fresh consumer gets every event up to this number of the edge's, and none twice."""
    program = (
        "import asyncio\nfrom tidegate import Consumer\n"
        "async def main():\n"
        f"    async with Consumer('events', core={core!r}, until_end=True) as consumer:\n"
        "        numbers = [event.sequence async for event in consumer if event.edge == 'dev-edge']\n"
        f"    missing = set(range(1, {through} + 1)) - set(numbers)\n"
        "    assert not missing, f'missing: {sorted(missing)}'\n"
        "    assert len(set(numbers)) == len(numbers), 'doubles'\n"
        "asyncio.run(main())\n"
    )
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False, timeout=60)
    assert result.returncode == 0, result.stderr


def test_ports_that_are_taken_are_moved_and_those_asked_for_are_refused(tmp_path: Path) -> None:
    with Dev(tmp_path, chooses_ports=False) as dev, socket.socket() as taken:
        if is_free(USUAL.kafka[1]):
            taken.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            taken.bind(("127.0.0.1", USUAL.kafka[1]))
            taken.listen()
        dev.start_and_wait("--no-devices")
        assert f"port {USUAL.kafka[1]} is taken by another program: core-2 is at" in dev.output()
        fields = dev.status()
        assert str(USUAL.kafka[1]) not in fields["kafka"]
        port = fields["mqtt"].rpartition(":")[2]
        with Dev(tmp_path / "other", chooses_ports=False) as other:
            other.directory.mkdir()
            result = other.command("--mqtt-port", port)
            assert result.returncode == 2
            assert f"port {port} of 127.0.0.1 is taken" in result.stderr
            assert f"ss -ltnp sport = :{port}" in result.stderr
        assert dev.command("stop").returncode == 0


@pytest.mark.long
def test_reset_asks_and_then_begins_with_nothing(tmp_path: Path) -> None:
    with Dev(tmp_path) as dev:
        dev.start_and_wait()
        log = EdgeLog(Path(dev.status()["edge_log"]))
        wait_until(lambda: log.read().last_sequence >= 20, 30, "events are stored")
        assert dev.interrupt() == 0
        refused = dev.command("--reset")
        assert refused.returncode == 2
        assert "--yes" in refused.stderr
        assert log.read().last_sequence >= 20
        dev.start_and_wait("--reset", "--yes", "--no-devices")
        assert "new; kept" in dev.output()
        assert EdgeLog(Path(dev.status()["edge_log"])).read().last_sequence == 0
        assert dev.interrupt() == 0


def test_a_part_that_does_not_come_up_is_shown_with_its_log_and_everything_ends(tmp_path: Path) -> None:
    with Dev(tmp_path) as dev:
        dev.environment["TIDEGATE_BRIDGE_WINDOW_BATCHES_MAX"] = "0"
        result = dev.command()
        assert result.returncode == 3
        assert "bridge exited before it was ready" in result.stderr
        assert "TIDEGATE_BRIDGE_WINDOW_BATCHES_MAX" in result.stderr, "the end of the bridge's log"
        assert dev.pids() == []


@pytest.mark.long
def test_data_goes_on_where_another_program_took_a_nodes_port_meanwhile(tmp_path: Path) -> None:
    with Dev(tmp_path) as dev, socket.socket() as taken:
        dev.start_and_wait()
        first = dev.status()
        log = EdgeLog(Path(first["edge_log"]))
        wait_until(lambda: log.read().last_sequence >= 40, 60, "events are stored")
        assert dev.interrupt() == 0
        stored = log.read().last_sequence
        port = int(first["kafka"].split(",")[0].rpartition(":")[2])
        taken.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        taken.bind(("127.0.0.1", port))
        taken.listen()
        del dev.environment["TIDEGATE_DEV_KAFKA_PORTS"]
        dev.start_and_wait()
        assert f"port {port} is taken by another program: core-1 is at" in dev.output()
        wait_until(lambda: log.read().committed > stored, 60, "events flow again, into the core")
        assert_all_can_be_read(dev.status()["kafka"], stored + 1)
        assert dev.interrupt() == 0


def test_processes_that_an_earlier_run_left_behind_are_ended_first(tmp_path: Path) -> None:
    with Dev(tmp_path) as dev, subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)"]) as left:
        try:
            directory = DataDir(dev.data_dir)
            directory.lock()
            identity = identify(left.pid)
            assert identity is not None
            directory.save(DevState(ports=USUAL, parts={"core-1": identity}))
            directory.release()
            dev.start_and_wait("--no-devices")
            assert f"that the last run left behind ({left.pid})" in dev.output()
            assert left.wait(10) < 0
            assert dev.interrupt() == 0
        finally:
            left.kill()
