"""Computes how much a counter has risen within a time. It does no I/O.

Nobody knows when the counter rose between two readings, so the increase is spread evenly over that time. A backlog that
a meter reports after an outage therefore counts only with its share.
"""

from dataclasses import dataclass, field
from typing import Final

from tidegate_values.counters import increases
from tidegate_values.mapping_fields import Meaning

_POINTS_MAX: Final = 128
"""The totals of one period are thinned out to about so many."""


@dataclass(slots=True)
class Rise:
    """The recent past of one counter."""

    readings: list[tuple[int, float]] = field(default_factory=list)
    """The last two, with their times."""
    top: float | None = None
    """The reading before a fall, until the counter next changes."""
    is_too_fast: bool = False
    """Whether the last step was left out because of a mapping's `max_rate`."""
    totals: list[tuple[int, float]] = field(default_factory=list)
    """The sum of all increases up to each time."""

    def take(self, time_ms: int, number: float, meaning: Meaning | None, within_ms: int) -> None:
        """Take the next reading. `meaning` is what a mapping declares about its field."""
        totals, self.is_too_fast = self.totals, False
        if len(self.readings) == 2 and len(totals) > 1 and self.readings[0][1] <= number < self.readings[1][1]:
            # The last reading was too high, so its increase is taken back.
            totals[-1] = totals[-1][0], max(totals[-2][1], totals[-1][1] - (self.readings[1][1] - number))
            self.readings[1] = self.readings[1][0], number
        last_ms, total = totals[-1] if totals else (time_ms, 0.0)
        time_ms, increase = max(time_ms, last_ms), self._increase(time_ms, number, meaning)
        if len(totals) > 2 and _POINTS_MAX * (last_ms - totals[-3][0]) < 2 * within_ms:
            del totals[-2]
        totals.append((time_ms, total + increase))
        while len(totals) > 1 and totals[1][0] <= time_ms - within_ms:
            del totals[0]
        self.readings = [*self.readings[-1:], (time_ms, number)]

    def within(self, span_ms: int) -> float | None:
        """Return the rise in this time before the last reading, or None if that is unknown."""
        if self.is_too_fast or not (totals := self.totals):
            return None
        start_ms, (before_ms, start) = totals[-1][0] - span_ms, totals[0]
        for time_ms, total in totals[1:] if before_ms < start_ms else ():
            if time_ms > start_ms:
                start += (total - start) * (start_ms - before_ms) / (time_ms - before_ms)
                break
            before_ms, start = time_ms, total
        return round(totals[-1][1] - start, 6)

    def _increase(self, time_ms: int, number: float, meaning: Meaning | None) -> float:
        """A counter that falls and next gets back to where it was, as many do when they start, has not risen."""
        if not self.readings or number == (last := self.readings[-1][1]):
            return 0
        top, self.top = self.top, last if number < last else None
        if top is not None and number >= top:
            return number - top
        if meaning is None or meaning.kind != "counter":
            return max(0, number - last)
        increase = increases([(*one, meaning) for one in (*self.readings, (time_ms, number))])[-1]
        self.is_too_fast = increase is None and number > last and meaning.max_rate_per_s is not None
        return max(0, increase or 0)
