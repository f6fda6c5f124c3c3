"""Tests the one writer of TOML."""

import tomllib

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from tidegate_runtime.toml_text import settings_lines, with_table, with_values
from tidegate_wire.errors import ConfigError

TEXT = """\
# Plant 7, in the boiler room.
listen = "0.0.0.0:1883"  # the PLC can't use another port
core = [
  "a:1",
]

# Alarms go first.
[[streams]]
name = "alarms"  # agreed with operations
"""


def test_a_changed_setting_keeps_its_place_and_every_comment():
    assert with_values(TEXT, {"listen": "[::]:1883"}) == TEXT.replace("0.0.0.0", "[::]")


def test_a_new_setting_is_outside_every_table_and_none_removes_one():
    edited = with_values(TEXT, {"id": "a", "core": None, "absent": None})
    assert edited == 'id = "a"\n' + TEXT.replace('core = [\n  "a:1",\n]\n', "")


@pytest.mark.parametrize(
    "text", ["[[a]]\nx = 1\n", "[a]\nx = 1\n", "a.x = 1\nb = 1\na.y = 2\n", "a = {x = 1}", "a = true"]
)
def test_a_value_replaces_any_earlier_form(text):
    assert tomllib.loads(with_values(text, {"a": "new"})) == tomllib.loads(text) | {"a": "new"}


@pytest.mark.parametrize(
    "text",
    [
        "",
        'current = "a"',
        '[contexts.a]\ncore = "x"\nold = "y"\n[contexts.b]\ncore = "z"',
        '[contexts]\na = {core = "x", old = "y"}\n',
        'contexts = {a = {core = "x"}}\n',
        'contexts.a.core = "x"\ncontexts.a.old = "y"\ncurrent = "a"\n',
    ],
)
@pytest.mark.parametrize("name", ["a", "gw.example.com"])
def test_a_table_is_replaced_and_removed_however_it_was_written(text, name):
    before, table = tomllib.loads(text), {"core": "new", "more": "1"}
    others = {key: one for key, one in before.get("contexts", {}).items() if key != name}
    edited = with_table(text, "contexts", name, table)
    assert tomllib.loads(edited) == before | {"contexts": others | {name: table}}
    assert tomllib.loads(with_table(edited, "contexts", name, None)).get("contexts", {}) == others


@given(st.text())
@example("\x1b \\e \x7f \" '")
def test_tomllib_reads_back_any_text(text):
    values = {"a": text, "b": [text], "c.d": {"e": text}}
    assert tomllib.loads(settings_lines(values)) == values
    assert tomllib.loads(with_values('a = "old"', {"a": text})) == {"a": text}
    assert tomllib.loads(with_table("", "p", "q", {"a": text})) == {"p": {"q": {"a": text}}}


def test_a_path_that_is_not_utf_8_is_refused():
    with pytest.raises(ConfigError, match="not UTF-8"):
        settings_lines({"data_dir": "/data/\udcff"})
