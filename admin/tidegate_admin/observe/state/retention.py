"""Finds the offsets below which retention will soon delete a stream's events."""

from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Final

from tidegate.kafka_admin import KafkaAdmin
from tidegate.kafka_admin.streams import StreamReport, describe_streams, waiting_since
from tidegate_runtime.kafka_client.topic_settings import RETENTION_NEARLY_USED
from tidegate_runtime.sink_holds import KAFKA_WAIT_MS_MAX
from tidegate_values.event import StreamPartition
from tidegate_wire.kafka.offset_jumps import offset_before

_NO_LIMIT: Final = "-1"


@dataclass(frozen=True, slots=True)
class Expiry:
    """For each partition, the offset below which events have nearly used up their retention time or size."""

    below: dict[StreamPartition, int] = field(default_factory=dict)
    below_if_held: dict[StreamPartition, int] = field(default_factory=dict)
    """The same for a sink that holds the events. It has only the streams whose retention waits for sinks."""
    since_ms: int = 0
    """When retention began to wait for sinks, if the cluster reports that."""


async def read_expiry(admin: KafkaAdmin, streams: Collection[str], now_ms: int) -> Expiry:
    """Find what retention will soon delete from these streams.

    The Kafka protocol does not reveal when an event arrived, so its timestamp stands in for that. The backlog of a site
    that was offline therefore counts too early. A partition is left out if its settings or offsets can't be read.

    Raises:
        TidegateError: the cluster does not answer.
    """
    topics, is_built_in = (await admin.known_cluster()).topics, await admin.is_built_in_core()
    reports = await describe_streams(admin, [topics[name] for name in streams if name in topics])
    since_ms = await waiting_since(admin, [one.name for one in reports if is_built_in and one.waits_for_sinks])
    expiry = Expiry(since_ms=min(since_ms.values(), default=0))
    for stream in reports:
        settings = {name: setting.value for name, setting in stream.settings.items()}
        if not settings:
            continue
        deletes = "delete" in settings.get("cleanup.policy", "delete")
        time_ms, size_bytes = (
            int(settings.get(name, _NO_LIMIT)) if deletes else -1 for name in ("retention.ms", "retention.bytes")
        )
        expiry.below.update(await _expiring(admin, stream, time_ms, size_bytes, now_ms))
        if stream.waits_for_sinks and time_ms >= 0:
            held_ms = -1 if is_built_in else time_ms + KAFKA_WAIT_MS_MAX
            expiry.below_if_held.update(await _expiring(admin, stream, held_ms, size_bytes, now_ms))
    return expiry


async def _expiring(
    admin: KafkaAdmin, stream: StreamReport, time_ms: int, size_bytes: int, now_ms: int
) -> dict[StreamPartition, int]:
    expiring = {}
    parts = {StreamPartition(stream.name, part.partition): part for part in stream.partitions}
    before_ms = now_ms - round(RETENTION_NEARLY_USED * time_ms)
    by_time = await admin.list_offsets(parts, before_ms) if time_ms >= 0 and before_ms > 0 else None
    for partition, part in parts.items():
        start, end = part.start_offset, part.end_offset
        if start is None or end is None:
            continue
        offset = start
        if by_time is not None:
            if (found := by_time.get(partition)) is None or found.error_code:
                continue
            offset = end if found.offset < 0 else found.offset
        if size_bytes >= 0 and part.size_bytes:
            safe = int((part.events or 0) * RETENTION_NEARLY_USED * size_bytes / part.size_bytes)
            offset = max(offset, offset_before(part.jumps, end, safe))
        expiring[partition] = offset
    return expiring
