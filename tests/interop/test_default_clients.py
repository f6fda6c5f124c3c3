"""Default installs of KafkaJS, kafka-python and FastStream, which have no zstd, read a site's backlog."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cli.commands.stream_checks import Operator
from tests.support.apache_kafka import ApacheKafka
from tests.support.commits import V0_3_0, parts_of
from tests.support.device import Device
from tests.support.gateway import Gateway
from tests.support.peers import require_peer
from tests.support.waiting import wait_until

KAFKAJS = "kafkajs@2.2.4"
PACKAGES = ("kafka-python==3.0.13", "faststream[kafka]==0.7.8", "aiokafka==0.14.0", "fast-depends==3.0.11")
PACKAGES += ("anyio==4.16.0", "pydantic==2.14.4")
PROGRAMS = Path(__file__).parent / "default_clients"
STREAMS = ("events", "frames", "tidegate.latest.events", "tidegate.losses")
EDGE_CONFIG = """
streams = [
  { name = "frames", topics = ["frames"] },
  { name = "dense", topics = ["dense"] },
  { name = "brief", topics = ["brief"], age_s_max = 1 },
  { name = "events", topics = ["#"], latest = true },
]
"""

pytestmark = [pytest.mark.slow, pytest.mark.peer("npm"), pytest.mark.timeout(600)]


@pytest.fixture
def clients(tmp_path, monkeypatch):
    """The command of each client."""
    uv, python = [sys.executable, "-m", "uv"], tmp_path / "venv/bin/python"
    monkeypatch.setenv("NODE_PATH", str(tmp_path / "node_modules"))
    # FastStream needs another version of aiokafka than CI's constraints allow.
    env = {name: value for name, value in os.environ.items() if name != "UV_CONSTRAINT"}
    for command in (
        [require_peer("npm"), "install", "--ignore-scripts", "--no-audit", "--fetch-retries=5", "--prefix=.", KAFKAJS],
        [*uv, "venv", "--python", sys.executable, "venv"],
        [*uv, "pip", "install", "--python", python, *PACKAGES],
    ):
        done = subprocess.run(command, capture_output=True, text=True, check=False, cwd=tmp_path, env=env)
        if done.returncode:
            pytest.skip(f"the clients can't be installed: {done.stderr[-500:]}")
    assert not [one for one in tmp_path.glob("venv/lib/*/site-packages/*") if one.name.startswith(("zst", "cramjam"))]
    return {
        "KafkaJS": [require_peer("node"), PROGRAMS / "with_kafkajs.js"],
        "kafka-python": [python, "-I", PROGRAMS / "with_kafka_python.py"],
        "FastStream": [python, "-I", PROGRAMS / "with_faststream.py"],
    }


def read(command, gateway, count, *streams):
    arguments = [*command, gateway.address("core"), str(count), *streams]
    return subprocess.run(arguments, capture_output=True, text=True, check=False, timeout=120)


def new_readings(count):
    return [b'{"celsius": -18, "id": "%s"}' % os.urandom(40).hex().encode() for _ in range(count)]


def check_backlog_is_read(clients, gateway):
    """The edge is running, and the bridge is not."""
    readings = new_readings(3000)
    Operator(gateway.address("core")).run("stream create dense --set compression.type=zstd")
    with Device(gateway.ports["edge"], "freezer-1") as device:
        device.connect()
        device.publish_acknowledged(readings[:20], topic="brief")
        for start in range(0, len(readings), 100):
            device.publish_acknowledged(readings[start : start + 100], topic=f"freezers/{start}")
        device.publish_acknowledged([b"x" * 500_000], topic="frames")
        device.publish_acknowledged(readings[:20], topic="dense")
    gateway.part("edge").wait_for_log("expired", 60)
    gateway.start("bridge")

    def has_copies():
        """The edge copies only events that wait, and the first batches may take the whole backlog."""
        if gateway.site.backlog() < 12_000:
            with Device(gateway.ports["edge"], "freezer-1") as device:
                device.connect()
                for _ in range(30):
                    readings.extend(new_readings(100))
                    device.publish_acknowledged(readings[-100:], topic="freezers/0")
        return gateway.read("tidegate.latest.events")

    wait_until(has_copies, 120, "copies have arrived")
    gateway.site.wait_drained()
    wait_until(lambda: all(map(gateway.read, STREAMS)), 60, "a loss record has arrived")
    gateway.stop("edge")
    gateway.stop("bridge")
    assert [event.payload for event in gateway.read("events")] == readings
    lines = sorted(f"{stream} {event.payload.decode()}" for stream in STREAMS for event in gateway.read(stream))
    for name, command in clients.items():
        done = read(command, gateway, len(lines), *STREAMS)
        assert done.returncode == 0, f"{name}: {done.stderr}"
        assert sorted(done.stdout.splitlines()) == lines, name
    assert "ZSTD compression not implemented" in read(clients["KafkaJS"], gateway, 20, "dense").stderr


@pytest.fixture
def gateway(tmp_path):
    (config := tmp_path / "edge.toml").write_text(EDGE_CONFIG)
    options = {"edge": ["--config", str(config)], "core": ["--group-initial-delay-ms", "0"]}
    with Gateway(tmp_path, options=options) as gateway:
        # On a fast link, the backlog would arrive before the edge has any reason to send copies.
        gateway.site.add_relay(up_bytes_per_s=50_000)
        yield gateway


def test_they_read_the_backlog_on_a_new_gateway(clients, gateway):
    gateway.start("core", "edge")
    check_backlog_is_read(clients, gateway)


@pytest.mark.long
def test_they_read_the_backlog_of_an_edge_of_0_3_0_from_apache_kafka(clients, gateway, tmp_path_factory):
    with parts_of(V0_3_0.python_path()):
        gateway.start("edge")
    with ApacheKafka(tmp_path_factory.mktemp("cluster")) as kafka:
        gateway.ports["core"] = kafka.address.port
        check_backlog_is_read(clients, gateway)
