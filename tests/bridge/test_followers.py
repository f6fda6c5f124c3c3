"""Tests the bridge's and the admin client's followers of an internal stream against a real core."""

from contextlib import AsyncExitStack
from random import Random

import pytest

from tidegate.kafka_admin import KafkaAdmin
from tidegate.kafka_admin.stream_tail import StreamTail
from tidegate.kafka_admin.streams import delete_stream
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.kafka.internal_streams import CompactedWriter, StreamReader
from tidegate_wire.uplink.event import EDGES_STREAM


@pytest.mark.slow
async def test_followers_continue_where_they_were_and_read_a_recreated_stream_again(stage):
    core, chance, held = await stage.core(), Random(1).random, []
    client = KafkaClient([core], request_timeout_ms=10_000, chance=chance)
    async with AsyncExitStack() as stack, KafkaAdmin(str(core)) as admin:
        stack.push_async_callback(client.close)
        reader = StreamReader(client, EDGES_STREAM, held.clear)
        tails = StreamTail(admin, EDGES_STREAM), StreamTail(admin, EDGES_STREAM, newest_max=2)

        async def after_writing(keys):
            await CompactedWriter(client, EDGES_STREAM, chance=chance).write(dict.fromkeys(keys, b""))
            held.extend([record.key async for records in reader.read_on() for record in records])
            return [b"".join(held)] + [b"".join([record.key async for record in one.read_on()]) for one in tails]

        assert await after_writing("abc") == [b"abc", b"abc", b"bc"]
        assert await after_writing("d") == [b"abcd", b"d", b"d"]
        await delete_stream(admin, EDGES_STREAM)
        assert await after_writing("xyz") == [b"xyz", b"xyz", b"yz"]
