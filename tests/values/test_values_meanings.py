"""The unit, scale and validity that a mapping declares for a field."""

import pytest

from tests.values.payloads import read, told
from tests.values.sensor_events import EventFactory
from tidegate_values.payloads import read_values
from tidegate_wire.sparkplug.codec import encode
from tidegate_wire.sparkplug.message import Metric


@pytest.mark.parametrize(
    ("raw", "meaning", "number"),
    [
        (217, {"scale": 0.1}, 21.7),
        (0.1, {"offset": 0.2}, 0.3),
        (617, {"scale": 0.1, "offset": -40}, 21.7),
        (13824, {"scale": "100/27648"}, 50),
        (71.06, {"from_unit": "°F", "unit": "°C"}, 21.7),
        (29485, {"scale": 0.01, "from_unit": "K", "unit": "°F"}, 71.06),
        (217, {"scale": 0.1, "min": 21.7, "max": 21.7}, 21.7),
        (218, {"scale": 0.1, "max": 21.7}, None),
        (-1, {"min": 0}, None),
        (850, {"scale": 0.1, "error_codes": 85}, 85),
        (85, {"scale": 0.1, "error_codes": 85}, None),
        ("-127.00", {"error_codes": "-127"}, None),
        ("err ", {"error_codes": "ERR"}, None),
        (None, {"error_codes": "null"}, None),
        (32767, {"error_codes": "0x7FFF"}, None),
        (-999.9000244140625, {"error_codes": -999.9}, None),
        (1e30, {"scale": 1e300}, None),
        (1, {"scale": 1e-300}, 0),
    ],
)
def test_a_number_is_converted_exactly_or_is_bad(raw, meaning, number):
    (value,) = read({"c": raw}, fields=[{"name": "c"} | meaning], device="'probe'").values
    assert (value.number, value.quality) == (number, "bad" if number is None else "good")
    assert (value.raw, value.device) == (raw, "probe")


@pytest.mark.parametrize(
    ("payload", "mapping", "name"),
    [
        ("%d", {}, "value"),
        ("%d", {"columns": "c[0]"}, "c[0]"),
        ('[{"bn": "a:", "n": "c", "u": "V", "v": %d}]', {}, "a:c"),
        ("m,host=a c=%di", {}, "m,host=a/c"),
    ],
)
def test_a_meaning_applies_to_any_format(payload, mapping, name):
    fields = [{"name": name, "scale": 0.1, "unit": "°C", "error_codes": -127}]
    assert told(payload % 217, fields=fields, **mapping) == f"{name}=21.7 °C"
    assert told(payload % -127, fields=fields, **mapping) == f"{name}=bad °C"


def test_the_declarations_that_match_a_field_are_combined():
    fields = [
        {"name": "t7/t*", "offset": 5},
        {"name": "temperature", "offset": 1, "error_codes": 85},
        {"name": "t*", "scale": 2, "offset": 100, "error_codes": -127},
    ]
    assert told({"device_id": "t7", "temperature": 1, "rh": 4}, fields=fields) == "temperature=7; rh=4"
    assert told({"device_id": "t8", "temperature": 1, "top": 1}, fields=fields) == "temperature=3; top=102"
    assert told({"temperature": -127}, fields=fields) == "temperature=bad"


def test_a_meaning_applies_to_sparkplug_metrics():
    payload = encode([Metric("a", "Float", 71.06, 5_000), Metric("b", "Float", -196.6, 5_000)])
    fields = [{"name": "tank/*", "from_unit": "°F", "unit": "°C", "error_codes": -196.6}]
    values = read(payload, topic="spBv1.0/g/DDATA/n/tank", fields=fields).values
    assert [(one.number, one.quality, one.metric.name) for one in values] == [(21.7, "good", "a"), (None, "bad", "b")]


@pytest.mark.parametrize(
    ("comma", "numbers"), [("decimal", [1.125, 1.25, None]), ("thousands", [1125, None, 1234567.5])]
)
def test_a_mapping_says_what_a_comma_marks(comma, numbers):
    found = read_values(EventFactory(comma=comma).send(a="1,125", b="1,25", c="1,234,567.5"))
    assert [one.number for one in found.values] == numbers
    assert [one.kind for one in found.problems] == ["malformed"] * (comma == "decimal")


def test_a_field_meaning_does_not_make_readings_of_a_list_of_devices():
    devices = {f"d{n}": {"a": {"b": dict.fromkeys("cdefg", 1)}} for n in range(300)}
    found = read_values(EventFactory(fields=[{"name": "c", "unit": "V"}]).send(**devices))
    assert (found.values, [one.kind for one in found.problems]) == ([], ["document"])
