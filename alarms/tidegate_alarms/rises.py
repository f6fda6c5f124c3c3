"""Computes how much a counter has risen within a time, from the steps of `tidegate_values.counters`. It does no I/O.

Nobody knows when the counter rose between two readings, so the increase is spread evenly over that time. A backlog that
a meter reports after an outage therefore counts only with its share.

A fall says nothing about the rise, because it may be a false reading. So the last rise holds until the counter returns,
or counts on from its new total.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Final

from tidegate_values.counters import Counter, State, Step, count, counter_of, provisional
from tidegate_values.mapping_fields import Meaning

_POINTS_MAX: Final = 128
"""The totals of one period are thinned out to about so many."""
_UNDECLARED: Final = Counter()
_START: Final = State()


@dataclass(slots=True)
class Rise:
    """The recent past of one counter."""

    state: State = _START
    is_too_fast: bool = False
    """Whether the last reading is higher than a mapping's `max_rate` allows."""
    totals: list[tuple[int, float]] = field(default_factory=list)
    """The sum of the settled increases up to each time."""
    unsettled: list[tuple[int, float]] = field(default_factory=list)
    """The totals that follow, which a later reading can still change."""
    readings: list[tuple[int, float]] = field(default_factory=list)
    top: float | None = None
    """A snapshot of 0.6.0 has these in place of the state: the last readings, and the total before a fall."""

    def take(self, time_ms: int, number: float, meaning: Meaning | None, within_ms: int) -> Step:
        """Take the next reading, and return its step. `meaning` is what a mapping declares about its field."""
        counter, state, totals = counter_of(meaning) or _UNDECLARED, self.state, self.totals
        if self.readings:
            last_ms, last = self.readings[-1]
            state, self.readings, self.top = State(counter, last_ms, last if self.top is None else self.top), [], None
        self.state, steps = count(state, [(time_ms, number, counter)], needs_rate=False)
        runs = tuple(run._replace(readings=min(run.readings, 2)) for run in self.state.waiting)  # more add nothing
        waiting = provisional(self.state._replace(waiting=runs)) if runs else []
        own = (waiting or steps)[-1]
        self.is_too_fast = own.outcome == "unexplained" and number > state.total and counter.rate_per_ms is not None
        for point in _added(totals, steps):
            if len(totals) > 2 and _POINTS_MAX * (totals[-1][0] - totals[-3][0]) < 2 * within_ms:
                del totals[-2]
            totals.append(point)
        while len(totals) > 1 and totals[1][0] <= totals[-1][0] - within_ms:
            del totals[0]
        self.unsettled = _added(totals, _before_fall(waiting))
        return own

    def within(self, span_ms: int) -> float | None:
        """Return the rise in this time before the last reading, or None if that is unknown."""
        if self.is_too_fast or not (totals := self.totals + self.unsettled):
            return None
        start_ms, (before_ms, start) = totals[-1][0] - span_ms, totals[0]
        for time_ms, total in totals[1:] if before_ms < start_ms else ():
            if time_ms > start_ms:
                start += (total - start) * (start_ms - before_ms) / (time_ms - before_ms)
                break
            before_ms, start = time_ms, total
        return round(totals[-1][1] - start, 6)

    def shift(self, moved: Callable[[int], int]) -> None:
        """Correct the times of a wrong clock."""
        for points in (self.totals, self.unsettled):
            points[:] = [(moved(time_ms), total) for time_ms, total in points]
        runs = (run._replace(first_ms=moved(run.first_ms), last_ms=moved(run.last_ms)) for run in self.state.waiting)
        self.state = self.state._replace(time_ms=moved(self.state.time_ms), waiting=tuple(runs))


def _added(totals: list[tuple[int, float]], steps: Iterable[Step]) -> list[tuple[int, float]]:
    """Return the totals that follow these. An increase is also spread over the readings that it leaves out."""
    added, (last_ms, total) = [], totals[-1] if totals else (0, 0.0)
    for step in steps:
        if step.outcome != "left out":
            last_ms, total = max(last_ms, step.time_ms), total + (step.increase or 0)
            added.append((last_ms, total))
    return added


def _before_fall(steps: list[Step]) -> list[Step]:
    """Leave out the steps from a fall on, unless the counter has risen since."""
    risen = max((at for at, step in enumerate(steps, 1) if step.increase), default=0)
    falls = (at for at, step in enumerate(steps[risen:], risen) if step.outcome not in ("rise", "left out"))
    return steps[: next(falls, None)]
