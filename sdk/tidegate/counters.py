"""Computes a counter's increase from one reading to the next, through rollovers and resets. It does no I/O.

The PostgreSQL sink applies the same rule in SQL. The manual explains it in `data/states-and-counters`.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from decimal import Decimal
from functools import lru_cache
from itertools import groupby
from typing import Final, NamedTuple

from tidegate.mapping_fields import Meaning

SLACK_MS: Final = 1_000
"""Each step counts as this much longer, because many devices give their times in whole seconds."""
NOISE_SHARE: Final = 0.1
"""A fall of at most this share of the reading is no reset, and such a rise is no jump."""
PACE_FACTOR: Final = 3
"""Without a declared rate, a rollover or a reset may be this many times as fast as a step next to it."""
JUMP_FACTOR: Final = 1_000
"""Without a declared rate, a large rise may be this many times as fast as the rises before and after it."""
TICKS: Final = (1, 0.1, 0.01, 0.001)
"""The steps of a counter's last digit, as the device sends it."""
SMALL_TOTAL: Final = 10
"""A counter that has been reset may well reach so small a total again in one step, as a rain gauge does."""
NUMBER_MIN: Final = 1e-100
"""A smaller number counts as 0, because an underflow is an error in PostgreSQL."""
_SETTING_MAX: Final = 1e38

Sample = tuple[int, float, Meaning]
"""A reading's time in ms, its number, and what was declared for it."""


class Counter(NamedTuple):
    """What is declared about a counter, in the unit of its results. The results rise, also with a negative scale."""

    zero: float
    """The result when the device sends 0."""
    one: float
    """By how much the result changes when the device's number changes by 1."""
    low: float | None
    high: float | None
    """A rollover leads from `high` to `low`."""
    rate_per_ms: float | None


@lru_cache(maxsize=1_000)
def counter_of(meaning: Meaning) -> Counter | None:
    """Return None unless the field is a counter."""
    if meaning.kind != "counter":
        return None

    def converted(number: float) -> float:
        result = float(min(max(meaning.converted(number), -_SETTING_MAX), _SETTING_MAX))
        return result if abs(result) >= NUMBER_MIN else 0.0

    def positive(number: float) -> float:
        return min(max(number, 1 / _SETTING_MAX), _SETTING_MAX)

    ends = [] if meaning.wraps_at is None else [converted(meaning.wraps_to), converted(meaning.wraps_at)]
    rate = None if meaning.max_rate_per_s is None else positive(meaning.max_rate_per_s / 1000)
    one = positive(abs(_difference(converted(1), converted(0))))
    return Counter(converted(0), one, min(ends, default=None), max(ends, default=None), rate)


def increases(samples: Sequence[Sample]) -> list[float | None]:
    """Return each sample's increase since the previous one. The samples are good readings, sorted by time.

    The result is None for the first sample, for a step that is left out, and for one that nothing explains.
    """
    results: list[float | None] = []
    earlier_total = None
    for basis, group in groupby(samples, lambda sample: (counter := counter_of(sample[2])) and counter[:2]):
        readings = [
            _Reading(time_ms, float(number) if abs(number) >= NUMBER_MIN else 0.0, counter_of(meaning))
            for time_ms, number, meaning in group
        ]
        padded = [None, None, *readings, None]
        for before, start, end, after in zip(padded, padded[1:], readings, padded[3:], strict=False):
            if start is None or end.counter is None:
                results.append(None)
            elif end.counter.rate_per_ms is None:
                results.append(_without_rate(end.counter, (before, start, end, after), earlier_total))
            else:
                results.append(_with_rate(end.counter, start, end, end.counter.rate_per_ms))
            if basis is None or end.number != basis[0]:
                earlier_total = end.number
    return results


class _Reading(NamedTuple):
    time_ms: int
    number: float
    counter: Counter | None


def _with_rate(counter: Counter, start: _Reading, end: _Reading, rate_per_ms: float) -> float | None:
    allowed, total = rate_per_ms * _length_ms(start, end), end.number - counter.zero

    def is_plausible(increase: float) -> bool:
        return 0 <= increase <= allowed or any(
            abs(increase / tick - 1) < 0.1 and abs(total / tick - math.floor(total / tick + 0.5)) < 0.1
            for tick in (counter.one * each for each in TICKS)
        )

    step = end.number - start.number
    if (step >= 0 or _is_small_fall(counter, start, end)) and is_plausible(abs(step)):
        return _difference(end.number, start.number)
    if step < 0 and (wrapped := _through_wrap(counter, start, end)) is not None and is_plausible(wrapped):
        return wrapped
    if (step < 0 or start.number < counter.zero) and is_plausible(total):
        return _difference(end.number, counter.zero)
    return None


def _without_rate(
    counter: Counter, readings: tuple[_Reading | None, _Reading, _Reading, _Reading | None], earlier_total: float | None
) -> float | None:
    before, start, end, after = readings
    step, total = end.number - start.number, end.number - counter.zero
    if _is_misread(before, start, end) or _is_misread(start, end, after):
        return None
    paces = [(b.number - a.number) / _length_ms(a, b) for a, b in ((before, start), (end, after)) if a and b]
    if step >= 0 and not start.number < counter.zero <= end.number:
        is_jump = (
            step > NOISE_SHARE * abs(start.number - counter.zero)
            and sum(pace > 0 for pace in paces) == 2
            and step > JUMP_FACTOR * max(paces) * _length_ms(start, end)
        )
        is_total_back = (
            start.number == counter.zero
            and earlier_total is not None
            and counter.zero + SMALL_TOTAL * counter.one < earlier_total <= end.number
        )
        return None if is_jump or is_total_back else _difference(end.number, start.number)
    allowed = PACE_FACTOR * max([0, *paces]) * _length_ms(start, end)
    near = 0 if counter.high is None or counter.low is None else math.sqrt((counter.high - counter.low) * counter.one)
    rise = _difference(end.number, start.number) if step > 0 else _through_wrap(counter, start, end)
    if rise is not None and rise <= max(allowed, near):
        return rise
    is_reset = 0 <= total <= allowed and not _is_small_fall(counter, start, end)
    return _difference(end.number, counter.zero) if is_reset else None


def _is_misread(before: _Reading | None, reading: _Reading, after: _Reading | None) -> bool:
    """Whether a reading is out of order, and the counter would not have fallen without it."""
    if before is None or after is None:
        return False
    return before.number <= after.number and not before.number <= reading.number <= after.number


def _is_small_fall(counter: Counter, start: _Reading, end: _Reading) -> bool:
    return 0 < start.number - end.number <= NOISE_SHARE * abs(start.number - counter.zero)


def _through_wrap(counter: Counter, start: _Reading, end: _Reading) -> float | None:
    if counter.low is None or counter.high is None or start.number > counter.high or end.number < counter.low:
        return None
    return _difference(counter.high, start.number) + _difference(end.number, counter.low)


def _length_ms(start: _Reading, end: _Reading) -> int:
    return end.time_ms - start.time_ms + SLACK_MS


def _difference(one: float, other: float) -> float:
    """Subtract the numbers as they are written, so that 12.4 less 12.3 is 0.1."""
    return one - other if one.is_integer() and other.is_integer() else float(Decimal(repr(one)) - Decimal(repr(other)))
