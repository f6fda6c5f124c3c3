"""Computes from each edge's status reports the time up to which all its events have arrived. It does no I/O.

A report proves that the events which an edge received before some time are in the core. Those events therefore precede
the end offsets that are measured after the report was read, and a reader that has passed those offsets has them all.
This rule holds for any number of partitions and streams, and does not need to inspect the events. A reader that
has not passed those offsets is complete up to the earliest event that is left before them, which `UnreadTimes` finds.

The rule fails if the core loses events in between. So a loss withdraws every time that no reader has reached yet.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple

from tidegate.reading.next_offsets import NOT_OURS
from tidegate.watermarks.lost_periods import (
    NEVER,
    Doubt,
    LostPeriod,
    Moment,
    ReceiptHistory,
    UnknownPeriod,
    reported_ms,
)
from tidegate.watermarks.unread_times import UnreadTimes
from tidegate_values.event import StreamPartition
from tidegate_wire.fleet_size import SITES_MAX
from tidegate_wire.kafka.offset_jumps import OffsetJump
from tidegate_wire.uplink.event import LOSS_STREAM
from tidegate_wire.uplink.status_report import StatusReport

COMMIT_MARGIN_MS: Final = 10_000
"""A report without `complete_ms` does not count the events that are still being written to the edge's disk."""
CHECKPOINTS_MAX: Final = 64
REMOVED_MAX: Final = SITES_MAX
DELETION_NOTICED_MS: Final = 60_000
"""An edge that stays connected learns within this time that a stream was deleted."""
_UNREPORTED: Final = ""
"""Stands for any stream that the edge has not reported yet."""


Times = dict[str, int | None]
"""A time for each edge id, in ms since the Unix epoch. None means that no report proves any time yet."""


class _Claim(NamedTuple):
    """A time that is proven once the edge has freed this many events of the stream, and this many loss records."""

    time_ms: int
    events: int
    loss_records: int


@dataclass(slots=True)
class _Stream:
    """One stream of one edge."""

    complete_ms: int = 0
    awaited: list[_Claim] = field(default_factory=list)


@dataclass(slots=True)
class _Edge:
    streams: dict[str, _Stream]
    history: ReceiptHistory = field(default_factory=ReceiptHistory)
    started_ms: int | None = None
    reported: Moment = NEVER
    is_repairing: bool = False
    """Whether its last report had an open check, or events to resend."""
    before_ms: dict[LostPeriod, int] = field(default_factory=dict)
    """The time that was proven when each lost period began."""

    @property
    def complete_ms(self) -> int:
        return min(one.complete_ms for one in self.streams.values())


class _Checkpoint(NamedTuple):
    end_offsets: Mapping[StreamPartition, int]
    times: Times

    def is_passed(self, offsets: Mapping[StreamPartition, int]) -> bool:
        return all(offsets.get(partition, 0) >= end for partition, end in self.end_offsets.items())


