"""Corrects the times of unsent events once the edge knows the true time.

The true time gives a correction for each `ClockSpan` of this boot. The corrections are stored with the spans, so they
outlast a reboot. Events are rewritten in the log just before they are put into a batch, and never afterwards. A batch
that is sent again is therefore built from the same bytes.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from tidegate_edge.event_log.changes import Change
from tidegate_edge.event_log.clock.backlog_clock import JUMP_MS_MIN, SAVE_INTERVAL_MS
from tidegate_edge.event_log.clock.corrected_times import Times
from tidegate_edge.event_log.event import NO_ROWS, Rows
from tidegate_edge.event_log.state import ClockSpan, LogState
from tidegate_edge.event_log.storage import runs
from tidegate_edge.event_log.transaction import Transaction
from tidegate_wire.uplink.event import CLOCK_OFFSET_MS_MAX

STEP_BYTES_MIN: Final = 256 * 1024
"""At least this much of a backlog is rewritten in one transaction."""

_SLACK_MS: Final = 5_000
"""How long an event may have waited between its arrival and its commit."""
_BATCH_OVERHEAD_BYTES: Final = 80


class TrueTime(NamedTuple):
    """The best available estimate of the true time."""

    ahead_ms: int
    """The true time minus the edge's wall clock."""
    is_confirmed: bool
    """Whether a bridge or a time service confirms it. If not, it is only what the wall clock shows now."""


def with_corrections(
    spans: Sequence[ClockSpan], boot_id: str, true_ahead_ms: int, *, is_confirmed: bool
) -> tuple[ClockSpan, ...]:
    """Return the spans with the corrections of one boot. `true_ahead_ms` is the true time minus the steady clock."""

    def correction_ms(span: ClockSpan) -> int | None:
        known_ms, error_ms = span.correction_ms, true_ahead_ms - span.wall_ahead_ms
        if span.boot_id != boot_id or known_ms == 0:  # a clock that was once found right was right
            return known_ms
        if not is_confirmed and error_ms <= max(CLOCK_OFFSET_MS_MAX, known_ms or 0):
            return known_ms  # a clock without a battery starts in the past, so only a step forward is trusted
        if abs(error_ms) <= CLOCK_OFFSET_MS_MAX:
            return 0
        return known_ms if known_ms is not None and abs(error_ms - known_ms) < JUMP_MS_MIN else error_ms

    return tuple(span._replace(correction_ms=correction_ms(span)) for span in spans)


def span_of(spans: Sequence[ClockSpan], stream: str, sequence: int, clock_ms: int) -> int | None:
    """Return the index of the span in which an event was received; None if its time fits none of them.

    The sequence is only an upper limit: the clock may have jumped before the commit, and a restored log is renumbered.
    """
    for index in reversed(range(len(spans))):
        span, end_ms = spans[index], runs.UNLIMITED
        if index + 1 < len(spans):
            following = spans[index + 1]
            end_ms = following.start_ms + (_SLACK_MS if following.boot_id == span.boot_id else 2 * SAVE_INTERVAL_MS)
        is_in_time = span.start_ms - _SLACK_MS <= clock_ms - span.wall_ahead_ms <= end_ms
        if is_in_time and span.first_sequences.get(stream, 0) <= sequence:
            return index
    return None


class Doubt(NamedTuple):
    """The edge's clock and the bridge's disagree, and neither is trusted."""

    boot_id: str
    bridge_ahead_ms: int
    """The bridge's clock minus the steady clock."""

    def offset_ms(self, span: ClockSpan) -> int | None:
        """How far the span's clock was ahead of the bridge's, if its times are in doubt even with their correction."""
        if span.boot_id != self.boot_id or span.correction_ms == 0:
            return None
        offset_ms = span.wall_ahead_ms - self.bridge_ahead_ms
        return offset_ms if abs(offset_ms + (span.correction_ms or 0)) > CLOCK_OFFSET_MS_MAX else None


def corrected(
    spans: Sequence[ClockSpan],
    stream: str,
    rows: Rows,
    body_bytes_max: int = runs.UNLIMITED,
    doubt: Doubt | None = None,
) -> Rows:
    """Return the events with their spans' corrections, or marked as doubtful.

    An event that would grow too large to be sent is left alone.
    """
    times_ms, bodies = list(rows.event_times_ms), list(rows.bodies)
    for at, sequence in enumerate(rows.sequences):
        times = Times(bodies[at])
        if (index := span_of(spans, stream, sequence, times.clock_ms)) is None:
            continue
        correction_ms = spans[index].correction_ms
        if doubt and (offset_ms := doubt.offset_ms(spans[index])):
            if times.has_mark and not times.correction_ms:
                continue
            time_ms, body = times.doubted(times_ms[at], offset_ms)
        elif correction_ms and correction_ms != times.correction_ms:
            time_ms, body = times.corrected(times_ms[at], correction_ms)
        else:
            continue
        if len(body) <= body_bytes_max:
            times_ms[at], bodies[at] = time_ms, body
    return rows if bodies == rows.bodies else Rows(rows.sequences, times_ms, rows.packet_ids, bodies)


@dataclass(frozen=True, slots=True, kw_only=True)
class NoteTrueTime(Change[None]):
    """Stores the corrections of `with_corrections`."""

    boot_id: str
    true_ahead_ms: int
    is_confirmed: bool

    def spans(self, before: Sequence[ClockSpan]) -> tuple[ClockSpan, ...]:
        """Return the spans as this change leaves them."""
        return with_corrections(before, self.boot_id, self.true_ahead_ms, is_confirmed=self.is_confirmed)

    def can_wait(self, state: LogState, /) -> bool:
        """Finding the clock right is the usual case, and is worth no transaction of its own."""
        return not any(span.correction_ms for span in self.spans(state.clock_spans))

    def apply(self, transaction: Transaction) -> None:
        """Change the spans. The backlog clock saves them."""
        state = transaction.state
        state.clock_spans, state.clock_saved_ms = self.spans(state.clock_spans), None


@dataclass(frozen=True, slots=True)
class CorrectTimes(Change[tuple[int, bool]]):
    """Rewrites the oldest events of a stream that are in no batch. No batch of the stream may be built meanwhile."""

    stream: str
    size_bytes: int
    batch_bytes_max: int
    has_space: Callable[[], bool]
    """On a full disk the events are sent as they are, because only delivering them frees space."""
    doubt: Doubt | None = None

    def apply(self, transaction: Transaction) -> tuple[int, bool]:
        """Return the last sequence that was checked, and whether later events may need a correction too."""
        known, spans = transaction.state.streams[self.stream], transaction.state.clock_spans
        first = max(known.first_unbatched, known.delivered_last + 1)
        rows = transaction.read(known, first, runs.UNLIMITED, bytes_max=max(STEP_BYTES_MIN, self.size_bytes))
        if not rows:
            return first - 1, True
        last = rows.sequences[-1]
        new_rows = corrected(spans, self.stream, rows, self.batch_bytes_max - _BATCH_OVERHEAD_BYTES, self.doubt)
        if new_rows is not rows and self.has_space():
            stream = transaction.stream(self.stream)
            transaction.remove(stream, rows.sequences[0], last, but=new_rows)
            stream.plan, stream.planned = None, NO_ROWS
        index = span_of(spans, self.stream, last, Times(rows.bodies[-1]).clock_ms)
        return last, any(span.correction_ms for span in spans[index or 0 :])
