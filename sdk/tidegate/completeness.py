"""Provides `CompletenessTracker`, which reports for each edge up to which time all its events have arrived."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Mapping
from contextlib import AsyncExitStack, suppress
from datetime import UTC, datetime
from functools import partial
from typing import Final, Self

from tidegate.complete_times import CompleteTimes, Times
from tidegate.consumer import Consumer
from tidegate.errors import ConfigError, StreamTruncatedError, UnreachableError
from tidegate.event import Event, StreamPartition
from tidegate.kafka_admin import KafkaAdmin
from tidegate.lost_periods import Doubt, LostPeriod, UnknownPeriod
from tidegate.partition_ends import RESTORES_PARTITION, PartitionEnds, measure_ends, restores_in
from tidegate.watches import write_watch
from tidegate_runtime.kafka_client.login import Login
from tidegate_wire.uplink.event import EDGES_STREAM
from tidegate_wire.uplink.status_report import StatusReport, UplinkMessageError, Watch

_REPORTS_AT_ONCE: Final = 1000
_ASK_DELAY_S: Final = 15.0
"""How long after the end of a period edges are asked for a report.

By then they have normally delivered its last events.
"""
_ASK_AGAIN_S: Final = 300.0
_WATCH_MS: Final = 3000
"""How long a request for reports lasts.

