"""Turns payloads into fields that are named by their path, such as `temperature`, `a.b` or `list.0`."""

from __future__ import annotations

import json
from typing import Any, Final, TypeAlias

from tidegate.event import Event
from tidegate_tui.events import sparkplug
from tidegate_tui.text import safe_text

PARSED_BYTES_MAX: Final = 64 * 1024
"""A larger payload has no fields here: reading it for each event would hold up the screen."""
PATHS_MAX: Final = 200
TEXT_CHARS_MAX: Final = 80
"""The longest text that is shown as a value."""
WHOLE_PAYLOAD: Final = "."
"""The path of a payload that is a single value."""
_LEVELS_MAX: Final = 8
_METADATA: Final = frozenset(
    {"boot", "device", "device_id", "deviceId", "id", "last_seen", "quantity", "seq", "sequence", "time", "Time",
     "time_ms", "timestamp", "ts", "unit"}
)  # fmt: skip
"""Top-level fields that describe a message and not a measurement."""

Value: TypeAlias = str | int | float | bool | None


class _Missing:
    """Marks a field that is absent, as opposed to one that is null."""

    def __repr__(self) -> str:
        return "MISSING"


MISSING: Final = _Missing()


def parsed(payload: bytes) -> Any:
    """Parse the payload as JSON. Return `MISSING` if it is not JSON, or is too large."""
    if not payload or len(payload) > PARSED_BYTES_MAX:
        return MISSING
    try:
        return json.loads(payload)
    except (ValueError, RecursionError):
        return MISSING


def field(value: Any, path: tuple[str, ...]) -> Any:
    """The field at a path; `MISSING` where there is none."""
    for name in path:
        if isinstance(value, dict):
            value = value.get(name, MISSING)
        elif isinstance(value, list) and name.isascii() and name.isdigit() and len(name) < 6 and int(name) < len(value):
            value = value[int(name)]
        else:
            return MISSING
    return value


def split_path(text: str) -> tuple[str, ...]:
    """The names of a path; a leading dot is allowed. A payload that is one number has the path `.` (no names)."""
    return tuple(name for name in text.split(".") if name)


def number(value: Any) -> float | None:
    """A number that can be plotted; booleans are 0 and 1."""
    if isinstance(value, (bool, int, float)):
        try:
            plotted = float(value)
        except OverflowError:
            return None
        return plotted if plotted - plotted == 0 else None  # neither NaN nor infinite
    return None


def payload_fields(event: Event) -> dict[str, Value]:
    """Return the fields of an event's payload by path, in the order of the payload.

    The sensor list, the plots and Tail's rows all get their fields here. A payload that is a single JSON value or a
    short text has one field, `WHOLE_PAYLOAD`. A binary payload has none.
    """
    if (message := sparkplug.message_of(event)) is not None:
        return _metric_fields(sparkplug.readings(message))
    value = parsed(event.payload)
    if value is MISSING:
        text = _short_text(event.payload)
        return {WHOLE_PAYLOAD: text} if text else {}
    if not isinstance(value, (dict, list)):
        return {WHOLE_PAYLOAD: value}
    fields: dict[str, Value] = {}
    _flatten(value, "", 1, fields)
    return fields


def measurements(fields: dict[str, Value]) -> dict[str, Value]:
    """Return the fields without timestamps, counters and names, unless the payload has nothing else."""
    return {path: value for path, value in fields.items() if path not in _METADATA} or fields


def measurements_first(fields: dict[str, Value]) -> dict[str, Value]:
    """Return all fields, with timestamps, counters and names at the end."""
    return measurements(fields) | fields


def value_text(value: Value) -> str:
    """Format a value briefly. The result is safe to draw."""
    if isinstance(value, str):
        return safe_text(value, TEXT_CHARS_MAX)
    if isinstance(value, float):
        return f"{value:.8g}"
    return safe_text(json.dumps(value), TEXT_CHARS_MAX)


def _metric_fields(readings: dict[str, Any]) -> dict[str, Value]:
    """Every scalar metric is a field. The items of arrays and data sets follow, as far as there is room."""
    fields = {name: value for name, value in readings.items() if not isinstance(value, list)}
    _flatten({name: value for name, value in readings.items() if isinstance(value, list)}, "", 1, fields)
    return {name: value.hex() if isinstance(value, bytes) else value for name, value in fields.items()}


def _flatten(container: dict[str, Any] | list[Any], prefix: str, level: int, fields: dict[str, Value]) -> None:
    for name, inner in container.items() if isinstance(container, dict) else enumerate(container):
        if len(fields) >= PATHS_MAX:
            return
        path = f"{prefix}{name}"
        if not isinstance(inner, (dict, list)):
            fields[path] = inner
        elif level < _LEVELS_MAX:
            _flatten(inner, f"{path}.", level + 1, fields)


def _short_text(payload: bytes) -> str:
    if len(payload) > TEXT_CHARS_MAX:
        return ""
    try:
        text = payload.decode().strip()
    except UnicodeDecodeError:
        return ""
    return text if text.isprintable() else ""
