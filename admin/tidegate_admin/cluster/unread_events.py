"""Says how many unread events of which sink or group a change of a stream's retention deletes."""

from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime
from typing import Final

from tidegate.kafka_admin import KafkaAdmin
from tidegate.kafka_admin.groups import UNKNOWN, GroupReport, describe_all_groups
from tidegate.kafka_admin.requests import committed_request
from tidegate.kafka_admin.streams import StreamReport, read_defaults
from tidegate.sink_report import SinkReport
from tidegate_admin.cluster.groups import offsets_since
from tidegate_admin.cluster.sink_groups import read_holds
from tidegate_admin.cluster.stream_changes import CLEANUP_POLICY, RETENTION_BYTES, RETENTION_MS, integer, risks
from tidegate_admin.cluster.streams import describe
from tidegate_admin.units import UNLIMITED, count, number_of
from tidegate_runtime.kafka_client.login import Login
from tidegate_runtime.kafka_client.topic_settings import default_retention_ms
from tidegate_values.event import StreamPartition
from tidegate_wire.errors import TidegateError
from tidegate_wire.kafka.acls import Operation
from tidegate_wire.kafka.offset_jumps import count_offsets, offset_before

_ESTIMATED: Final = (
    "These numbers are estimated from the events' times and average size. Events that arrived late, or that share a "
    "segment file with events that are kept, are deleted later."
)


async def describe_unread(
    admin: KafkaAdmin, name: str, changes: Mapping[str, str | None], *, core: str, login: Login
) -> list[str]:
    """Return a sentence for each group that has unread events, if the changes may delete any.

    What can't be read is reported as unknown, because it must not keep an operator from freeing a disk.
    """
    stream = await describe(admin, name)
    ends_wait = stream.waits_for_sinks and changes.get(RETENTION_MS) is not None
    if not (ends_wait or risks(_values(stream), changes)) or stream.events == 0:
        return []
    try:
        groups = await describe_all_groups(admin)
        sees_all = Operation.DESCRIBE in (await admin.allowed(())).cluster
    except TidegateError as error:
        return [f"It is not known whether sinks or groups have read these events: {error}."]
    holders = set()  # a stopped sink has no offsets in a stream that was created meanwhile
    with suppress(TidegateError):  # the group whose coordinator does not answer is reported as unknown
        holders = {hold.group for hold in await read_holds(admin) if hold.first_unread(name, 0) is not None}
    readers = [one for one in groups if name in one.streams or one.name in holders]
    readers = [one for one in readers if _count_unread(stream, one) != 0]
    starts = None
    if readers:
        with suppress(TidegateError):
            starts = await _new_starts(admin, stream, changes, core, login)
    lines = [_describe(await _title(admin, group), stream, group, starts) for group in readers]
    if starts is not None:
        lines.append(_ESTIMATED)
    lines += [f"It is not known what group {one.name} has read." for one in groups if one.state == UNKNOWN]
    if not sees_all:
        lines.append("Sinks and groups that this login may not describe are not counted.")
    return lines or [f"No sink or group has unread events in {name}."]


def _count_unread(stream: StreamReport, group: GroupReport, below: Mapping[int, int] | None = None) -> int | None:
    """Count a group's unread events, or those below each partition's offset. Return None if a leader is missing."""
    committed = {one.partition: one.committed_offset for one in group.positions if one.stream == stream.name}
    unread = 0
    for part in stream.partitions:
        if part.start_offset is None or part.end_offset is None:
            return None
        first = max(committed.get(part.partition) or 0, part.start_offset)
        end = part.end_offset if below is None else min(below[part.partition], part.end_offset)
        unread += count_offsets(part.jumps, first, max(first, end))
    return unread


def _describe(title: str, stream: StreamReport, group: GroupReport, starts: Mapping[int, int] | None) -> str:
    if (unread := _count_unread(stream, group)) is None:
        return f"This may delete unread events of {title}. They can't be counted while a partition has no leader."
    if starts is None:
        return f"This may delete up to {number_of(unread, 'unread events')} of {title}."
    if lost := _count_unread(stream, group, starts):
        return f"This deletes {number_of(lost, 'unread events')} of {title}, which lags by {count(unread)}."
    return f"This deletes no unread event of {title} now, but it lags by {number_of(unread, 'events')}."


async def _title(admin: KafkaAdmin, group: GroupReport) -> str:
    with suppress(TidegateError):
        response = await admin.call_node(group.coordinator, committed_request(group.name))
        for part in (part for topic in response.topics or () for part in topic.partitions):
            if part.metadata and (report := SinkReport.decode(part.metadata)):
                return f"the {report.sink} sink (group {group.name})"
    return f"group {group.name}"


def _values(stream: StreamReport) -> dict[str, str]:
    return {name: setting.value for name, setting in stream.settings.items()}


async def _new_starts(
    admin: KafkaAdmin, stream: StreamReport, changes: Mapping[str, str | None], core: str, login: Login
) -> dict[int, int] | None:
    """Return the first offset that each partition keeps. Return None if that is unknown, as it is for compaction."""
    settings = {**_values(stream), **changes}
    time_ms, size_bytes = integer(settings.get(RETENTION_MS)), integer(settings.get(RETENTION_BYTES))
    if RETENTION_MS in changes and time_ms is None:
        time_ms = default_retention_ms(await read_defaults(admin))
    if time_ms is None or size_bytes is None or settings.get(CLEANUP_POLICY) != "delete" or stream.events is None:
        return None
    starts = {part.partition: 0 for part in stream.partitions}
    if time_ms > UNLIMITED:
        since = datetime.fromtimestamp(max(datetime.now(UTC).timestamp() - time_ms / 1000, 0), UTC)
        try:
            found = await offsets_since([StreamPartition(stream.name, index) for index in starts], since, core, login)
        except ImportError:  # the search needs the extra `sdk`
            return None
        starts = {one.partition: offset for one, offset in found.items()}
    for part in stream.partitions if size_bytes > UNLIMITED else ():
        if part.size_bytes is None:
            return None
        if part.size_bytes > size_bytes:
            kept = (part.events or 0) * size_bytes // part.size_bytes
            starts[part.partition] = max(starts[part.partition], offset_before(part.jumps, part.end_offset or 0, kept))
    return starts
