"""Measures for how long a stream's delivered events have been kept. No I/O: times are those of the steady clock.

The keeping time advances only when the core confirms that it has the stream's events (ADR 0054). So nothing expires
during an outage. The next confirmation counts only a limited part of the outage, because no backup was made meanwhile.
That part lets the events of a site expire that connects only once a day.

For example, events are kept for 72 hours. They have been kept for 10 hours when an outage of a week begins. The
confirmation after the outage counts for a third of 72 hours, so their age is then 34 hours, and they stay for 38 more.
"""

from typing import Final, NamedTuple

MARKS: Final = 64
"""How often a stream notes its progress within its `keep_delivered_s`. Events stay up to two such intervals longer."""

_CONFIRMATIONS_MIN: Final = 3
"""Events outlast this many confirmations, however far apart those are."""
_COUNTED_MS_MIN: Final = 5_000
_IDLE_CHECKS: Final = 8
"""How often an idle stream asks for a confirmation within its `keep_delivered_s`."""


class KeepingTime(NamedTuple):
    """The age of one stream's kept events."""

    keep_ms: int
    marks: tuple[tuple[int, int], ...]
    """Each is a time, and a sequence before which all events had been delivered by then. Outages move the times."""
    confirmed_ms: int

    def confirmed(self, time_ms: int) -> KeepingTime:
        """Return the state after a confirmation."""
        marks = self.marks
        if (paused_ms := time_ms - self.confirmed_ms - self._counted_ms_max()) > 0:
            marks = tuple((max(ms, min(ms, self.confirmed_ms) + paused_ms), end) for ms, end in marks)
        return KeepingTime(self.keep_ms, marks, max(time_ms, self.confirmed_ms))

    def needs_mark(self, now_ms: int, first: int, end: int) -> bool:
        """Whether a mark is due for the kept events from the sequence `first` to before `end`."""
        if not self.marks:
            return first < end
        marked_ms, marked_end = self.marks[-1]
        return marked_end < end and now_ms - marked_ms >= self.keep_ms // MARKS

    def marked(self, now_ms: int, end: int) -> KeepingTime:
        """Add a mark. If there are too many, the newest one is replaced, so that its events stay longer."""
        return self._replace(marks=(*self.marks[: 2 * MARKS - 1], (now_ms, end)))

    def is_far_ahead_of(self, saved_ms: int) -> bool:
        """Whether the confirmation must be saved, because the time since `saved_ms` would soon look like an outage."""
        return self.confirmed_ms - saved_ms >= self._counted_ms_max() // 2

    def needs_confirmation(self, now_ms: int) -> bool:
        """Whether it is worth a handshake to let the time advance."""
        return self.keep_ms > 0 and now_ms - self.confirmed_ms >= self.keep_ms // _IDLE_CHECKS

    def expired_before(self) -> int:
        """Return the sequence before which the events' time is over."""
        return max((end for ms, end in self.marks if self.confirmed_ms - ms >= self.keep_ms), default=0)

    def _counted_ms_max(self) -> int:
        return max(self.keep_ms // _CONFIRMATIONS_MIN, _COUNTED_MS_MIN)
