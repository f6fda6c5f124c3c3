"""A backlog gives the same records as live data, however it is batched, and whenever the site reports its progress."""

import random
from itertools import pairwise

import pytest

from tests.alarms.rig import SILENT, Rig, at
from tidegate_alarms import deferred
from tidegate_alarms.wording import describe

PLAIN = {"name": "plain", "topic": "pumps/+", "field": "flow", "below": 1, "for": "2m"}
NEAR = PLAIN | {"name": "near", "while": {"field": "on", "state": True}}
FAR = PLAIN | {"name": "far", "while": {"topic": "mode", "state": "RUN", "off": "STOP"}}
STUCK = {"name": "stuck", "topic": "pumps/+", "field": "flow", "unchanged_for": "4m"}
BURST = {"name": "burst", "topic": "pumps/+", "field": "litres", "rises_by": 30, "within": "5m"}
RULES = [
    *(one | {"hysteresis": 0.5, "clear_after": "3m"} for one in (PLAIN, NEAR)),
    FAR | {"clear_after": "1m"},
    FAR | {"name": "at once", "for": "0s"},
    STUCK,
    STUCK | {"name": "stuck while on", "while": NEAR["while"]},
    BURST | {"while": FAR["while"]},
    {"name": "silent", "topic": "pumps/a", "silent_for": "30m"},
]


def plant(chance, count):
    """Return the messages of two pumps and of the site's mode."""
    messages, minute, mode_share = [(0, "mode", "RUN")], 0, chance.choice([0, 0.005, 0.05, 0.4])
    pumps = {topic: {"flow": 5, "on": True, "litres": 1000} for topic in ("pumps/a", "pumps/b")}
    levels = dict.fromkeys(pumps, 5)
    for _ in range(count):
        minute += chance.choices([0.25, 1, 45, 2000], [300, 100, 2, 1])[0]
        if chance.random() < mode_share:
            messages.append((minute, "mode", chance.choices(["RUN", "STOP", "E7"], [8, 2, 1])[0]))
            continue
        last = pumps[topic := chance.choice(list(pumps))]
        if chance.random() < 0.12:
            levels[topic] = chance.choice([0.4, 0.4, 1.2, 5, 5, None])
        if levels[topic]:
            last["flow"] = round(levels[topic] + chance.uniform(-0.3, 0.3), 3)
        last["on"] ^= chance.random() < 0.04
        last["litres"] += chance.choice([0, 1, 20])
        messages.append((minute, topic, last | ({"flow": None} if chance.random() < 0.02 else {})))
    return messages


def told(rig):
    return sorted(((one.id, one.state, one.model_dump()) for one in rig.records()), key=lambda one: one[:2])


def send(rig, messages, number):
    minute, topic, payload = messages[number]
    rig.send(minute, payload, topic=topic, device=topic, sequence=number + 1)


