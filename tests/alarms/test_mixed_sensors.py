"""While a series may mix sensors, its readings raise alarms, and neither clear nor delay one. Times are in minutes."""

import pytest

from tests.alarms.rig import SILENT, WARM, Rig
from tests.values.sensor_events import mappings_of

AT_ONCE = {key: one for key, one in WARM.items() if key != "for"}
COLD = {"name": "cold", "topic": "freezers/+", "field": "celsius", "below": -17}
DRY = {"name": "dry", "topic": "freezers/+", "field": "flow", "below": 1, "for": "5m"}
SHAPES = {
    "id": lambda probe, celsius: {"id": probe, "celsius": celsius},
    "channel": lambda probe, celsius: {"channel": probe, "celsius": celsius},
    "probe": lambda probe, celsius: {"probe": probe, "celsius": celsius},
    "nested": lambda probe, celsius: {"meta": {"unit": {"id": f"p{probe}"}}, "d": {}, "celsius": celsius},
}


def send(rig, minute, probe, celsius, shape="id", **more):
    rig.advance(minute)
    rig.send(minute, SHAPES[shape](probe, celsius), **more)


def take_turns(rig, minutes, temperatures=(4, -18), **more):
    for minute in minutes:
        for probe, celsius in enumerate(temperatures, 1):
            send(rig, minute + probe / 1000, probe, celsius, **more)


@pytest.mark.parametrize("count", [2, 12])
@pytest.mark.parametrize("shape", SHAPES)
def test_cold_probes_do_not_delay_the_warm_one_from_its_first_reading_on(shape, count):
    rig = Rig(WARM)
    take_turns(rig, range(0, 30, 3), [4] + [-18] * (count - 1), shape=shape)
    assert rig.alarms() == [(0.001, 10.001, None)]
    (alarm,) = rig.records()
    assert (alarm.value, "clear no alarm" in alarm.text, "--source" in alarm.hint) == (4, True, True)


@pytest.mark.parametrize("sender", [lambda at, _: f"auto-{at:016x}", lambda _, probe: f"auto-{probe:016x}"])
def test_a_cold_client_does_not_delay_the_warm_one(sender):
    rig = Rig(WARM)
    for at in range(40):
        rig.advance(at / 2)
        rig.send(at / 2, -18 if at % 2 else 4, device=sender(at, at % 2))
    assert rig.alarms() == [(0, 10, None)]


@pytest.mark.parametrize("shape", SHAPES)
def test_a_second_probe_does_not_clear_an_open_alarm_before_the_doubt_is_certain(shape):
    rig = Rig(AT_ONCE)
    for minute in range(0, 30, 10):
        send(rig, minute, 1, 4, shape)
    take_turns(rig, range(30, 90, 10), shape=shape)
    assert rig.alarms() == [(0, 0, None)]


def test_a_normal_number_that_may_be_another_sensors_is_not_called_a_misfit():
    rig = Rig(WARM)
    take_turns(rig, range(20))
    assert rig.rows() == {
        ("warm", "freezers/1"): "alarm: it sends -18, which may come from another sensor, "
        "because its topic seems to mix several"
    }
    assert rig.notices() == {}


def test_a_reading_that_raises_one_rule_does_not_clear_another():
    rig = Rig(WARM, COLD | {"for": "10m"})
    take_turns(rig, range(20))
    assert rig.alarms() == [(0.001, 10.001, None), (0.002, 10.002, None)]


def test_the_alarm_stays_through_restarts_and_other_mappings_until_it_is_declared_one_sensor():
    rig, unit = Rig(WARM), mappings_of(fields=[{"name": "celsius", "unit": "°C"}])
    take_turns(rig, range(12))
    for minute in range(20, 5000, 200):
        rig.restart()
        send(rig, minute, 2, -18, mappings=unit)
        assert rig.open() == ["warm"]
    assert len(list(rig.engine.doubts(recent_only=True))) == 1
    send(rig, 5000, 2, -18, mappings=mappings_of(source="$none"))
    assert (rig.alarms(), list(rig.engine.doubts(recent_only=True))) == ([(0.001, 10.001, 5000)], [])


def test_once_they_are_separated_the_alarm_goes_to_the_probe_that_raised_it():
    rig, apart = Rig(WARM), mappings_of(source="id")
    take_turns(rig, range(12))
    for minute, probe, celsius in [(12, 2, -18), (13, 1, 4), (14, 2, -18), (15, 1, -18)]:
        send(rig, minute, probe, celsius, mappings=apart)
    assert (rig.alarms(), rig.records()[-1].device) == ([(0.001, 10.001, 15)], "1")


def test_a_replacement_clears_its_own_alarms_and_not_those_of_the_earlier_probe():
    rig = Rig(AT_ONCE, COLD)
    for minute in range(30):
        send(rig, minute, 1 + (minute >= 10), 4 if minute < 10 else -18 if minute == 20 else -16)
    assert [rig.alarms(rule=name) for name in ("warm", "cold")] == [[(0, 0, None)], [(20, 20, 21)]]


def test_a_probe_that_falls_silent_is_not_hidden_by_the_other():
    rig = Rig(SILENT)
    take_turns(rig, range(0, 21, 5))
    for minute in range(25, 100, 5):
        send(rig, minute, 2, -18)
        rig.restart()
    assert rig.alarms() == [(20.001, 50.001, None)]


def test_probes_that_keep_sending_are_not_silent():
    rig = Rig(SILENT)
    for minute in range(0, 300, 10):
        take_turns(rig, [minute], [1, 2, 3])
        if minute % 50 == 0:
            rig.restart()
    assert rig.alarms() == []


def test_an_idle_pump_does_not_turn_the_guard_of_a_dry_one_off():
    rig = Rig(DRY | {"while": {"field": "on", "state": True}})
    for minute in range(20):
        rig.advance(minute)
        rig.send(minute, {"id": minute % 2, "on": minute % 2 == 0, "flow": 9 * (minute % 2)})
        if minute > 4:
            rig.restart()
    assert rig.alarms() == [(2, 7, None)]


def test_a_stuck_probe_is_not_hidden_by_the_changes_of_the_other():
    rig = Rig({"name": "stuck", "topic": "freezers/+", "field": "celsius", "unchanged_for": "1h"})
    for minute in range(0, 90, 5):
        take_turns(rig, [minute], [4, minute])
    assert [(raised < 70, ended) for _, raised, ended in rig.alarms()] == [(True, None)]


@pytest.mark.parametrize("first", [0, 1, 40_000])
def test_a_message_counter_holds_no_alarm_and_joins_no_episodes(first):
    rig = Rig(WARM, AT_ONCE | {"name": "at once"})
    for minute in range(60):
        send(rig, minute, first + minute, 4 if minute % 20 in (0, 15) else -18)
    assert rig.alarms(rule="warm") == []
    assert rig.alarms(rule="at once") == [(one, one, one + 1) for one in (0, 15, 20, 35, 40, 55)]


def test_a_counters_second_message_clears_an_alarm_without_a_third():
    rig = Rig(AT_ONCE)
    send(rig, 0, 41, 4)
    send(rig, 1, 42, -18)
    rig.advance(3)
    assert rig.alarms() == [(0, 0, 1)]


def test_ids_that_return_with_different_fields_hold_no_alarm():
    rig = Rig(AT_ONCE)
    for minute in range(30):
        send(rig, minute, 1, 4 if minute == 20 else -18)
        rig.send(minute + 0.1, {"id": 2, "volts": 3})
    assert (rig.alarms(rule="warm"), rig.open()) == ([(20, 20, 21)], [])
