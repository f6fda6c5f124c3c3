"""The columns that the sinks derive from an event. Its named values come from `tidegate_values.payloads`."""

import json
import re
from typing import Final

from pydantic_core import from_json

from tidegate import Event
from tidegate.errors import PayloadError

TIME_MS_MIN: Final = -62_135_596_800_000
"""The start of the year 1."""

TIME_MS_MAX: Final = 9_000_000_000_000_000
"""A time in the year 287,168. PostgreSQL, TimescaleDB and DuckDB count microseconds, and fail soon after it."""

SEQUENCE_MAX: Final = 2**63 - 1
_NUL: Final = re.compile(r"(?<!\\)((?:\\\\)*+)\\u0000")


def storable_time_ms(time_ms: int | None) -> int | None:
    """The time, or the nearest one that a timestamp column can hold."""
    if time_ms is None or TIME_MS_MIN <= time_ms <= TIME_MS_MAX:
        return time_ms
    return min(max(time_ms, TIME_MS_MIN), TIME_MS_MAX)


def storable_sequence(event: Event) -> int | None:
    """The event's sequence, or None if it does not fit in 64 bits."""
    sequence = event.sequence
    return None if sequence is None or sequence > SEQUENCE_MAX else sequence


def sparkplug_json(event: Event, *, with_transient: bool) -> bytes | None:
    """The event's Sparkplug B message as JSON text, or None if it is not one. NUL is escaped, as in names."""
    try:
        message = event.sparkplug()
    except PayloadError:
        return None
    if message is None:
        return None
    text = json.dumps(message.to_json(with_transient=with_transient), separators=(",", ":"), ensure_ascii=False)
    return (_NUL.sub(r"\1\\\\x00", text) if "\\u0000" in text else text).encode()


def is_historical(event: Event) -> bool:
    """Whether the event is a Sparkplug B message with only historical values, which must not replace current ones."""
    try:
        message = event.sparkplug()
    except PayloadError:
        return False
    return message is not None and bool(message.metrics) and all(one.is_historical for one in message.metrics)


def json_of(event: Event) -> bytes | None:
    """The event's value for the `json` column as UTF-8 JSON text, or None if it has none.

    The check is strict: NaN, lone surrogates and nesting deeper than 200 levels are not JSON here, because databases
    reject them.
    """
    if event.sparkplug_context is not None and (decoded := sparkplug_json(event, with_transient=False)):
        return decoded
    text = event.payload.rstrip(b"\0")  # firmware in C often sends the end of its string
    try:
        from_json(text, allow_inf_nan=False)
    except ValueError:
        return None
    return text
