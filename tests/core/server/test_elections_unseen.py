"""Tests that every API reports the same offsets after elections as it would without them."""

import asyncio

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from tests.core.log.support import make_batch
from tests.core.server.harness import RawClient, running_cluster, running_core, seconds, values_of
from tests.support.waiting import until
from tidegate_core.protocol.versions import Api
from tidegate_wire.kafka.messages import ErrorCode

DEADLINE_S = 60


def write(core, number):
    """Returns the offset that the producer is told, and the node that told it."""
    told = []
    producer = Producer(core | {"enable.idempotence": True})
    producer.produce(
        "t", b"%d" % number, timestamp=1000 + number, on_delivery=lambda _, sent: told.append(sent.offset())
    )
    assert producer.flush(DEADLINE_S) == 0
    return told[0], producer.list_topics("t", DEADLINE_S).topics["t"].partitions[0].leader


def look(core):
    """The last three records, and the end."""
    consumer = Consumer(core | {"group.id": "g", "enable.auto.commit": False})
    try:
        consumer.assign([TopicPartition("t", 0, -2000 - 3)])  # as kcat -o -3
        last = [(one.offset(), one.value()) for one in consumer.consume(3, DEADLINE_S)]
        return last, consumer.get_watermark_offsets(TopicPartition("t", 0), cached=True)[1]
    finally:
        consumer.close()


@pytest.mark.slow
async def test_the_last_three_are_three_with_an_election_after_each(tmp_path):
    async with running_cluster(tmp_path) as nodes:
        core = {"bootstrap.servers": ",".join(map(str, nodes.addresses.values())), "log_level": 0}
        admin = AdminClient(core)
        await asyncio.wrap_future(admin.create_topics([NewTopic("t", 1, 3)])["t"])
        for number in range(3):
            offset, leader = await asyncio.to_thread(write, core, number)
            assert offset == number
            if leader in nodes.running:  # else an election is under way anyway
                await nodes.stop(leader)
                await nodes.start(leader)
        assert await asyncio.to_thread(look, core) == ([(0, b"0"), (1, b"1"), (2, b"2")], 3)
        async with asyncio.timeout(DEADLINE_S):
            assert (await ask_leader(nodes, Api.LIST_OFFSETS, timestamp=1002)).offset == 2
            assert (await ask_leader(nodes, Api.LIST_OFFSETS, timestamp=1003)).offset == -1
            assert (await ask_leader(nodes, Api.LIST_OFFSETS, timestamp=-3)).offset == 2
            assert (await ask_leader(nodes, Api.DELETE_RECORDS, offset=2)).low_watermark == 2


async def ask_leader(nodes, api, **part):
    async def ask_each_node():
        for address in nodes.addresses.values():
            async with RawClient.connect(address) as client:
                topics = [{"name": "t", "partitions": [{"partition_index": 0} | part]}]
                answer = (await client.ask(api, topics=topics, timeout=seconds(10))).topics[0].partitions[0]
            if answer.error_code is ErrorCode.none:
                break
        return answer

    return await until(
        ask_each_node, "a leader answers", 300, every_s=0.05, holds=lambda answer: answer.error_code is ErrorCode.none
    )


async def test_a_producer_goes_on_in_a_topic_that_was_made_anew(tmp_path):
    async with running_core(tmp_path) as address, RawClient.connect(address) as client:
        await client.create_topic("t")
        await client.produce("t", make_batch([(None, b"old")], producer=(1, 0, 0)))
        await client.ask(Api.DELETE_TOPICS, topics=[{"name": "t"}], timeout=seconds(10))
        await client.create_topic("t")
        for _ in range(4):
            answer = await client.produce("t", make_batch([(None, b"new")], producer=(1, 0, 1)))
        assert (answer.error_code, answer.base_offset) == (ErrorCode.none, 0)
        assert values_of((await client.fetch("t", 0)).records) == [b"new"]
