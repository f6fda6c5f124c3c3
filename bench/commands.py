"""Measures a command's latency from the SDK's call to the device, and until the caller has the outcome."""

import asyncio
import statistics
import time
from pathlib import Path

from paho.mqtt.client import Client
from paho.mqtt.enums import CallbackAPIVersion
from tests.support.cluster import Cluster

from bench.parts import bench_gateway
from bench.report import Measurement
from tidegate import Gateway
from tidegate_runtime.address import Address

COMMANDS = 150
BURST = 1_000
TIMEOUT_S = 120


def run(directory: Path) -> list[Measurement]:
    rows: list[Measurement] = []
    for size, prefix in ((1, ""), (3, "three nodes: ")):
        home = directory / str(size)
        home.mkdir()
        with Cluster(home, size) as cluster, bench_gateway(home) as parts:
            cluster.start()
            parts.core = cluster.bootstrap
            for name in ("bridge", "edge"):
                parts.start(name)
            rows += asyncio.run(_with_device(parts.core, Address.parse(parts.edge), prefix))
    return rows


async def _with_device(core: str, edge: Address, prefix: str) -> list[Measurement]:
    arrivals_s: list[float] = []
    device = Client(CallbackAPIVersion.VERSION2, "valve")
    device.on_message = lambda *_: arrivals_s.append(time.perf_counter())
    device.connect(edge.host, edge.port)
    device.subscribe("tidegate/commands/valve/+", 1)
    device.loop_start()
    try:
        async with asyncio.timeout(TIMEOUT_S), Gateway(core) as gateway:
            await gateway.command("bench", "valve")
            there_ms, back_ms = await _one_by_one(gateway, arrivals_s, once=False)
            once_ms, _ = await _one_by_one(gateway, arrivals_s, once=True)
            began_s = time.perf_counter()
            await asyncio.gather(*(gateway.command("bench", "valve", number) for number in range(BURST)))
            rate = BURST / (time.perf_counter() - began_s)
    finally:
        device.disconnect()
        device.loop_stop()
    assert len(arrivals_s) == 1 + 2 * COMMANDS + BURST, len(arrivals_s)
    figures = (
        ("command to device, p50", statistics.median(there_ms), "ms"),
        ("command to device, p99", statistics.quantiles(there_ms, n=100)[-1], "ms"),
        ("command with `once` to device, p50", statistics.median(once_ms), "ms"),
        ("command to its outcome, p50", statistics.median(back_ms), "ms"),
        (f"{BURST:,} commands at once to one device", rate, "commands/s"),
    )
    return [Measurement(subject=prefix + subject, value=value, unit=unit) for subject, value, unit in figures]


async def _one_by_one(gateway: Gateway, arrivals_s: list[float], *, once: bool) -> tuple[list[float], list[float]]:
    there_ms, back_ms = [], []
    for number in range(COMMANDS):
        began_s = time.perf_counter()
        outcome = await gateway.command("bench", "valve", {"position": number}, once=once)
        assert outcome.ok, outcome
        back_ms.append(1000 * (time.perf_counter() - began_s))
        there_ms.append(1000 * (arrivals_s[-1] - began_s))
    return there_ms, back_ms
