"""Finds the events that a destination lacks and that the stream no longer has, for `tidegate status` (ADR 0080).

The consumer reports what retention has deleted after a stored offset. A destination without an offset is either new or
was emptied, and the group's commits tell which. Losses at a site and rejected events are causes of their own.
"""

import time
import zlib
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence

import structlog

from tidegate import StreamPartition
from tidegate.errors import UnreachableError
from tidegate.gap import Gap
from tidegate.kafka_admin import EARLIEST, KafkaAdmin
from tidegate.kafka_admin.jumps import Jumps, read_jumps
from tidegate.rollback.commit_record import CommitRecord
from tidegate.rollback.jump_lookup import used_ranges
from tidegate.sink_report import GAPS_REMEMBERED, SinkGaps, SinkReport
from tidegate_admin.cluster.sink_groups import read_commits
from tidegate_runtime.causes import SINK_GAPS_MS
from tidegate_sinks.target import Source
from tidegate_wire.kafka.offset_jumps import JUMPED_MIN

ReloadedOffset = Callable[[Source, int], Awaitable[int]]
"""Returns the offset that a partition had before an operator let the sink read it again, or 0."""

_log = structlog.get_logger()


class NewGaps:
    """The gaps of one group. They outlast the process in its report."""

    def __init__(self, reloaded_offset: ReloadedOffset | None = None) -> None:
        self.found: SinkGaps | None = None
        self._reloaded_offset = reloaded_offset

    async def compare_with_group(
        self, admin: KafkaAdmin, group: str, empty: Sequence[StreamPartition], sources: Mapping[str, Source]
    ) -> None:
        """Continue from the group's last report, and check the partitions of which the destination has no offset.

        Raises:
            TidegateError: the core or the destination does not answer, or refuses.
        """
        commits = await read_commits(admin, group)
        reports = map(SinkReport.decode, {metadata for _, metadata in commits.values()})
        known = [self.found, *(one.gaps for one in reports if one)]
        self.found = max(filter(None, known), key=lambda one: one.found_ms, default=None)
        # Only the commit of a sink that has handled events has fingerprints.
        if emptied := [one for one in empty if one in commits and CommitRecord.decode(*commits[one]).fingerprints]:
            await self.add(await _expired(admin, emptied), sources, was_emptied=True)

    async def add(self, gaps: Iterable[Gap], sources: Mapping[str, Source], *, was_emptied: bool = False) -> None:
        """Count the gaps that are new. A sink finds a gap again at each start until it has written a later event."""
        for (stream, partition), first, last, cause in gaps:
            before, now_ms = self.found or SinkGaps(), time.time_ns() // 1_000_000
            digest = zlib.crc32(repr((*sources[stream], partition, first, last)).encode()) >> 12
            if cause != "expired" or digest in before.digests:
                continue
            held = await self._reloaded_offset(sources[stream], partition) if self._reloaded_offset else 0
            if (events := last + 1 - max(first, held)) <= 0:
                continue
            _log.warning("sink_gap_found", stream=stream, partition=partition, events=events, was_emptied=was_emptied)
            recent = before if abs(now_ms - before.found_ms) < SINK_GAPS_MS else SinkGaps(stream=stream)
            self.found = SinkGaps(
                events=recent.events + events,
                found_ms=now_ms,
                stream=stream if stream == recent.stream else "",
                was_emptied=was_emptied or recent.was_emptied,
                digests=(*before.digests, digest)[-GAPS_REMEMBERED:],
            )


async def _expired(admin: KafkaAdmin, partitions: Sequence[StreamPartition]) -> list[Gap]:
    found = await admin.list_offsets(partitions, EARLIEST)
    firsts = {partition: one.offset for partition, one in found.items() if not one.error_code}
    if leaderless := set(partitions) - firsts.keys():
        raise UnreachableError("{}[{}] has no leader".format(*min(leaderless)))
    return await gaps_before(admin, firsts)


async def gaps_before(admin: KafkaAdmin, firsts: Mapping[StreamPartition, int]) -> list[Gap]:
    """Return the offsets before these that once had events.

    Raises:
        UnreachableError: the core does not tell which offsets a restore has skipped.
    """
    jumps: Jumps = {}
    if jumped := [partition for partition, first in firsts.items() if first >= JUMPED_MIN]:
        jumps = await read_jumps(admin, jumped)
        if len(jumps) < len(jumped):
            raise UnreachableError("{}[{}] has no leader".format(*min(set(jumped) - jumps.keys())))
    return [
        Gap(partition, one.start, one.stop - 1, "expired")
        for partition, first in firsts.items()
        for one in used_ranges(jumps.get(partition, ()), 0, first)
    ]
