"""Feeds `CompleteTimes` with the edges' status reports and the streams' end offsets, and asks edges for reports.

`CompletenessTracker`, and through it the PostgreSQL sink, share this with `Consumer(completeness=True)`.
"""

import logging
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from datetime import UTC, datetime
from functools import partial
from typing import Final

from tidegate.errors import StreamTruncatedError, TidegateError, UnreachableError
from tidegate.kafka_admin import KafkaAdmin
from tidegate.kafka_settings import ReaderOptions, for_own_stream, login_of, prepare_login
from tidegate.reading.deadline import Deadline
from tidegate.reading.next_offsets import NextOffsets
from tidegate.reading.reader_thread import ReaderThread
from tidegate.watches import write_watch
from tidegate.watermarks.complete_times import CompleteTimes, Times
from tidegate.watermarks.lost_periods import Doubt, LostPeriod
from tidegate.watermarks.partition_ends import RESTORES_PARTITION, PartitionEnds, measure_ends, report_offset
from tidegate.watermarks.report_feed import ReportFeed, ReportRecord
from tidegate.watermarks.report_requests import FreshRequests, PeriodRequests
from tidegate_values.event import Event, StreamPartition
from tidegate_wire.uplink.event import EDGES_STREAM
from tidegate_wire.uplink.status_report import StatusReport, UplinkMessageError

_REPORTS_AT_ONCE: Final = 1000
_POLL_S: Final = 0.1

_log = logging.getLogger("tidegate.completeness")


