"""Decodes InfluxDB's line protocol into the objects that Telegraf writes as JSON."""

import re
from typing import Any, Final

_NAME: Final = r"(?:[^\\,= \n]|\\.)++"
_FIELD_VALUE: Final = r'"(?:[^"\\]|\\.)*+"|[^, \n"]++'
_LINE: Final = re.compile(
    rf"({_NAME})((?:,{_NAME}=(?:[^\\, \n]|\\.)++)*+) ++({_NAME}=(?:{_FIELD_VALUE})(?:,{_NAME}=(?:{_FIELD_VALUE}))*+)"
    r"(?: ++(-?[0-9]{1,19}))?[ \r]*+(?:\n|\Z)"
)
_SKIPPED: Final = re.compile(r"(?:\s++|#[^\n]*+)*+")
_TAG: Final = re.compile(rf",({_NAME})=((?:[^\\, \n]|\\.)++)")
_FIELD: Final = re.compile(rf"({_NAME})=({_FIELD_VALUE})")
_ESCAPED: Final = re.compile(r'\\([,= "\\])')
_BOOLEANS: Final = {"t": True, "true": True, "f": False, "false": False}


def points_of(text: str) -> list[dict[str, Any]] | None:
    """Return an object with `name`, `tags`, `fields` and `timestamp` for each line, or None for any other text."""
    points, at = [], 0
    while (at := _SKIPPED.match(text, at).end()) < len(text):  # type: ignore[union-attr] # it matches anywhere
        if (line := _LINE.match(text, at)) is None:
            return None
        try:
            fields = {_unescaped(key): _field_value(raw.rstrip("\r")) for key, raw in _FIELD.findall(line[3])}
        except ValueError:
            return None
        tags = {_unescaped(key): _unescaped(value) for key, value in _TAG.findall(line[2])}
        point = {"name": _unescaped(line[1]), "tags": tags, "fields": fields}
        points.append(point | ({"timestamp": int(line[4])} if line[4] else {}))
        at = line.end()
    return points


def is_point(members: dict[str, Any]) -> bool:
    """Whether an object declares which members are tags and which are fields, as a line or Telegraf's JSON does."""
    return isinstance(members.get("fields"), dict) and isinstance(members.get("tags"), dict)


def _field_value(text: str) -> str | int | float | bool:
    if text.startswith('"'):
        return _unescaped(text[1:-1])
    if text.lower() in _BOOLEANS:
        return _BOOLEANS[text.lower()]
    return int(text[:-1]) if text.endswith(("i", "u")) else float(text)


def _unescaped(text: str) -> str:
    return _ESCAPED.sub(r"\1", text) if "\\" in text else text
