"""Decides what really happens at a depot, before any device reports it. It knows no rule and no message."""

from bisect import bisect_right
from itertools import accumulate, groupby, pairwise
from typing import NamedTuple

from tests.alarms.year.world import DAY, HOUR, MINUTE, START, Period


class Subject(NamedTuple):
    """The states of a thing in which all is well, and those about which somebody must be woken."""

    good: tuple
    bad: tuple
    longest: int = 6 * HOUR


ROOM = Subject((2, 2.1, 5, 12), (1.9, 0.5, -1.5, -8))
FREEZER = Subject((-22, -20.5, -18), (-14.5, -9, -5))
"""The temperature in °C."""
DRAIN = Subject(("dry",), ("wet",))
PUMP = Subject((("RUN", 7), ("RUN", 9), ("STOP", 0)), (("RUN", 0), ("RUN", 0.3)))
"""Its state and its flow."""
PIPE = Subject((0, 5, 40), (1000, 2500))
"""The litres per hour."""
BATTERY = Subject(("alive",), ("dead",), 14 * HOUR)
CYCLE = 8 * MINUTE


class Truth:
    """The state of one thing at each moment. While it is `busy`, something goes wrong in every `CYCLE`."""

    def __init__(self, world, subject, busy=None):
        steps = list(_steps(world, subject))
        if busy:
            steps = sorted([*(one for one in steps if not busy.start <= one[0] < busy.end), *_cycles(subject, busy)])
        self._times, self._states = zip(*steps, strict=True)
        runs = [next(run) for _, run in groupby(steps, lambda one: one[1] in subject.bad)]
        self.incidents = [Period(start, end) for (start, state), (end, _) in pairwise(runs) if state in subject.bad]
        if subject is PIPE:
            litres = (rate * (end - start) / HOUR for (start, rate), (end, _) in pairwise(steps))
            self._totals = list(accumulate(litres, initial=50_000))

    def at(self, time):
        return self._states[bisect_right(self._times, time) - 1]

    def litres(self, time):
        """Return what has flowed through a pipe so far."""
        index = bisect_right(self._times, time) - 1
        return self._totals[index] + self._states[index] * (time - self._times[index]) / HOUR


def _steps(world, subject):
    """The first day and the last two are calm."""
    chance, time, is_bad = world.chance, START, False
    while time < world.end:
        length = chance.randrange(5 * MINUTE, subject.longest) if is_bad else chance.randrange(HOUR, 14 * HOUR)
        end = max(time + length, START + DAY)
        is_bad &= end < world.end - 2 * DAY
        while time < end:
            yield time, chance.choice(subject.bad if is_bad else subject.good)
            time = min(end, time + chance.randrange(10 * MINUTE, 3 * HOUR))
        is_bad = not is_bad


def _cycles(subject, busy):
    for start in range(busy.start, busy.end - CYCLE, CYCLE):
        yield start, subject.good[0]
        yield start + 3 * MINUTE, subject.bad[-1]
        yield start + 7 * MINUTE, subject.good[-1]
