"""Measures the uplink's traffic on a metered link, compared with a mosquitto bridge, and its use of a slow link.

Bytes are those of both directions through a relay, and 52 of TCP/IP for each piece that it passes on. The scenarios
mostly wait, so they run in parallel.
"""

import random
import shutil
import statistics
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

from tests.support.device import Device
from tests.support.ports import free_port
from tests.support.processes import TidegatePart, mosquitto_broker
from tests.support.relay import Relay
from tests.support.waiting import wait_until

from bench.generator import Load, generate_elsewhere
from bench.parts import EAGER, BenchGateway, StreamEnd, bench_gateway
from bench.report import Measurement
from tidegate_devtools.local import topology
from tidegate_runtime.address import Address

DAY_S = 86_400
SEGMENT_BYTES = 52
SETTLE_S = 8
"""The time that an edge needs to send its start-up reports."""
SLOW_BYTES_PER_S = 1_000
ALARM_LINK_BYTES_PER_S = 5_000
BACKLOG_EVENTS = 1_000_000
ALARMS = 20


def run(directory: Path) -> list[Measurement]:
    with bench_gateway(directory) as gateway, ThreadPoolExecutor(5) as threads:
        gateway.start("core")
        gateway.start("bridge")
        scenes = [threads.submit(scene, gateway) for scene in (_usual, _mosquitto, _gathered, _slow, _alarms)]
        return [row for scene in scenes for row in scene.result()]


@contextmanager
def edge_behind_relay(gateway: BenchGateway, name: str, *options: str) -> Iterator[tuple[int, Relay]]:
    port = free_port()
    with Relay(Address.parse(gateway.bridge).port) as relay:
        arguments = topology.edge(name, f"127.0.0.1:{port}", f"127.0.0.1:{relay.port}", gateway.directory / name)
        arguments += ["--default-stream", name, *options]
        with TidegatePart(arguments, gateway.directory, name=name) as part:
            part.wait_ready()
            yield port, relay


@contextmanager
def mosquitto_behind_relay(program: str, directory: Path) -> Iterator[tuple[int, Relay]]:
    near, far = directory / "near", directory / "far"
    near.mkdir(parents=True)
    far.mkdir()
    with mosquitto_broker(program, far) as far_port, Relay(far_port) as relay:
        config = f"max_queued_messages 0\nconnection up\naddress 127.0.0.1:{relay.port}\ntopic sensors/# out 1"
        with mosquitto_broker(program, near, extra_config=config) as port:
            yield port, relay


def small_reading() -> bytes:
    """A reading of 30 bytes."""
    return f'{{"value":{random.uniform(10, 30):.2f},"unit":"deg C"}}'.encode()


def publish_reading(port: int, device: int) -> None:
    with Device(port, f"sensor-{device:04}") as sensor:
        sensor.connect()
        sensor.publish_acknowledged([small_reading()], topic=f"sensors/{device}")


def carried(relay: Relay) -> int:
    return relay.bytes_up + relay.bytes_down + SEGMENT_BYTES * relay.chunks


def _idle(who: str, port: int, relay: Relay, keepalive_s: int) -> list[Measurement]:
    for device in range(200):
        publish_reading(port, device)
    time.sleep(SETTLE_S)
    before = carried(relay)
    time.sleep(keepalive_s + 3)
    idle = carried(relay) - before
    return [
        Measurement(
            subject=f"{who}: idle, 200 devices",
            value=idle * DAY_S / keepalive_s / 1e6,
            unit="MB/day",
            note=f"from one keep-alive of {keepalive_s} s",
        ),
    ]


def _usual(gateway: BenchGateway) -> list[Measurement]:
    with edge_behind_relay(gateway, "usual") as (port, relay):
        rows = _idle("Tidegate", port, relay, 45)
        before = carried(relay)
        relay.cut()
        relay.mend()
        time.sleep(SETTLE_S)
        subject, note = "Tidegate: a reconnect", "without TLS; the handshake with its receipts, and the status reports"
        return [*rows, Measurement(subject=subject, value=carried(relay) - before, unit="B", note=note)]


