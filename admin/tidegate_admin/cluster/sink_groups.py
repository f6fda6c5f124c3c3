"""Makes a sink's consumer group hold its unread events, or releases them. `tidegate_runtime.sink_holds` has the rule.

All functions raise `TidegateError` if the cluster does not answer, or refuses. A cluster takes these commits only while
the group has no members. No offset moves.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, Final

from tidegate.kafka_admin import KafkaAdmin, retention
from tidegate.kafka_admin.client import try_again
from tidegate.kafka_admin.groups import commit_offsets, describe_group
from tidegate.kafka_admin.requests import committed_request, read_committed
from tidegate.kafka_admin.streams import StreamReport
from tidegate.rollback.commit_record import CommitRecord
from tidegate.sink_report import SinkReport
from tidegate_runtime.kafka_client.groups import commits_in
from tidegate_runtime.sink_holds import Commit, Hold, hold_of
from tidegate_values.event import StreamPartition
from tidegate_wire.kafka.acls import Operation

_NO_OFFSET: Final = -1
_LASTING_STREAMS: Final = ("tidegate.edges", "tidegate.mappings", "tidegate.losses", "tidegate.streams")


async def read_commits(admin: KafkaAdmin, group: str) -> dict[StreamPartition, Commit]:
    """Return the group's committed offsets, including those of -1, which only carry a report."""

    async def read() -> dict[StreamPartition, Commit]:
        await admin.describe_cluster()
        response = await admin.call_coordinator(group, committed_request(group))
        read_committed(response, group)  # it raises the response's error
        return {StreamPartition(*key): commit for key, commit in commits_in(response).items()}

    return await try_again(read)


def newest_report(commits: Mapping[StreamPartition, Commit]) -> SinkReport | None:
    """Return the last report of the group's sinks, if there is any."""
    reports = filter(None, map(SinkReport.decode, {one.metadata for one in commits.values()}))
    return max(reports, key=lambda one: one.time_ms, default=None)


async def hold(admin: KafkaAdmin, group: str, report: SinkReport) -> bool:
    """Make the group hold the streams of `report`. Return False if the cluster has no stream to store that with.

    A sink that has read nothing has no offset for its report. So the report is also stored with the offset -1, which
    consumers take for none. That is done in an internal stream too, because the sink's streams may not exist yet, and
    because deleting a stream deletes its offsets.
    """
    commits = await read_commits(admin, group)
    existing = (await admin.known_cluster()).topics
    names = [name for name in (*_LASTING_STREAMS, *report.streams) if name in existing]
    allowed = (await admin.allowed(names)).topics if names else {}
    readable = [name for name in names if Operation.READ in allowed.get(name, ())]
    anchors = {StreamPartition(name, 0) for name in (*readable[:1], *readable[-1:])} - commits.keys()
    # No later report replaces this one, so it has nothing that gets outdated, and it never counts as the newest.
    lasting = replace(report, time_ms=1, certificates=(), stuck_since_ms=None, problem="")
    new = dict.fromkeys(anchors, Commit(_NO_OFFSET, lasting.encode()))

    # A sink that has not reached its destination may not know all of its streams. Its later reports narrow this.
    last = newest_report(commits) or report
    streams = {*report.streams, *(last.streams or (key.stream for key, one in commits.items() if one.offset >= 0))}
    wider: dict[str, Any] = {"streams": tuple(sorted(streams)), "all_streams": report.all_streams or last.all_streams}

    def holding(old: SinkReport) -> SinkReport:
        return replace(old, holds=True, is_released=False, readable=report.readable, **wider)

    await _commit(admin, group, new | _changed(commits, holding))
    return bool(commits or new)


async def report_waiting(admin: KafkaAdmin, group: str, report: SinkReport) -> None:
    """Store the time, the problem and the notices of a sink that has not joined its group. No offset changes.

    A process that is a member stores its own reports, and then the cluster would refuse this one.
    """
    if not await is_running(admin, group):
        await hold(admin, group, report)
        commits = {key: one for key, one in (await read_commits(admin, group)).items() if one.offset >= 0}
        fields: dict[str, Any] = {"time_ms": report.time_ms, "notices": report.notices, "more_notices": 0}
        fields |= {"problem": report.problem, "stuck_since_ms": report.stuck_since_ms}
        await _commit(admin, group, _changed(commits, lambda old: replace(old, **fields)))


async def is_running(admin: KafkaAdmin, group: str) -> bool:
    """Return whether the group has members."""
    return bool((await describe_group(admin, group)).members)


async def release_unless_running(admin: KafkaAdmin, group: str) -> bool:
    """Let retention delete what the group has not read. The group keeps its offsets, in case its sink returns.

    Return False if another process, such as a standby, still works in the group.
    """
    if await is_running(admin, group):
        return False
    commits = await read_commits(admin, group)
    await _commit(admin, group, _changed(commits, lambda old: replace(old, holds=False, is_released=True)))
    if not newest_report(commits) and await retention.is_remembered(admin, group):
        await retention.forget_hold(admin, group)
    return True


def _changed(
    commits: Mapping[StreamPartition, Commit], change: Callable[[SinkReport], SinkReport]
) -> dict[StreamPartition, Commit]:
    """Each report keeps its time and its other fields, and each offset keeps the SDK's evidence about rollbacks."""
    changed = {}
    for partition, (offset, metadata) in commits.items():
        if (old := SinkReport.decode(metadata)) and (new := change(old)) != old:
            text = new.encode() if offset < 0 else CommitRecord.decode(offset, metadata).encode(new.encode())
            changed[partition] = Commit(offset, text)
    return changed


async def _commit(admin: KafkaAdmin, group: str, commits: Mapping[StreamPartition, Commit]) -> None:
    for metadata in sorted({one.metadata for one in commits.values()}):
        offsets = {partition: one.offset for partition, one in commits.items() if one.metadata == metadata}
        await commit_offsets(admin, group, offsets, metadata)


async def read_holds(admin: KafkaAdmin) -> list[Hold]:
    """Return what each sink holds."""
    holds = []
    for group in await admin.list_groups():
        commits = commits_in(await admin.call_node(group.coordinator, committed_request(group.name)))
        holds.append(hold_of(group.name, commits, is_running=group.state != "Empty", since_ms=0))
    return list(filter(None, holds))


async def at_risk(admin: KafkaAdmin, stream: StreamReport, time_ms: int) -> list[str]:
    """Return the groups of the sinks that may lose events if a stream keeps only those since a Unix time.

    Event times may be wrong, and a stopped sink does not catch up. So such a sink counts with any unread event.
    """
    partitions = [StreamPartition(stream.name, part.partition) for part in stream.partitions]
    found = await admin.list_offsets(partitions, max(time_ms, 1))
    names = set()
    for hold in await read_holds(admin) if stream.events else ():
        for part, partition in zip(stream.partitions, partitions, strict=True):
            kept_from = found[partition].offset if hold.is_running and partition in found else -1
            end = kept_from if kept_from >= 0 else part.end_offset or 0
            if (first := hold.first_unread(*partition)) is not None and max(first, part.start_offset or 0) < end:
                names.add(hold.group)
    return sorted(names)
