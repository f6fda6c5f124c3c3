"""Measures three core nodes: the cost of syncing on a majority, and the cost of idling."""

import json
import os
import subprocess
import sys
import time
from pathlib import Path

from confluent_kafka import Producer
from tests.support.cluster import Cluster

from bench import cluster_floor
from bench.parts import bench_gateway, cpu_seconds, resident_mib
from bench.report import Measurement

LOADS = ((100, 1_000_000), (1_024, 200_000))
"""Each load's message size in bytes, and its number of messages."""

PARTITIONS = 4
READINGS = 3
"""The number of readings. One takes a few tenths of a second, and varies by a third."""
SYNC_MESSAGES = 2_000
SYNC_WARM_UP = 100
IDLE_PARTITIONS = 1_000
IDLE_S = 10.0

LIMIT = """A synchronous produce on three nodes is bound by the interpreter. Three quarters of the nodes' processor time
are CPython's, a fifth is the kernel's, and no function of Tidegate's has more than 2 % of its own. Leader, follower
and leader again work one after the other, and share two cores with the third node and the client. The rows of the
floor are the same way without any protocol. Syncing on the event loop would save the hops between threads, and stop
a whole node whenever its disk is slow.

The p99 is not the rest of a spare follower, the garbage collector or the interpreter's switch interval: changing
each leaves it as it is. On a virtual machine, look at the row of stolen time. While both cores were busy, the one
measured here stood still for 3 to 7 ms every 100 ms, for a sleeping process of the highest priority too, and the
slowest messages fell into those pauses. At 1 ms a message that is one in a hundred. In runs without stolen time the
p99 was about twice the p50.
"""


def run(directory: Path) -> list[Measurement]:
    rows: list[Measurement] = []
    with bench_gateway(directory / "alone") as gateway:
        (directory / "alone").mkdir()
        gateway.start("core")
        rows += latency("one node", gateway.core)
        for message_bytes, count in LOADS:
            rows += throughput("one node", gateway.core, message_bytes, count)
    for name in ("three", "idle"):
        (directory / name).mkdir()
    rows += _floor(directory)
    with Cluster(directory / "three", 3) as cluster:
        cluster.start()
        cluster.create_topic("sync", 1)
        rows += _latency_and_work(cluster)
        for message_bytes, count in LOADS:
            cluster.create_topic(f"bench-{message_bytes}", PARTITIONS)
            rows += throughput("three nodes", cluster.bootstrap, message_bytes, count)
    with Cluster(directory / "idle", 3) as cluster:
        cluster.start()
        rows += _idle(cluster)
    return rows


