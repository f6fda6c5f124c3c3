"""Measures how long a producer with librdkafka's default timeouts is stalled when a leader dies or hangs."""

import random
import statistics
import time
from collections.abc import Callable
from pathlib import Path

from confluent_kafka import KafkaError, Message, Producer
from tests.support.cluster import Cluster

from bench.report import Measurement

ROUNDS = 6

LIMIT = """librdkafka asks who leads when a connection ends, and after that once a second. So a node first calls the
roll of the others, and holds its answer until the election is over. What remains is the election, with its syncs, and
the client's own pauses (`retry.backoff.ms`, `reconnect.backoff.ms`). A node that hangs is noticed after up to 0.15 s
more. A node that has no replica of the partition does not see the election begin: who asks there may wait that second.
"""

PRODUCERS = {
    1: "it may have to connect to another node, to ask who leads",
    3: "it writes to other nodes too, and asks them at once",
}
"""The producers, by the number of partitions of their topic."""


def run(directory: Path) -> list[Measurement]:
    rows: list[Measurement] = []
    with Cluster(directory) as cluster:
        cluster.start()
        for fault, hit, mend in (("kill -9", cluster.kill, cluster.start), ("SIGSTOP", cluster.freeze, cluster.thaw)):
            for partitions, note in PRODUCERS.items():
                missed = []
                for number in range(ROUNDS):
                    topic = f"{hit.__name__}-{partitions}-{number}"  # a new topic has its leaders spread over the nodes
                    cluster.create_topic(topic, partitions)
                    leader = cluster.leader(topic, 0)
                    missed.append(_missed_s(cluster.bootstrap, topic, partitions, leader, hit))
                    mend(leader)
                    cluster.wait_in_sync(topic, partitions)
                subject = f"{fault}, producer of {partitions} partition{'s' if partitions > 1 else ''}"
                rows += [
                    Measurement(subject=f"{subject}: median", value=statistics.median(missed), unit="s", note=note),
                    Measurement(subject=f"{subject}: worst of {ROUNDS}", value=max(missed), unit="s"),
                ]
    return rows


def _missed_s(core: str, topic: str, partitions: int, leader: int, hit: Callable[[int], None]) -> float:
    """From the fault to the first acknowledgement of what was sent to partition 0 after it."""
    acknowledged_s: list[float] = []

    def delivered(error: KafkaError | None, message: Message) -> None:
        if error is None and message.partition() == 0 and message.value() == b"after":
            acknowledged_s.append(time.perf_counter())

    def produce(value: bytes) -> None:
        for partition in range(partitions):
            producer.produce(topic, value, partition=partition, on_delivery=delivered)
        time.sleep(0.01)
        producer.poll(0)

    producer = Producer({"bootstrap.servers": core, "enable.idempotence": True, "linger.ms": 0, "log_level": 0})
    produce(b"before")
    producer.flush(30)
    end_s = time.perf_counter() + random.uniform(0.1, 1.1)  # a random phase of librdkafka's one-second timer
    while time.perf_counter() < end_s:
        produce(b"before")
    hit_s = time.perf_counter()
    hit(leader)
    while not acknowledged_s:
        produce(b"after")
        if time.perf_counter() - hit_s > 90:
            raise TimeoutError("nothing is acknowledged any more")
    producer.flush(30)
    return acknowledged_s[0] - hit_s
