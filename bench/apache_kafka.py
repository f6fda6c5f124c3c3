"""Compares one core node with one Apache Kafka broker, using the same clients and loads in one run."""

import math
import shutil
from pathlib import Path

from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewTopic
from tests.support.apache_kafka import ApacheKafka

from bench.cluster import PARTITIONS, latency, throughput
from bench.kafka import disk_alone
from bench.parts import bench_gateway
from bench.report import Measurement, Skipped, ratios

RUNS = 5
LOADS = ((100, 500_000), (1_024, 100_000))
"""Each load's message size in bytes, and its number of messages."""
WARM_UP = (200, 500_000)
"""A load that is not measured, so that Java has compiled its hot code."""

SERVER_OPTIONS = (
    "-server",
    "-Xms1g",
    "-Xmx1g",
    "-XX:+UseG1GC",
    "-XX:MaxGCPauseMillis=20",
    "-XX:InitiatingHeapOccupancyPercent=35",
)
"""Those of Kafka's own kafka-server-start."""

LIMIT = """Writing 1 KiB is bound by the disk, then by the client. The core acknowledges only what is synced, so it
can't pass the row of the disk's ceiling; Kafka answers from memory, unless its row says "synced". With its data in
memory the core is a fifth faster, and the client takes twice the core's processor time.

Reading is bound mostly by the client: for 100 MB in messages of 1 KiB it takes 0.3 to 0.4 s of processor
time, two thirds of that on the one thread that makes Python's objects, and the core a third as much. No server gets
it above the rows of its ceiling. Below that Kafka has an advantage: it hands files to the socket, where the core
reads them first, to check every CRC and to leave elections out of offsets.
"""


def require_java() -> None:
    for program in ("java", "mvn"):
        if shutil.which(program) is None:
            raise Skipped(f"there is no {program}, with which Apache Kafka would be run")


def run(directory: Path) -> list[Measurement]:
    require_java()
    alone = disk_alone(directory / "disk", math.prod(LOADS[-1]))
    rows = [Measurement(subject="the disk's ceiling", value=alone, unit="MB/s", note="only writing and syncing")]
    with bench_gateway(directory) as gateway:
        gateway.start("core")
        ours = measure("Tidegate", gateway.core)
    rows += ours
    # By default Kafka acknowledges from memory. With the other setting it syncs first, as the core always does.
    for name, settings in (("Kafka", {}), ("Kafka, synced", {"log_flush_interval_messages": "1"})):
        home = directory / ("kafka-synced" if settings else "kafka")
        home.mkdir()
        with ApacheKafka(home, java_options=SERVER_OPTIONS, **settings) as kafka:
            rows += with_ratios(ours, measure(name, str(kafka.address)), name)
    return rows


def with_ratios(ours: list[Measurement], theirs: list[Measurement], peer: str) -> list[Measurement]:
    """The peer's rows, followed by the ratios of message rates and latencies."""
    compared = ([row for row in rows if row.unit in ("messages/s", "ms")] for rows in (ours, theirs))
    return theirs + ratios(*compared, peer)


def measure(name: str, core: str, replicas: int = 1) -> list[Measurement]:
    rows: list[Measurement] = []
    admin = AdminClient({"bootstrap.servers": core})
    for message_bytes, count in (WARM_UP, *LOADS):
        _create(admin, f"bench-{message_bytes}", PARTITIONS, replicas)
        measured = throughput(name, core, message_bytes, count)
        if (message_bytes, count) != WARM_UP:
            rows += measured
    _create(admin, "sync", 1, replicas)
    return rows + latency(name, core)


def _create(admin: AdminClient, topic: str, partitions: int, replicas: int) -> None:
    admin.create_topics([NewTopic(topic, partitions, replicas)])[topic].result(30)
