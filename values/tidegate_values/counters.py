"""Computes a counter's increase from one reading to the next, through rollovers and resets. It does no I/O.

The PostgreSQL sink applies the same rule in SQL. The manual explains it in `reference/counters`.
"""

import math
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from decimal import Decimal
from functools import lru_cache
from itertools import groupby
from typing import Final, Literal, NamedTuple

from tidegate_values.mapping_fields import Meaning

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
TICK_ERROR: Final = 1e-6
"""The share of a tick that floating-point arithmetic may lose."""
NEAR_HOURS: Final = 3
"""Without a declared rate, a rise is compared with the falls in its hour of UTC, and in so many before and after it."""
NEAR_FALLS_MAX: Final = 20
"""It is compared with at most so many falls on each side, which limits the work for a noisy meter."""
NUMBER_MIN: Final = 1e-100
"""A smaller number counts as 0, because an underflow is an error in PostgreSQL."""
_SETTING_MAX: Final = 1e38
_HOUR_MS: Final = 3_600_000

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
        padded, steps = [None, None, *readings, None], []
        for before, start, end, after in zip(padded, padded[1:], readings, padded[3:], strict=False):
            if start is None or end.counter is None:
                results.append(None)
            else:
                steps.append(_step(end.counter, (before, start, end, after), earlier_total))
            if basis is None or end.number != basis[0]:
                earlier_total = end.number
        for _, lap in groupby(steps, lambda step: step.kind == "rollover"):
            results += _unless_undone(list(lap))
    return results


class _Reading(NamedTuple):
    time_ms: int
    number: float
    counter: Counter | None


_Around = tuple[_Reading | None, _Reading, _Reading, _Reading | None]
"""A step's start and end, between the readings before and after them."""


class _Step(NamedTuple):
    start: float
    end: float
    hour: int
    increase: float | None
    kind: Literal["rise", "burst", "fall", "rollover", "other"]
    """A burst is a large rise that is faster than its neighbours. With a declared rate, each step is `other`."""


def _step(counter: Counter, readings: _Around, earlier_total: float | None) -> _Step:
    before, start, end, after = readings
    step = _Step(start.number, end.number, end.time_ms // _HOUR_MS, None, "other")
    if start.number == counter.zero and earlier_total is not None and counter.zero < earlier_total <= end.number:
        return step
    if counter.rate_per_ms is not None:
        return step._replace(increase=_with_rate(counter, start, end, counter.rate_per_ms))
    step = step._replace(kind="fall" if end.number < start.number else "rise")
    if _is_misread(before, start, end) or _is_misread(start, end, after):
        return step
    return _without_rate(counter, readings, step, is_first=start.number == counter.zero and earlier_total is None)


def _with_rate(counter: Counter, start: _Reading, end: _Reading, rate_per_ms: float) -> float | None:
    allowed, total = rate_per_ms * _length_ms(start, end), end.number - counter.zero

    def is_plausible(increase: float) -> bool:
        return 0 <= increase <= allowed or any(
            abs(increase / tick - 1) < TICK_ERROR and abs(total / tick - math.floor(total / tick + 0.5)) < TICK_ERROR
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


def _without_rate(counter: Counter, readings: _Around, step: _Step, *, is_first: bool) -> _Step:
    """`is_first` says that the counter has sent nothing but 0 so far."""
    before, start, end, after = readings
    change, total = end.number - start.number, end.number - counter.zero
    paces = [(b.number - a.number) / _length_ms(a, b) for a, b in ((before, start), (end, after)) if a and b]
    pace, length_ms = max([0, *paces]), _length_ms(start, end)
    allowed, is_large = PACE_FACTOR * pace * length_ms, change > NOISE_SHARE * abs(start.number - counter.zero)
    if is_large and change > allowed:
        step = step._replace(kind="burst")
    if change >= 0 and not start.number < counter.zero <= end.number:
        is_between_rises = sum(one > 0 for one in paces) + is_first == 2
        is_jump = is_large and is_between_rises and change > JUMP_FACTOR * pace * length_ms
        return step if is_jump else step._replace(increase=_difference(end.number, start.number))
    near = 0 if counter.high is None or counter.low is None else math.sqrt((counter.high - counter.low) * counter.one)
    rise = _difference(end.number, start.number) if change > 0 else _through_wrap(counter, start, end)
    if rise is not None and rise <= max(allowed, near):
        return step._replace(increase=rise, kind=step.kind if change > 0 else "rollover")
    is_reset = 0 <= total <= allowed and not _is_small_fall(counter, start, end)
    return step._replace(increase=_difference(end.number, counter.zero)) if is_reset else step


def _unless_undone(lap: Sequence[_Step]) -> Iterator[float | None]:
    """Yield the increases between two rollovers, without the rises that may be the other edge of a glitch.

    Such a rise gets back to where an unexplained fall began, or passes the reading at which a later one ends.
    A burst that gets back to the total from before a reset is one too.
    """
    falls = [at for at, step in enumerate(lap) if step.kind == "fall"]
    for at, step in enumerate(lap):
        if not falls or step.kind not in {"rise", "burst"} or step.start == step.end:
            yield step.increase
            continue
        count = bisect_left(falls, at)
        is_rebound = any(
            step.start < fall.start <= step.end and (fall.increase is None or step.kind == "burst")
            for fall in (lap[each] for each in falls[max(0, count - NEAR_FALLS_MAX) : count])
            if step.hour - fall.hour <= NEAR_HOURS
        )
        is_spike = any(
            step.start <= fall.end < step.end and fall.increase is None
            for fall in (lap[each] for each in falls[count : count + NEAR_FALLS_MAX])
            if fall.hour - step.hour <= NEAR_HOURS
        )
        yield None if is_rebound or is_spike else step.increase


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
