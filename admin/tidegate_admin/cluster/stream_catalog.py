"""Reads and writes `tidegate.streams`, from which a bridge creates a deleted stream again as it was (ADR 0057)."""

import time
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from tidegate.kafka_admin import KafkaAdmin, streams
from tidegate.kafka_admin.client import try_again
from tidegate.kafka_admin.errors import CoreUnreachable, RequestRefused
from tidegate.kafka_admin.stream_tail import StreamTail
from tidegate_admin.cluster import stream_changes
from tidegate_admin.observe.state.finding import Finding
from tidegate_admin.observe.state.model import Alert
from tidegate_admin.units import age, number_of
from tidegate_runtime.causes import STREAM_RETURNED
from tidegate_values.event import StreamPartition
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.kafka.stream_records import (
    STREAMS_STREAM,
    StreamRecord,
    kept_settings,
    newest_records,
)
from tidegate_wire.records import Record, RecordBatchBuilder
from tidegate_wire.uplink.event import partition_for

NOTED_MS: Final = 7 * 86_400_000
"""How long `tidegate status` notes that a stream has come back. A shorter retention is reported until it is settled."""


async def read_newest(admin: KafkaAdmin, stream: str, is_full: Callable[[Record], bool] = bool) -> list[Record]:
    """Return the last record of each key in a compacted stream. There are none if this client does not see the stream.

    Only a record that `is_full` replaces an earlier one.

    Raises:
        CoreUnreachable, RequestRefused: the stream has no leader, or this client may not read it.
    """
    newest: dict[bytes | None, Record] = {}
    async for record in StreamTail(admin, stream).read_on():
        if record.key not in newest or is_full(record):
            newest[record.key] = record
    return list(newest.values())


async def record_stream(admin: KafkaAdmin, name: str, *, is_chosen: bool) -> str:
    """Record a stream as it is now. Return why that failed, or an empty text.

    `is_chosen` means that the operator has just chosen the settings, so that `status` has nothing more to report.
    """
    if stream_changes.is_internal(name):
        return ""
    try:
        (report,) = await streams.describe_streams(admin, [await streams.find_stream(admin, name)])
        if stream_changes.RETENTION_MS not in report.settings:
            return "this login may not read its settings"
        before = newest_records(await read_newest(admin, STREAMS_STREAM)).get(name)
        record = StreamRecord(
            cluster=(await admin.describe_cluster()).cluster_id,
            topic_id=(await admin.topic_ids([name])).get(name, ""),
            partitions=len(report.partitions),
            settings=kept_settings(report.settings),
            waits_for_sinks=report.waits_for_sinks,
        ).after(before, time.time_ns() // 1_000_000)
        if (record := record.chosen() if is_chosen else record) != before:
            await try_again(lambda: _write(admin, name, record))
    except (CoreUnreachable, RequestRefused) as error:
        return str(error)
    return ""


async def _write(admin: KafkaAdmin, name: str, record: StreamRecord) -> None:
    try:
        await streams.create_internal(admin, STREAMS_STREAM)
        if (topic := (await admin.describe_cluster()).topics.get(STREAMS_STREAM)) is None:
            raise CoreUnreachable(f"the cluster does not list {STREAMS_STREAM}")
        batch = RecordBatchBuilder()
        batch.append(time.time_ns() // 1_000_000, name.encode(), record.encode())
        partition = StreamPartition(STREAMS_STREAM, partition_for(name, len(topic.partitions)))
        await admin.produce_batch(partition, batch.build(), timeout_ms=admin.request_timeout_ms * 4 // 5)
    except RequestRefused as error:
        if error.code.retriable or error.code is ErrorCode.topic_already_exists:
            raise CoreUnreachable(str(error)) from error
        raise


class ReturnedStreams(NamedTuple):
    """What `tidegate status` reports about the streams that were gone and exist again."""

    notes: list[str]
    alerts: list[Alert]


async def read_returned(admin: KafkaAdmin, now_ms: int) -> ReturnedStreams:
    """Describe the streams that have come back. A login that may not read the records gets none."""
    try:
        records = newest_records(await read_newest(admin, STREAMS_STREAM))
        existing = (await admin.known_cluster()).topics
    except CoreUnreachable, RequestRefused:
        return ReturnedStreams([], [])
    return describe_returned({name: one for name, one in records.items() if name in existing}, now_ms)


def describe_returned(records: Mapping[str, StreamRecord], now_ms: int) -> ReturnedStreams:
    """Note each stream that has come back lately, and report each that now deletes events sooner than before."""
    found = ReturnedStreams([], [])
    for name, record in sorted(records.items()):
        if not record.returned_ms or (stream_changes.is_internal(name) and not record.earlier):
            continue
        ago, now = age(record.returned_ms, now_ms), stream_changes.retention_text(record.settings)
        shape = f"{number_of(record.partitions, 'partitions')} and retention {now}"
        remedy = f"`tidegate stream alter {name} --retention DURATION`"
        if record.earlier and stream_changes.risks(record.earlier, record.retention):
            before = stream_changes.retention_text(record.earlier)
            text = (
                f"Stream {name} was deleted, and was created again {ago} ago with retention {now} instead of {before}"
            )
            hint = f"Choose its retention with {remedy}."
            found.alerts.append(Finding(STREAM_RETURNED, f"stream:{name}", text, hint).as_alert(record.returned_ms))
        elif now_ms - record.returned_ms > NOTED_MS:
            continue
        elif record.earlier:
            found.notes.append(f"stream {name} was deleted, and was created again {ago} ago with {shape}")
        else:
            found.notes.append(
                f"stream {name} was gone, and was created again {ago} ago with {shape}; its earlier settings are not "
                f"known, so check that, and set it with {remedy}"
            )
    return found
