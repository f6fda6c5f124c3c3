"""Counts a counter's increase from its last trusted total. It does no I/O.

`count` is a fold. A reading that the rate explains is settled at once. Any other reading waits until later ones show
whether the counter returns to the trusted total, or counts on from the new one. Each reading gets one step, in order.
The manual explains the rules in `reference/counters`.

One reading can't show what a fall or a jump was. After 500, a 0 is a failed read if 501 follows, and a reset if 1 and 2
follow. So `_look_ahead` compares each later reading with three totals: the trusted one (`state`), the one that the
counter has if the first waiting reading was real (`level`), and the reading just before (`previous`).

- If a reading follows only from the trusted total, those in between were false, and `_bridge` leaves them out.
- If the readings rise from `level`, the first one was real. `_restart` says whether its own step has a known size.
- If a reading has risen both from the trusted total and from another, the increases differ, and no step has a number.

Equal readings wait as one `Run`, so that a resting counter needs little state. A run ends with its hour, because the
sink stores a state and a figure for each hour.
"""

import math
from collections.abc import Iterable, Sequence
from decimal import Decimal
from functools import lru_cache
from typing import Any, Final, Literal, NamedTuple, Self

from tidegate_values.mapping_fields import Meaning

NOISE_MS: Final = 10_000
"""What `max_rate` allows in this time is negligible. It covers noise, and times that are slightly off."""
WAITING_MAX: Final = 48
"""So many runs can wait. That is two days of one number."""
_MOVES: Final = 2
"""A new total is trusted once it has risen so often."""
_STRANGERS_MAX: Final = 4
"""A waiting reading is given up after so many numbers that follow neither from it nor from the trusted total."""
_SMALL_SHARE: Final = 1 / 20
"""A rollover may pass this share of the range, and a reset may leave this share of the total, at any pace."""
_RESET_SHARE: Final = 1 / 4
"""At the counter's usual pace, a reset may leave this share. Noise takes no more than that."""
_DIGITS: Final = 10_000
"""The finest tick that is recognized, as a fraction of the device's 1."""
NUMBER_MIN: Final = 1e-100
"""A smaller number counts as 0, because an underflow is an error in PostgreSQL."""
_NUMBER_MAX: Final = 1e38
_HOUR_MS: Final = 3_600_000
_DAY_MS: Final = 24 * _HOUR_MS
_new: Final = tuple.__new__  # half the cost of calling a named tuple's class, and a third of that of `_replace`


class Counter(NamedTuple):
    """What is declared about a counter, in the unit of its results. The results rise, also with a negative scale."""

    zero: float = 0.0
    """The result when the device sends 0."""
    one: float = 1.0
    """By how much the result changes when the device's number changes by 1."""
    low: float | None = None
    high: float | None = None
    """A rollover leads from `high` to `low`."""
    rate_per_ms: float | None = None


_NO_COUNTER: Final = Counter(one=-1.0)
Reading = tuple[int, float, Counter | None]
"""A good value's time in ms, its number, and what is declared for it. None says that the field is no counter then."""
Outcome = Literal["first", "rise", "rollover", "reset", "left out", "unexplained"]


class Step(NamedTuple):
    """What one reading adds."""

    time_ms: int
    """The reading's time. Of equal readings that waited, it may be that of another one in the same hour of UTC."""
    increase: float | None
    outcome: Outcome
    span_ms: tuple[int, int] | None = None
    """Several readings were left out, and nobody knows when between these two times the counter rose."""


class Period(NamedTuple):
    """The figures of an hour, a day or any other time."""

    increase: float | None
    rollovers: int
    resets: int
    left_out: int
    unexplained: int


class Run(NamedTuple):
    """Equal readings that follow each other in one hour of UTC."""

    first_ms: int
    last_ms: int
    number: float
    readings: int = 1


class State(NamedTuple):
    """What `count` remembers. `json.dumps` can write it, and `from_json` reads that."""

    counter: Counter = _NO_COUNTER
    time_ms: int = 0
    total: float = 0.0
    """The last trusted total, and when it was last read."""
    length_ms: int = 0
    increase: float = 0.0
    """The last step that counted."""
    tick: int = 0
    """The greatest common divisor of the trusted totals, in `_DIGITS`."""
    reset_ms: int | None = None
    is_daily: bool = False
    """When the counter was last reset, and whether that was at the same time of day as the reset before."""
    is_stuck: bool = False
    """The total came from nowhere and has not moved, so it may be an error code."""
    waiting: tuple[Run, ...] = ()

    @classmethod
    def from_json(cls, stored: Sequence[Any]) -> Self:
        """Read what `json.loads` returns for a state."""
        state = cls(*stored)
        return state._replace(counter=Counter(*stored[0]), waiting=tuple(Run(*run) for run in stored[-1]))


