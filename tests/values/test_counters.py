"""The rules for a counter's steps and periods, on the faults that meters have."""

import random
from decimal import Decimal

import pytest

from tests.support.counters import CASES, PLUG, RATE, meaning_of
from tidegate_values.counters import Counter, Period, State, add_up, count, counter_of, provisional, steps_of

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
STEP_MS = 600_000


def counted(settings, numbers, step_ms=STEP_MS):
    """Return the steps of these numbers, among which None is a gap."""
    counter = counter_of(meaning_of(settings))
    return steps_of((at * step_ms, number, counter) for at, number in enumerate(numbers) if number is not None)


def by_period(steps, length_ms):
    return [
        add_up([one for one in steps if start <= one.time_ms < start + length_ms], start, start + length_ms).increase
        for start in range(0, steps[-1].time_ms + 1, length_ms)
    ]


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
def test_increases(case):
    steps = counted(case.settings, map(meaning_of(case.settings).converted, case.sent), 1000 * case.step_s)
    assert [step.increase for step in steps] == [None, *case.increases]


def test_a_period_counts_its_unusual_steps():
    steps = counted({"wraps_at": 65536, "max_rate": "50/h"}, [65500, 65530, 14, 9000, 30, 46, 5, 20], HOUR_MS)
    assert add_up(steps, 0, DAY_MS) == Period(increase=102, rollovers=1, resets=1, left_out=1, unexplained=0)
    assert add_up(steps[:4], 0, DAY_MS).increase == 50
    assert add_up([], 0, DAY_MS) == Period(None, 0, 0, 0, 0)


@pytest.mark.parametrize(
    ("total", "first", "length", "lost"), [(500, 132, 6, 2.62), (11, 100, 36, 2), (500, 100, 36, 2.4), (1, 9, 36, 3.5)]
)
def test_a_lost_save_leaves_only_its_day_without_a_number(total, first, length, lost):
    def plug(lost):
        is_cut = range(144 + first, 144 + first + length).__contains__
        before = [None if is_cut(at) else total + 0.02 * at for at in range(144 + first + length)]
        return before + [round(total + 0.02 * (at - length) - lost, 2) for at in range(len(before), 3 * 144)]

    assert by_period(counted(PLUG, plug(lost)), DAY_MS) == pytest.approx([2.86, None, 2.88])
    assert by_period(counted(PLUG, plug(0)), DAY_MS) == pytest.approx([2.86, 0.02 * (144 - length), 2.88])


@pytest.mark.parametrize(
    ("read", "days"),
    [
        (lambda at: 50_000 + 10 * at + 9_000 * (at >= 216), [1430, None, 1440]),
        (lambda at: 5_000_000 + 10 * at + 400_000 * (at >= 216), [1430, None, 1440]),
        (lambda at: 50_000 if at < 216 else 2**32 - 1, [0, None, None]),
    ],
    ids=["replaced", "jumped", "stuck"],
)
def test_a_jump_is_no_consumption(read, days):
    assert by_period(counted({"max_rate": "100/h"}, map(read, range(3 * 144))), DAY_MS) == days


def test_long_false_zeros_hide_the_hours_of_an_increase_but_not_its_day():
    steps = counted(RATE, [0 if 8 <= at < 20 else 9000 + 10 * at for at in range(30)])
    assert (by_period(steps, HOUR_MS), by_period(steps, DAY_MS)) == ([50, None, None, None, 60], [290])
    steps = counted(RATE, [0 if 140 <= at < 150 else 9000 + 10 * at for at in range(3 * 144)])
    assert by_period(steps, DAY_MS) == [None, None, 1440]


