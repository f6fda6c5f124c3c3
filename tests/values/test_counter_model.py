"""Simulates meters with known consumption and all kinds of faults, and checks each hour and day against the truth.

The model leaves out only the faults that no reading shows: those that look like counting within the rate.
"""

import json
import math
import random
from collections import Counter as Tally
from itertools import groupby
from typing import NamedTuple

import pytest

from tidegate_values.counters import NOISE_MS, WAITING_MAX, Counter, State, add_up, count, provisional, steps_of

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
DAYS = 6
LASTING = ("reset", "lost save", "jump", "replaced", "gap")
"""After these faults the meter counts on from its new total."""
PASSING = ("zero", "zeros", "spike", "misread twice", "stuck")
FAULTS = (*LASTING, *PASSING)


class Sent(NamedTuple):
    time_ms: int
    number: float
    used: float
    """The true consumption so far."""
    fault: str
    is_false: bool


class Meter:
    def __init__(self, seed, faults=FAULTS, faults_a_day=1.0, kinds=("plain", "plain", "wrapping", "daily")):
        self.chance = chance = random.Random(seed)
        self.kind = chance.choice(kinds)
        self.interval_ms = chance.choice([120, 300, 600, 900, 3600]) * 1000
        self.per_hour = chance.choice([0.5, 3.6, 50, 12_000])
        self.load = chance.choice([0.03, 0.1, 0.5, 0.95])
        self.busy_share = chance.choice([1, 1, 0.5, 0.1])
        self.tick = 10 ** math.floor(math.log10(self.per_hour * self.load) - chance.choice([0, 1, 2, 3]))
        self.tick = max(self.tick, 0.001)
        self.is_noisy = chance.random() < 0.2
        self.range = self.per_hour * chance.choice([30, 100, 1000]) if self.kind == "wrapping" else math.inf
        ends = (0.0, float(self.range)) if self.kind == "wrapping" else (None, None)
        self.counter = Counter(0.0, 1.0, *ends, self.per_hour / HOUR_MS)
        self.total = self.per_hour * chance.choice([3, 150, 40_000]) * (self.kind == "plain")
        if self.kind == "wrapping":
            self.total = self.range - self.per_hour * self.load * chance.uniform(1, 24)
        self.sent, self.happened = [], Tally()
        self._run(faults, faults_a_day * self.interval_ms / DAY_MS)

    def allowed(self, length_ms):
        return self.counter.rate_per_ms * (length_ms + NOISE_MS) + 2 * self.tick

    def _shows(self, number, time_ms):
        """Whether this number can't be taken for counting on from a reading that may still be the trusted one."""
        totals = set()
        for one in reversed(self.sent):
            change, allowed = number - one.number, self.allowed(time_ms - one.time_ms)
            if -self.allowed(0) <= change <= allowed or change + self.range <= allowed:
                return False
            totals = set() if one.fault or one.is_false else totals | {one.number}
            if len(totals) > 2 * self.is_noisy + 1:
                break
        return True

    def _run(self, faults, fault_chance):
        chance, used, time_ms, is_busy = self.chance, 0.0, 0, True
        midnight_ms, false, passing = chance.randrange(24) * HOUR_MS, [], ""
        while time_ms < DAYS * DAY_MS or false or self.sent[-1].is_false:
            fault = chance.choice(faults) if len(self.sent) > 2 and chance.random() < fault_chance else ""
            if fault and self.kind == "daily" and self.sent[-1].number <= self.allowed(self.interval_ms):
                fault = ""  # A gap would hide the reset.
            length_ms = running_ms = self.interval_ms + chance.randrange(-2000, 2000)
            if fault == "gap" or (fault in LASTING and chance.random() < 0.5):
                length_ms += chance.choice([1, 6, 30]) * HOUR_MS
                running_ms = length_ms if fault == "gap" and self.kind != "daily" else running_ms
            if chance.random() < length_ms / HOUR_MS / 3:
                is_busy = chance.random() < self.busy_share
            step = is_busy * self.per_hour * self.load * chance.uniform(0.6, 1) * running_ms / HOUR_MS
            if (
                self.kind == "daily"
                and (time_ms - midnight_ms) // DAY_MS < (time_ms + length_ms - midnight_ms) // DAY_MS
            ):
                self.total, step = 0, step * chance.random()
                fault, false = "midnight", []
            time_ms, used, self.total = time_ms + length_ms, used + step, (self.total + step) % self.range
            if fault in LASTING:
                false = false if fault == "gap" and self.kind != "daily" else []
                self.happened[fault] += self._move(fault, step, time_ms)
            elif fault in PASSING and not false:
                false, passing = self._false_numbers(fault), fault
                hides_reset = (midnight_ms - time_ms) % DAY_MS < (len(false) + 1) * self.interval_ms
                if (self.kind == "daily" and hides_reset) or not self._shows(false[-1], time_ms + self.interval_ms):
                    false = []
                self.happened[fault] += bool(false)
            number = self._shown(self.total)
            if false:
                self.sent.append(Sent(time_ms, false.pop(), used, fault or passing, True))
            else:
                self.sent.append(Sent(time_ms, number, used, fault, False))

    def _shown(self, total):
        ticks = math.floor(total / self.tick)
        is_low = self.is_noisy and ticks > 1 and self.chance.random() < 0.1
        return float(round((ticks - is_low) * self.tick, 3))

    def _move(self, fault, step, time_ms):
        chance, hour = self.chance, self.per_hour
        total = {
            "reset": step,
            "lost save": self.total - hour * self.load * chance.uniform(0, 24),
            "jump": self.total + hour * chance.choice([1, 10, 1e5]) * chance.random(),
            "replaced": hour * chance.choice([2, 100, 1e5]) * chance.random(),
            "gap": self.total,
        }[fault]
        # A new total that one interval could have counted from 0 looks like a reset.
        is_like_reset = fault != "reset" and total <= self.allowed(2 * self.interval_ms + 2 * NOISE_MS)
        if is_visible := 0 <= total < self.range and not is_like_reset and self._shows(total, time_ms):
            self.total = total
        return is_visible or fault == "gap"

    def _false_numbers(self, fault):
        chance = self.chance
        length = 1 + chance.choice([1, 3, 14]) * HOUR_MS // self.interval_ms
        misread = self._shown(self.total * chance.choice([0.1, 0.9, 1.1, 10]) + self.per_hour * chance.random())
        return {
            "zero": [0.0],
            "zeros": [0.0] * length,
            "spike": [misread],
            "misread twice": [misread + self.tick, misread],
            "stuck": [4294967295.0] * length,
        }[fault]

    def readings(self):
        return [(one.time_ms, one.number, self.counter) for one in self.sent]

    def periods(self, length_ms):
        """Yield each period's readings, its increase, and the lowest and highest increase that is right.

        As a lost message does, a single false reading moves its step into the next period.
        """
        sent, steps = self.sent, steps_of(self.readings())
        assert [step.time_ms // HOUR_MS for step in steps] == [one.time_ms // HOUR_MS for one in sent]
        for index, group in groupby(range(len(sent)), lambda at: sent[at].time_ms // length_ms):
            rows = list(group)
            starts, ends = (
                [sent[at].used, sent[at - sent[at].is_false].used] for at in (max(0, rows[0] - 1), rows[-1])
            )
            period = add_up(steps[rows[0] : rows[-1] + 1], index * length_ms, (index + 1) * length_ms)
            error = 2 * self.allowed(0)
            yield rows, period.increase, min(ends) - max(starts) - error, max(ends) - min(starts) + error

    def wrong_periods(self):
        return [
            (self.sent[rows[0]].time_ms / HOUR_MS, length_ms // HOUR_MS, increase, low, high)
            for length_ms in (HOUR_MS, DAY_MS)
            for rows, increase, low, high in self.periods(length_ms)
            if increase is not None and not max(0, low) <= increase <= high
        ]


def null_share(meters, length_ms):
    periods = [increase for meter in meters for rows, increase, *_ in meter.periods(length_ms) if rows[0]]
    return periods.count(None) / len(periods)


@pytest.mark.parametrize("first_seed", range(0, 120, 30))
@pytest.mark.parametrize("faults_a_day", [1, 5])
def test_each_hour_and_day_is_right_or_has_no_number(first_seed, faults_a_day):
    meters = {seed: Meter(seed, faults_a_day=faults_a_day) for seed in range(first_seed, first_seed + 30)}
    assert {seed: wrong for seed, meter in meters.items() if (wrong := meter.wrong_periods())} == {}
    assert set(sum((meter.happened for meter in meters.values()), Tally())) == set(FAULTS)


@pytest.mark.parametrize(
    ("kind", "faults", "hours_max", "days_max"),
    [
        ("plain", ["gap"], 0.01, 0.02),
        ("wrapping", ["gap"], 0.01, 0.02),
        ("daily", [""], 0.02, 0.06),
        ("plain", ["zero", "spike"], 0.02, 0.03),
        ("plain", ["reset"], 0.02, 0.07),
        ("plain", ["zeros", "stuck"], 0.25, 0.3),
        ("plain", ["lost save", "jump", "replaced"], 0.1, 0.5),
    ],
)
def test_periods_without_a_number_are_rare(kind, faults, hours_max, days_max):
    meters = [Meter(seed, faults, kinds=[kind]) for seed in range(30)]
    assert [meter.wrong_periods() for meter in meters] == [[]] * len(meters)
    assert null_share(meters, HOUR_MS) <= hours_max
    assert null_share(meters, DAY_MS) <= days_max


@pytest.mark.parametrize("seed", range(20))
def test_a_reader_can_stop_anywhere_and_go_on_from_its_stored_state(seed):
    readings, chance = Meter(seed, faults_a_day=5).readings(), random.Random(seed)
    state, steps, at = State(), [], 0
    while at < len(readings):
        state, settled = count(state, readings[at : (at := at + chance.randrange(40))])
        steps += settled
        assert len(steps) + len(provisional(state)) == min(at, len(readings))
        assert len(state.waiting) <= WAITING_MAX
        assert State.from_json(json.loads(json.dumps(state, allow_nan=False))) == state
    assert steps + provisional(state) == steps_of(readings)