def _mosquitto(gateway: BenchGateway) -> list[Measurement]:
    program = shutil.which("mosquitto")
    if program is None:
        return []
    with mosquitto_behind_relay(program, gateway.directory) as (port, relay):
        return _idle("mosquitto's bridge", port, relay, 60)


def _gathered(gateway: BenchGateway) -> list[Measurement]:
    options = ("--metered", "--uplink-linger-ms", "25000", "--keepalive-s", "20")
    with (
        edge_behind_relay(gateway, "metered", *options) as (port, relay),
        closing(StreamEnd(gateway.core, "metered")) as end,
    ):
        time.sleep(SETTLE_S)
        before = carried(relay)
        for number in range(100):
            publish_reading(port, number % 20)
            time.sleep(0.2)
        end.wait_for(100, 60)
        time.sleep(1)
        note = "20 devices with an event a minute, five minutes of linger; time runs 12 times as fast"
        cost = (carried(relay) - before) / 100
    return [Measurement(subject="Tidegate, metered: an event of 30 B", value=cost, unit="B", note=note)]


def _slow(gateway: BenchGateway) -> list[Measurement]:
    events, payload_bytes = 50, 1_000
    with (
        edge_behind_relay(gateway, "slow", *EAGER) as (port, relay),
        closing(StreamEnd(gateway.core, "slow")) as end,
    ):
        relay.cut()
        with Device(port, "camera") as camera:
            camera.connect()
            camera.publish_acknowledged([random.randbytes(payload_bytes) for _ in range(events)])
        relay.up_bytes_per_s, connections = SLOW_BYTES_PER_S, relay.connections
        relay.mend()
        wait_until(lambda: relay.connections > connections, 30, "the edge is back")
        start_s = time.perf_counter()
        seconds = end.wait_for(events, 200) - start_s
    return [
        Measurement(
            subject="Tidegate: a backlog over 1 kB/s",
            value=100 * events * payload_bytes / seconds / SLOW_BYTES_PER_S,
            unit="%",
            note="of the link's rate is payload that does not compress; connecting included",
        )
    ]


def _alarms(gateway: BenchGateway) -> list[Measurement]:
    config = gateway.directory / "alarms.toml"
    config.write_text('streams = [{ name = "alarms", topics = ["alarm"], priority = 9 }]')
    with (
        edge_behind_relay(gateway, "behind", *EAGER, "--config", str(config)) as (port, relay),
        closing(StreamEnd(gateway.core, "alarms")) as end,
        Device(port, "plc") as plc,
    ):
        relay.cut()
        server = f"127.0.0.1:{port}"
        generate_elsewhere(
            Load(server=server, clients=10, window=100, payload_bytes=100, is_varied=True, packets=BACKLOG_EVENTS)
        )
        plc.connect()
        relay.up_bytes_per_s, connections = ALARM_LINK_BYTES_PER_S, relay.connections
        relay.mend()
        wait_until(lambda: relay.connections > connections, 30, "the edge is back")
        waits_s, since_s, before = [], time.perf_counter(), relay.bytes_up
        for number in range(1, ALARMS + 1):
            time.sleep(random.uniform(0, 2))
            start_s = time.perf_counter()
            plc.publish_acknowledged([b"overheated"], topic="alarm")
            waits_s.append(end.wait_for(number, 60) - start_s)
        used = (relay.bytes_up - before) / (time.perf_counter() - since_s) / ALARM_LINK_BYTES_PER_S
    note = f"the slowest of {ALARMS}; median {statistics.median(waits_s):.1f} s; the link was {used:.0%} busy"
    subject = "Tidegate: an alarm past a million events over 5 kB/s"
    return [Measurement(subject=subject, value=max(waits_s), unit="s", note=note)]
