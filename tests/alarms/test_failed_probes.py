"""A sensor without a usable value is reported, and one that only sends changes is not. Times are in minutes."""

import random

import pytest

from tests.alarms.rig import DOOR, SILENT, WARM, Rig
from tests.values.sensor_events import mappings_of

RANGE = mappings_of(fields=[{"name": "celsius", "min": -60, "max": 60}])
FAILURES = [
    *({"celsius": raw} for raw in (None, "", "unavailable", "ERR", "offline", False, -100, 3.4e38, {})),
    *({"celsius": -20, "quality": word} for word in ("Bad", "bad", "uncertain")),
    *({"battery": 80}, {}, b'{"celsius": nan}', b'{"celsius":', b"unavailable", b""),
]


@pytest.mark.parametrize("payload", FAILURES, ids=str)
def test_a_failed_probe_is_reported_each_time_and_clears_nothing(payload):
    rig = Rig(WARM, SILENT, SILENT | {"name": "strict", "field": "celsius"})
    for minute in range(90):
        rig.advance(minute)
        rig.send(minute, payload if 20 <= minute < 60 or minute >= 70 else -9, mappings=RANGE)
        rig.restart()
    assert rig.alarms(rule="status", topic="freezers/1", unapplied_rules=("warm",)) == [(20, 25, 60), (70, 75, None)]
    assert [rig.alarms(rule=name) for name in ("warm", "strict", "silent")] == [[(0, 10, None)], [(19, 49, 60)], []]


@pytest.mark.parametrize(
    "payload", ["unavailable", "unknown", "null", "nan", '""', "error", "SENSOR_FAULT", "offline", "online"]
)
def test_one_placeholder_holds_and_does_not_close_a_door(payload):
    rig = Rig(DOOR)
    rig.send(0, "open")
    rig.send(1, payload)
    rig.advance(7)
    assert (rig.alarms(rule="door"), rig.alarms(rule="status")) == ([(0, 0, None)], [(1, 6, None)])


def test_a_probe_that_never_worked_is_reported_and_stays_so():
    rig = Rig(WARM)
    for minute in (0, 90_000, 180_000):
        rig.send(minute, {"celsius": None})
        rig.advance(minute + 5)
    assert (rig.alarms(), rig.open()) == ([(0, 5, None)], ["status"])
    assert rig.records()[0].text == "celsius has no usable value (it is null), so the rule 'warm' is not applied."


@pytest.mark.parametrize("glitch", [{"celsius": None}, {"battery": 80}])
def test_two_glitches_of_a_slow_sensor_are_not_reported(glitch):
    rig = Rig(WARM)
    for number in range(100):
        rig.advance(15 * number)
        rig.send(15 * number, glitch if number % 10 > 7 else -20)
    assert rig.alarms() == []


def test_a_normal_value_does_not_last_through_a_failure():
    rig = Rig(WARM | {"clear_after": "5m"})
    for minute, celsius in [(0, -9), (11, -20), (12, None), (30, -20)]:
        rig.send(minute, {"celsius": celsius})
        rig.restart()
    rig.advance(35)
    assert rig.alarms(rule="warm") == [(0, 10, 30)]


@pytest.mark.parametrize("has_heartbeat", [False, True])
@pytest.mark.parametrize("seed", range(5))
def test_a_device_that_sends_only_changes_stays_quiet(seed, has_heartbeat):
    chance, rig, state = random.Random(seed), Rig(WARM, DOOR | {"field": "door"}), {"celsius": -20, "rh": 40, "door": 0}
    for minute in range(4000):
        changed = {"rh": 81 - state["rh"]} if chance.random() < 0.5 else {}
        changed |= {"celsius": -41 - state["celsius"]} if minute % 1000 < 300 and chance.random() < 0.3 else {}
        changed |= {"battery": 80} if has_heartbeat else {}
        state |= changed
        rig.advance(minute)
        if payload := changed if minute % 700 else state:  # it sends all fields when it starts
            rig.send(minute, payload)
    assert rig.alarms() == []


