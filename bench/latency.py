"""Measures the latency from PUBLISH to consumer at 40 and 1,000 events a second, with its two disk syncs."""

import asyncio
import random
import socket
import statistics
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

from tests.support.cluster import Cluster

from bench.parts import STREAM, bench_gateway
from bench.report import Measurement
from tidegate import Consumer
from tidegate.errors import UnknownStreamError
from tidegate_runtime.address import Address
from tidegate_wire.mqtt.encode import encode
from tidegate_wire.mqtt.packets import Connect, ProtocolVersion, Publish

LOADS = (
    ("40 events/s from 20 devices: ", 1, 40, 20),
    ("", 1, 1_000, 1),
    ("three nodes: ", 3, 1_000, 1),
)
"""The rows' prefix, core nodes, events a second, and devices."""
SECONDS = 12
WARM_UP_S = 4
PAYLOAD_BYTES = 100

LIMIT = """At 40 events/s, an event may wait up to 40 ms to share a commit, or 200 ms on an SD card (see `commits`).

At 1,000 events/s, no timer runs out on the way, and garbage collections do not show. An event waits for the running
commit and for its own, then for the ack of the batch before, and then travels through bridge and core, which syncs.
One small batch of a stream is on its way at a time, since each costs edge, bridge, core and consumer some
milliseconds of processor time; here they share two cores and one disk.
"""


def run(directory: Path) -> list[Measurement]:
    rows: list[Measurement] = []
    for prefix, size, rate_hz, devices in LOADS:
        subject, home = f"{prefix}PUBLISH to consumer", directory / f"{size}-{rate_hz}"
        home.mkdir()
        with Cluster(home, size) as cluster, bench_gateway(home) as gateway:
            cluster.start()
            gateway.core = cluster.bootstrap
            for name in ("bridge", "edge"):
                gateway.start(name)
            command = [sys.executable, "-m", "bench.latency", gateway.edge, str(rate_hz), str(devices)]
            with subprocess.Popen(command) as publisher:
                try:
                    latencies_ms = asyncio.run(_consume(cluster.bootstrap, rate_hz))
                finally:
                    publisher.kill()
        note = f"{len(latencies_ms):,} events at {rate_hz:,} events/s"
        rows += [
            Measurement(subject=f"{subject}, p50", value=statistics.median(latencies_ms), unit="ms"),
            Measurement(subject=f"{subject}, p99", value=_percentile(latencies_ms, 0.99), unit="ms"),
            Measurement(subject=f"{subject}, max", value=max(latencies_ms), unit="ms", note=note),
        ]
    return rows


async def _consume(core: str, rate_hz: int) -> list[float]:
    """The latencies after the warm-up; the payload begins with when it was sent, and both clocks are one."""
    while True:
        try:
            async with Consumer(STREAM, core=core, start="earliest") as consumer:
                return await _measure(consumer, rate_hz)
        except UnknownStreamError:
            await asyncio.sleep(0.1)


async def _measure(consumer: Consumer, rate_hz: int) -> list[float]:
    latencies_ms: list[float] = []
    expected = rate_hz * SECONDS
    skipped = rate_hz * WARM_UP_S
    async with asyncio.timeout(SECONDS + 30):
        async for events in consumer.batches():
            now_ns = time.monotonic_ns()
            latencies_ms += [(now_ns - int(event.payload[:20])) / 1e6 for event in events]
            if len(latencies_ms) >= expected:
                break
    return latencies_ms[skipped:]


def publish(edge: str, rate_hz: int, devices: int) -> None:
    """Send packets that are stamped with their time. Each device has the same period, and a random phase."""
    address, period_s, chance = Address.parse(edge), devices / rate_hz, random.Random(0)
    phases_s = sorted(chance.uniform(0, period_s) for _ in range(devices))
    with ExitStack() as stack:
        connections = [stack.enter_context(socket.create_connection((address.host, address.port))) for _ in phases_s]
        for number, connection in enumerate(connections):
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection.sendall(encode(Connect(client_id=f"bench-latency-{number}"), ProtocolVersion.V311))
            connection.recv(4, socket.MSG_WAITALL)
        start_s = time.monotonic()
        for number in range(rate_hz * SECONDS):
            period, device = divmod(number, devices)
            pause_s = start_s + period * period_s + phases_s[device] - time.monotonic()
            if pause_s > 0:
                time.sleep(pause_s)
            payload = b"%020d" % time.monotonic_ns() + b"x" * (PAYLOAD_BYTES - 20)
            packet = Publish(topic="bench/latency", payload=payload, qos=1, packet_id=period % 65_535 + 1)
            connections[device].sendall(encode(packet, ProtocolVersion.V311))
            _pass_over_acks(connections[device])
        time.sleep(5)


def _pass_over_acks(connection: socket.socket) -> None:
    try:
        connection.recv(65_536, socket.MSG_DONTWAIT)
    except BlockingIOError:
        return


def _percentile(values: list[float], fraction: float) -> float:
    return sorted(values)[int(len(values) * fraction)]


if __name__ == "__main__":
    publish(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))
