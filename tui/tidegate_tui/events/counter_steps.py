"""Applies the SDK's rule for counters to readings that arrive one by one, in bounded memory."""

from bisect import insort
from operator import itemgetter
from typing import Final

from tidegate_values.counters import Sample, increases

CONTEXT_READINGS: Final = 1_000
"""The rule judges a step by the readings around it. A step is settled once so many readings have followed it."""
_SETTLED_AT_ONCE: Final = 2 * CONTEXT_READINGS

Step = tuple[int, float | None]
"""When a step ends, and its increase. That is None if the rule does not count the step."""


class CounterSteps:
    """Keeps a counter's latest readings in the order of their times. A later reading can still change their steps."""

    def __init__(self) -> None:
        self._samples: list[Sample] = []
        self._settled = 0
        """How many of the samples are kept only as context, because their steps were returned as settled."""
        self._unsettled: list[Step] | None = []

    def accepts(self, time_ms: int) -> bool:
        """Whether a reading of this time lies after all settled steps."""
        return not self._settled or time_ms >= self._samples[self._settled - 1][0]

    def add(self, sample: Sample) -> list[Step]:
        """Take a reading that `accepts` allows, and return the steps that are settled by it."""
        insort(self._samples, sample, key=itemgetter(0))
        self._unsettled = None
        if len(self._samples) < self._settled + _SETTLED_AT_ONCE + CONTEXT_READINGS:
            return []
        steps = self.unsettled()[:-CONTEXT_READINGS]
        self._samples, self._settled, self._unsettled = self._samples[-2 * CONTEXT_READINGS :], CONTEXT_READINGS, None
        return steps

    def unsettled(self) -> list[Step]:
        """Return the other steps, as they are judged now."""
        if self._unsettled is None:
            steps = zip(map(itemgetter(0), self._samples), increases(self._samples), strict=True)
            self._unsettled = list(steps)[max(1, self._settled) :]
        return self._unsettled