def test_a_field_that_comes_in_every_tenth_message_is_missed_only_when_it_stops():
    rig = Rig(WARM)
    for minute in range(400):
        rig.send(minute, -20 if minute % 10 == 0 and minute <= 300 else {"watts": 70})
    assert rig.alarms() == [(301, 361, None)]


@pytest.mark.parametrize(("required", "topics"), [(True, ["1", "2"]), (None, ["1"]), (False, [])])
def test_a_rule_can_declare_whether_its_field_is_required(required, topics):
    rig = Rig(WARM | {"field_required": required})
    for minute in range(20):
        rig.send(minute, {"battery": 80} if minute else -20)
        rig.send(minute, {"temp": -20}, topic="freezers/2")
    assert sorted(one.topic[-1] for one in rig.records()) == topics


def test_texts_under_a_wide_rule_and_an_idle_button_are_no_failed_probes():
    rig = Rig(WARM | {"field": "*"}, {"name": "help", "topic": "button", "field": "action", "state": "sos"})
    for minute in range(300):
        rig.advance(minute)
        rig.send(minute, {"celsius": -20, "mode": "eco"})
        rig.send(minute, {"action": "single" if minute in (0, 2, 4) else None, "battery": 80}, topic="button")
    assert rig.alarms() == []


def test_a_doubtful_quality_hides_no_alarming_value():
    rig = Rig(WARM)
    for minute in range(20):
        rig.send(minute, {"celsius": -2, "quality": "bad"})
    assert rig.alarms() == rig.alarms(rule="warm") == [(0, 10, None)]


def test_without_silent_for_a_regular_sensor_that_dies_is_reported_after_a_day():
    rig = Rig(WARM)
    for minute in range(30):
        rig.send(minute, -20)
        rig.send(minute, -20 - minute, topic="freezers/with-a-deadband")
    rig.advance(5000)
    rig.send(5001, -20)
    assert rig.alarms() == rig.alarms(rule="status", topic="freezers/1") == [(29, 29 + 24 * 60, 5001)]


def test_deleting_a_retained_message_is_no_sign_of_life():
    rig = Rig(SILENT)
    rig.send(0, -20)
    for minute, topic in [(20, "freezers/1"), (21, "freezers/gone"), (40, "freezers/1")]:
        rig.send(minute, b"", topic=topic, headers={"mqtt-retain": "1"})
    rig.advance(99)
    assert rig.alarms() == [(0, 30, None)]


def test_the_old_number_after_a_failure_does_not_make_a_device_regular():
    rig = Rig(WARM)
    for minute, payload in enumerate([-20, {"celsius": None}, -20, *({"watts": watts} for watts in range(90))]):
        rig.send(minute, payload)
    assert rig.alarms() == []


def test_field_required_reports_a_dead_sensor_that_has_never_repeated_a_number():
    rig = Rig(WARM | {"field_required": True})
    rig.send(0, -20)
    rig.advance(2000)
    assert rig.alarms() == [(0, 1440, None)]


@pytest.mark.parametrize(("before", "expected"), [(-9, ["status", "warm"]), (-20, ["status"]), (-126, [])])
def test_a_jump_to_a_probes_error_code_needs_no_mapping(before, expected):
    rig = Rig(WARM)
    for minute in range(30):
        rig.send(minute, before if minute < 15 else -127)
    assert rig.open() == expected


@pytest.mark.parametrize(
    ("before", "state", "field", "rule"),
    [
        ("online", False, "link", "door"),
        ("ready", "offline", "link", "door"),
        ("true", False, None, "door"),
        ("true", False, "contact", "status"),
        (True, "Offline", "contact", "door"),
        ("running", "fault", "mode", "status"),
    ],
)
def test_offline_is_a_state_only_where_it_can_be_meant_so(before, state, field, rule):
    rig = Rig(DOOR | {"state": state, "field": field})
    for minute, word in enumerate([before, "offline"]):
        rig.send(minute, {field: word} if field else word)
    rig.advance(10)
    assert rig.open() == [rule]


