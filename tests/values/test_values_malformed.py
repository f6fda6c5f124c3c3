"""A text that looks like JSON or like a number, and gives none, is reported. So is a CSV line that does not fit."""

import pytest

from tests.values.payloads import ISO_T0, read, told
from tidegate_admin.mappings.toml_file import read_toml

COLUMNS = {"columns": ["time", "celsius", "kwh"]}
LINE = f"{ISO_T0},-18.5,1234.5"
READ = "celsius=-18.5 @0; kwh=1234.5 @0"


@pytest.mark.parametrize("padding", ["", '"pad": "%s", ' % ("x" * 100)])
@pytest.mark.parametrize(
    "text",
    [
        '{%s"flow": 3., "level": 3.5}',
        '{%s"flow": .5}',
        '{%s"flow": 03}',
        '{%s"flow": 3,5}',
        '{%s"flow": 3,}',
        '{%s"flow": }',
        "{%s'flow': 3}",
        "{%sflow: 3}",
        '{%s"flow": 3, "lev',
        '{%s"flow": 3}\n{"flow": 4}',
        '\n [{%s"flow": 3},',
        "[1, 2, %s",
    ],
)
def test_broken_json_gives_no_value_and_needs_attention(text, padding):
    found = read(text % padding)
    assert (found.values, [(one.kind, one.needs_attention) for one in found.problems]) == ([], [("malformed", True)])


def test_the_report_says_where_the_json_is_broken():
    assert "column 12" in read('{"flow": 3., "level": 3.5}').problems[0].detail
    assert told({"data": '{"flow": 3.}', "c": 1}) == "data=bad; c=1; !malformed"


@pytest.mark.parametrize(
    "text", ["12.3.4", "1 234,5", "1'234", "21.5abc", "21.5,40.2", "21.5;-4", "--5", "1..5", "0x1F"]
)
def test_a_bare_text_like_a_number_is_bad(text):
    assert told(text) == "value=bad; !malformed"


def test_a_long_or_undecodable_text_like_a_number_needs_attention():
    assert told("21.5," * 30) == "!malformed"
    assert told("21.5°C".encode("latin-1")) == "!malformed"


@pytest.mark.parametrize("text", ["1 234,5", "1\u202f234", "1'234.5", "(18.5)", "18.5-", "<0.5", "> 100", "- 3"])
def test_a_field_with_a_damaged_number_is_bad(text):
    assert told({"x": text, "c": 1}) == "x=bad; c=1; !malformed"


@pytest.mark.parametrize(
    "text",
    [
        "192.0.2.5",
        "2027-01-09",
        "09.01.2027",
        "12:30",
        "12AB",
        "3pm",
        "idle",
        "[12:00:01] boot",
        "[INFO] up",
        "{12-AB}",
    ],
)
def test_an_ordinary_text_is_good(text):
    assert told(text) == told({"x": text}) == ""


def test_a_version_or_a_list_in_a_field_is_good():
    assert told({"fw": "1.5.7", "HSBColor": "100,100,100", "phone": "030 123 456"}) == ""


def test_a_mapping_settles_a_text_that_is_no_number():
    assert told("1.5.7", fields=[{"name": "value", "kind": "state"}]) == told("1.5.7", ignore="value") == ""
    assert told("{a: 1}", ignore="*") == "!unreadable"


def test_commas_for_thousands_are_read_where_they_cant_separate_a_list():
    assert told({"x": "1,234.5"}) == "x=1234.5; !hint"
    assert told("1,234.5") == "value=bad; !ambiguous"
    assert told("1,234.5", comma="thousands") == "value=1234.5"


@pytest.mark.parametrize(
    "payload",
    [
        f"{ISO_T0},\u221218.5,1234.5",
        f"{LINE}\n   \n,,\n",
        f"{LINE},",
        f"time,celsius,kwh,\r\n{LINE},\r\n",
        f"Freezers,,\ntime,celsius,kwh\n,°C,kWh\n{LINE}",
    ],
)
def test_csv_is_read_as_spreadsheets_write_it(payload):
    found = read(payload, **COLUMNS)
    assert (told(payload, **COLUMNS), len(found.values)) == (READ, 2)


@pytest.mark.parametrize("other", ["Total,-18.5,1234.5", f"{ISO_T0},-1", f"{ISO_T0},1,2,3"])
def test_a_line_that_does_not_fit_is_reported_and_costs_no_other(other):
    assert told(f"{LINE}\n{other}", **COLUMNS) == f"{READ}; !mapping"


def test_the_report_names_the_line_and_the_separator():
    (problem,) = read(f"{LINE}\n\n{LINE.replace(',', ';')}", **COLUMNS).problems
    assert problem.detail == "Line 3 does not have the 3 columns of #, separated by ','."


def test_a_cell_like_a_number_is_bad():
    assert told(f"{ISO_T0},12.3.4,7", **COLUMNS) == "celsius=bad @0; kwh=7 @0; !malformed"


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le"])
def test_a_mapping_file_is_read_as_windows_saves_it(tmp_path, encoding):
    (path := tmp_path / "m.toml").write_bytes('[[mapping]]\r\ntopic = "süd/+"\r\n'.encode(encoding))
    assert [one.topic for one in read_toml(path)] == ["süd/+"]
