"""Measures how long events have waited in the log, whatever happens to the wall clock.

Each event carries the wall-clock time at which the edge received it. This module keeps a steady clock, and records a
`ClockSpan` whenever the wall clock has jumped against it. An event's span converts its receive time to steady time, so
no event needs a second timestamp. The steady clock runs on through restarts of the edge. It stands still while the
machine is off, because no trustworthy clock can tell for how long that was.
"""

import sqlite3
import time
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import pairwise
from typing import Final

from tidegate_edge.event_log.changes import Change
from tidegate_edge.event_log.state import ClockSpan, LogState, LogStats, stored_meta
from tidegate_edge.event_log.transaction import Transaction
from tidegate_runtime.boot_clock import BootClock

SAVE_INTERVAL_MS: Final = 300_000
"""How often the steady clock is saved while there is a backlog. A power cut can take twice this off the age."""
JUMP_MS_MIN: Final = 1_000
SPANS_MAX: Final = 32

_META_KEY: Final = "backlog_clock"
_LONG_AGO_MS: Final = -(2**53)


class BacklogClock:
    """The steady clock of one event log. The spans are part of the log's state, so they commit with the events."""

    def __init__(self, connection: sqlite3.Connection, state: LogState) -> None:
        """Continue from what the log has saved, and put the spans into `state`."""
        self._boot = BootClock()
        self._base_ms: int
        boot_id, self._base_ms, saved_ms, spans = stored_meta(connection, _META_KEY) or ("", 0, 0, [])
        is_same_boot = boot_id == self._boot.boot_id and self.now_ms() > saved_ms - JUMP_MS_MIN
        if not is_same_boot:
            self._base_ms = saved_ms - self._boot.now_ms()
        now_ms = self.now_ms()
        # For events of a version that kept no spans, the present wall clock is the only reference.
        unknown = ClockSpan(_LONG_AGO_MS, _wall_ms() - now_ms, {})
        state.clock_spans = tuple(ClockSpan(*span) for span in spans) or (unknown,)
        self.saved_span = state.clock_spans[-1]
        """The newest span from before the log was opened."""
        if not is_same_boot:
            _begin_span(state, now_ms, self.boot_id)

    @property
    def boot_id(self) -> str:
        """Identifies the machine's present boot."""
        return self._boot.boot_id

    def wall_ahead_ms(self) -> int:
        """The wall clock minus the steady clock."""
        return _wall_ms() - self.now_ms()

    def now_ms(self) -> int:
        """The steady time."""
        return self._boot.now_ms() + self._base_ms

    def has_jumped(self, stats: LogStats) -> bool:
        """Whether the wall clock has jumped since the newest span began."""
        return abs(self.wall_ahead_ms() - stats.clock_spans[-1].wall_ahead_ms) >= JUMP_MS_MIN

    def note(self, transaction: Transaction, *, appends: bool, is_last: bool) -> None:
        """Call before a transaction appends events. Records a jump of the wall clock, and saves the clock when due."""
        state, now_ms = transaction.state, self.now_ms()
        if appends and abs(transaction.now_ms - now_ms - state.clock_spans[-1].wall_ahead_ms) >= JUMP_MS_MIN:
            _begin_span(state, now_ms, self.boot_id)
        is_new = state.clock_saved_ms is None
        if is_new or is_last or now_ms - (state.clock_saved_ms or 0) >= SAVE_INTERVAL_MS:
            aging = next((name for name, one in state.streams.items() if one.events or one.kept_events), None)
            if aging is not None or (is_new and appends):
                self.save(state)
            if aging is not None and not appends:  # `meta` is only written together with a stream
                transaction.stream(aging)

    def save(self, state: LogState) -> None:
        """Have the clock written together with the next change of a stream."""
        state.clock_saved_ms = now_ms = self.now_ms()
        state.store_meta(_META_KEY, [self._boot.boot_id, self._base_ms, now_ms, state.clock_spans])

    def age_ms(self, stats: LogStats, stream: str, sequence: int, receive_time_ms: int, now_ms: int) -> int:
        """How long before the steady time `now_ms` an event was received."""
        until_ms = now_ms
        for span in reversed(stats.clock_spans):
            if span.first_sequences.get(stream, 0) <= sequence:
                return now_ms - min(until_ms, max(span.start_ms, receive_time_ms - span.wall_ahead_ms))
            until_ms = min(until_ms, span.start_ms)
        return now_ms - until_ms


@dataclass(frozen=True, slots=True)
class EndSpan(Change[None]):
    """Assigns the next sequences of some streams to a span that is over, for held events that arrived in that span."""

    clock: BacklogClock
    span: ClockSpan
    held_events: Mapping[str, int]
    """How many events each stream still has to store."""

    def can_wait(self, _state: LogState, /) -> bool:
        """The spans are saved together with the next events."""
        return True

    def apply(self, transaction: Transaction) -> None:
        """Make the later spans start after the held events. Restore their span if it was removed as empty."""
        state = transaction.state
        span = next(filter(self.span.is_same, state.clock_spans), self.span)
        if self.clock.has_jumped(state):
            _begin_span(state, self.clock.now_ms(), self.clock.boot_id)
        # `meta` is only written together with a stream, and events that are held from now on change no stream.
        streams = [transaction.stream(name) for name in self.held_events]
        ends = {one.name: one.next_sequence + count for one in streams if (count := self.held_events[one.name])}
        if not ends:
            return
        spans = list(state.clock_spans)
        if span not in spans:
            spans.insert(sum(one.start_ms <= span.start_ms for one in spans[:-1]), span)
        after = spans.index(span) + 1
        spans[after:] = [one._replace(first_sequences={**one.first_sequences, **ends}) for one in spans[after:]]
        state.clock_spans, state.clock_saved_ms = tuple(spans), None


def _begin_span(state: LogState, now_ms: int, boot_id: str) -> None:
    first_sequences = {name: int(stream.next_sequence) for name, stream in state.streams.items() if stream.events}
    reserved = state.clock_spans[-1].first_sequences  # `EndSpan` can put these ahead of their streams
    first_sequences |= {
        name: reserved[name] for name, stream in state.streams.items() if reserved.get(name, 0) > stream.next_sequence
    }
    newest = ClockSpan(now_ms, _wall_ms() - now_ms, first_sequences, boot_id)
    older = [span for span, following in pairwise((*state.clock_spans, newest)) if _has_events(state, span, following)]
    # At the limit, the events of the span that is left out count as part of the span before it.
    state.clock_spans, state.clock_saved_ms = (*older[: SPANS_MAX - 1], newest), None


def _has_events(state: LogState, span: ClockSpan, following: ClockSpan) -> bool:
    return any(
        max(stream.first_kept, span.first_sequences.get(name, 0)) < following.first_sequences.get(name, 0)
        for name, stream in state.streams.items()
    )


def _wall_ms() -> int:
    return time.time_ns() // 1_000_000
