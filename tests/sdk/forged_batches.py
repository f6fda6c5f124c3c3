"""Writes record batches that a consumer can't read."""

import struct
from datetime import timedelta

import crc32c
from kio.schema.produce.v8 import request as produce

from tests.sdk.streams import Core
from tidegate.kafka_admin import KafkaAdmin
from tidegate_wire.records import RecordBatchBuilder


def batch(count=2, value=b"x", headers=()):
    builder = RecordBatchBuilder()
    for _ in range(count):
        builder.append(1, b"device", value, headers)
    return bytes(builder.build())


def forged(codec):
    """Three records that are junk, under a valid CRC."""
    data = bytearray(batch(3)[:61] + b"\xff" * 30)
    struct.pack_into(">i", data, 8, len(data) - 12)
    struct.pack_into(">h", data, 21, codec)
    struct.pack_into(">I", data, 17, crc32c.crc32c(bytes(data[21:])))
    return bytes(data)


async def stream_of(core: Core, *batches: bytes) -> str:
    stream = core.new_stream(1)
    async with KafkaAdmin(core.address) as admin:
        for records in batches:
            data = produce.PartitionProduceData(index=0, records=records)
            topic = produce.TopicProduceData(name=stream, partition_data=(data,))
            request = produce.ProduceRequest(acks=-1, timeout=timedelta(seconds=20), topic_data=(topic,))
            assert not (await admin.call_node(1, request)).responses[0].partition_responses[0].error_code
    return stream
