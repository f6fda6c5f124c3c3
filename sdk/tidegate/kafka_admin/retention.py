"""Reads and writes the records of `tidegate.retention`, which hold the streams' retention on Apache Kafka."""

from contextlib import suppress
from typing import Final

from tidegate.kafka_admin.client import KafkaAdmin
from tidegate.kafka_admin.errors import ApiMissing, RequestRefused
from tidegate.kafka_admin.requests import check
from tidegate.kafka_admin.stream_tail import StreamTail
from tidegate.kafka_admin.topic_records import write_about
from tidegate_runtime.kafka_client.metadata import read_metadata, topic_ids_request
from tidegate_runtime.kafka_client.retention import RetentionRecords
from tidegate_runtime.kafka_client.rights import Right
from tidegate_values.event import StreamPartition
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.kafka.retention_records import (
    ARRIVALS_STREAM,
    HOLD_PREFIX,
    RETENTION_STREAM,
    RetentionKey,
    encode_retention,
)
from tidegate_wire.uplink.json_fields import UplinkMessageError

NEEDS: Final = Right("read,write,create", (RETENTION_STREAM,))
"""What a client needs to set a retention, besides its permission on the stream."""

_PARTITION: Final = StreamPartition(RETENTION_STREAM, 0)


async def has_topic_ids(admin: KafkaAdmin) -> bool:
    """Whether the cluster has topic ids, without which the bridges delete nothing. Raises `CoreUnreachable`."""
    sample = list((await admin.known_cluster()).topics)[:1]
    try:
        topics = read_metadata(await admin.call_any(topic_ids_request(sample))).topics
    except ApiMissing:
        return False
    return all(topic.topic_id for topic in topics.values())  # a cluster can offer the field, and leave it empty


async def read_records(admin: KafkaAdmin) -> RetentionRecords:
    """Read all records.

    Raises:
        CoreUnreachable, RequestRefused: they are unknown, because their leader is down or an ACL is missing.
    """
    records, needs = RetentionRecords(), Right("read", (RETENTION_STREAM,))
    what = "the retention of streams can't be read"
    if (topic := (await admin.describe_cluster()).topics.get(RETENTION_STREAM)) is None:
        if (await admin.allowed([RETENTION_STREAM])).topics.get(RETENTION_STREAM) == frozenset():
            check(ErrorCode.topic_authorization_failed, what, needs=needs)
        return records
    async for record in StreamTail(admin, RETENTION_STREAM).read_on(topic):
        with suppress(UplinkMessageError):  # the bridges log it
            records.learn(record)
    return records


async def write_record(admin: KafkaAdmin, stream: str, retention_ms: int, *, is_default: bool = False) -> None:
    """Record a stream's retention. Both the stream and `tidegate.retention` must exist."""

    def record(topic_id: str) -> tuple[bytes, bytes]:
        return RetentionKey(stream, topic_id, "operator").encode(), encode_retention(
            retention_ms, is_default=is_default
        )

    await write_about(admin, stream, _PARTITION, f"the retention of {stream} can't be recorded", record)


async def is_remembered(admin: KafkaAdmin, group: str) -> bool:
    """Whether the bridges remember a sink's hold, as far as this client may see. Raises `CoreUnreachable`."""
    key, is_found = (HOLD_PREFIX + group).encode(), False
    if (topic := (await admin.describe_cluster()).topics.get(ARRIVALS_STREAM)) is not None:
        with suppress(RequestRefused):
            async for record in StreamTail(admin, ARRIVALS_STREAM).read_on(topic):
                is_found = record.value is not None if record.key == key else is_found
    return is_found


async def forget_hold(admin: KafkaAdmin, group: str) -> None:
    """Make the bridges forget the hold of a sink whose group is gone. Raises `CoreUnreachable` or `RequestRefused`."""
    to, what = StreamPartition(ARRIVALS_STREAM, 0), f"the events of group {group} can't be released"
    await write_about(admin, ARRIVALS_STREAM, to, what, lambda _: ((HOLD_PREFIX + group).encode(), None))
