"""Reads the time that a device gives an event, from a user property or from a field of the payload. It does no I/O."""

import re
from collections.abc import Sequence
from datetime import UTC, datetime, tzinfo
from typing import Final
lazy from zoneinfo import ZoneInfo

TIME_PROPERTY: Final = "time"
"""The MQTT 5 user property in which a device says when an event happened."""

EVENT_TIME_MS_MIN: Final = 946_684_800_000
EVENT_TIME_MS_MAX: Final = 4_102_444_800_000
"""The years 2000 to 2099. A time outside them comes from a clock that was never set, or has the wrong unit."""

FIELD_TIME_MS_MIN: Final = 1_262_304_000_000
"""The year 2010. Many clock chips start at 2000 when their battery is empty."""
AHEAD_MS_MAX: Final = 86_400_000
"""How far a field's time may be ahead of the edge's clock. It covers a local time without an offset."""

_NUMBER: Final = re.compile(r"[0-9]{1,20}(\.[0-9]{1,20})?")


def time_of_properties(properties: Sequence[tuple[str, str]], now_ms: int, zone: tzinfo = UTC) -> int | None:
    """The time in the user property `time`, which holds milliseconds or ISO 8601. None if there is no usable one."""
    for name, text in properties:
        if name == TIME_PROPERTY:
            time_ms = (
                int(text) if text.isascii() and text.isdigit() and len(text) <= 13 else _iso_time_ms(text, now_ms, zone)
            )
            return time_ms if time_ms is not None and EVENT_TIME_MS_MIN <= time_ms < EVENT_TIME_MS_MAX else None
    return None


def time_of_field(value: object, now_ms: int, zone: tzinfo = UTC, *, is_clock_right: bool = True) -> int | None:
    """The time in a JSON value, or None if it has no plausible one. `now_ms` is when the event arrived.

    The size of a number shows its unit: seconds, milliseconds, microseconds or nanoseconds.
    """
    end_ms = min(EVENT_TIME_MS_MAX, now_ms + AHEAD_MS_MAX) if is_clock_right else EVENT_TIME_MS_MAX
    if isinstance(value, str) and _NUMBER.fullmatch(value):
        value = float(value)
    if isinstance(value, str):
        time_ms = _iso_time_ms(value, now_ms, zone)
        return time_ms if time_ms is not None and FIELD_TIME_MS_MIN <= time_ms < end_ms else None
    if isinstance(value, int | float):
        for units_per_s in (1, 10**3, 10**6, 10**9):
            if FIELD_TIME_MS_MIN * units_per_s <= 1000 * value < end_ms * units_per_s:
                return round(1000 * value / units_per_s)
    return None


def zone_named(name: str) -> tzinfo:
    """Return a zone of the IANA database.

    Raises:
        ValueError: the name is unknown.
    """
    try:
        return ZoneInfo(name)
    except KeyError, ValueError, OSError:
        raise ValueError(
            f"{name!r} is not a known time zone: use a name such as Europe/Berlin, and check that tzdata is installed"
        ) from None


def _iso_time_ms(text: str, now_ms: int, zone: tzinfo) -> int | None:
    """A time without an offset is in `zone`. In the hour that repeats or is skipped, it has two meanings.

    The arrival decides between them. An event can be delayed but not early, so the later one must not be in the future.
    """
    try:
        moment = datetime.fromisoformat(text)
        if moment.tzinfo:
            return round(moment.timestamp() * 1000)
        earlier, later = sorted(round(moment.replace(tzinfo=zone, fold=fold).timestamp() * 1000) for fold in (0, 1))
    except ValueError, OverflowError:
        return None
    return later if later <= now_ms + (later - earlier) // 4 else earlier
