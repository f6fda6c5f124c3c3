"""Other projects' consumers read on through a restore of the core, and Tidegate's counts leave its jump out."""

import asyncio
import json
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import aiokafka
import confluent_kafka
import kafka
import pytest

from tests.cli.commands.tidegate import in_process
from tests.faults.cluster_commands import produce, typed
from tests.interop.kafka_clients import what_clients_left_open  # noqa: F401 # a fixture
from tests.support.apache_kafka import DOWNLOAD_TIMEOUT_S, KafkaTools
from tests.support.cluster import Cluster
from tests.support.processes import Process
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

BACKED_UP, LOST, NEW = range(10), range(10, 30), range(100, 105)
WITHIN_S = 90


def librdkafka(core, offset, got, stop):
    settings = {"bootstrap.servers": core, "group.id": "unused", "enable.auto.commit": False}
    with closing(confluent_kafka.Consumer(settings | {"reconnect.backoff.max.ms": 200})) as consumer:
        consumer.assign([confluent_kafka.TopicPartition("events", 0, offset)])
        while not stop.is_set():
            got += [int(one.value()) for one in consumer.consume(100, 0.1) if not one.error()]


def kafka_python(core, offset, got, stop):
    with closing(kafka.KafkaConsumer(bootstrap_servers=core, reconnect_backoff_max_ms=200)) as consumer:
        consumer.assign([kafka.TopicPartition("events", 0)])
        consumer.seek(kafka.TopicPartition("events", 0), offset)
        while not stop.is_set():
            got += [int(one.value) for some in consumer.poll(100).values() for one in some]


def aio_kafka(core, offset, got, stop):
    async def run():
        async with aiokafka.AIOKafkaConsumer(bootstrap_servers=core) as consumer:
            consumer.assign([aiokafka.TopicPartition("events", 0)])
            consumer.seek(aiokafka.TopicPartition("events", 0), offset)
            while not stop.is_set():
                got.extend(int(one.value) for some in (await consumer.getmany(timeout_ms=100)).values() for one in some)

    with suppress(asyncio.CancelledError):  # aiokafka leaks it from its own tasks when it stops
        asyncio.run(run())


def with_a_backup(cluster, backup):
    cluster.start()
    cluster.create_topic("events", 1)
    produce(cluster, "events", BACKED_UP)
    typed("group", "reset", "billing", "--stream=events", "--to=6", "--yes", "--core", cluster.bootstrap)
    typed("cluster", "backup", backup, "--data-dir", cluster.plans[1].data_dir)
    produce(cluster, "events", LOST)


def restore(cluster, backup):
    cluster.kill(1)
    typed("cluster", "restore", backup, "--replace", "--data-dir", cluster.plans[1].data_dir)
    cluster.start()
    cluster.wait_serving("events", 1)


def counts(cluster):
    """Return the events of the stream and the lag of the group, by each command that shows them."""
    stream, group, status = (
        json.loads(in_process(*words, "--json", "--core", cluster.bootstrap).stdout)  # the consumers log to stderr
        for words in (("stream", "describe", "events"), ("group", "describe", "billing"), ("status",))
    )
    return stream["events"], group["lag"], *(one["lag"] for one in status["groups"] if one["name"] == "billing")


@pytest.mark.filterwarnings("ignore::ResourceWarning")  # aiokafka leaves a socket open if a node refuses it
def test_consumers_that_reset_to_the_latest_offset_get_every_new_event_and_no_count_includes_the_jump(tmp_path):
    stop, readers = threading.Event(), {}
    with Cluster(tmp_path, 1) as cluster, ThreadPoolExecutor(9) as pool:

        def start(offset):
            for client in (librdkafka, kafka_python, aio_kafka):
                got = readers[client.__name__, offset] = []
                running.append(pool.submit(client, cluster.bootstrap, offset, got, stop))

        def wait_for(last):
            def has_all():
                assert not [one.result() for one in running if one.done()]
                return all(last in got for got in readers.values())

            wait_until(has_all, WITHIN_S, f"every consumer has {last}", show=lambda: readers)

        running = []
        try:
            with_a_backup(cluster, tmp_path / "backup")
            start(0)
            wait_for(LOST[-1])
            restore(cluster, tmp_path / "backup")
            start(BACKED_UP.stop)
            start(LOST.stop)
            assert counts(cluster) == (10, 4, 4)
            produce(cluster, "events", NEW)
            wait_for(NEW[-1])
        finally:
            stop.set()
        assert readers == {key: [*NEW] if key[1] else [*BACKED_UP, *LOST, *NEW] for key in readers}
        assert counts(cluster) == (15, 9, 9)


@pytest.mark.long
@pytest.mark.peer
@pytest.mark.timeout(DOWNLOAD_TIMEOUT_S + 240)
def test_a_java_consumer_reads_on_through_two_restores_of_one_backup(tmp_path):
    with Cluster(tmp_path, 1) as cluster:
        with_a_backup(cluster, tmp_path / "backup")
        tools, where = KafkaTools(cluster.bootstrap), ("--topic", "events", "--partition", "0", "--offset")
        consumer = Process(tools.command("kafka-console-consumer", *where, "0"), tmp_path / "java.log")
        expected = [*BACKED_UP, *LOST]

        def read():
            return [int(line) for line in consumer.output().splitlines() if line.isdigit()]

        try:
            for new in (NEW, range(200, 205)):
                wait_until(lambda: read() == expected, WITHIN_S, "the consumer has every event")
                restore(cluster, tmp_path / "backup")
                produce(cluster, "events", new)
                expected.extend(new)
            wait_until(lambda: read() == expected, WITHIN_S, "the consumer has every event")
        finally:
            consumer.kill()
        stored = tools.run("kafka-console-consumer", *where, str(LOST.stop), "--max-messages", "5")
        assert stored.split()[:5] == [str(number) for number in range(200, 205)]
