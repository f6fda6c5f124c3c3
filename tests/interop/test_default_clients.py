"""Default installs of KafkaJS, kafka-python and FastStream, which have no zstd, read a site's backlog."""

import os
import subprocess

import pytest

from tests.cli.commands.stream_checks import Operator
from tests.interop.default_clients import install_clients
from tests.support.apache_kafka import ApacheKafka
from tests.support.commits import V0_3_0, parts_of
from tests.support.device import Device
from tests.support.gateway import Gateway
from tests.support.waiting import wait_until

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
def clients(tmp_path):
    return install_clients(tmp_path)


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
