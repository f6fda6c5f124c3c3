"""Parses the time at which a mute ends. It does no I/O."""

import re
from contextlib import suppress
from datetime import datetime, time, timedelta, tzinfo
from typing import Final

from tidegate_admin.units import UNLIMITED, parse_duration_ms
from tidegate_alarms.wording import local_time
from tidegate_wire.errors import ConfigError

_LENGTH_MS_MAX: Final = 366 * 86_400_000
_FORMS: Final = "give a duration such as 2h, a time of day such as 18:00, or a date such as 2030-05-01T06:00"


def parse_end_ms(text: str, now_ms: int, zone: tzinfo) -> int:
    """Parse a duration, the next occurrence of a time of day, or an ISO 8601 date. Raises `ConfigError`."""
    try:
        end_ms = _parse(text.strip(), now_ms, zone)
    except ValueError, OverflowError:
        raise ConfigError(f"--until: {text!r} is not a time", hint=_FORMS) from None
    if end_ms is None or end_ms - now_ms > _LENGTH_MS_MAX:
        hint = "give an earlier time, or use `tidegate alarms retire` for a sensor that is gone"
        raise ConfigError("--until: a mute lasts for at most a year", hint=hint)
    if end_ms <= now_ms:
        raise ConfigError(f"--until: {local_time(end_ms, zone)} is in the past", hint=_FORMS)
    return end_ms


def _parse(text: str, now_ms: int, zone: tzinfo) -> int | None:
    with suppress(ConfigError):
        length_ms = parse_duration_ms(text, "--until")
        return None if length_ms == UNLIMITED else now_ms + length_ms
    if clock := re.fullmatch(r"(\d\d?):(\d\d)(?::(\d\d))?", text):
        hour, minute, second = map(int, clock.groups("0"))
        today = datetime.combine(datetime.fromtimestamp(now_ms / 1000, zone), time(hour, minute, second), zone)
        candidates = today, today.replace(fold=1), today + timedelta(days=1)  # an hour repeats when summer time ends
        end = next(one for one in candidates if 1000 * one.timestamp() > now_ms)
    else:
        end = datetime.fromisoformat(text)
    return round(1000 * end.replace(tzinfo=end.tzinfo or zone).timestamp())
