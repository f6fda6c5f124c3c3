"""Tests that the bridge does not take a new Kafka leader's outdated high watermark for the end of a stream.

A real leader is in that state for only milliseconds after a restart, so these tests replay what Apache Kafka 4.1
answers then: a Fetch succeeds with high watermark 0, and ListOffsets fails.
"""

from random import Random
from types import SimpleNamespace

import pytest

from tidegate_bridge.errors import CoreUnreachable
from tidegate_bridge.kafka import api
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.kafka.internal_streams import StreamReader
from tidegate_runtime.address import Address
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.records import RecordBatchBuilder

LIST_OFFSETS = 2


class Leader:
    """A connection to a node whose log has one acknowledged record."""

    conversation = SimpleNamespace(versions=api.VERSIONS_NEEDED)

    def __init__(self, error):
        self.error = error

    async def call(self, request):
        builder = RecordBatchBuilder()
        builder.append(0, b"7", b"plant-7")
        end = 0 if self.error else 1
        if request.__api_key__ == LIST_OFFSETS:
            answer = SimpleNamespace(error_code=self.error, offset=end)
        else:
            answer = SimpleNamespace(
                error_code=ErrorCode.none, high_watermark=end, log_start_offset=0, records=builder.build() * end
            )
        topics = [SimpleNamespace(partitions=[answer])]
        return SimpleNamespace(error_code=ErrorCode.none, topics=topics, responses=topics)


@pytest.mark.parametrize("error", [ErrorCode.offset_not_available, ErrorCode.not_leader_or_follower])
async def test_a_stream_is_not_empty_only_because_its_leader_is_new(monkeypatch, error):
    node = Leader(error)

    async def leader(_topic, _partition):
        return node

    client = KafkaClient([Address("127.0.0.1", 1)], request_timeout_ms=1000, chance=Random(1).random)
    monkeypatch.setattr(client, "leader", leader)
    monkeypatch.setattr(client, "partition_count", lambda _topic: 1)
    reader = StreamReader(client, "tidegate.producers")
    with pytest.raises(CoreUnreachable, match=error.name):
        await anext(reader.read_on(), None)
    node.error = ErrorCode.none
    assert [record.value async for records in reader.read_on() for record in records] == [b"plant-7"]