@pytest.mark.parametrize("seed", range(12))
def test_any_batching_and_any_timing_of_progress_give_the_records_of_live_data(seed):
    chance, live, late = random.Random(seed), Rig(*RULES), Rig(*RULES)
    messages = plant(chance, 900)
    end = messages[-1][0] + 0.1
    for rig in (live, late):
        rig.engine.note_start("shop", at(-1))
    for number, (minute, _, _) in enumerate(messages):
        live.advance(minute - 0.01)
        send(live, messages, number)
    live.advance(end)

    late.engine.note_running("shop", at(-1), at(end))
    marks = [0, *sorted(chance.sample(range(1, len(messages)), chance.choice([0, 0, 2, 20]))), len(messages)]
    for first, stop in pairwise(marks):
        partitions = [
            [n for n in range(first, stop) if messages[n][1] == one] for one in ("mode", "pumps/a", "pumps/b")
        ]
        while partitions := [one for one in partitions if one]:
            numbers, size = chance.choice(partitions), chance.choice([1, 30, 1000])
            for number in numbers[:size]:
                send(late, messages, number)
            del numbers[:size]
            if chance.random() < 0.2:
                late.restart()
                late.engine.note_running("shop", at(-1), at(end))
        if stop < len(messages):
            late.advance(messages[chance.choice([stop, (first + stop + 1) // 2])][0] - 0.01)
    late.advance(end)
    assert told(late) == told(live)
    assert {"near", "far", "stuck", "burst"} <= {one.rule for one in live.records()}


def run_dry(rig, cycles, readings=5):
    noise = random.Random(1)
    for number in range(2 * readings * cycles + 1):
        flow = (20, 0.4)[(number + readings - 1) // readings % 2] + noise.uniform(-0.3, 0.3)
        rig.send(number, {"flow": round(flow, 3), "on": True}, topic="pumps/1")
    return number + 1


def figures(rig, rule):
    own = (one for one in rig.records() if one.rule == rule)
    return [(one.began_ms, one.raised_ms, one.ended_ms, one.value, one.peak) for one in own]


def test_a_guard_in_the_same_messages_needs_no_progress_and_little_memory():
    rig = Rig(PLAIN, NEAR)
    end = run_dry(rig, 160, readings=35)
    assert len(rig.alarms(rule="near")) >= 159
    assert len(rig.save()) < 10_000
    rig.advance(end)
    assert figures(rig, "near") == figures(rig, "plain")


def test_a_guard_that_changes_all_the_time_needs_little_memory():
    rig = Rig(NEAR)
    rig.send(0, {"flow": 0, "on": False}, topic="pumps/1")
    for number in range(1, 1001):
        rig.send(3 * number, {"flow": 0, "on": bool(number % 2)}, topic="pumps/1")
    assert len(rig.save()) < 10_000
    rig.advance(4000)
    assert len(rig.alarms(rule="near")) == 500


def test_normal_readings_wait_for_no_guard_and_ask_no_site():
    rig = Rig(FAR)
    rig.send(0, "RUN", topic="mode")
    for number in range(1500):
        rig.send(number, {"flow": 5 + number}, topic="pumps/1")
    assert (len(rig.save()) < 10_000, rig.engine.awaits("shop", at(1500))) == (True, False)


def test_a_site_is_asked_for_its_progress_when_many_readings_wait_for_a_quiet_guard():
    rig = Rig(FAR)
    rig.send(0, "STOP", topic="mode")
    rig.advance(0.5)
    for number in range(1, 2200):
        rig.send(number, {"flow": number / 10_000}, topic="pumps/1")
        if number == 900:
            assert not rig.engine.awaits("shop", at(number))
    assert rig.engine.awaits("shop", at(2200))
    rig.advance(2200)
    assert (len(rig.save()) < 2000, rig.engine.awaits("shop", at(2200))) == (True, False)


def test_readings_that_no_alarm_shows_make_room_under_a_quiet_guard(monkeypatch):
    monkeypatch.setattr(deferred, "THIN_STEPS", 1000)
    monkeypatch.setattr(deferred, "STEPS_MAX", 2000)
    rig = Rig(*(one | {"clear_after": "7m"} for one in (PLAIN, FAR)))
    rig.send(0, "RUN", topic="mode")
    rig.advance(run_dry(rig, 80, readings=35))
    assert (len(rig.alarms()), figures(rig, "far")) == (160, figures(rig, "plain"))


@pytest.mark.parametrize("busy", ["value", "guard"])
def test_the_period_beyond_the_limit_is_reported_as_not_judged(monkeypatch, busy):
    monkeypatch.setattr(deferred, "STEPS_MAX", 1500)
    rig = Rig(FAR)
    rig.send(0, "RUN", topic="mode")
    rig.send(0, {"flow": 0}, topic="pumps/1")
    for number in range(1, 6000):
        if busy == "value":
            rig.send(3 * number, {"flow": 5 * (number % 2)}, topic="pumps/1")
        else:
            rig.send(3 * number, ("RUN", "STOP")[number % 2], topic="mode")
    rig.restart()
    for minute in (1000, 17_000, 18_000):
        rig.advance(minute)
    ((began, _, ended),) = rig.alarms(rule="status", unapplied_rules=("far",))
    missing = {6.0 * cycle for cycle in range(3000)} - {one[0] for one in rig.alarms(rule="far")}
    assert began <= min(missing) < max(missing) <= ended < 18_000 - 3 * 1400
    assert rig.open() == []


def test_a_guard_counts_until_a_second_sensor_sends_it():
    rig = Rig(FAR)
    rig.send(0, "RUN", topic="mode", device="keypad")
    for minute, flow in [(1, 0), (10, 5), (30, 0)]:
        rig.send(minute, {"flow": flow}, topic="pumps/1")
    rig.send(20, "RUN", topic="mode", device="app")
    rig.advance(40)
    assert rig.alarms() == [(1, 3, 10)]


def test_no_silence_of_a_long_backlog_is_lost_and_an_early_power_cut_is_none():
    rig = Rig(SILENT)
    rig.send(0, 1)
    rig.engine.note_start("shop", at(599))
    for number in range(10_100):
        rig.send(600 + 40 * number, 1)
    assert len(rig.engine.changes) > 2 * 9000
    rig.advance(600 + 40 * number)
    assert len({one.id for one in rig.records()}) == 10_099


def test_a_power_cut_early_in_a_backlog_is_no_stuck_value():
    rig = Rig(STUCK)
    rig.send(0, {"flow": 0}, topic="pumps/1")
    for number in range(1, 200):
        rig.send(600 + 2 * number, {"flow": number}, topic="pumps/1")
    rig.engine.note_start("shop", at(600))
    rig.advance(1000)
    assert rig.alarms() == []


def test_silences_that_an_unreported_power_cut_may_explain_are_reported_as_not_judged():
    rig = Rig(SILENT)
    for minute in (0, 100, 110, 300, 310, 321):
        rig.send(minute, 1)
    rig.engine.note_start("shop", at(320))
    rig.advance(330)
    assert rig.alarms() == rig.alarms(unapplied_rules=("silent",)) == [(0, 300, 300)]


def test_an_edge_that_keeps_restarting_hides_no_dead_sensor():
    rig = Rig(SILENT | {"silent_for": "10h"})
    rig.send(0, 1)
    for minute in range(1, 700):
        rig.engine.note_start("shop", at(minute))
        rig.engine.note_running("shop", at(minute), at(minute + 0.9))
        rig.advance(minute + 0.9)
    assert rig.open() == ["silent"]


def test_a_period_that_was_not_judged_does_not_read_like_good_news():
    rig = Rig(SILENT)
    rig.send(0, 1)
    *_, clear = next(rig.engine.series()).not_judged(["silent"], at(0), at(60), "it rained")
    assert describe(clear.alarm).startswith(
        "ALARM, now over: the sensor was not judged at shop. freezers/1: the sensor was not judged, because it rained."
    )