It is long enough for each bridge to see it, and shorter than the interval between a watched edge's reports.
"""

_log = logging.getLogger("tidegate.completeness")


class CompletenessTracker:
    """Follows the edges' status reports. Use it with `async with`.

    Args:
        streams: The streams whose events must all have arrived.
        core: As for `Consumer`.
        login: As for `Consumer`. It needs Read on `tidegate.edges` and Describe on the streams.
        timeout_s: How long the core may take to answer.
        period_s: An idle edge reports only every few hours. So after each full period, counted from midnight UTC,
            edges that are online and not metered are asked for a report. That needs Write on `tidegate.watches`.
            None never asks.
        passes_unknown: After a restore of the core, an edge may be unable to tell what was lost. Its time then stops
            for good before that period. Set this if you record `unknown_periods` yourself, and the time moves on.

    Raises:
        ConfigError: an argument is wrong.
        UnreachableError: the core did not answer in time.
        RefusedError: the login lacks a right.
    """

    def __init__(
        self,
        *streams: str,
        core: str,
        login: Login | None = None,
        timeout_s: float = 10.0,
        period_s: float | None = 3600.0,
        passes_unknown: bool = False,
    ) -> None:
        if not streams or not all(streams):
            raise ConfigError("streams: name one or more")
        if period_s is not None and not period_s > 0:
            raise ConfigError("period_s: must be more than 0, or None")
        self.restarts = 0
        """How often the tracker has read all reports, which it repeats whenever the core may have been rolled back."""
        self._streams = streams
        self._period_s = period_s
        self._new_consumer = partial(
            Consumer, EDGES_STREAM, core=core, login=login, timeout_s=timeout_s, wait_for_streams=True
        )
        self._new_admin = partial(KafkaAdmin, core, login=login, request_timeout_ms=round(1000 * timeout_s))
        self._times = CompleteTimes(streams, passes_unknown=passes_unknown)
        self._times_of_all = CompleteTimes(None, passes_unknown=passes_unknown)
        self._passes_unknown = passes_unknown
        self._ends: PartitionEnds | None = None
        self._topics: dict[tuple[str, str], tuple[str, int]] = {}  # by cluster id and stream: its id, and when
        self._askable: set[str] = set()
        self._stopped: set[str] = set()
        self._asked = (0.0, 0.0)  # the end of the period, and when edges were last asked about it
        self._logged_problem = ""
        self._lock = asyncio.Lock()
        self._stack = AsyncExitStack()
        self._reports_stack = AsyncExitStack()
        self._reports: Consumer | None = None
        self._admin: KafkaAdmin

    async def __aenter__(self) -> Self:
        async with AsyncExitStack() as stack:
            self._admin = await stack.enter_async_context(self._new_admin())
            stack.push_async_callback(self._reports_stack.aclose)
            await self._checkpoint()
            self._stack = stack.pop_all()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._stack.aclose()

    async def complete_up_to(self, offsets: Mapping[StreamPartition, int] | None = None) -> dict[str, datetime | None]:
        """For each edge, a time before which every event that it received has arrived, or was reported as lost.

        Compare the time with `Event.receive_time`. It is None while nothing is certain yet. It does not advance while
        an edge is offline. If the core loses events, a time that the offsets had not reached yet is withdrawn.

        Args:
            offsets: The next offset of every partition of the streams, such as `Consumer.next_offsets`. Events then
                count as arrived when they lie before these offsets. Without offsets, when they are in the core.
        """
        async with self._lock:
            await self._read_new_reports()
            ends = await self._checkpoint()
            await self._ask_for_reports()
            self._warn_of_stopped_times()
        if offsets is None:
            return _as_datetimes(self._times.in_core())
        return _as_datetimes(self._times.at(offsets, may_advance=ends is not None and ends.contains(offsets)))

    def note_loss(self, lost: LostPeriod) -> None:
        """Add a loss that the tracker can't see, such as a stream that was recreated before the tracker started."""
        self._times.lose(lost)
        self._times_of_all.lose(lost)

    def lost_periods(self) -> list[LostPeriod]:
        """The restores of the core, and the deletions of streams that the tracker has seen."""
        return list(self._times.lost_periods)

    def unknown_periods(self) -> list[UnknownPeriod]:
        """Those of the `lost_periods` for which an edge can't tell what is missing, as of the last `complete_up_to`."""
        return self._times.unknown_periods()

    def all_streams_in_core(self) -> dict[str, datetime | None]:
        """Like the last `complete_up_to` without offsets, but for all streams of each edge, whatever their names."""
        return _as_datetimes(self._times_of_all.in_core())

    def _note(self, event: Event) -> None:
        self._askable.discard(event.device)
        if event.deleted:
            self._times.remove(event.device, event.event_time_ms)
            self._times_of_all.remove(event.device, event.event_time_ms)
            return
        try:
            report = StatusReport.decode(event.payload, with_devices=False)
        except UplinkMessageError as error:
            _log.warning("skipped offset %d of %s, which is not a status report: %s", event.offset, event.stream, error)
            return
        if report.edge == event.device:
            written_ms = min(event.event_time_ms, time.time_ns() // 1_000_000)
            self._times.note(report, written_ms)
            self._times_of_all.note(report, written_ms)
            if report.online and not report.metered:
                self._askable.add(report.edge)

    async def _read_new_reports(self) -> None:
        if self._reports is None:
            return
        try:
            async for events in self._reports.batches(_REPORTS_AT_ONCE, yield_empty=True):
                for event in events:
                    self._note(event)
                if len(events) < _REPORTS_AT_ONCE:
                    break
        except StreamTruncatedError:
            self._reports = None

    async def _checkpoint(self) -> PartitionEnds | None:
        """Return the end offsets, or None if they are not known now, or may belong to other reports than those read."""
        for _ in range(2):
            if (ends := await measure_ends(self._admin, {*self._streams, EDGES_STREAM})) is None:
                return None
            earlier, self._ends = self._ends, ends
            self._note_losses(ends)
            if self._reports is None or earlier is None or not ends.continues(earlier):
                await self._restart()
                continue
            own = {partition: one for partition, one in ends.partitions.items() if partition.stream in self._streams}
            if self._times.delivered_streams - {partition.stream for partition in own}:
                return None  # a stream that has events is not visible now, so its end is not known
            self._times.checkpoint({partition: one.end for partition, one in own.items() if one.end > one.first})
            return ends
        return None

    def _note_losses(self, ends: PartitionEnds) -> None:
        oldest = ends.partitions.get(RESTORES_PARTITION)
        for restore in restores_in(oldest.jumps if oldest else ()):
            self.note_loss(restore)
        now_ms = time.time_ns() // 1_000_000
        for (stream, _), one in ends.partitions.items():
            topic_id, existed_ms = self._topics.get((ends.cluster_id, stream), (one.topic_id, 0))
            if topic_id != one.topic_id:
                self.note_loss(LostPeriod(0, now_ms, stream, existed_ms))
            self._topics[ends.cluster_id, stream] = one.topic_id, now_ms

    async def _restart(self) -> None:
        """Read all reports again. A rollback removes the reports together with the events that they vouch for."""
        self._reports, self._asked = None, (0.0, 0.0)
        self.restarts += 1
        self._times.forget_reports()
        self._times_of_all.forget_reports()
        self._askable.clear()
        await self._reports_stack.aclose()
        async with self._new_consumer(until_end=True) as history:
            async for event in history:
                self._note(event)
            start = {partition.partition: offset for partition, offset in history.positions.items()}
        consumer = self._new_consumer(start=start, on_rewind=_give_up)
        self._reports = await self._reports_stack.enter_async_context(consumer)

    def _warn_of_stopped_times(self) -> None:
        periods = () if self._passes_unknown else self.unknown_periods()
        if (
            stopped := {one.edge for one in periods if one.doubt not in (Doubt.NOT_HEARD, Doubt.REVOKED)}
            - self._stopped
        ):
            self._stopped |= stopped
            _log.warning(
                "the times of %d edges, such as %s, have stopped, because they can't tell what the core has lost; "
                "to move on, record unknown_periods() and set passes_unknown",
                len(stopped),
                min(stopped),
            )

    async def _ask_for_reports(self) -> None:
        if self._period_s is None:
            return
        now_s = time.time()
        period_end_s = (now_s - _ASK_DELAY_S) // self._period_s * self._period_s
        if period_end_s == self._asked[0] and 0 <= now_s - self._asked[1] < _ASK_AGAIN_S:
            return
        self._asked = period_end_s, now_s
        times = self._times.in_core()
        late = sorted(edge for edge in self._askable if (times[edge] or 0) < 1000 * period_end_s)
        with suppress(UnreachableError):
            for first in range(0, len(late), _REPORTS_AT_ONCE):
                watch = Watch(edges=tuple(late[first : first + _REPORTS_AT_ONCE]), for_ms=_WATCH_MS)
                problem = await write_watch(self._admin, watch, "tracker")
                if problem and problem != self._logged_problem:
                    _log.warning("idle edges can't be asked for reports, so their times lag by hours: %s", problem)
                self._logged_problem = problem


def _give_up(_rewinds: object) -> None:
    raise StreamTruncatedError(f"the core has lost records of {EDGES_STREAM}")


def _as_datetimes(times: Times) -> dict[str, datetime | None]:
    return {edge: None if ms is None else datetime.fromtimestamp(ms / 1000, UTC) for edge, ms in times.items()}
