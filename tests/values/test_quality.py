"""A failed probe ends its value and gives no number. Switches, states and true readings keep theirs."""

import pytest

from tests.values.sensor_events import EventFactory, mappings_of
from tidegate import Event
from tidegate.frames import to_arrow
from tidegate.sensors import Sensors
from tidegate.values import read_values, values_of
from tidegate_admin.mappings.preview import preview
from tidegate_values.quality import are_plain, is_plain
from tidegate_values.sensors import pasts

FAILED = "uncertain"


@pytest.mark.parametrize("raw", [0, 21.5, -125, -127, -9999, 327.67, 400, 65535, True, "7", None])
def test_the_check_of_many_values_agrees_with_that_of_one(raw):
    for number in (None, 1.0, -127.0, 655.35, 400.0):
        assert are_plain([5, raw], [5.0, number]) == is_plain(raw, number)


def judged(*raws, **meaning):
    """Return the number of each value, or its quality if that is not good."""
    site, sensors = EventFactory(fields=[{"name": "c", **meaning}] if meaning else []), Sensors()
    events = [site.send(c=raw) for raw in raws]
    values = [sensors.by_sensor(event, read_values(event))[0][1][0] for event in events]
    assert all(one.number is None for one in values if one.quality != "good")
    assert [str(one.raw) for one in values] == list(map(str, raws))
    return [one.number if one.quality == "good" else one.quality for one in values]


@pytest.mark.parametrize("usual", [-18, 0, 1, 21.5, "21.5", "21,5 °C"])
@pytest.mark.parametrize(
    "failure",
    ["offline", "ON", "unavailable", "E01", "", None, True, False, float("nan"), -127, "-127.00", -999.9000244, -9999],
)
def test_a_failure_in_a_field_of_numbers_is_no_measurement(usual, failure):
    (number,) = judged(usual)
    assert judged(usual, failure, failure, usual) == [number, FAILED, FAILED, number]


@pytest.mark.parametrize(
    ("raws", "expected"),
    [
        ([True, False, "ON", "off", "online"], [1, 0, 1, 0, FAILED]),
        ([True, True, "offline", " Offline", False], [1, 1, FAILED, FAILED, 0]),
        (["Online", "Offline", "unknown", None, "Offline", "Online"], [1, 0, FAILED, FAILED, 0, 1]),
        (["offline", "online", "ON", "offline"], [0, 1, 1, FAILED]),
        ([True, "unavailable", None, False], [1, FAILED, FAILED, 0]),
        (["eco", None, "", "error"], [None] * 4),
        (["offline", -18, "offline"], [0, -18, FAILED]),
        ([-127, -127, False, -18], [FAILED, FAILED, FAILED, -18]),
        ([-100, -127, -127, -150, -196.6], [-100, -127, -127, -150, FAILED]),
        ([-126, None, -127], [-126, FAILED, FAILED]),
        ([-18, -128, -18, -126.5], [-18, -128, -18, -126.5]),
        ([4.6, 327.67, 327.67, 4, 327.6700134277344, "655.35", 4.5], [4.6, FAILED, FAILED, 4, FAILED, FAILED, 4.5]),
        ([21.5, 65535, 65535, 21.5, 32767], [21.5, FAILED, FAILED, 21.5, FAILED]),
        (["0 °C", "32767 °C", None, "3276.7 °C", "40 %", "655.35 %"], [0, FAILED, FAILED, FAILED, 40, FAILED]),
        ([65535, 0, 65535, 100, 32767, None, 65535], [65535, 0, 65535, 100, 32767, FAILED, 65535]),
        ([3276.7, 0, 3276.7, 900.5, 3276.7, 65534.5, 65535], [3276.7, 0, 3276.7, 900.5, 3276.7, 65534.5, 65535]),
        (["2.5 W", "3276.7 W", "320.5 °C", "327.67 °C"], [2.5, 3276.7, 320.5, 327.67]),
        ([10.4, 85, "OPEN"], [10.4, 85, FAILED]),
        (["OPEN", "CLOSE"], [1, FAILED]),
        ([3.4e38, "offline"], ["bad", FAILED]),
    ],
)
def test_the_past_of_a_field_decides(raws, expected):
    assert judged(*raws) == expected


