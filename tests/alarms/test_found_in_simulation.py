"""Faults that the year's simulation has found, each reduced to a few events."""

import pytest

from tests.alarms.rig import WARM, Rig, at

GUARD = {"topic": "motor", "field": "mode", "state": ["low", "high"]}
NO_AIR = {"name": "no air", "topic": "air", "field": "flow", "below": 1, "for": "10m", "while": GUARD}


def fan(rule=NO_AIR):
    rig = Rig(rule)
    rig.send(0, {"mode": "low"}, topic="motor")
    return rig


def test_a_guarded_alarm_has_the_last_value_and_the_peak():
    rig = fan()
    for minute, flow in [(1, 0.9), (5, 0.5), (20, 0.1), (25, 0.7), (30, 8), (31, 9)]:
        rig.send(minute, {"flow": flow}, topic="air")
    rig.advance(40)
    assert [(one.value, one.peak) for one in rig.records()] == [(0.5, 0.5), (8, 0.1)]


def test_a_guard_that_is_read_late_finds_the_readings_of_its_time():
    rig = fan(NO_AIR | {"while": GUARD | {"off": "off"}})
    for minute in range(1, 500):
        rig.send(minute, {"flow": (500 - minute) / 1000}, topic="air")
    rig.send(250.5, {"mode": "off"}, topic="motor")
    rig.advance(500)
    assert rig.alarms() == [(1, 11, 250.5)]
    assert [(one.value, one.peak) for one in rig.records()] == [(0.49, 0.49), (0.25, 0.25)]


def test_a_guard_that_is_null_is_unknown_at_once():
    rig = fan()
    rig.send(1, {"mode": None}, topic="motor")
    rig.send(2, {"flow": 0}, topic="air")
    rig.advance(30)
    assert [(one.rule, one.topic) for one in rig.records()] == [("status", "motor")]


def test_null_is_a_failed_probe_under_a_rule_that_lists_the_normal_states():
    rig = Rig({"name": "overflow", "topic": "#", "field": "state", "state": "wet", "normal": "dry"})
    rig.send(0, {"state": "dry"})
    rig.send(60, {"state": None})
    rig.advance(121)
    assert rig.alarms(rule="status") == [(60, 120, None)]


ONLY_HIGH = GUARD | {"state": "high", "off": ["stopped", "low"]}
EDITS = pytest.mark.parametrize("edit", [{"below": 0.2}, {"while": ONLY_HIGH}], ids=["limit", "guard"])


def stalled_fan(rule):
    rig = Rig(rule)
    rig.send(0, {"mode": "stopped"}, topic="motor")
    for minute in (1, 30):
        rig.send(minute, {"flow": 0.5}, topic="air")
        rig.send(minute, {"mode": "low"}, topic="motor")
    rig.advance(31)
    return rig


def replay(rig, rule, fill):
    """Restart under a rule, and learn from the same events as the service does."""
    recent = fill(rule)
    recent.engine.conclude()
    rig.restart(rule, minute=32)
    rig.engine.load(recent.engine.state())
    rig.open()
    rig.advance(60)


@EDITS
def test_an_edit_raises_no_guarded_alarm_that_neither_version_calls_for(edit):
    rig = stalled_fan(NO_AIR | {"for": "2h"})
    rig.restart(NO_AIR | edit, minute=32)
    rig.advance(33)
    assert rig.alarms() == []


@EDITS
def test_a_guarded_alarm_that_an_edit_ends_is_closed_with_a_reason(edit):
    replay(rig := stalled_fan(NO_AIR), NO_AIR | edit, stalled_fan)
    assert [(one.ended_ms, one.reason) for one in rig.records()[1:]] == [(None, "its rule has changed")]


@EDITS
def test_an_edit_that_calls_for_a_guarded_alarm_raises_one_with_its_true_start(edit):
    replay(rig := stalled_fan(NO_AIR | edit), NO_AIR, stalled_fan)
    assert rig.open() == ["no air"]
    assert [one.began_ms for one in rig.ledger.open.values()] == [at(1)]
    assert not rig.ledger.cleared


def test_a_replay_keeps_the_guarded_alarms_that_wait_for_progress():
    def fill(rule):
        rig = fan(rule)
        for minute, flow in [(1, 0), (15, 9), (20, 0), (31, 0)]:
            rig.send(minute, {"flow": flow}, topic="air")
        return rig

    replay(rig := fill(NO_AIR), NO_AIR, fill)
    assert rig.alarms() == [(1, 11, 15), (20, 30, None)]


def test_a_normal_value_restarts_for_although_the_guard_is_unknown():
    rig = fan()
    rig.send(1, {"flow": 0}, topic="air")
    rig.send(2, {"mode": None}, topic="motor")
    rig.send(3, {"flow": 9}, topic="air")
    rig.send(19, {"flow": 0}, topic="air")
    rig.send(20, {"mode": "low"}, topic="motor")
    rig.advance(40)
    assert rig.alarms(rule="no air") == [(20, 30, None)]


def test_a_replay_that_begins_in_another_unit_reopens_no_alarm():
    frost = {"name": "frost", "topic": "#", "field": "temp", "below": 2}
    rig, recent = Rig(frost), Rig(frost)
    rig.send(0, {"temp": "5 °C"})
    for one in (rig, recent):
        one.sequence = 1
        for minute, text in [(10, "41 °F"), (20, "1 °C"), (30, "5 °C")]:
            one.send(minute, {"temp": text})
    rig.engine.load(recent.engine.state())
    rig.advance(40)
    assert rig.alarms() == [(20, 20, 30)]
    assert [alarm for series in rig.engine.series() for alarm in series.raised()] == []


def test_two_stale_samples_that_keep_pace_by_chance_end_no_silence():
    rig = Rig({"name": "dead", "topic": "freezers/+", "field": "celsius", "silent_for": "2h"})
    for minute in range(0, 301, 30):
        rig.send(minute + 0.001, {"celsius": 4, "ts": at(minute)})
    rig.advance(490)
    for minute, measured in ((500, 150), (560, 210)):
        rig.send(minute, {"celsius": 4, "ts": at(measured)})
        rig.advance(minute + 20)
    assert rig.open() == ["dead"]


def test_an_alarm_that_was_raised_during_an_outage_ends_with_the_buffers_first_normal_sample():
    rig = Rig(WARM | {"for": "40m"})
    for minute in range(0, 61, 15):
        rig.send(minute + 0.001, {"celsius": -9 if minute == 60 else -20, "ts": at(minute)})
    for minute in (120, 105, 90, 75):
        rig.send(120.001, {"celsius": -9 if minute == 75 else -22, "ts": at(minute)})
    rig.advance(130)
    assert rig.alarms() == [(60, 100, 90)]
