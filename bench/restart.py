"""Measures how soon a node with a large log serves again after kill -9 in the middle of writing."""

import json
import subprocess
import sys
import time
from pathlib import Path

from confluent_kafka import KafkaError, Message, Producer
from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewTopic

from bench.parts import bench_gateway, resident_mib
from bench.report import Measurement

LOG_GB = 10
PARTITIONS = 32
MESSAGE_BYTES = 1_024
GB = 10**9
TOPIC = "restart"


def run(directory: Path) -> list[Measurement]:
    with bench_gateway(directory) as gateway:
        gateway.start("core")
        admin = AdminClient({"bootstrap.servers": gateway.core})
        admin.create_topics([NewTopic(TOPIC, PARTITIONS)])[TOPIC].result()
        # Twice as much, so that it is still writing when the node is killed.
        writer = _writer(gateway.core, LOG_GB * GB * 2 // MESSAGE_BYTES)
        log = directory / "core"
        while (size := _size_bytes(log)) < LOG_GB * GB:
            if writer.poll() is not None:
                raise RuntimeError(f"the writer ended at {size / GB:.1f} GB: {writer.communicate()[1][-2000:]}")
            time.sleep(0.5)
            if sys.stderr.isatty():
                sys.stderr.write(f"\r{size / GB:.1f} of {LOG_GB} GB written")
        gateway.parts["core"].kill()
        writer.kill()
        writer.communicate()
        start_s = time.perf_counter()
        gateway.start("core")
        ready_s = time.perf_counter() - start_s
        _acknowledge_one(gateway.core)
        acknowledged_s = time.perf_counter() - start_s
        resident = resident_mib(gateway.parts["core"].pid)
    note = f"kill -9 at {size / GB:.1f} GB in {PARTITIONS} partitions that were all written to"
    return [
        Measurement(subject="start after kill -9: serves", value=ready_s, unit="s", note=note),
        Measurement(subject="start after kill -9: first produce acknowledged", value=acknowledged_s, unit="s"),
        Measurement(subject="resident then", value=resident, unit="MiB"),
    ]


def _writer(core: str, count: int) -> subprocess.Popen[str]:
    arguments = {"core": core, "topic": TOPIC, "message_bytes": MESSAGE_BYTES, "count": count}
    command = [sys.executable, "-m", "bench.kafka", "produce", json.dumps(arguments)]
    return subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)


def _size_bytes(directory: Path) -> int:
    return sum(path.stat().st_size for path in directory.rglob("*.log"))


def _acknowledge_one(core: str) -> None:
    failures: list[KafkaError] = []

    def delivered(error: KafkaError | None, _message: Message) -> None:
        if error is not None:
            failures.append(error)

    producer = Producer({"bootstrap.servers": core, "linger.ms": 0})
    producer.produce(TOPIC, b"x", on_delivery=delivered)
    if producer.flush(60) or failures:
        raise RuntimeError(f"nothing is acknowledged after the start: {failures}")
