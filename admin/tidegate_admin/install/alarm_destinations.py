"""Keeps the destinations of `alarms install --notify` in the settings file, apart from the operator's own tables."""

import tomllib
from collections.abc import Mapping, Sequence
from typing import Any, Final

import tomlkit

from tidegate_admin.settings.loading import key_lines
from tidegate_runtime.toml_text import settings_lines, with_values

_HEADER: Final = "[[notify]] # given with --notify"
"""The mark is a comment, because earlier versions refuse an unknown key."""


def tables_in(text: str) -> list[dict[str, Any]]:
    """Return all destinations in a TOML text, which need not be valid as settings."""
    tables = tomllib.loads(text).get("notify")
    return tables if isinstance(tables, list) and all(isinstance(one, dict) for one in tables) else []


def given_in(text: str) -> list[dict[str, Any]]:
    """Return the destinations that --notify gave."""
    numbers, lines = key_lines(text), text.split("\n")
    return [
        table
        for index, table in enumerate(tables_in(text))
        if (number := numbers.get(("notify", index))) and lines[number - 1].strip() == _HEADER
    ]


def with_given(text: str, tables: Sequence[Mapping[str, Any]]) -> str:
    """Replace the destinations that --notify gave. For a URL that it has too, the operator's own table counts."""
    earlier, present = given_in(text), tables_in(text)
    own = [one for one in present if one not in earlier]
    new = [one for one in tables if one.get("url") not in [other.get("url") for other in own]]
    if new == earlier:
        return text
    if ("notify", 0) in key_lines(text):
        document: Any = tomlkit.parse(text)
        for index in reversed(range(len(present))):
            if present[index] in earlier:
                del document["notify"][index]
        if not own:  # it would be written as an empty inline list
            del document["notify"]
        text = document.as_string()
    elif tomllib.loads(text).get("notify") == own:  # TOML can't append a table to an inline list
        text = with_values(text, {"notify": None}) + "".join(f"\n[[notify]]\n{settings_lines(one)}" for one in own)
    return f"{text.rstrip()}\n" + "".join(f"\n{_HEADER}\n{settings_lines(one)}" for one in new)
