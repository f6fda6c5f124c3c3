"""Units are converted exactly, and a mapping converts from the one that the payload states."""

import tomllib
from collections import Counter
from importlib.resources import files

import pytest

from tests.values.payloads import read, told
from tidegate_values.counters import counter_of
from tidegate_values.units import UNCHANGED, conversion
from tidegate_wire.sparkplug.codec import encode
from tidegate_wire.sparkplug.message import Metric

TABLE = tomllib.loads(files("tidegate_values").joinpath("units.toml").read_text(encoding="utf-8"))


@pytest.mark.parametrize(
    ("number", "source", "target", "result"),
    [
        (53.6, "F", "°C", 12),
        (-40, "℃", "deg F", -40),
        (285.15, "K", "Cel", 12),
        (1234, "Wh", "kWh", 1.234),
        (3.6, "MJ", "kWh", 1),
        (60_000, "Wmin", "kWh", 1),
        (1, "MW", "mW", 1e9),
        (1013.25, "hPa", "atm", 1),
        (1, "psi", "Pa", 6894.757293168362),
        (1, "inHg", "mmHg", 25.4),
        (1.5, "m3", "l", 1500),
        (1, "l/s", "m³/h", 3.6),
        (24, "m³/d", "m³/h", 1),
        (1, "ft³/min", "l/min", 28.316846592),
        (1, "mi", "ft", 5280),
        (1, "kn", "km/h", 1.852),
        (1, "in/h", "mm/h", 25.4),
        (1, "mS/cm", "µS/cm", 1000),
        (1, "mg/l", "ug/m3", 1e6),
        (90, "min", "h", 1.5),
    ],
)
def test_a_conversion_is_exact(number, source, target, result):
    assert conversion(source, target).of(number) == result


@pytest.mark.parametrize(
    ("source", "target"),
    [
        ("kW", "kWh"),
        ("kVA", "kW"),
        ("gal", "l"),
        ("mw", "W"),
        ("MWH", "kWh"),
        ("Nm³", "m³"),
        ("ppm", "mg/m³"),
        ("", "V"),
    ],
)
def test_nothing_is_guessed(source, target):
    assert conversion(source, target) is None


def test_each_spelling_has_one_meaning():
    spellings = Counter(one for units in TABLE.values() for some in units.values() for one in some)
    assert max(spellings.values()) == 1
    for units in TABLE.values():
        firsts = [some[0] for some in units.values()]
        assert all(conversion(one, some[0]) == UNCHANGED for some in units.values() for one in some)
        assert all(conversion(one, firsts[0]) not in {None, UNCHANGED} for one in firsts[1:])


def declared(payload, entry, **mapping):
    return told(payload, fields=[{"name": "*"} | dict(one.split("=") for one in entry.split())], **mapping)


@pytest.mark.parametrize(
    ("text", "entry", "expected"),
    [
        ("53.6 F", "unit=°C", "12 °C"),
        ("12 C", "unit=°C", "12 °C"),
        ("12", "unit=°C", "12 °C"),
        ("4C", "unit=°C", "4 °C"),
        ("53.6 F", "unit=°C max=20", "12 °C"),
        ("53.6 degF", "from_unit=°F unit=°C", "12 °C"),
        ("12 C", "from_unit=°F unit=°C", "bad °C; !mapping"),
        ("12 V", "unit=°C", "bad °C; !mapping"),
        ("12 gal", "unit=l", "bad l; !mapping"),
        ("12 Stk", "scale=1 unit=pcs", "12 pcs"),
        ("12 gal", "unit=gal", "12 gal"),
        ("12 gal", "scale=4 unit=l", "48 l"),
        ("12 mA", "scale=0.625 offset=-2.5 unit=bar", "5 bar"),
        ("2500 Wh", "unit=kWh", "2.5 kWh"),
        ("2500 Wh", "scale=0.001 unit=kWh", "2.5 kWh"),
        ("2500 Wh", "scale=0.001 offset=100 unit=kWh", "102.5 kWh"),
        ("2500 Wh", "scale=2", "5000 Wh"),
        ("2500 Wh", "scale=40 unit=kWh", "bad kWh; !mapping"),
        ("2500 Wh", "scale=40 from_unit=Wh unit=kWh", "100 kWh"),
        ("2.5 kWh", "scale=40 unit=kWh", "100 kWh"),
        ("2500", "scale=0.001 unit=kWh", "2.5 kWh"),
        ("2.5 kWh", "scale=0.001 unit=kWh", "bad kWh; !mapping"),
        ("2500 kWh", "scale=0.001 from_unit=kWh unit=kWh", "2.5 kWh"),
        ("12 C", "scale=5/9 offset=-17.78 unit=°C", "bad °C; !mapping"),
        ("12 C", "offset=-0.3 unit=°C", "11.7 °C"),
        ("100 psi", "scale=0.069 unit=bar", "6.9 bar"),
        ("536 F", "scale=0.1 unit=°C", "12 °C"),
        ("120 C", "scale=0.1 unit=°C", "12 °C"),
        ("53.6 F", "scale=5/9 offset=-17.7777777777 unit=°C", "12 °C"),
        ("28515 K", "scale=0.01 offset=-273.15 unit=°C", "12 °C"),
        ("53.6 F", "offset=-1 unit=°C", "bad °C; !mapping"),
        ("-196.6 F", "unit=°C error_codes=-196.6", "bad °C"),
    ],
)
def test_a_mapping_converts_once_or_gives_no_number(text, entry, expected):
    assert declared({"x": text}, entry) == f"x={expected}"


