"""Tests what plain Kafka clients see in a log that version 0.1.0 wrote and that ends in election records."""

from contextlib import closing

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from tests.support.cluster import Cluster
from tests.support.commits import V0_1_0, parts_of

PATIENCE_S = 60
FROM_END = -2000
"""librdkafka's offset of the end, less which it counts back: `kcat -o -3`."""


def write(core, *numbers):
    producer = Producer(core | {"enable.idempotence": True})
    for number in numbers:
        producer.produce("t", b"%d" % number, timestamp=1000 + number)
    assert producer.flush(PATIENCE_S) == 0


def read(reader, offset):
    """The numbers from `offset` on, and the end that came with them."""
    reader.assign([TopicPartition("t", 0, offset)])
    numbers = []
    while not (message := reader.poll(PATIENCE_S)).error():
        numbers.append(int(message.value()))
    assert message.error().name() == "_PARTITION_EOF"
    return numbers, message.offset()


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_the_end_is_behind_the_last_event_and_every_stored_offset_holds(tmp_path):
    with Cluster(tmp_path) as cluster:
        core = {"bootstrap.servers": cluster.bootstrap, "log_level": 0}
        reading = core | {"group.id": "g", "enable.auto.commit": False, "enable.partition.eof": True}
        reading |= {"auto.offset.reset": "error", "fetch.wait.max.ms": 10}
        with parts_of(V0_1_0.python_path()):
            cluster.start()
        cluster.create_topic("t", 1)
        write(core, 0, 1, 2, 3)
        with closing(Consumer(reading)) as reader:
            reader.assign([TopicPartition("t", 0, 0)])
            after_last = reader.consume(4, PATIENCE_S)[-1].offset() + 1
        cluster.kill(cluster.leader("t", 0))
        cluster.wait_serving("t", 1)
        with closing(Consumer(reading)) as reader:
            _, old_end = read(reader, FROM_END - 1)
        assert old_end > after_last
        cluster.kill(*cluster.running())
        cluster.start()
        cluster.wait_serving("t", 1)
        with closing(Consumer(reading)) as reader:
            assert read(reader, FROM_END - 1) == ([3], after_last)
            assert read(reader, FROM_END - 3) == ([1, 2, 3], after_last)
            assert read(reader, after_last) == ([], after_last)
            assert read(reader, old_end) == ([], old_end)
            write(core, 4)
            for offset in (after_last, old_end, FROM_END - 1):
                assert read(reader, offset)[0] == [4]
