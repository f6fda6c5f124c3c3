"""A jump to a thermometer's error code clears no alarm, and a real temperature stays judged. Times are in minutes."""

import pytest

from tests.alarms.rig import Rig
from tests.values.sensor_events import mappings_of

FROST = {"name": "frost", "topic": "freezers/+", "field": "celsius", "below": 2, "unit": "°C"}


def rig_after(readings, rule=FROST, *, restarts=False, **meaning):
    rig, mappings = Rig(rule), mappings_of(fields=[{"name": "celsius", **meaning}] if meaning else [])
    for minute, reading in enumerate(readings):
        rig.send(minute, {"celsius": reading}, mappings=mappings)
        rig.advance(minute)
        if restarts:
            rig.restart()
    return rig


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("before", [0, -1, -1.5])
@pytest.mark.parametrize("code", [85, "85.0", "185 °F", 327.67, 327.6, 327.7, 327.6700134, "621.8 °F", 999, 65535])
def test_a_code_keeps_an_alarm_open_until_a_measurement_follows(code, before, restarts):
    rig = rig_after([0.5, before, *[code] * 8, 4], restarts=restarts)
    assert (rig.alarms(rule="frost"), rig.alarms(rule="status")) == ([(0, 0, 10)], [(2, 7, 10)])


@pytest.mark.parametrize("before", [[], [12.5] * 5, [12.5, None]], ids=str)
@pytest.mark.parametrize("code", [85, 327.67, 999])
def test_a_probe_that_is_stuck_at_a_code_is_not_shown_as_normal(before, code):
    rig = rig_after([*before, *[code] * 8])
    assert rig.open() == ["status"]
    assert [str(code) in row for row in rig.rows().values()] == [True]


@pytest.mark.parametrize("rule", [FROST, FROST | {"below": 35.6, "unit": None}], ids=["unit", "no unit"])
def test_a_tasmota_in_fahrenheit_has_the_code_185_and_the_reading_85(rule):
    rig = Rig(rule | {"topic": "tele/+/SENSOR", "field": "DS18B20.Temperature"})
    for minute, reading in enumerate([29.3, 185.0, 185.0, 85.0]):
        rig.send(minute, {"DS18B20": {"Temperature": reading}, "TempUnit": "F"}, topic="tele/a/SENSOR")
    assert rig.alarms() == [(0, 0, 3)]


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("readings", [[70, 78, *[85] * 9], [70, 84.5, *[85] * 9], [70, 85.0625, *[85] * 9]], ids=str)
def test_a_boiler_that_reaches_85_is_judged(readings, restarts):
    rig = rig_after(readings, FROST | {"below": 80}, restarts=restarts)
    assert rig.alarms() == [(0, 0, 2 if readings[1] < 80 else 1)]


def test_a_code_still_raises_an_upper_limit():
    assert rig_after([20, 85], FROST | {"below": None, "above": 60}).open() == ["frost"]


@pytest.mark.parametrize(
    ("unit", "meaning", "is_cleared"),
    [
        ("%", {}, True),
        (None, {}, True),
        ("°F", {}, True),
        ("°C", {"kind": "state"}, True),
        ("°C", {"min": -55, "max": 125}, False),
        (None, {"unit": "°C"}, False),
    ],
)
def test_85_is_a_code_only_in_a_measurement_in_celsius(unit, meaning, is_cleared):
    assert rig_after([1, 85], FROST | {"unit": unit}, **meaning).open() == ([] if is_cleared else ["frost"])


@pytest.mark.parametrize("code", ["-99.5", "-100", "999"])
@pytest.mark.parametrize(("before", "expected"), [("12.5", []), ("-1.5", ["frost"])])
def test_the_codes_of_a_shelly_ht_neither_raise_nor_clear(before, code, expected):
    rig = Rig(FROST | {"topic": "shellies/+/sensor/temperature", "field": None})
    for minute, payload in enumerate([before, code]):
        rig.send(minute, payload, topic="shellies/shellyht-1/sensor/temperature")
    assert rig.open() == expected
    assert [one.sensor_name for one in rig.records()] == ["shellyht-1/temperature"] * len(expected)
