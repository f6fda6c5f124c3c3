"""Compares the flow of readings before and after a change. No I/O: callers pass in the time in seconds.

Only a regular flow sets an expectation: readings must have come in each of three consecutive periods. So a single
burst, a sensor that is slower than the trial, and a site without sensors expect nothing of the change.
"""

from bisect import bisect_right
from collections.abc import Mapping
from itertools import pairwise
from typing import Final, NamedTuple

PERIODS_S: Final = (4, 12, 40, 120, 400, 1_200, 4_000, 12_000, 40_000)
SAMPLES_MAX: Final = 500
_REPEATS: Final = 3
_SHARE_MIN: Final = 0.5
"""The share of the previous rate that the edge must reach after a change."""
_RESOLUTION: Final = 0.04
"""The largest gap that thinning leaves between two samples, as a share of their age."""

Baseline = dict[str, dict[str, int]]
"""For each stage and each of `PERIODS_S` with a regular flow, the fewest readings in a period. It is stored as JSON."""


class Readings(NamedTuple):
    """How many readings have passed each stage. Only differences count. The names are stored, and appear in reports."""

    accepted: int = 0
    stored: int = 0
    acknowledged: int = 0
    delivered: int = 0


class Flow:
    """The recent history of an edge's counters, in a few hundred samples."""

    def __init__(self) -> None:
        self._samples: list[tuple[float, Readings]] = []

    def note(self, now_s: float, readings: Readings) -> None:
        """Add a sample. If there are too many, thin out the older ones."""
        self._samples.append((now_s, readings))
        if len(self._samples) <= SAMPLES_MAX:
            return
        kept: list[tuple[float, Readings]] = []
        for sample, (next_s, _) in pairwise(self._samples):
            is_needed = not kept or next_s - kept[-1][0] > (now_s - next_s) * _RESOLUTION
            if is_needed and now_s - next_s < _REPEATS * PERIODS_S[-1]:
                kept.append(sample)
        self._samples = [*kept, self._samples[-1]]

    def baseline(self) -> Baseline:
        """Return the regular flow up to the last sample."""
        found: Baseline = {stage: {} for stage in Readings._fields}
        for period_s in PERIODS_S:
            if self._samples[-1][0] - self._samples[0][0] < _REPEATS * period_s:
                break
            periods = [self._within(period_s, ago_s=number * period_s) for number in range(_REPEATS)]
            fewest = Readings(*map(min, *periods, strict=True))
            fewest = fewest._replace(delivered=min(fewest.delivered, fewest.stored))  # a backlog drains only once
            for stage, count in fewest._asdict().items():
                if count > 0:
                    found[stage][str(period_s)] = count
        return found

    def shortfall(self, baseline: Mapping[str, Mapping[str, int]], *, window_s: float, period_s_max: float) -> str:
        """Describe the first stage at which the latest readings fall short of a baseline, or return an empty string.

        The latest readings are those of `window_s`, or of the shortest period in which the baseline always had one.
        """
        for stage in Readings._fields:
            counts = {int(key): count for key, count in baseline.get(stage, {}).items() if int(key) <= period_s_max}
            if not counts:
                continue
            per_s, period_s = min((count / period_s, period_s) for period_s, count in counts.items())
            span_s = max(window_s, min(counts))
            count = getattr(self._within(span_s), stage)
            if count < max(1, int(per_s * span_s * _SHARE_MIN)):
                amount = "too few" if count > 0 else "no"
                before = f"{counts[period_s]:,} or more every {period_s} s"
                return f"it {stage} {amount} readings, compared with {before} before"
        return ""

    def _within(self, span_s: float, ago_s: float = 0) -> Readings:
        end_s = self._samples[-1][0] - ago_s
        first, last = (self._at(time_s) for time_s in (end_s - span_s, end_s))
        return Readings(*(later - earlier for earlier, later in zip(first, last, strict=True)))

    def _at(self, time_s: float) -> Readings:
        return self._samples[max(0, bisect_right(self._samples, time_s, key=lambda sample: sample[0]) - 1)][1]