class ReportFollower:
    """Keeps `times` current for the streams in `options`. The `further` times get the reports, but no end offsets."""

    def __init__(
        self,
        options: ReaderOptions,
        times: CompleteTimes,
        new_requests: Callable[[], FreshRequests | PeriodRequests],
        further: Sequence[CompleteTimes] = (),
        feed: ReportFeed | None = None,
    ) -> None:
        self._feed = feed
        self.listeners: list[Callable[[StatusReport], None]] = []
        self.restarts = 0
        """How often all reports were read, which is repeated whenever the core may have been rolled back."""
        self.has_all_reports = False
        self._options = options
        self.admin: KafkaAdmin
        self._times = times
        self._all_times = (times, *further)
        self._new_requests = new_requests
        self._requests = new_requests()
        self._reports: ReaderThread | None = None
        self._ends: PartitionEnds | None = None
        self._topics: dict[tuple[str, str], tuple[str, int]] = {}  # by cluster id and stream: its id, and when
        self._first_partitions: frozenset[StreamPartition] = frozenset()
        self._shared_out: dict[str, frozenset[StreamPartition]] = {}  # by group
        self._doubted: set[str] = set()
        self._logged_problem = ""
        self._deadlines: set[Deadline] = set()

    @asynccontextmanager
    async def in_time(self) -> AsyncIterator[None]:
        """Raise `UnreachableError` once the block has run for `timeout_s` since it began, or since reports arrived."""
        self._deadlines.add(deadline := Deadline(self._options.core, self._options.timeout_s))
        try:
            async with deadline.enforced():
                yield
        finally:
            self._deadlines.remove(deadline)

    async def open(self, stack: AsyncExitStack) -> PartitionEnds | None:
        """Connect, and do the first `refresh`. The stack closes the connections."""
        options = self._options
        admin = KafkaAdmin(options.core, login=login_of(options), request_timeout_ms=round(1000 * options.timeout_s))
        async with self.in_time():
            self.admin = await stack.enter_async_context(admin)
            stack.push_async_callback(self._close_reports)
            return await self.refresh()

    async def _close_reports(self) -> None:
        self.has_all_reports = False
        reports, self._reports = self._reports, None
        if reports is not None:
            await reports.close()

    async def refresh(self, wait_s: float = _POLL_S) -> PartitionEnds | None:
        """Read the new reports, and then measure the end offsets.

        Return those, or None if they are not known now, or may belong to other reports than those read.

        Raises:
            TidegateError: the core does not answer, or the login lacks a right.
        """
        streams = self._options.streams
        if self.has_all_reports:
            self.has_all_reports = False  # a read that fails or is cancelled may lose reports
            self.has_all_reports = await self._read(wait_s, {})
        for _ in range(2):
            if (ends := await measure_ends(self.admin, {*streams, EDGES_STREAM})) is None:
                return None
            earlier, self._ends = self._ends, ends
            self._note_losses(ends)
            if earlier is None:
                self._first_partitions = frozenset(ends.partitions)
            if not self.has_all_reports or earlier is None or not ends.continues(earlier):
                await self._restart(ends)
                continue
            if self._feed:
                self._feed.note_end()
            if self._times.delivered_streams - {partition.stream for partition in ends.partitions}:
                return None  # a stream that has events is not visible now, so its end is not known
            self._times.checkpoint(ends.with_events(streams))
            return ends
        return None

    async def ask_for_reports(self) -> None:
        """Write the requests that are due. A failure is logged."""
        with suppress(UnreachableError):
            for watch in self._requests.due(self._times.in_core(), time.time()):
                problem = await write_watch(self.admin, watch, "tracker")
                if problem and problem != self._logged_problem:
                    _log.warning("idle edges can't be asked for reports, so their times lag by hours: %s", problem)
                self._logged_problem = problem

    async def find_owners(self, offsets: Mapping[StreamPartition, int]) -> None:
        """Ask a member's group whether it has assigned the new partitions. Until then, any member may get them."""
        if not isinstance(offsets, NextOffsets) or (group := offsets.group) is None or self._ends is None:
            return
        known = self._shared_out.get(group, self._first_partitions) | offsets.assigned
        if any(one.stream in offsets.streams and one not in known for one in self._ends.partitions):
            with suppress(TidegateError):
                found = await self.admin.describe_groups({group: await self.admin.find_coordinator(group)})
                known = known.union(*(member.partitions for one in found.values() for member in one.members))
        self._shared_out[group] = known

    def own(self, offsets: Mapping[StreamPartition, int]) -> Mapping[StreamPartition, int]:
        """Return the offsets for `CompleteTimes.at`. A member of a group waits only for its own partitions."""
        if isinstance(offsets, NextOffsets) and offsets.group is not None:
            return offsets.without_others(self._shared_out.get(offsets.group, self._first_partitions))
        return offsets

    def newly_doubted(self) -> set[str]:
        """Return the edges that can't tell what the core has lost. Each is returned only once."""
        periods = self._times.unknown_periods()
        new = {one.edge for one in periods if one.doubt not in (Doubt.NOT_HEARD, Doubt.REVOKED)} - self._doubted
        self._doubted |= new
        return new

    async def _restart(self, ends: PartitionEnds) -> None:
        """Read all reports again. A rollback removes the reports together with the events that they vouch for."""
        self._requests = self._new_requests()
        self.restarts += 1
        for times in self._all_times:
            times.forget_reports()
        await self._close_reports()
        if self._feed:
            await self._feed.pass_on((), is_first=True)
        options = for_own_stream(self._options, EDGES_STREAM, until_end=False)
        await prepare_login(options)
        self._reports = ReaderThread(options, wait_for_streams=True, sparkplug=False, mappings="ignored")
        await self._reports.open(Deadline(options.core, options.timeout_s))
        self.has_all_reports = await self._read(_POLL_S, ends.with_events([EDGES_STREAM]))

    async def _read(self, wait_s: float, old_ends: Mapping[StreamPartition, int]) -> bool:
        """Read the reports that have arrived, at least up to `old_ends`. Return False if the core has lost some."""
        reports, read_s = self._reports, time.monotonic()
        assert reports is not None
        while True:
            try:
                reading = await reports.call(partial(reports.reader.read, _REPORTS_AT_ONCE, wait_s, {}))
            except StreamTruncatedError:
                return False
            if reading.rewinds:
                return False
            records = [record for record in map(_decode, reading.events) if record is not None]
            if self._feed and records:
                await self._feed.pass_on(records)
            for record in records:
                self._note(*record, is_new=not old_ends)
            # A short read proves nothing, because the client prefetches only a few hundred reports.
            ends = old_ends or (self._ends.with_events([EDGES_STREAM]) if self._ends and reading.events else {})
            is_behind = any(reading.positions.get(partition, 0) < end for partition, end in ends.items())
            if not is_behind and len(reading.events) < _REPORTS_AT_ONCE:
                return True
            if reading.events:
                read_s, wait_s = time.monotonic(), _POLL_S
                for deadline in self._deadlines:
                    deadline.renew()
            elif time.monotonic() - read_s > self._options.timeout_s:
                raise UnreachableError(f"{self._options.core} did not send the reports in {EDGES_STREAM} in time")

    def _note(self, event: Event, report: StatusReport | None, *, is_new: bool) -> None:
        now_ms = time.time_ns() // 1_000_000
        if report is None:
            self._requests.note(event.device, None, now_ms / 1000)
            for times in self._all_times:
                times.remove(event.device, event.event_time_ms, report_offset(event))
        else:
            written_ms = min(event.event_time_ms, now_ms)
            for times in self._all_times:
                times.note(report, written_ms, report_offset(event))
            for listener in self.listeners:
                listener(report)
            # By the clock of a bridge that is slow, each new report would seem due for renewal.
            self._requests.note(report.edge, report, (now_ms if is_new else written_ms) / 1000)

    def _note_losses(self, ends: PartitionEnds) -> None:
        oldest = ends.partitions.get(RESTORES_PARTITION)
        losses = []
        now_ms = time.time_ns() // 1_000_000
        for (stream, _), one in ends.partitions.items():
            topic_id, existed_ms = self._topics.get((ends.cluster_id, stream), (one.topic_id, 0))
            if topic_id != one.topic_id:
                losses.append(LostPeriod(0, now_ms, stream, existed_ms))
            self._topics[ends.cluster_id, stream] = one.topic_id, now_ms
        for times in self._all_times:
            times.restored(oldest.jumps if oldest else ())
            for lost in losses:
                times.lose(lost)


def _decode(event: Event) -> ReportRecord | None:
    if event.deleted:
        return ReportRecord(event, None)
    try:
        report = StatusReport.decode(event.payload, with_devices=False)
    except UplinkMessageError as error:
        _log.warning("skipped offset %d of %s, which is not a status report: %s", event.offset, event.stream, error)
        return None
    return ReportRecord(event, report) if report.edge == event.device else None


def as_datetimes(times: Times) -> dict[str, datetime | None]:
    """Convert the times for an application."""
    return {edge: None if ms is None else datetime.fromtimestamp(ms / 1000, UTC) for edge, ms in times.items()}