@lru_cache(maxsize=1_000)
def counter_of(meaning: Meaning | None) -> Counter | None:
    """Return None unless the field is a counter."""
    if meaning is None or meaning.kind != "counter":
        return None

    def converted(number: float) -> float:
        result = float(min(max(meaning.converted(number), -_NUMBER_MAX), _NUMBER_MAX))
        return result if abs(result) >= NUMBER_MIN else 0.0

    def positive(number: float) -> float:
        return min(max(number, 1 / _NUMBER_MAX), _NUMBER_MAX)

    ends = [] if meaning.wraps_at is None else [converted(meaning.wraps_to), converted(meaning.wraps_at)]
    rate = None if meaning.max_rate_per_s is None else positive(meaning.max_rate_per_s / 1000)
    one = positive(abs(_difference(converted(1), converted(0))))
    return Counter(converted(0), one, min(ends, default=None), max(ends, default=None), rate)


def count(state: State, readings: Iterable[Reading], *, needs_rate: bool = True) -> tuple[State, list[Step]]:
    """Return the next state, and the steps that the readings settle. The readings are sorted by time.

    Without a rate no step has an increase, unless `needs_rate` is false. Then every rise counts but a return.
    """
    steps: list[Step] = []
    for time_ms, given, declared in readings:
        number = float(given) if abs(given) >= NUMBER_MIN else 0.0
        counter, old, waiting = declared or _NO_COUNTER, state.counter, state.waiting
        if not declared or counter[:2] != old[:2] or (needs_rate and counter.rate_per_ms is None):
            steps += provisional(state)
            steps.append(Step(time_ms, None, "first" if _NO_COUNTER in (counter, old) else "unexplained"))
            state = State(counter, time_ms, number, tick=_digits(counter, number))
        elif (
            waiting
            and (last := waiting[-1]).number == number
            and (last.first_ms // _HOUR_MS == time_ms // _HOUR_MS or counter.rate_per_ms is None)
        ):
            state = state._replace(waiting=(*waiting[:-1], Run(last.first_ms, time_ms, number, last.readings + 1)))
        else:
            state = state if counter == old else state._replace(counter=counter)
            state = _settle(state, [*waiting, _new(Run, (time_ms, time_ms, number, 1))], steps, WAITING_MAX)
    return state, steps


def provisional(state: State) -> list[Step]:
    """Return the steps of the readings that still wait, as they are if no other follows. Their periods aren't final."""
    steps: list[Step] = []
    _settle(state, list(state.waiting), steps, 0)
    return steps


def steps_of(readings: Iterable[Reading]) -> list[Step]:
    """Return the step of each reading, for a reader that has them all."""
    state, steps = count(State(), readings)
    return steps + provisional(state)


def add_up(steps: Iterable[Step], start_ms: int, end_ms: int) -> Period:
    """Add up steps that end in the period from `start_ms` until before `end_ms`. An unknown step leaves no number."""
    outcomes: list[str] = []
    increases = []
    for _, increase, outcome, span_ms in steps:
        outcomes.append(outcome if not span_ms or start_ms <= span_ms[0] <= span_ms[1] < end_ms else "unexplained")
        increases += [] if increase is None else [Decimal(repr(increase))]
    total = float(sum(increases)) if increases and "unexplained" not in outcomes else None
    return Period(total, *map(outcomes.count, ("rollover", "reset", "left out", "unexplained")))


def _settle(state: State, runs: list[Run], steps: list[Step], waiting_max: int) -> State:
    """Add the steps of the runs that can be judged, and of the oldest ones if too many would wait."""
    has_rate = state.counter.rate_per_ms is not None
    while runs:
        run, taken, is_due = runs[0], 1, len(runs) > waiting_max
        if (rise := _rise(state, run)) is None:
            if not (found := _look_ahead(state, runs, steps, is_due=is_due)):
                break
            state, taken = found
        elif not has_rate and len(runs) == 1 and not is_due and _may_be_spike(state, run):
            break
        elif not has_rate and runs[1:] and state.total <= runs[1].number < run.number and _may_be_spike(state, run):
            state, taken = _bridge(state, runs[:2], _rise(state, runs[1]) or 0.0, "rise", steps), 2
        else:
            is_stuck = state.is_stuck and not rise
            increase = None if is_stuck or _hides_restart(state, run, rise) else rise
            state = _take(state, run, increase, "rise", steps, is_stuck=is_stuck)
        del runs[:taken]
    return _new(State, (*state[:-1], tuple(runs))) if runs or state.waiting else state


def _look_ahead(state: State, runs: list[Run], steps: list[Step], *, is_due: bool) -> tuple[State, int] | None:
    """Judge the first run, which is no rise, by the later ones. Return the state and how many runs are settled."""
    first, moves, strangers, has_rate = runs[0], 0, set(), state.counter.rate_per_ms is not None
    increase, outcome = _restart(state, first)
    is_expected = outcome == "rollover" or (outcome == "reset" and _is_on_schedule(state, first))
    level = previous = _take(state, first, increase, outcome, [])
    for at, run in enumerate(runs[1:], 1):
        onward, sideways, (back, way_back) = _onward(level, run)[0], _onward(previous, run)[0], _onward(state, run)
        is_false_zero = way_back == "rollover" and run.number == state.counter.zero
        if back is not None and not is_false_zero and not (is_expected and onward is not None):
            if (onward is sideways is None) if has_rate else _is_return(state, first, level, run):
                return _bridge(state, runs[: at + 1], back, way_back, steps), at + 1
            if has_rate and (onward or sideways):  # Two totals lead to this reading, with different increases.
                for doubted in runs[: at + 1]:
                    state = _take(state, doubted, None, outcome, steps, is_stuck=doubted is not run)
                return state, at + 1
        previous = _take(previous, run, sideways, "rise", [])
        if onward is None:
            strangers.add(run.number)
        else:
            level, moves = _take(level, run, onward, "rise", []), moves + (onward > 0)
            # False zeros don't count up. Without a rate, every return would also pass for a rise from such a zero.
            is_expected |= has_rate and bool(moves) and first.number == state.counter.zero
        if (has_rate and moves >= _MOVES) or len(strangers) >= _STRANGERS_MAX:
            break
    else:
        if not is_due:
            return None
    # A daily counter, or a meter that lost what it had not saved, may well rest after its fall.
    may_rest = outcome == "rollover" or 0 < state.total - first.number <= _allowed(state, _DAY_MS)
    is_trusted = bool(moves) or not has_rate or (may_rest and not strangers)
    return _take(state, first, increase if is_trusted else None, outcome, steps, is_stuck=not is_trusted), 1


def _may_be_spike(state: State, run: Run) -> bool:
    """Without a rate: whether a rise is taken back if the next reading is lower. Otherwise that reading is a fall."""
    return run.readings == 1 and 0 < state.total - state.counter.zero < run.number - state.total


def _is_return(state: State, first: Run, level: State, run: Run) -> bool:
    """Without a rate: whether a run that reaches the trusted total is a return to it, and no rise from `level`.

    A return covers most of the way in one step, far faster than the counter has moved since its fall. It lands near the
    trusted total. If the counter has not moved at all, then anything up to twice that total is near.
    """
    step, moved = run.number - level.total, level.total - first.number
    near = moved + _RESET_SHARE * (state.total - first.number) if moved else abs(state.total - state.counter.zero)
    return step > max(moved, level.increase / _RESET_SHARE) and run.number - state.total <= near


def _take(
    state: State, run: Run, increase: float | None, outcome: Outcome, steps: list[Step], *, is_stuck: bool = False
) -> State:
    """Add the steps of a run, and count on from its number. Noise does not lower the total."""
    first_ms, last_ms, total, readings = run
    outcome, length_ms = "unexplained" if increase is None else outcome, first_ms - state.time_ms
    steps.append(_new(Step, (first_ms, increase, outcome, None)))
    if readings > 1:
        steps += [Step(last_ms, None, outcome) if is_stuck else Step(last_ms, 0.0, "rise")] * (readings - 1)
        length_ms = (last_ms - first_ms) // (readings - 1)
    tick = state.tick if is_stuck else math.gcd(state.tick, _digits(state.counter, total))
    total = state.total if increase == 0 and outcome == "rise" else total
    reset = (first_ms, _is_on_schedule(state, run)) if outcome == "reset" else (state.reset_ms, state.is_daily)
    return _new(State, (state.counter, last_ms, total, length_ms, increase or 0.0, tick, *reset, is_stuck, ()))


def _bridge(state: State, runs: list[Run], increase: float, outcome: Outcome, steps: list[Step]) -> State:
    """Leave out all runs but the last, which has returned to the trusted total."""
    *false, end = runs
    is_idle = increase <= _noise(state, end)
    span_ms = None if is_idle or sum(run.readings for run in false) == 1 else (false[0].first_ms, end.first_ms)
    is_known = not state.is_stuck and not _hides_restart(state, end, increase)
    for run in false:
        step = Step(run.first_ms, 0.0 if is_idle else None, "left out", span_ms)
        steps += [step if is_known else Step(run.first_ms, None, "unexplained")] * run.readings
    after = _take(state, end, increase if is_known else None, outcome, steps, is_stuck=state.is_stuck and not increase)
    steps[-end.readings] = steps[-end.readings]._replace(span_ms=span_ms)
    return after._replace(length_ms=state.length_ms, increase=state.increase)


def _onward(state: State, run: Run) -> tuple[float | None, Outcome]:
    """Return the increase if the counter can have counted on from its total to this run."""
    if (rise := _rise(state, run)) is not None:
        return rise, "rise"
    increase, outcome = _restart(state, run)
    return increase if outcome == "rollover" else None, outcome


def _rise(state: State, run: Run) -> float | None:
    """Return the increase if it is within the rate, or 0 for noise."""
    rise, allowed = _difference(run.number, state.total), _allowed(state, run.first_ms - state.time_ms)
    if rise >= 0:
        return rise if rise <= allowed or rise <= allowed + _tick(state, run) else None
    return 0.0 if -rise <= min(_noise(state, run), _RESET_SHARE * abs(state.total - state.counter.zero)) else None


def _restart(state: State, run: Run) -> tuple[float | None, Outcome]:
    """Return the increase if a step that is no rise is clearly a rollover or a reset.

    The rate alone does not make it clear, because after a gap it would allow almost any fall.
    """
    length_ms, tick, (zero, _, low, high, rate) = run.first_ms - state.time_ms, _tick(state, run), state.counter
    if low is not None and high is not None and low <= run.number < state.total <= high:
        wrapped = _difference(high, state.total) + _difference(run.number, low)
        usual = 2 * state.increase * length_ms / max(1, state.length_ms)
        if wrapped <= _allowed(state, length_ms) + tick:
            is_clear = wrapped <= max(usual, _SMALL_SHARE * (high - low) if rate else 0)
            is_clear = is_clear and not _hides_restart(state, run, wrapped)
            return (wrapped, "rollover") if is_clear else (None, "unexplained")
    total, before = _difference(run.number, zero), abs(state.total - zero)
    small = max(_noise(state, run), _SMALL_SHARE * before, min(2 * state.increase, _RESET_SHARE * before))
    allowed = _allowed(state, state.length_ms if _is_gap(state, run) else length_ms) + tick
    if rate and not state.is_stuck and 0 <= total <= allowed and (total <= small or _is_on_schedule(state, run)):
        return total, "reset"
    return None, "unexplained"


def _is_on_schedule(state: State, run: Run) -> bool:
    """Whether the last reset came at this time of an earlier day."""
    near_ms = min(run.first_ms - state.time_ms, _HOUR_MS)
    since_ms = 0 if state.reset_ms is None else run.first_ms - state.reset_ms + near_ms
    return since_ms >= _DAY_MS and since_ms % _DAY_MS <= 2 * near_ms


def _is_gap(state: State, run: Run) -> bool:
    return run.first_ms - state.time_ms > 2 * state.length_ms + NOISE_MS and state.length_ms > 0


def _hides_restart(state: State, run: Run, increase: float) -> bool:
    """Whether a gap was long enough for one more rollover, or spans the time of a daily reset."""
    zero, _, low, high, rate = state.counter
    if rate is None or not _is_gap(state, run):
        return False
    allowed, reset_ms = _allowed(state, run.first_ms - state.time_ms), state.reset_ms or 0
    is_due = state.is_daily and (state.time_ms - reset_ms) // _DAY_MS < (run.first_ms - reset_ms) // _DAY_MS
    if is_due and state.total > zero and run.number - zero <= allowed:
        return True
    return low is not None and high is not None and increase + high - low <= allowed


def _allowed(state: State, length_ms: int) -> float:
    return math.inf if state.counter.rate_per_ms is None else state.counter.rate_per_ms * (max(0, length_ms) + NOISE_MS)


def _noise(state: State, run: Run) -> float:
    return 0 if state.counter.rate_per_ms is None else max(_allowed(state, 0), _tick(state, run))


def _tick(state: State, run: Run) -> float:
    """Return the step of the last digit, and a little more for the errors of floating-point numbers."""
    digits = math.gcd(state.tick, _digits(state.counter, run.number))
    tick = digits / _DIGITS * state.counter.one
    return 1.001 * tick if digits > 1 and tick <= max(state.counter.one, _allowed(state, _HOUR_MS)) else 0


def _digits(counter: Counter, number: float) -> int:
    sent = abs(number - counter.zero) / counter.one
    return round(sent * _DIGITS) if sent < 2**53 / _DIGITS else 1


def _difference(one: float, other: float) -> float:
    """Subtract the numbers as they are written, so that 12.4 less 12.3 is 0.1."""
    if one.is_integer() and other.is_integer():
        return one - other
    if abs(one) < 1e9 > abs(other):  # A float keeps 15 digits, so whole millionths are exact, and faster than Decimal.
        first, second = round(one * 1e6), round(other * 1e6)
        if first / 1e6 == one and second / 1e6 == other:
            return (first - second) / 1e6
    return float(Decimal(repr(one)) - Decimal(repr(other)))
