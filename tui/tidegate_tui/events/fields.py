"""Chooses and formats the values of an event that the monitor shows, and finds fields in JSON by their path."""

import json
from itertools import islice
from typing import Any, Final

from tidegate_tui.events import sparkplug
from tidegate_tui.text import safe_text
from tidegate_values.event import Event
from tidegate_values.payloads import VALUES_MAX, PayloadValues, Value, read_values
from tidegate_values.payloads.meanings import reading_of
from tidegate_values.quality import Suspect

PARSED_BYTES_MAX: Final = 64 * 1024
"""A larger payload has no fields here: reading it for each event would hold up the screen."""
PATHS_MAX: Final = 200
METRICS_MAX: Final = 50_000
TEXT_CHARS_MAX: Final = 80
"""The longest text that is shown as a value."""
_METADATA: Final = frozenset(
    {"boot", "device", "device_id", "deviceId", "id", "last_seen", "quantity", "seq", "sequence", "time", "Time",
     "time_ms", "timestamp", "ts", "unit"}
)  # fmt: skip
"""Top-level fields that describe a message and not a measurement."""

type Scalar = str | int | float | bool | None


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
        return json.loads(payload.rstrip(b"\0"))
    except ValueError, RecursionError:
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


def read_history(event: Event) -> PayloadValues:
    """Return all values in an event, also the earlier samples of a batch. Plots get their values here."""
    is_sparkplug = event.sparkplug_context is not None
    if len(event.payload) > (sparkplug.DECODED_BYTES_MAX if is_sparkplug else PARSED_BYTES_MAX):
        return PayloadValues([])
    return read_values(event, values_max=METRICS_MAX if is_sparkplug else VALUES_MAX)


def read_payload(event: Event) -> PayloadValues:
    """Return the values that Tail's rows show of an event."""
    return only_newest(event, read_history(event))


def only_newest(event: Event, found: PayloadValues) -> PayloadValues:
    """Keep the newest value of each sensor, without Sparkplug's historical values and its controls."""
    is_sparkplug = event.sparkplug_context is not None
    newest: dict[tuple[str, str | None, str | None], Value] = {}
    for value in found.values:
        key = value.name, value.unit, value.device if found.is_mapped else None
        is_reading = not is_sparkplug or sparkplug.is_reading(value)
        if is_reading and value.time_ms >= newest.get(key, value).time_ms:
            newest[key] = value
    found.values = list(islice(newest.values(), None if is_sparkplug else PATHS_MAX))
    return found


def payload_fields(event: Event) -> dict[str, Value]:
    """Return an event's values by name, as `labelled` does."""
    return labelled(read_payload(event))


def labelled(found: PayloadValues) -> dict[str, Value]:
    """Return values by name. A name has the device before it or the unit after it, if it takes that to be unique."""
    has_devices = found.is_mapped and len({value.device for value in found.values}) > 1
    fields: dict[str, Value] = {}
    for value in found.values:
        name = f"{value.device}/{value.name}" if has_devices and value.device else value.name
        fields[f"{name} ({value.unit})" if name in fields else name] = value
    return fields


def is_withheld(found: PayloadValues) -> bool:
    """Whether numbers of a payload are left out, because it is ambiguous or does not fit its mapping."""
    kinds = {problem.kind for problem in found.problems}
    return "ambiguous" in kinds or ("mapping" in kinds and all(value.number is None for value in found.values))


def shown(value: Value) -> Scalar:
    """Return the reading, or the quality if that is not good."""
    if value.quality == "good":
        return reading_of(value.raw, value.number)
    if isinstance(value, Suspect):
        return f"uncertain: {value_text(value.raw)}"
    return "stale" if value.quality == "stale" else f"{value.quality} quality"


def measurements(fields: dict[str, Value]) -> dict[str, Value]:
    """Return the fields without timestamps, counters and names, unless the payload has nothing else."""
    return {path: value for path, value in fields.items() if value.name not in _METADATA} or fields


def measurements_first(fields: dict[str, Value]) -> dict[str, Value]:
    """Return all fields, with timestamps, counters and names at the end."""
    return measurements(fields) | fields


def value_text(value: Scalar) -> str:
    """Format a value briefly. The result is safe to draw."""
    if isinstance(value, str):
        return safe_text(value, TEXT_CHARS_MAX)
    if isinstance(value, float):
        return f"{value:.8g}"
    return safe_text(json.dumps(value), TEXT_CHARS_MAX)
