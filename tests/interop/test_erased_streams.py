"""Other projects' clients read a stream from which a site's events were deleted."""

import asyncio

import pytest
from aiokafka import AIOKafkaConsumer
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic
from kafka import KafkaConsumer

from tests.interop.kafka_clients import start_core
from tidegate.kafka_admin import KafkaAdmin
from tidegate_admin.fleet.sites import events as site_events

SITES = ["west"] * 3 + ["east"] + ["west"] * 40 + ["east", "west", "east"]
FETCH_BYTES = 1_000
"""So few that some answers have nothing but emptied batches."""


@pytest.fixture
def core(tmp_path):
    process, address = start_core(tmp_path)
    with process:
        admin = AdminClient({"bootstrap.servers": address})
        admin.create_topics([NewTopic("shared", 1)])["shared"].result(60)
        producer = Producer({"bootstrap.servers": address, "batch.num.messages": 1, "enable.idempotence": True})
        for site in SITES:
            producer.produce("shared", b"reading", headers={"edge": site})
        assert producer.flush(60) == 0
        yield address


def by_librdkafka(core, count):
    consumer = Consumer({"bootstrap.servers": core, "group.id": "g", "max.partition.fetch.bytes": FETCH_BYTES})
    consumer.assign([TopicPartition("shared", 0, -2)])
    offsets = [message.offset() for message in consumer.consume(count, 30)]
    consumer.close()
    return offsets


def by_kafka_python(core, count):
    consumer = KafkaConsumer("shared", consumer_timeout_ms=30_000, **settings(core))
    offsets = [message.offset for _, message in zip(range(count), consumer, strict=False)]
    consumer.close()
    return offsets


async def by_aiokafka(core, count):
    async with asyncio.timeout(30), AIOKafkaConsumer("shared", **settings(core)) as consumer:
        return [(await consumer.getone()).offset for _ in range(count)]


def settings(core):
    return {"bootstrap_servers": core, "auto_offset_reset": "earliest", "max_partition_fetch_bytes": FETCH_BYTES}


async def test_readers_pass_over_erased_events(core):
    async with KafkaAdmin(core) as admin:
        assert await site_events.delete_events(admin, "west", "shared") == (44, 0, "")
    assert by_librdkafka(core, 3) == [3, 44, 46]
    assert by_kafka_python(core, 3) == [3, 44, 46]
    assert await by_aiokafka(core, 3) == [3, 44, 46]


async def test_a_cluster_that_does_not_erase_loses_only_what_leads_its_log(core, monkeypatch):
    monkeypatch.setattr(site_events, "ERASES", "a.setting.that.it.lacks")
    async with KafkaAdmin(core) as admin:
        gone, left, obstacle = await site_events.delete_events(admin, "west", "shared")
    assert (gone, left) == (3, 41)
    assert "can only truncate" in obstacle
    assert by_librdkafka(core, 44) == list(range(3, 47))
