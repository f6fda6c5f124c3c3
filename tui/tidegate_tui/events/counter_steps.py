"""Puts a counter's readings into the order of their times before they are counted, in bounded memory."""

from bisect import insort
from operator import itemgetter
from typing import Final

from tidegate_values.counters import Reading, State, Step, count, provisional

SORTED_READINGS: Final = 1_000
"""A reading is counted for good once so many later ones have arrived."""


class CounterSteps:
    """Keeps a counter's latest readings, and its state before them."""

    def __init__(self) -> None:
        self._state, self._counted_ms = State(), 0
        self._readings: list[Reading] = []

    def accepts(self, time_ms: int) -> bool:
        """Whether a reading of this time lies after all that are counted for good."""
        return time_ms >= self._counted_ms

    def add(self, reading: Reading) -> list[Step]:
        """Take a reading that `accepts` allows, and return the steps that are settled by it."""
        insort(self._readings, reading, key=itemgetter(0))
        if len(self._readings) <= SORTED_READINGS:
            return []
        self._counted_ms = self._readings[0][0]
        self._state, steps = count(self._state, [self._readings.pop(0)])
        return steps

    def unsettled(self) -> list[Step]:
        """Return the other steps, as they are judged now."""
        state, steps = count(self._state, self._readings)
        return steps + provisional(state)