@pytest.mark.parametrize(("number", "unit"), [(53.6, "F"), (12, "C")])
def test_a_unit_counts_wherever_the_payload_states_it(number, unit):
    for payload, mapping in [
        ({"DS18B20": {"Temperature": number}, "TempUnit": unit}, {}),
        ({"Temperature": number, "TempUnit": unit}, {"unit": "'°C'"}),
        ({"value": number, "unit": unit}, {}),
        ([{"n": "t", "v": number, "u": unit}], {}),
        (f"{number}°{unit}", {}),
        ({"t": number, "scale": unit}, {"unit": "scale"}),
        (f"{number},{unit}", {"columns": ["t1", "unit"]}),
        (encode([Metric("t", "Double", number, 5_000, unit=unit)]), {"topic": "spBv1.0/g/DDATA/n/d"}),
    ]:
        found = read(payload, fields=[{"name": "*", "unit": "°C"}], **mapping)
        assert ([(one.number, one.unit) for one in found.values if one.number], found.problems) == ([(12, "°C")], ())


def test_a_unit_beside_several_numbers_withholds_and_never_converts():
    fields = [{"name": "temp", "unit": "°C"}, {"name": "hum", "unit": "%"}]
    assert told({"temp": 53.6, "hum": 40, "unit": "F"}, fields=fields) == "temp=bad °C; hum=40 %; !mapping"
    assert told({"temp": 12, "hum": 40, "unit": "C"}, fields=fields) == "temp=12 °C; hum=40 %"
    assert told({"temp": 12, "hum": 40, "unit": "F"}, fields=fields, ignore="unit") == "temp=12 °C; hum=40 %"
    assert told({"temp": 12, "wall": {"a": 1, "b": 2, "unit": "F"}}, fields=fields).startswith("temp=12 °C")


def test_a_mappings_default_unit_is_not_the_payloads():
    assert told({"a": 5, "b": 2}, unit="'Wh'", fields=[{"name": "b", "unit": "kWh"}]) == "a=5 Wh; b=2 kWh"
    assert told({"Temp": 53.6, "TempUnit": "F"}, unit="'°C'") == "Temp=53.6 F"
    assert told({"Temp": 12, "TempUnit": "C"}, unit="'°C'") == "Temp=12 °C"


def test_a_converted_counter_has_its_step_and_its_rollover_in_the_results_unit():
    fields = [{"name": "e", "unit": "kWh", "kind": "counter", "wraps_at": 65_536, "max_rate": "5/h"}]
    counters = [counter_of(read({"e": text}, fields=fields).values[0].meaning) for text in ("7 Wh", "7 kWh")]
    assert [(one.zero, one.one, one.high) for one in counters] == [(0, 0.001, 65.536), (0, 1, 65_536)]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("21.5C", "21.5 C"),
        ("21C", "21 C"),
        ("-4C", "-4 C"),
        ("21.5 °C", "21.5 °C"),
        ("21.5℃", "21.5 ℃"),
        ("21.5 deg C", "21.5 deg C"),
        ("21,5° C", "21.5 ° C"),
        ("21.5\xa0°C", "21.5 °C"),
        (" 21.5\u202f°C\r\n", "21.5 °C"),
        ("\u221218.5", "-18.5"),
        ("\u201318.5 °C", "-18.5 °C"),
        ("\uff12\uff11.5", "21.5"),
        ("230V", "230 V"),
        ("16A", "16 A"),
        ("1.2kW", "1.2 kW"),
        ("1e3W", "1000 W"),
        ("-67dBm", "-67 dBm"),
        ("45 %RH", "45 %RH"),
        ("45% RH", "45 % RH"),
        ("12 m³/h", "12 m³/h"),
        ("12m³/h", "12 m³/h"),
        ("1,234.5 kWh", "1234.5 kWh"),
    ],
)
def test_a_number_is_read_with_its_unit_as_that_is_spelled(text, expected):
    assert told({"x": text}) == f"x={expected}"


@pytest.mark.parametrize(
    "text",
    "12AB 1e3f 1E3F 5G 5g 4K 3pm 007A 02F8 3c 1234F 041652817C 1.2.3 1.2.3a 2.4.1V 12:30h 3V3 2x 2²".split(),  # noqa: SIM905
)
def test_an_id_a_version_or_a_time_is_no_number(text):
    assert told({"x": text}) == ""


def test_what_may_be_a_byte_or_a_name_gives_no_number():
    assert told({"x": "3C"}) == "x=bad; !ambiguous"
    assert told({"room": "12A", "id": "1F", "hex": "3C"}) == ""