@pytest.mark.parametrize("fields", [[], [{"name": "*", "kind": "state"}]], ids=["undeclared", "declared"])
@pytest.mark.parametrize("word", ["offline", "disconnected"])
def test_a_lost_link_closes_no_door_and_raises_the_rule_that_names_it(fields, word):
    back, normal = {"offline": ("online", None), "disconnected": ("connected", "connected")}[word]
    rig = Rig(DOOR | {"field": "door"}, DOOR | {"name": "link", "field": "door", "state": word, "normal": normal})
    for minute, raw in enumerate(["open", word.title(), back]):
        rig.send(minute, {"door": raw}, mappings=mappings_of(fields=fields))
        rig.restart()
    assert (rig.alarms(rule="door"), rig.alarms(rule="link")) == ([(0, 0, None)], [(1, 1, 2)])


def test_a_noisy_tasmota_probe_that_vanishes_is_reported_and_a_steady_shelly_is_not():
    rig = Rig(WARM | {"field": "*.t"})
    for minute in range(60):
        probe = {"probe": {"t": -20 - minute % 3}} if minute < 10 else {}
        rig.send(minute, {"Uptime": f"0T00:{minute}:00", "TempUnit": "C"} | probe)
        rig.send(minute, {"method": "NotifyStatus", "params": probe or {"total": 12.5}}, topic="freezers/shelly")
    assert rig.alarms() == rig.alarms(topic="freezers/1") == [(10, 25, None)]


COLD = {"name": "cold", "topic": "freezers/+", "field": "celsius", "below": -30}


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(("usual", "code", "fields"), [(-9, -127, []), (-90, -1270, [{"name": "*", "scale": 0.1}])])
def test_an_error_code_raises_a_lower_limit_and_clears_no_upper_one(usual, code, fields, restarts):
    rig = Rig(WARM, COLD, WARM | {"name": "stuck", "above": None, "for": None, "unchanged_for": "5m"})
    for minute in range(30):
        rig.advance(minute)
        rig.send(minute, usual if minute < 15 else code, mappings=mappings_of(fields=fields))
        if restarts:
            rig.restart()
    assert [rig.alarms(rule=one) for one in ("warm", "cold", "stuck")] == [
        [(0, 10, None)],
        [(15, 15, None)],
        [(0, 5, None)],
    ]
    assert (rig.open(), rig.notices()) == (["cold", "stuck", "warm"], {})


def test_a_probe_that_is_stuck_at_an_error_code_has_not_changed():
    rig = Rig(WARM | {"above": None, "for": None, "unchanged_for": "5m"})
    for minute in range(10):
        rig.advance(minute)
        rig.send(minute, -127 if minute else -20)
    assert rig.alarms() == [(1, 6, None)]


@pytest.mark.parametrize("word", [True, False, "ON", "off", "closed", "online"])
@pytest.mark.parametrize("usual", [-20, 0, 1, 5])
def test_a_word_in_place_of_a_number_neither_raises_nor_clears_a_limit(usual, word):
    rig = Rig(COLD | {"name": "warm", "below": None, "above": 3 if usual > -20 else -15})
    for minute in range(10):
        rig.send(minute, {"celsius": word if minute > 2 else usual})
    assert rig.open() == (["status", "warm"] if usual == 5 else ["status"])


def test_a_word_that_one_rule_lists_clears_no_limit():
    rig = Rig(COLD, COLD | {"name": "off", "below": None, "state": "OFF"})
    for minute, raw in enumerate([-40, "OFF", "OFF"]):
        rig.send(minute, {"celsius": raw})
    assert rig.open() == ["cold", "off"]


def test_a_snapshot_without_pasts_still_knows_that_a_field_has_sent_numbers():
    rig = Rig(COLD)
    rig.send(0, -40)
    saved = rig.save().replace(b'"past":-40.0,', b"")
    assert b"past" not in saved
    rig.restart(saved=saved)
    rig.send(1, {"celsius": "OFF"})
    assert rig.open() == ["cold"]


def test_a_word_among_numbered_states_is_a_failed_probe_unless_the_rule_lists_it():
    rig = Rig(DOOR | {"state": [2, 3]}, DOOR | {"name": "wet", "state": "flood"})
    for minute, raw in enumerate(["2", "flood", "false", "dry"]):
        rig.send(minute, raw)
    rig.advance(10)
    assert rig.open() == ["door", "status", "wet"]