class CompleteTimes:
    """Tracks the time up to which each edge's events are complete.

    Pass reports to `note`, then end offsets to `checkpoint`, and get the result from `in_core` or `at`. With
    `streams=None`, all streams that an edge reports are included. An edge's time stops before an unknown period, unless
    the caller reports `unknown_periods` itself and sets `passes_unknown`. With `by_bridge_clock`, the times are limits
    for the events' receive times minus their `edge-clock` offsets.
    """

    def __init__(
        self, streams: Sequence[str] | None, *, passes_unknown: bool = False, by_bridge_clock: bool = False
    ) -> None:
        self.delivered_streams: set[str] = set()
        """The streams in which at least one edge has delivered events."""
        self.lost_periods: list[LostPeriod] = []
        self._skipped: dict[LostPeriod, range] = {}
        """For each restore, the offsets that the stream of reports has skipped."""
        self._streams = streams
        self._passes_unknown = passes_unknown
        self._by_bridge_clock = by_bridge_clock
        self._edges: dict[str, _Edge] = {}
        self._proven: Times = {}
        """The `complete_ms` of each edge, which is not computed again for a whole fleet in each round."""
        self.removed: dict[str, tuple[_Edge, Moment]] = {}
        """The removed edges that had reported, each with the time of its removal."""
        self._checkpoints: list[_Checkpoint] = []
        """Those that the reader has not passed yet."""
        self._passed = _Checkpoint({}, {})

    def note(self, report: StatusReport, written_ms: int, offset: int | None = None) -> None:
        """Add a report that a bridge wrote at `written_ms`. That time caps the claims of an edge with a fast clock."""
        if (edge := self._edges.get(report.edge)) is None:
            edge = self._edges[report.edge] = _Edge({name: _Stream() for name in self._streams or [_UNREPORTED]})
            self._proven[report.edge] = None
        if report.time_ms <= 0 or report.twin_address:  # a last will, or one of two edges with the same id
            return
        if edge.started_ms != report.started_ms:  # it has restarted, perhaps with another event log
            for stream in edge.streams.values():
                stream.awaited.clear()
        edge.started_ms, edge.reported = report.started_ms, Moment(reported_ms(report, written_ms), written_ms, offset)
        if self._streams is None:
            new = {status.name for status in report.streams} - edge.streams.keys()
            edge.streams |= {name: _Stream(edge.streams[_UNREPORTED].complete_ms) for name in new}
        self.delivered_streams.update(one.name for one in report.streams if one.freed > 0 and one.name in edge.streams)
        for resend in report.resends:
            if edge.history.noticed_ms.get(resend.stream) != resend.noticed_ms and self._is_included(resend.stream):
                self._withdraw(report.edge)
        edge.history.note(report, edge.reported)
        edge.is_repairing = bool(report.checks) or any(one.waiting or one.withheld for one in report.resends)
        for lost in self.lost_periods:
            if self._has_reported_in(edge, lost):
                edge.before_ms.setdefault(lost, edge.complete_ms)
        if not any(self._may_predate(edge, report, lost) for lost in self.lost_periods):
            _prove(edge, _set_forward(report) if self._by_bridge_clock else report, written_ms)
        self._proven[report.edge] = edge.complete_ms or None

    def restored(self, jumps: Sequence[OffsetJump]) -> None:
        """Take note of the restores among all the jumps that the stream of reports has now."""
        found = {
            LostPeriod(one.backup_ms, one.time_ms): range(one.from_offset, one.to_offset)
            for one in jumps
            if one.backup_ms is not None
        }
        # A later restore may have erased a jump, and then stands for it. After a move, the offsets mean nothing.
        self._skipped = dict.fromkeys(self._skipped, [*found.values()][-1]) | found if found else {}
        for lost in found:
            self.lose(lost)

    def lose(self, lost: LostPeriod) -> None:
        """Take note of a period in which the core may have lost events, before or after the reports about it."""
        if lost not in self.lost_periods:
            self.lost_periods.append(lost)
            for name, edge in self._edges.items():
                if self._has_reported_in(edge, lost):
                    edge.before_ms[lost] = 0
                    if self._doubt(edge, lost) is Doubt.NOT_HEARD:
                        self._withdraw(name)
            self._checkpoints.clear()

    def forget_reports(self) -> None:
        """Withdraw all times that the reader has not reached, because the core may have been rolled back."""
        self._edges.clear()
        self._proven.clear()
        self.removed.clear()
        self._checkpoints.clear()
        self.delivered_streams.clear()

    def _doubt(self, edge: _Edge, lost: LostPeriod) -> Doubt | None:
        return edge.history.doubt(lost, self._skipped.get(lost))

    def _has_reported_in(self, edge: _Edge, lost: LostPeriod) -> bool:
        """Whether the last report follows the period's start. A backup may have reports made while it was copied."""
        return edge.reported.made_ms > lost.from_ms or edge.reported.follows_start(lost, self._skipped.get(lost))

    def _may_predate(self, edge: _Edge, report: StatusReport, lost: LostPeriod) -> bool:
        """Whether a report may count lost events as delivered, because the edge did not know of the loss yet."""
        if not self._has_reported_in(edge, lost):
            return False
        if self._doubt(edge, lost) is Doubt.NOT_HEARD:
            return True
        is_affected = any(one.name == lost.stream and one.freed for one in report.streams)
        is_soon = edge.reported.made_ms < lost.to_ms + DELETION_NOTICED_MS
        return is_affected and is_soon and not edge.history.has_noticed(lost)

    def _is_included(self, stream: str) -> bool:
        return self._streams is None or stream in self._streams or stream == LOSS_STREAM

    def _withdraw(self, name: str) -> None:
        edge = self._edges[name]
        edge.streams = {stream: _Stream() for stream in edge.streams}
        self._proven[name] = None
        for checkpoint in self._checkpoints:
            checkpoint.times.pop(name, None)

    def remove(self, name: str, at_ms: int, offset: int | None = None) -> None:
        """Forget the time of an edge that an operator has removed. What it has not accounted for stays unknown."""
        self._proven.pop(name, None)
        if (edge := self._edges.pop(name, None)) and edge.reported is not NEVER:
            self.removed[name] = edge, Moment(at_ms, at_ms, offset)
            if len(self.removed) > REMOVED_MAX:
                del self.removed[next(iter(self.removed))]

    def unknown_periods(self) -> list[UnknownPeriod]:
        """Return the lost periods that an edge does not account for."""
        return [
            UnknownPeriod(name, edge.before_ms.get(lost, edge.complete_ms) or None, lost, doubt)
            for lost in self.lost_periods
            for name, edge, doubt in self._doubts(lost)
            if doubt
        ]

    def edges_with_break(self, from_ms: int, to_ms: int) -> set[str]:
        """Return the edges whose receipts don't cover a part of this period."""
        return {name for name, edge in self._edges.items() if edge.history.break_in(LostPeriod(from_ms, to_ms), None)}

    def _doubts(self, lost: LostPeriod) -> Iterator[tuple[str, _Edge, Doubt | None]]:
        for name, edge in self._edges.items():
            yield name, edge, self._doubt(edge, lost)
        for name, (edge, removal) in self.removed.items():
            is_later = removal.follows_start(lost, self._skipped.get(lost))
            if not lost.stream and is_later and (edge.is_repairing or self._doubt(edge, lost)):
                yield name, edge, Doubt.REVOKED

    def in_core(self) -> Times:
        """Return for each edge the time up to which its events of all the streams are in the core."""
        times = self._proven.copy()
        for unknown in () if self._passes_unknown else self.unknown_periods():
            if unknown.doubt is not Doubt.REVOKED:
                times[unknown.edge] = min(times[unknown.edge] or 0, unknown.from_ms or 0) or None
        return times

    def checkpoint(self, end_offsets: Mapping[StreamPartition, int]) -> None:
        """Record the end offsets of all partitions that hold events. They must be measured after the last `note`."""
        times = self.in_core()
        if not self._checkpoints or self._checkpoints[-1].times != times:
            self._checkpoints = _thinned([*self._checkpoints, _Checkpoint(end_offsets, times)])

    def reached(self, offsets: Mapping[StreamPartition, int]) -> Times:
        """Return the last result of `at`, unless the reader has since gone back or taken over a partition."""
        return self._passed.times if self._passed.is_passed(offsets) else {}

    def at(
        self, offsets: Mapping[StreamPartition, int], *, may_advance: bool = True, unread: UnreadTimes | None = None
    ) -> Times:
        """Return for each edge the time up to which all its events precede the given next offsets.

        Without `may_advance`, the offsets pass no further checkpoint. Use that while a rollback can't be ruled out.
        """
        for index, checkpoint in reversed(list(enumerate(self._checkpoints if may_advance else ()))):
            if checkpoint.is_passed(offsets):
                self._reach(offsets, checkpoint)
                del self._checkpoints[: index + 1]
                break
        for ends, proven in reversed(self._checkpoints if may_advance else []):
            if unread is not None and (earliest := unread.earliest(offsets, ends)) is not None:
                limited = proven | {
                    edge: min(ms, first) for edge, first in earliest.items() if (ms := proven.get(edge))
                }
                read = {partition: min(end, offsets.get(partition, 0)) for partition, end in ends.items()}
                self._reach(offsets, _Checkpoint(read, limited))
                break
        return for_edges(self._edges, self.reached(offsets))

    def _reach(self, offsets: Mapping[StreamPartition, int], new: _Checkpoint) -> None:
        old = self._passed if self._passed.is_passed(offsets) else _Checkpoint({}, {})
        needed = {partition: max(end, old.end_offsets.get(partition, 0)) for partition, end in new.end_offsets.items()}
        changed = changed_edges(old.times, new.times)
        later = {edge: max(old.times.get(edge) or 0, new.times[edge] or 0) or None for edge in changed}
        self._passed = _Checkpoint(
            needed | {partition: offset for partition, offset in offsets.items() if offset == NOT_OURS},
            for_edges(self._edges, old.times | later),
        )