def test_an_inverter_that_reads_0_all_night_keeps_its_numbers():
    totals = [9000 + 10 * (at // 24) + min(max(at % 24 - 7, 0), 10) if 7 <= at % 24 < 19 else 0 for at in range(7, 91)]
    assert by_period(counted({"max_rate": "5/h"}, [None] * 7 + totals, HOUR_MS), DAY_MS) == [10, 10, 10, 10]


def test_a_rain_gauge_keeps_its_dry_days_and_a_drizzle_after_a_drizzle():
    rain = [3.4, 0.2, 0.2, 0, 0, 0, 0, 1.2, 0]
    steps = counted({"max_rate": "50/h"}, [mm * (hour >= 15) for mm in rain for hour in range(24)], HOUR_MS)
    assert by_period(steps, DAY_MS) == rain
    assert None not in by_period(steps, HOUR_MS)[1:]


def test_a_gap_that_may_hide_a_daily_reset_or_a_rollover_has_no_number():
    today = [None if 50 < at < 84 else at % 24 / 10 for at in range(120)]
    assert by_period(counted(PLUG, today, HOUR_MS), DAY_MS) == [2.3, 2.3, 0.2, None, 2.3]
    assert counted(RATE, [1000, 1010, 3, 10, *[None] * 200, 20])[-1].increase == 10
    assert counted(RATE | {"wraps_at": 1000}, [10, 20, *[None] * 9, 130])[-1].outcome == "unexplained"
    assert counted(RATE, [10, 20, *[None] * 9, 130])[-1].increase == 110


def test_after_a_gap_only_a_total_of_one_interval_is_a_reset():
    assert [counted(PLUG, [500, 500.02, *[None] * 36, total, total + 0.02])[2].increase for total in (0.02, 5)] == [
        0.02,
        None,
    ]


def test_a_new_scale_spoils_a_step_but_a_new_rate_does_not():
    slow, fast, scaled = (counter_of(meaning_of(one)) for one in (RATE, {"max_rate": "9/s"}, RATE | {"scale": 10}))
    steps = steps_of([(0, 5, slow), (9000, 70, fast), (18_000, 72, scaled), (27_000, 73, scaled)])
    assert [step[1:3] for step in steps] == [(None, "first"), (65, "rise"), (None, "unexplained"), (1, "rise")]


def test_a_field_has_increases_only_while_it_is_a_counter_with_a_rate():
    declared = [None, None, counter_of(meaning_of({})), counter_of(meaning_of({})), counter_of(meaning_of(RATE))]
    steps = steps_of((at * STEP_MS, at, counter) for at, counter in enumerate(declared))
    assert [step[1:3] for step in steps] == [*[(None, "first")] * 3, (None, "unexplained"), (1, "rise")]


@pytest.mark.parametrize(
    ("numbers", "rise"),
    [
        ([500, 0, 502], 2),
        ([500, 0, 500.25, 0, 500.5, 0], 0.5),
        ([500, *[0] * 999, 502], 2),
        ([500, 300, 301, 302, 303, 504], 4),
        ([500, 9000], 8500),
        ([500, 9000, 501], 1),
        ([50_000, 2000, 2005], 5),
        ([5, 0, 1, 2, 3, 4, 6], 6),
        ([500, 0, 0.25, 0.5, 501], 1),
        ([500, 0, 0.25, 200, 400, 501], 501),
    ],
)
def test_without_a_rate_every_rise_counts_but_a_return(numbers, rise):
    readings = [(at * STEP_MS, number, Counter()) for at, number in enumerate(numbers)]
    state, steps = count(State(), readings, needs_rate=False)
    assert sum(step.increase or 0 for step in steps + provisional(state)) == rise


def test_an_increase_is_the_difference_of_the_numbers_as_they_are_written():
    draw, counter = random.Random(1), Counter(rate_per_ms=1e30)
    for _ in range(5_000):
        digits, places = draw.randint(1, 15), draw.randint(0, 9)
        low, high = sorted(Decimal(draw.randint(-(10**digits), 10**digits)).scaleb(-places) for _ in range(2))
        _, step = steps_of([(0, float(low), counter), (STEP_MS, float(high), counter)])
        assert step.increase == float(high - low), (low, high)
