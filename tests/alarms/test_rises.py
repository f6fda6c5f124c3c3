"""`rises_by` without a declared rate, against a model of a meter whose true consumption is known.

The meter sends every five minutes. It uses at most 24 litres an hour, and a burst adds at least 150.
"""

import random
from itertools import accumulate

import pytest

from tests.alarms.rig import Rig
from tests.values.sensor_events import mappings_of

BURST = {"name": "burst", "topic": "freezers/+", "field": "celsius", "rises_by": 100, "within": "1h"}
READINGS, DAY = 150, 100


def alarms_of(readings, *, is_live=True, **fields):
    rig = Rig(BURST)
    for number, reading in enumerate(readings):
        rig.send(5 * number, reading, **fields)
        if is_live:
            rig.advance(5 * number)
            if number % 19 == 0:
                rig.restart()
    return rig.alarms()


def usage(chance, burst_at=None):
    used = [chance.choice([0, 0, 1, 2]) for _ in range(READINGS)]
    for at in range(burst_at, burst_at + chance.randint(3, 20)) if burst_at else ():
        used[at] += chance.randint(50, 70)
    return used


def with_faults(chance, totals, false_reading):
    sent, at = list(totals), 1
    while (at := at + chance.randint(1, 6)) < len(totals) - 5:
        length = chance.randint(1, 4)
        sent[at : at + length] = [false_reading(sent[at - 1], at)] * length
        at += length
    return sent


def assert_same_incident(found, true):
    """A false reading may delay a raise or a clear, but the burst is one alarm, which is not cleared early."""
    ((began, _, ended),), ((true_began, _, true_ended),) = found, true
    assert abs(began - true_began) <= 30
    assert true_ended - 20 <= ended <= true_ended + 45


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("fault", ["zeros", "older totals"])
def test_a_fall_and_its_return_neither_raise_nor_hide_nor_clear_a_burst(seed, fault):
    chance = random.Random(seed)
    for burst_at in (None, chance.randint(20, 90)):
        totals = list(accumulate(usage(chance, burst_at), initial=chance.choice([900, 5000, 10**7])))

        def false_reading(_before, at, totals=totals):
            return 0 if fault == "zeros" else totals[max(0, at - chance.choice([2, 3, 10, 400]))]

        sent = with_faults(chance, totals, false_reading)
        found = alarms_of(sent)
        assert found == alarms_of(sent, is_live=False)
        if burst_at:
            assert_same_incident(found, alarms_of(totals))
        else:
            assert found == []


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("kind", ["reset", "daily", "rollover", "reset and zeros"])
def test_a_burst_counts_after_a_real_fall_whether_or_not_it_passes_the_old_total(seed, kind):
    chance = random.Random(seed)
    fall_at = chance.randint(10, 20)
    for burst_at in (None, fall_at + chance.choice([1, 2, 5, 30])):
        used = usage(chance, burst_at)
        if kind == "daily" and burst_at:
            used[fall_at:burst_at] = [0] * (burst_at - fall_at)
        totals = list(accumulate(used, initial=60 if kind == "daily" else chance.choice([150, 400, 5000])))
        falls = {"daily": [fall_at, fall_at + DAY]}.get(kind, [fall_at])
        rest = chance.randint(1, 3) if kind == "rollover" else 0
        sent = [
            total - max((totals[fall] - rest for fall in falls if fall <= at), default=0)
            for at, total in enumerate(totals)
        ]
        if kind == "reset and zeros":
            after = (burst_at or fall_at) + 2
            sent[after:] = with_faults(chance, sent[after:], lambda *_: 0)
        if burst_at:
            assert_same_incident(alarms_of(sent), alarms_of(totals))
        else:
            assert alarms_of(sent) == []


@pytest.mark.parametrize("declared", [{}, {"kind": "counter", "max_rate": "2000/h"}])
def test_zeros_keep_an_alarm_open_for_as_long_as_they_last(declared):
    mappings = mappings_of(fields=[{"name": "celsius", "min": 0} | declared])
    readings = [5000, 5060, 5120, *[0] * 40, 7580, *[7580] * 20]
    assert alarms_of(readings, mappings=mappings) == [(10, 10, 270)]


@pytest.mark.parametrize(("total", "expected"), [(5090, []), (5300, [(5, 305, 305)])])
def test_a_rise_that_may_have_been_a_burst_during_long_false_zeros_is_reported(total, expected):
    rig = Rig(BURST)
    for number, reading in enumerate([5000, *[0] * 60, total, total]):
        rig.send(5 * number, reading)
    assert rig.alarms() == rig.alarms(unapplied_rules=("burst",)) == expected


def test_a_burst_of_one_step_counts_after_a_daily_counter_has_counted_on():
    assert alarms_of([78, 80, *[0] * 60, 5, 10, 140]) == [(320, 320, None)]


@pytest.mark.parametrize(
    ("readings", "is_raised"),
    [
        ([100, 100.1, 100.2, 0, 0.01, 100.3], False),
        ([100, 100, 100, 0, 0.01, 0.02, 0.03, 100], False),
        ([100, 100.1, 0, 0, 0.01, 0.01, 0.02, 100.3, 0, 0.01, 100.4], False),
        ([100, *(hundredths / 100 for hundredths in range(45)), 100.5], False),
        ([100, 0, 0.01, 110], True),
        ([100, 0, 0.01, 200], True),
        ([100, 0, 0.01, 50], True),
        ([6, 0, 0.01, 2, 4, 6.1], True),
    ],
)
def test_a_counter_may_count_from_zero_before_it_returns(readings, is_raised):
    rig = Rig(BURST | {"rises_by": 5, "within": "1m"})
    for number, reading in enumerate([*readings, readings[-1]]):
        rig.send(number / 20, reading)
        rig.restart()
    assert rig.open() == ["burst"] * is_raised
    assert len(rig.alarms()) == is_raised


def test_a_first_zero_looks_like_the_start_of_a_burst_only_once():
    assert alarms_of([0 if number % 2 == 0 else 500 + number / 100 for number in range(100)]) == [(5, 5, 65)]


def test_a_long_rest_after_a_fall_costs_no_more_with_each_reading():
    rig = Rig(BURST)
    for second in range(5000):
        rig.send(second / 60, 0 if second else 5000)
    assert len(rig.save()) < 2000