@pytest.mark.parametrize(
    ("meaning", "raws", "expected"),
    [
        ({"scale": 0.1}, [215, -127, -1270, -130, -127], [21.5, FAILED, FAILED, -13, -12.7]),
        ({"scale": 0.1}, [215, 32767, 32767], [21.5, FAILED, FAILED]),
        ({"max": 4000}, [2.5, 3276.7], [2.5, 3276.7]),
        ({"kind": "counter", "max_rate": "5/h"}, [2.5, 327.67], [2.5, 327.67]),
        ({"kind": "state"}, ["OPEN", "CLOSE", 2.5, 327.67], [1, None, 2.5, 327.67]),
        ({"kind": "state"}, ["open", "ajar", "offline", "closed"], [1, None, None, 0]),
        ({"kind": "state"}, ["online", "updating", "offline"], [1, None, 0]),
        ({"error_codes": ["lost"]}, ["lost", "online", "lost", "offline"], ["bad", 1, "bad", 0]),
        ({"scale": -1}, [-18, -127], [18, FAILED]),
        ({"from_unit": "°F", "unit": "°C"}, [32, -127, -196.6, "off"], [0, FAILED, FAILED, FAILED]),
        ({"min": -200}, [-127, 20, -127, -999, "off"], [-127, 20, -127, "bad", FAILED]),
        ({"scale": 0.1, "min": -40}, [-180, -127], [-18, -12.7]),
        ({"error_codes": [85]}, [85, False, -127], ["bad", FAILED, FAILED]),
        ({"kind": "state"}, [3, "ON", "TRIPPED", -127, None, False], [3, 1, None, -127, FAILED, 0]),
        ({"kind": "counter", "max_rate": "5/h"}, ["offline", 7, False], [FAILED, 7, FAILED]),
    ],
)
def test_a_mapping_scales_a_code_or_says_otherwise(meaning, raws, expected):
    assert judged(*raws, **meaning) == expected


def test_each_sensor_has_its_own_past_and_values_of_has_none():
    site = EventFactory()
    events = [
        site.send("a", c=-18),
        site.send("b", c=False),
        site.send("a", c=False),
        site.send("a", topic="u", c=False),
    ]
    assert to_arrow(events, rows="values")["value"].to_pylist() == [-18, 0, None, 0]
    assert to_arrow(events, fields=["c"])["c"].to_pylist() == [-18, 0, None, 0]
    assert values_of(events[2])[0].number == 0


def test_a_preview_says_how_to_declare_a_true_reading():
    (one,) = preview([EventFactory().send(c=-127)], mappings_of())
    assert [row.reason for row in one.rows] == [
        "It is a known error code. If it is a reading, declare the field's min."
    ]


def test_the_pasts_of_a_reader_have_a_limit(monkeypatch):
    monkeypatch.setattr(pasts, "_FIELDS_MAX", 3)
    site = EventFactory()
    events = [site.send(c=5), site.send(c=False), site.send(d=1, e=1, f=1), site.send(c=False)]
    assert to_arrow(events, rows="values", fields=["c"])["value"].to_pylist() == [5, None, 0]


@pytest.mark.parametrize("flag", [{"valid": False}, {"isValid": "false"}, {"is_valid": 0}], ids=str)
@pytest.mark.parametrize("others", [{"rh": "4"}, {}], ids=str)
def test_valid_describes_the_numbers_beside_it_and_no_switch(flag, others):
    found = {one.name: one.number or one.quality for one in values_of(Event.of({"c": 0, "sos": True} | others | flag))}
    assert found == {"c": "bad", "sos": 1} | dict.fromkeys(others, "bad") | dict.fromkeys(flag, "good")


def test_valid_describes_only_its_own_object():
    payload = {"a": {"c": 0, "unit": "C", "valid": False}, "b": [{"id": "x", "c": 1, "valid": True}]}
    assert [one.name for one in values_of(Event.of(payload)) if one.quality != "good"] == ["a.c"]
