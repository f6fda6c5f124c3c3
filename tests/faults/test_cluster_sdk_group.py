"""A group of SDK consumers that forms while its coordinator dies, on a stream that was just made."""

import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from confluent_kafka import Producer

from tests.support.cluster import Cluster
from tests.support.seeds import seeded
from tests.support.waiting import wait_until

STREAM, GROUP, EVENTS = "events", "demo", 400
ROUNDS = 3
COORDINATING_PARTITION = 3
"""Of `__consumer_offsets`: where the group is kept."""


@contextmanager
def _member(cluster: Cluster, output: Path) -> Iterator[None]:
    command = [
        sys.executable,
        "-m",
        "tidegate_devtools.demo.group_member",
        cluster.bootstrap,
        GROUP,
        STREAM,
        str(output),
    ]
    with output.with_suffix(".log").open("wb") as log:
        process = subprocess.Popen(command, stderr=log)
        try:
            yield
            assert process.poll() is None, output.with_suffix(".log").read_text(encoding="utf-8")
        finally:
            process.terminate()
            try:
                process.wait(20)
            finally:
                process.kill()
                process.wait()


def _read(*outputs: Path) -> set[str]:
    return {line for output in outputs if output.exists() for line in output.read_text(encoding="utf-8").splitlines()}


@pytest.mark.slow
@pytest.mark.timeout(240)
def test_a_group_that_forms_while_its_coordinator_dies_reads_everything(tmp_path: Path) -> None:
    chance = seeded()
    for number in range(ROUNDS):
        directory = tmp_path / str(number)
        directory.mkdir()
        outputs = [directory / f"member-{member}.txt" for member in range(2)]
        with Cluster(directory, 3) as cluster:
            cluster.start()
            with _member(cluster, outputs[0]), _member(cluster, outputs[1]):
                cluster.create_topic(STREAM, 4)
                time.sleep(chance.uniform(0.2, 1.5))  # which step of forming the kill meets
                cluster.kill(cluster.leader("__consumer_offsets", COORDINATING_PARTITION))
                producer = Producer({"bootstrap.servers": cluster.bootstrap, "enable.idempotence": True})
                for event in range(EVENTS):
                    producer.produce(STREAM, b'{"device": "d", "sequence": %d}' % event, partition=event % 4)
                assert producer.flush(30) == 0
                # A member that is taken for alive holds its partitions up for a session timeout, 45 s.
                wait_until(lambda: len(_read(*outputs)) == EVENTS, 30, "the group reads everything")  # noqa: B023
