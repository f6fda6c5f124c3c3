"""Asks edges for fresh status reports, by writing a record to `tidegate.watches`."""

from __future__ import annotations

import time
from datetime import timedelta

from kio.schema.produce.v8 import request as produce
from kio.schema.types import TopicName
from kio.static.primitive import Records, i16, i32, i32Timedelta

from tidegate.kafka_admin import KafkaAdmin, Place
from tidegate.kafka_admin.client import leader_of
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.records import RecordBatchBuilder
from tidegate_wire.uplink.status_report import WATCHES_STREAM, Watch


async def write_watch(admin: KafkaAdmin, watch: Watch, asker: str) -> str:
    """Write the request. Returns why it was not written, or an empty text.

    Raises:
        UnreachableError: the core does not answer.
    """
    no_right = f"the {asker} needs the stream {WATCHES_STREAM}, which bridges create, and Write on it"
    leader = leader_of(await admin.known_cluster(), Place(WATCHES_STREAM, 0))
    if leader is None:
        return no_right
    batch = RecordBatchBuilder()
    batch.append(time.time_ns() // 1_000_000, asker.encode(), watch.encode())
    data = produce.PartitionProduceData(index=i32(0), records=Records(bytes(batch.build())))
    request = produce.ProduceRequest(
        acks=i16(1),
        timeout=i32Timedelta.parse(timedelta(seconds=1)),
        topic_data=(produce.TopicProduceData(name=TopicName(WATCHES_STREAM), partition_data=(data,)),),
    )
    code = (await admin.call_node(leader, request)).responses[0].partition_responses[0].error_code
    if code == ErrorCode.topic_authorization_failed:
        return no_right
    return f"{WATCHES_STREAM} can't be written: {code.name}" if code else ""