def changed_edges[T](old: Mapping[str, T], new: Mapping[str, T]) -> set[str]:
    """Return the edges in `new` whose time is not the one in `old`. It runs no Python code for the others."""
    return {edge for edge, _ in old.items() ^ new.items() if edge in new}


def for_edges[T](edges: Mapping[str, object], times: Mapping[str, T | None]) -> dict[str, T | None]:
    """Return the times of exactly these edges, with None for those that have none."""
    return dict(times) if edges.keys() == times.keys() else {edge: times.get(edge) for edge in edges}


def _set_forward(report: StatusReport) -> StatusReport:
    """Convert the times of a clock that is behind. `_prove` allows for one that is ahead. A 0 still proves nothing."""
    if (behind_ms := -report.clock_error_ms) <= 0:
        return report
    return replace(
        report,
        time_ms=report.time_ms + behind_ms,
        complete_ms=report.complete_ms and report.complete_ms + behind_ms,
        streams=tuple(
            replace(one, complete_ms=one.complete_ms and one.complete_ms + behind_ms) for one in report.streams
        ),
    )


def _prove(edge: _Edge, report: StatusReport, written_ms: int) -> None:
    """Add the claims of a report, and raise each stream's time to the latest claim that is proven."""
    unsettled = {*report.checks, *(resend.stream for resend in report.resends if resend.waiting)}
    if LOSS_STREAM in unsettled:  # the core may lack a loss record of any stream
        return
    statuses = {status.name: status for status in report.streams}
    edge_ms = report.time_ms - COMMIT_MARGIN_MS if report.complete_ms is None else report.complete_ms
    ahead_ms = max(0, report.clock_offset_ms or 0)  # once a fast clock is set right, waiting events are corrected
    edge_ms = min(edge_ms - ahead_ms, written_ms)
    losses = statuses.get(LOSS_STREAM)  # a dropped event counts as freed before its loss record is in the core
    losses_stored, losses_freed = (losses.stored, losses.freed) if losses else (0, 0)
    for name, stream in edge.streams.items():
        if name in unsettled or (name == _UNREPORTED and unsettled - statuses.keys()):
            continue
        status, awaited = statuses.get(name), stream.awaited
        if status is None:
            awaited += [_Claim(edge_ms, 0, 0)] if statuses or report.backlog_events == 0 else []
        elif report.complete_ms is not None:
            time_ms = edge_ms if status.complete_ms is None else min(edge_ms, status.complete_ms - ahead_ms)
            awaited.append(_Claim(time_ms, 0, losses_stored))
        else:  # an older edge
            awaited.append(_Claim(edge_ms, status.stored, losses_stored))
        freed = status.freed if status else 0
        proven = [claim for claim in awaited if claim.events <= freed and claim.loss_records <= losses_freed]
        stream.awaited = _thinned([claim for claim in awaited if claim not in proven])
        stream.complete_ms = max([stream.complete_ms, *(claim.time_ms for claim in proven)])


def _thinned[T](items: list[T]) -> list[T]:
    """At the limit, drop every second item. That makes the times advance in larger steps, but never too early."""
    return items if len(items) <= CHECKPOINTS_MAX else [*items[:-1:2], items[-1]]
