"""Finds the offsets below which retention will soon delete a stream's events."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from tidegate.event import StreamPartition
from tidegate.kafka_admin import KafkaAdmin
from tidegate.kafka_admin.streams import describe_streams
from tidegate_runtime.kafka_client.topic_settings import RETENTION_NEARLY_USED
from tidegate_wire.kafka.offset_jumps import offset_before

_NO_LIMIT: Final = "-1"


async def expiring_offsets(admin: KafkaAdmin, streams: Collection[str], now_ms: int) -> dict[StreamPartition, int]:
    """Return for each partition the offset below which events have nearly used up their retention time or size.

    The Kafka protocol does not reveal when an event arrived, so its timestamp stands in for that. The backlog of a site
    that was offline therefore counts too early. A partition is left out if its settings or offsets can't be read.

    Raises:
        TidegateError: the cluster does not answer.
    """
    topics = (await admin.known_cluster()).topics
    expiring: dict[StreamPartition, int] = {}
    for stream in await describe_streams(admin, [topics[name] for name in streams if name in topics]):
        settings = {name: setting.value for name, setting in stream.settings.items()}
        if not settings:
            continue
        deletes = "delete" in settings.get("cleanup.policy", "delete")
        time_ms, size_bytes = (
            int(settings.get(name, _NO_LIMIT)) if deletes else -1 for name in ("retention.ms", "retention.bytes")
        )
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