def throughput(what: str, core: str, message_bytes: int, count: int) -> list[Measurement]:
    """Measure how fast a client writes and reads. Each row begins with the server's name."""
    load = json.dumps({"core": core, "topic": f"bench-{message_bytes}", "message_bytes": message_bytes, "count": count})
    (writing_s,) = _elsewhere("bench.kafka", "produce", load)
    reading_s, client_s = sorted(_elsewhere("bench.kafka", "consume", load) for _ in range(READINGS))[READINGS // 2]
    rows: list[Measurement] = []
    for verb, seconds, how in (("produce", writing_s, "acks=all"), ("consume", reading_s, f"median of {READINGS}")):
        subject, note = f"{what}: {verb} {message_bytes} B", f"{count:,} messages, {PARTITIONS} partitions, {how}"
        rows.append(Measurement(subject=subject, value=count / seconds, unit="messages/s", note=note))
        rows.append(Measurement(subject=subject, value=message_bytes * count / 1e6 / seconds, unit="MB/s"))
    ceiling = Measurement(
        subject=f"{what}: the client's ceiling, {message_bytes} B",
        value=message_bytes * count / 1e6 / client_s,
        unit="MB/s",
        note="if its reading thread had never waited",
    )
    return [*rows, ceiling]


def latency(what: str, core: str) -> list[Measurement]:
    """Measure the latency of one message at a time, on an otherwise idle disk."""
    os.sync()  # or the kernel writes back for a while what earlier loads left
    half, most, stolen = _elsewhere("bench.cluster", "synchronous", core)
    note = f"{SYNC_MESSAGES:,} messages of 100 B, each after the one before was acknowledged"
    return [
        Measurement(subject=f"{what}: synchronous produce p50", value=half, unit="ms", note=note),
        Measurement(subject=f"{what}: synchronous produce p99", value=most, unit="ms"),
        Measurement(
            subject=f"{what}: stolen meanwhile", value=stolen, unit="%", note="of the cores' time, by the host"
        ),
    ]


def _floor(directory: Path) -> list[Measurement]:
    os.sync()
    half, most = _percentiles(cluster_floor.measure(directory, SYNC_WARM_UP + SYNC_MESSAGES))
    note = "three processes with asyncio that only pass 100 B on, append and sync: no protocol"
    return [
        Measurement(subject="floor of three nodes: synchronous write p50", value=half, unit="ms", note=note),
        Measurement(subject="floor of three nodes: synchronous write p99", value=most, unit="ms"),
    ]


def _latency_and_work(cluster: Cluster) -> list[Measurement]:
    """Measure the latency on three nodes, and their CPU time.

    On two CPU cores, the nodes and the client wait for each other.
    """
    pids = [cluster.part(node_id).pid for node_id in cluster.node_ids]
    before_s = sum(map(cpu_seconds, pids))
    rows = latency("three nodes", cluster.bootstrap)
    work_ms = (sum(map(cpu_seconds, pids)) - before_s) / (SYNC_WARM_UP + SYNC_MESSAGES) * 1000
    note = "processor time of all three nodes for one message: with two cores it bounds the two rows above"
    return [
        *rows,
        Measurement(subject="three nodes: work of a synchronous produce", value=work_ms, unit="ms", note=note),
    ]


def synchronous(core: str) -> tuple[float, float, float]:
    """p50 and p99 in ms from producing one message to its acknowledgement, and the % of time stolen meanwhile."""
    producer = Producer({"bootstrap.servers": core, "enable.idempotence": True, "linger.ms": 0})
    producer.list_topics("sync", timeout=10)
    times_ms: list[float] = []
    for number in range(SYNC_WARM_UP + SYNC_MESSAGES):
        if number == SYNC_WARM_UP:
            before = _ticks()
        start_s = time.perf_counter()
        producer.produce("sync", b"x" * 100, partition=0)
        producer.flush()
        times_ms.append((time.perf_counter() - start_s) * 1000)
    passed = [now - then for now, then in zip(_ticks(), before, strict=True)]
    return *_percentiles(times_ms), 100 * passed[-1] / sum(passed)


def _ticks() -> list[int]:
    """Return the CPU time of all cores by category, as in proc_stat(5). The last is the time stolen by the host."""
    return [int(field) for field in Path("/proc/stat").read_text(encoding="ascii").split()[1:9]]


def _percentiles(times_ms: list[float]) -> tuple[float, float]:
    times_ms = sorted(times_ms[SYNC_WARM_UP:])
    return times_ms[len(times_ms) // 2], times_ms[len(times_ms) * 99 // 100]


def _idle(cluster: Cluster) -> list[Measurement]:
    cluster.create_topic("idle", IDLE_PARTITIONS)
    cluster.wait_in_sync("idle", IDLE_PARTITIONS, timeout_s=120)
    time.sleep(5)
    pids = {node: cluster.part(node).pid for node in cluster.running()}
    before = {node: cpu_seconds(pid) for node, pid in pids.items()}
    time.sleep(IDLE_S)
    shares = [100 * (cpu_seconds(pid) - before[node]) / IDLE_S for node, pid in pids.items()]
    note = f"{IDLE_PARTITIONS:,} partitions with three replicas, nothing to do; the node that takes most"
    return [
        Measurement(subject="three nodes idle: of one core", value=max(shares), unit="%", note=note),
        Measurement(
            subject="three nodes idle: resident", value=max(resident_mib(pid) for pid in pids.values()), unit="MiB"
        ),
    ]


def _elsewhere(module: str, *arguments: str) -> list[float]:
    command = [sys.executable, "-m", module, *arguments]
    result = subprocess.run(command, capture_output=True, text=True, check=False, timeout=600)
    if result.returncode:
        raise RuntimeError(f"{' '.join(command)} failed: {result.stderr[-2000:]}")
    return [float(number) for number in result.stdout.split()]


if __name__ == "__main__":
    print(*{"synchronous": synchronous}[sys.argv[1]](sys.argv[2]))
