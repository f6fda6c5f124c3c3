"""Finds the name under which people see a sensor, at the places of a mapping's `display_name`. It does no I/O.

Such a name identifies nothing. Its places are simpler than a mapping's others, because the shipped mappings have them,
and a JSONPath would make every reader load that library.
"""

import re
from collections.abc import Iterable
from typing import Final

DISPLAY_NAME_CHARS_MAX: Final = 100
"""A longer name is not used, because a part of it might be another sensor's too."""

NamePlace = slice | tuple[str, ...]
"""Levels of the topic, or the keys that lead to a field of the payload."""

_LEVELS: Final = re.compile(r"\$topic\[(?:(-?[0-9]+)|(-?[0-9]+)?:(-?[0-9]+)?)\]")
_KEYS: Final = re.compile(r"(?:\$\.)?([^.\[\]$@*'\"]+(?:\.[^.\[\]$@*'\"]+)*)")


def name_place(text: str) -> NamePlace:
    """Parse one place, or raise `ValueError`."""
    if levels := _LEVELS.fullmatch(text):
        only, first, end = (None if one is None else int(one) for one in levels.groups())
        return slice(first, end) if only is None else slice(only, only + 1 or None)
    if keys := _KEYS.fullmatch(text):
        return tuple(keys[1].split("."))
    raise ValueError(f"{text!r} is neither a field, such as info.name, nor levels, such as $topic[1] or $topic[1:]")


def display_name(places: Iterable[NamePlace], topic: str, document: object = None) -> str:
    """Join what stands at the places. The result is one line of printable text, and is empty if there is no name."""
    parts = ("/".join(topic.split("/")[one]) if isinstance(one, slice) else _text_at(one, document) for one in places)
    name = "/".join(filter(None, parts))
    if len(name) > DISPLAY_NAME_CHARS_MAX:
        return ""
    return " ".join(
        (name if name.isprintable() else "".join(one if one.isprintable() else " " for one in name)).split()
    )


def _text_at(keys: Iterable[str], node: object) -> str:
    for key in keys:
        node = node.get(key) if isinstance(node, dict) else None
    return str(node) if isinstance(node, str) or (type(node) is int and node.bit_length() <= 64) else ""
