"""A limit's unit, and one rule for several kinds of device."""

import random
import re

import pytest
from pydantic import ValidationError

from tests.alarms.rig import Rig
from tidegate_alarms.limit_units import are_mixed, unit_in_name
from tidegate_alarms.rules import Rule
from tidegate_alarms.wording import with_unit

BARE = {"name": "frost", "topic": "tele/+/SENSOR", "field": "*Temperature", "below": 2}
FROST = BARE | {"unit": "°C"}
FROM_CELSIUS = {"C": lambda c: c, "F": lambda c: round(c * 1.8 + 32, 2), "K": lambda c: round(c + 273.15, 2)}


def tasmota(rig, minute, celsius, unit="C", name="west"):
    payload = {"DS18B20": {"Temperature": FROM_CELSIUS.get(unit, float)(celsius)}, "TempUnit": unit}
    rig.send(minute, payload, topic=f"tele/{name}/SENSOR")


@pytest.mark.parametrize("seed", range(30))
def test_the_same_temperatures_give_the_same_alarms_in_any_unit(seed):
    dice = random.Random(seed)
    rule = FROST | {"above": 30, "hysteresis": 1, "for": dice.choice(["0s", "2m"])}
    plain, mixed, unit = Rig(rule), Rig(rule), "F"
    for minute in range(300):
        celsius = dice.choice([-4, 1.9, 2, 2.9, 3, 3.1, 10, 12, 15, 29, 30, 30.1, 40])
        unit = dice.choice("CFK") if dice.random() < 0.05 else unit
        tasmota(plain, minute, celsius)
        tasmota(mixed, minute, celsius, unit)
        if dice.random() < 0.02:
            mixed.restart()
    assert len(plain.alarms()) > 3
    assert mixed.records() == plain.records()
    assert not mixed.notices()


def test_an_alarm_shows_the_value_in_the_unit_of_its_limit():
    rig = Rig(FROST)
    tasmota(rig, 0, -1.5, "F")
    (alarm,) = rig.records()
    assert (alarm.text, alarm.value, alarm.unit) == ("DS18B20.Temperature is below 2 °C", -1.5, "°C")


def test_a_rule_without_a_unit_reports_two_units_until_it_has_one():
    rig = Rig(BARE)
    tasmota(rig, 0, -1.5, name="east")
    assert not rig.notices()
    tasmota(rig, 0, -1.5, "F")
    (text,) = rig.notices().values()
    assert "west (tele/west/SENSOR) at shop: its unit is 'F'" in text
    assert rig.rows()["frost", "tele/west/SENSOR"].startswith("not judged")
    rig.restart(FROST)
    assert not rig.notices()
    assert [one.topic for one in rig.records()] == ["tele/east/SENSOR", "tele/west/SENSOR"]


def test_a_switch_of_the_unit_clears_no_alarm_of_a_rule_without_a_unit():
    rig = Rig(BARE)
    tasmota(rig, 0, -1.5)
    for minute in (1, 2):
        tasmota(rig, minute, -1.5, "F")
        rig.restart()
    assert rig.open() == ["frost"]
    assert "its unit is 'F' and was 'C'" in str(rig.notices())
    tasmota(rig, 3, 8)
    assert rig.alarms() == [(0, 0, 3)]
    assert not rig.notices()


def test_a_unit_that_cannot_be_converted_neither_raises_nor_clears():
    rig = Rig(FROST | {"field": "value"})
    for minute, payload in enumerate(["1 °C", "50 %", "1 %"]):
        rig.send(minute, payload, topic="tele/west/SENSOR")
    rig.send(3, "1 %", topic="tele/east/SENSOR")
    assert rig.alarms() == [(0, 0, None)]
    assert "can't judge 2 sensors" in str(rig.notices())


def test_a_unit_in_a_name_converts_nothing_and_is_reported():
    rig = Rig(FROST | {"topic": "radio/+", "field": ["temperature_C", "temperature_F"]})
    rig.send(0, {"temperature_C": -1.5}, topic="radio/1")
    rig.send(0, {"temperature_F": 1.5}, topic="radio/2")
    assert [one.topic for one in rig.records()] == ["radio/1"]
    assert "radio/2 at shop: its name or its payload suggests the unit 'F'" in str(rig.notices())


@pytest.mark.parametrize(
    ("name", "unit"),
    [
        ("tempf", "f"),
        ("temp1f", "f"),
        ("tmp.tF", "F"),
        ("energy_kWh", "kWh"),
        ("TempF_SHT", "F"),
        ("celsius", "celsius"),
        ("diff", None),
        ("temp_floor", None),
    ],
)
def test_the_unit_in_a_name(name, unit):
    assert unit_in_name(name) == unit


@pytest.mark.parametrize(
    ("fields", "is_mixed"),
    [
        ([("C", "t"), ("°C", "t"), (None, "t"), (None, "celsius")], False),
        ([("F", "t"), ("°F", "t"), (None, "tempf")], False),
        ([("F", "t"), (None, "t")], True),
        ([(None, "temperature_C"), (None, "temperature_F")], True),
        ([("%", "battery"), ("V", "battery")], True),
        ([("W", "power"), (None, "power")], False),
        ([(None, "current_a"), (None, "current_b"), (None, "current_c")], False),
        ([(None, "temperature_F")], False),
    ],
)
def test_which_fields_have_mixed_units(fields, is_mixed):
    assert are_mixed(fields) == is_mixed


