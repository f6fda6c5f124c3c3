"""Computes from each edge's status reports the time up to which all its events have arrived. It does no I/O.

A report proves that the events which an edge received before some time are in the core. Those events therefore precede
the end offsets that are measured after the report was read, and a reader that has passed those offsets has them all.
This rule holds for any number of partitions and streams, and does not need to inspect the events.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple, TypeVar

from tidegate.event import StreamPartition
from tidegate_wire.uplink.event import LOSS_STREAM
from tidegate_wire.uplink.status_report import StatusReport

COMMIT_MARGIN_MS: Final = 10_000
"""A report without `complete_ms` does not count the events that are still being written to the edge's disk."""
CHECKPOINTS_MAX: Final = 64
_UNREPORTED: Final = ""
"""Stands for any stream that the edge has not reported yet."""

T = TypeVar("T")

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


class _Checkpoint(NamedTuple):
    end_offsets: Mapping[StreamPartition, int]
    times: Times


class CompleteTimes:
    """Tracks the time up to which each edge's events are complete.

    Pass reports to `note`, then end offsets to `checkpoint`, and get the result from `in_core` or `at`. With
    `streams=None`, all streams that an edge reports are included.
    """

    def __init__(self, streams: Sequence[str] | None) -> None:
        self.delivered_streams: set[str] = set()
        """The streams in which at least one edge has delivered events."""
        self._streams = streams
        self._edges: dict[str, dict[str, _Stream]] = {}
        self._started_ms: dict[str, int | None] = {}
        self._checkpoints: list[_Checkpoint] = []

    def note(self, report: StatusReport, written_ms: int) -> None:
        """Add a report that a bridge wrote at `written_ms`. That time caps the claims of an edge with a fast clock."""
        streams = self._edges.setdefault(report.edge, {name: _Stream() for name in self._streams or [_UNREPORTED]})
        if report.time_ms <= 0 or report.twin_address:  # a last will, or one of two edges with the same id
            return
        has_restarted = self._started_ms.get(report.edge) != report.started_ms  # perhaps with another event log
        self._started_ms[report.edge] = report.started_ms
        statuses = {status.name: status for status in report.streams}
        if self._streams is None:
            new = statuses.keys() - streams.keys()
            streams |= {name: _Stream(streams[_UNREPORTED].complete_ms) for name in new}
        edge_ms = report.time_ms - COMMIT_MARGIN_MS if report.complete_ms is None else report.complete_ms
        edge_ms = min(edge_ms, written_ms)
        losses = statuses.get(LOSS_STREAM)  # a dropped event counts as freed before its loss record is in the core
        losses_stored, losses_freed = (losses.stored, losses.freed) if losses else (0, 0)
        for name, stream in streams.items():
            status, awaited = statuses.get(name), stream.awaited
            if has_restarted:
                awaited.clear()
            if status is None:
                awaited += [_Claim(edge_ms, 0, 0)] if statuses or report.backlog_events == 0 else []
            elif report.complete_ms is not None:
                time_ms = edge_ms if status.complete_ms is None else min(edge_ms, status.complete_ms)
                awaited.append(_Claim(time_ms, 0, losses_stored))
            else:  # an older edge
                awaited.append(_Claim(edge_ms, status.stored, losses_stored))
            freed = status.freed if status else 0
            proven = [claim for claim in awaited if claim.events <= freed and claim.loss_records <= losses_freed]
            stream.awaited = _thinned([claim for claim in awaited if claim not in proven])
            stream.complete_ms = max([stream.complete_ms, *(claim.time_ms for claim in proven)])
            if status is not None and status.freed > 0:
                self.delivered_streams.add(name)

    def remove(self, edge: str) -> None:
        """Forget an edge that an operator has removed."""
        self._edges.pop(edge, None)
        self._started_ms.pop(edge, None)

    def in_core(self) -> Times:
        """Return for each edge the time up to which its events of all the streams are in the core."""
        return {edge: min(one.complete_ms for one in streams.values()) or None for edge, streams in self._edges.items()}

    def checkpoint(self, end_offsets: Mapping[StreamPartition, int]) -> None:
        """Record the end offsets of all partitions that hold events. They must be measured after the last `note`."""
        times = self.in_core()
        if not self._checkpoints or self._checkpoints[-1].times != times:
            self._checkpoints = _thinned([*self._checkpoints, _Checkpoint(end_offsets, times)])

    def at(self, offsets: Mapping[StreamPartition, int]) -> Times:
        """Return for each edge the time up to which all its events precede the given next offsets."""
        times: Times = {}
        for index, checkpoint in reversed(list(enumerate(self._checkpoints))):
            if all(offsets.get(partition, 0) >= end for partition, end in checkpoint.end_offsets.items()):
                times = checkpoint.times
                del self._checkpoints[:index]
                break
        return {edge: times.get(edge) for edge in self._edges}


def _thinned(items: list[T]) -> list[T]:
    """At the limit, drop every second item. That makes the times advance in larger steps, but never too early."""
    return items if len(items) <= CHECKPOINTS_MAX else [*items[:-1:2], items[-1]]
