"""Parses the durations, sizes and times that operators type, and formats limits so that they can be typed again."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
from fractions import Fraction
from typing import Final

from tidegate_wire.errors import ConfigError

UNLIMITED: Final = -1
"""Kafka's value for a retention without a limit."""

_INT64_MAX: Final = 2**63 - 1
_NO_LIMIT: Final = frozenset({"forever", "unlimited", "infinite", "-1"})
_DAY_MS: Final = 86_400_000
_SHOWN_DURATIONS: Final = {"d": _DAY_MS, "h": 3_600_000, "m": 60_000, "s": 1_000, "ms": 1}
_DURATIONS: Final = {
    name: size_ms
    for names, size_ms in (
        ("ms", 1),
        ("s sec secs second seconds", 1_000),
        ("m min mins minute minutes", 60_000),
        ("h hr hrs hour hours", 3_600_000),
        ("d day days", _DAY_MS),
        ("w week weeks", 7 * _DAY_MS),
        ("y year years", 365 * _DAY_MS),
    )
    for name in names.split()
}
_SIZES: Final = {"b": 1} | {
    prefix + suffix: base**power
    for power, prefix in enumerate("kmgtp", 1)
    for suffix, base in (("", 1024), ("i", 1024), ("ib", 1024), ("b", 1000))
}
_TERM: Final = r"([0-9]{1,19}(?:\.[0-9]{1,9})?) ?([A-Za-z]+) ?"


def parse_duration_ms(text: str, what: str) -> int:
    """Parse a duration such as `30d`, `1.5h` or `1d12h`. `forever` is `UNLIMITED`. `what` names the option.

    Raises:
        ConfigError: the text is not a duration above zero. A number without a unit is never guessed at.
    """
    if text.strip().lower() in _NO_LIMIT:
        return UNLIMITED
    if (duration_ms := _duration_ms(text.strip())) is None:
        raise ConfigError(
            f"{what}: {text!r} is not a duration",
            hint="give a number above 0 with ms, s, m (minutes), h, d, w or y, such as 30d; or give forever",
        )
    return duration_ms


def _duration_ms(text: str) -> int | None:
    terms = re.findall(_TERM, text) if re.fullmatch(f"(?:{_TERM})+", text) else []
    if any(unit == "M" or unit.lower() not in _DURATIONS for _, unit in terms):  # M may have been meant as months
        return None
    duration_ms = int(sum(Fraction(number) * _DURATIONS[unit.lower()] for number, unit in terms))
    return duration_ms if 0 < duration_ms <= _INT64_MAX else None


def parse_size_bytes(text: str, what: str) -> int:
    """Parse a size such as `10GiB`, `10G` (the same) or `500MB`. `unlimited` is `UNLIMITED`.

    Raises:
        ConfigError: the text is not a size above zero.
    """
    if text.strip().lower() in _NO_LIMIT:
        return UNLIMITED
    term = re.fullmatch(_TERM, text.strip())
    size_bytes = int(Fraction(term[1]) * _SIZES.get(term[2].lower(), 0)) if term else 0
    if not 0 < size_bytes <= _INT64_MAX:
        raise ConfigError(
            f"{what}: {text!r} is not a size",
            hint="give a number above 0 with a unit, such as 500MB or 10GiB; or give unlimited",
        )
    return size_bytes


def parse_time(text: str, now: datetime) -> datetime | None:
    """Parse an ISO 8601 time, which is UTC if it names no zone, or a duration before `now`. Return None for other text.

    `2h`, `-2h` and `2h ago` are the same.
    """
    try:
        if (ago_ms := _duration_ms(text.strip().removeprefix("-").removesuffix("ago").strip())) is not None:
            return now - timedelta(milliseconds=ago_ms)
        time = datetime.fromisoformat(text.strip())
        return time.astimezone(UTC) if time.tzinfo else time.replace(tzinfo=UTC)
    except (ValueError, OverflowError):
        return None


def format_duration(duration_ms: int) -> str:
    """Format a duration exactly, such as `30d` or `1d12h`."""
    if not 0 <= duration_ms < _INT64_MAX:
        return "forever"
    text = ""
    for unit, size_ms in _SHOWN_DURATIONS.items():
        count, duration_ms = divmod(duration_ms, size_ms)
        text += f"{count}{unit}" if count else ""
    return text or "0ms"


def format_size(size_bytes: int) -> str:
    """Format a size exactly, in the unit that gives the smallest whole number, such as `10GiB` or `500MB`."""
    if size_bytes < 0:
        return "unlimited"
    units = ("B", "KiB", "kB", "MiB", "MB", "GiB", "GB", "TiB", "TB")
    unit = min((unit for unit in units if size_bytes % _SIZES[unit.lower()] == 0), key=lambda u: -_SIZES[u.lower()])
    return f"{size_bytes // _SIZES[unit.lower()]}{unit}"