def test_a_rise_is_converted_and_a_new_unit_is_no_rise():
    rig = Rig({"name": "burst", "topic": "meters/+", "rises_by": 500, "within": "1h", "unit": "L"})
    for minute, total in enumerate(["7 m³", "7.1 m³", "7100 L", "7200 L", "7.2 m³", "7.3 m³", "8 m³"]):
        rig.send(minute, total, topic="meters/1")
    assert [(one.value, one.unit) for one in rig.records()] == [(800, "L")]


def test_a_guard_has_a_unit_of_its_own():
    guard = {"topic": "outside", "below": 0, "unit": "°C"}
    rig = Rig({"name": "vent", "topic": "vents/+", "state": "open", "while": guard})
    rig.send(0, "open", topic="vents/1")
    for minute, outside in enumerate(["40 °F", "30 °F", "35 °F"]):
        rig.send(minute, outside, topic="outside")
    rig.advance(5)
    assert rig.alarms() == [(1, 1, 2)]


def test_one_rule_covers_five_kinds_of_device():
    payloads = {
        "tele/west/SENSOR": {"DS18B20": {"Temperature": 29.3}, "TempUnit": "F"},
        "zigbee2mqtt/east": {"temperature": -1.5, "linkquality": 1},
        "shellyht/status/temperature:0": {"id": 0, "tC": -1.5, "tF": 29.3},
        "house/sensor/north/state": "-1.5",
        "application/17c82e96/device/a84041000181c061/event/up": {"object": {"TempC_SHT": -1.5, "BatV": 1.9}},
    }
    topics = ["tele/+/SENSOR", "zigbee2mqtt/+", "+/status/temperature:0", "house/sensor/+/state", "application/#", "#"]
    rig = Rig(FROST | {"topic": topics, "field": ["*Temperature", "temperature", "tC", "value", "object.TempC_SHT"]})
    for topic, payload in payloads.items():
        rig.send(0, payload, topic=topic)
    assert [(one.topic, one.value) for one in rig.records()] == [(topic, -1.5) for topic in payloads]
    assert not rig.notices()
    rig.send(1, {"temp": -1.5}, topic="zigbee2mqtt/south")
    assert "(zigbee2mqtt/south) at shop: it has never sent a value for *Temperature or" in str(rig.notices())


def test_a_mistyped_topic_in_a_list_is_reported_until_a_sensor_has_it():
    rig = Rig(FROST | {"topic": ["tele/west/SENSOR", "tele/seedling/SENSOR", "tele/*/SENSOR"]})
    tasmota(rig, 0, 8)
    tasmota(rig, 0, -1.5, name="seedlings")
    rig.restart()
    (text,) = rig.notices().values()
    assert re.fullmatch(r"The rule 'frost' has found no sensor on tele/seedling/SENSOR.* tele/\*/SENSOR\.", text)
    rig.restart(FROST | {"topic": ["tele/west/SENSOR", "tele/+/SENSOR"]})
    assert not rig.notices()


def test_a_unit_beside_several_numbers_keeps_only_a_rule_of_its_kind_from_judging():
    damp = {"name": "damp", "topic": "#", "field": "humidity", "above": 90}
    rig = Rig(FROST | {"topic": "#", "field": "temperature"}, damp)
    rig.send(0, {"temperature": 8, "humidity": 50}, topic="plain")
    rig.send(0, {"temperature": -1.5, "humidity": 50, "unit": "C"})
    rig.send(1, {"temperature": 29.3, "humidity": 95, "unit": "F"})
    rig.restart()
    assert [(one.rule, one.state) for one in rig.records()] == [("frost", "raised"), ("damp", "raised")]
    assert list(rig.notices()) == ["rule:frost is not applied"]


def test_the_topic_of_a_bare_payload_can_suggest_fahrenheit():
    rig = Rig(FROST | {"topic": "#", "field": "value"})
    for topic in ("shellies/1/ext_temperature_f/0", "shellies/1/ext_temperature/0", "freezers/f"):
        rig.send(0, "1.5", topic=topic)
    assert [one.topic for one in rig.records()] == ["shellies/1/ext_temperature/0", "freezers/f"]
    assert "ext_temperature_f/0) at shop: its name or its payload suggests the unit 'f'" in str(rig.notices())


@pytest.mark.parametrize(("value", "text"), [(-19 / 18, "-1.056"), (1e6 / 3, "333333.33"), (1234.5678, "1234.5678")])
def test_a_converted_value_is_shown_rounded(value, text):
    assert with_unit(value, "°C") == f"{text} °C"


def test_a_guard_repeats_the_levels_of_the_filter_that_has_matched():
    guard = {"topic": "pumps/+/state", "state": True}
    rig = Rig({"name": "dry", "topic": ["flow/+", "plant/meters/+/flow"], "below": 1, "while": guard})
    for topic, payload in {
        "pumps/1/state": "OFF",
        "pumps/2/state": "ON",
        "flow/1": "0",
        "plant/meters/2/flow": "0",
    }.items():
        rig.send(0, payload, topic=topic)
    rig.advance(1)
    assert [one.topic for one in rig.records()] == ["plant/meters/2/flow"]


@pytest.mark.parametrize(
    ("keys", "error"),
    [
        ({"topic": []}, "at least 1 item"),
        ({"topic": ["a/+", "a/#/b"]}, "a/#/b"),
        ({"field": []}, "at least 1 item"),
        ({"field": ["a", ""]}, "a name is empty"),
        ({"below": None, "state": True}, "has a unit"),
        ({"while": {"field": "on", "state": True, "unit": "V"}}, "while has a unit"),
        ({"topic": ["a/+", "b"], "while": {"topic": "c/+", "state": True}}, "has more"),
    ],
)
def test_a_wrong_rule_is_refused(keys, error):
    with pytest.raises(ValidationError, match=error):
        Rule.model_validate(FROST | keys)
