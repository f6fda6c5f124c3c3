"""Formats numbers, sizes, durations and times, and parses those that operators type."""

import re
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from fractions import Fraction
from typing import Final

from tidegate_values.durations import DAY_MS, INT64_MAX, TERM, exact_duration_ms
from tidegate_wire.errors import ConfigError

_UNKNOWN: Final = "—"
_SIZE_UNITS: Final = ("B", "KiB", "MiB", "GiB", "TiB", "PiB")
_DAY_S: Final = 86_400

UNLIMITED: Final = -1
"""Kafka's value for a retention without a limit."""

_NO_LIMIT: Final = frozenset({"forever", "unlimited", "infinite", "-1"})
_SHOWN_DURATIONS: Final = {"d": DAY_MS, "h": 3_600_000, "m": 60_000, "s": 1_000, "ms": 1}
_SIZES: Final = {"b": 1} | {
    prefix + suffix: base**power
    for power, prefix in enumerate("kmgtp", 1)
    for suffix, base in (("", 1024), ("i", 1024), ("ib", 1024), ("b", 1000))
}


# --- brief and rounded, for reading


def count(number: int | None) -> str:
    """`12,410`; with seven digits or more `12.4 M`."""
    if number is None:
        return _UNKNOWN
    if abs(number) < 1_000_000:
        return f"{number:,}"
    for unit, size in (("M", 10**6), ("G", 10**9), ("T", 10**12)):
        if abs(number) < 1000 * size or unit == "T":
            return f"{number / size:,.1f} {unit}"
    raise AssertionError(number)


def number_of(number: int, nouns: str) -> str:
    """`1 edge`, `12,410 edges`."""
    return f"{count(number)} {nouns.removesuffix('s') if number == 1 else nouns}"


def listing(names: Sequence[str], shown_max: int, separator: str = ", ") -> str:
    """`a, b, c and 4 more`."""
    more = len(names) - shown_max
    return separator.join(names[:shown_max]) + (f" and {count(more)} more" if more > 0 else "")


def rate(events_per_s: float | None) -> str:
    """`1,240/s`; `3.4/s` where it is slow."""
    if events_per_s is None:
        return _UNKNOWN
    if events_per_s >= 1_000_000:
        return f"{events_per_s / 1_000_000:.2f} M/s"
    if events_per_s >= 100_000:
        return f"{events_per_s / 1000:.0f} k/s"
    if events_per_s >= 10:
        return f"{events_per_s:,.0f}/s"
    return "0/s" if events_per_s < 0.05 else f"{events_per_s:.1f}/s"


def size(size_bytes: int | None) -> str:
    """`1.4 GiB`."""
    if size_bytes is None:
        return _UNKNOWN
    value = float(size_bytes)
    for unit in _SIZE_UNITS:
        if value < 999.5 or unit == _SIZE_UNITS[-1]:
            return f"{value:.0f} {unit}" if unit == "B" or value >= 99.5 else f"{value:.1f} {unit}"
        value /= 1024
    raise AssertionError(size_bytes)


def span(seconds: float | None) -> str:
    """A length of time in its two greatest units: `0.4 s`, `4 min`, `2 h 10 min`, `3 d 4 h`."""
    if seconds is None:
        return _UNKNOWN
    seconds = max(0.0, seconds)
    if seconds < 9.95:
        return f"{seconds:.1f} s"
    whole = round(seconds)
    if whole < 60:
        return f"{whole} s"
    if whole < 600:
        return f"{whole // 60} min {whole % 60} s" if whole % 60 else f"{whole // 60} min"
    if whole < 3600:
        return f"{whole // 60} min"
    if whole < _DAY_S:
        minutes = whole % 3600 // 60
        return f"{whole // 3600} h {minutes} min" if minutes else f"{whole // 3600} h"
    hours = whole % _DAY_S // 3600
    return f"{whole // _DAY_S:,} d {hours} h" if hours else f"{whole // _DAY_S:,} d"


def rough_span(seconds: float) -> str:
    """A length of time in its greatest unit, rounded down: `12 s`, `4 min`, `2 h`, `3 d`."""
    whole = max(0, int(seconds))
    for unit, size_s in (("d", _DAY_S), ("h", 3600), ("min", 60)):
        if whole >= size_s:
            return f"{whole // size_s:,} {unit}"
    return f"{whole} s"


def age(since_ms: int | None, now_ms: int) -> str:
    """Format how long ago something happened. A time in the future, from another clock, counts as now."""
    return _UNKNOWN if since_ms is None else span(max(0, now_ms - since_ms) / 1000)


def clock(time_ms: int | None, now_ms: int | None = None) -> str:
    """`09:14:07` in UTC; with the date where that is not today's (`now_ms`)."""
    if time_ms is None:
        return _UNKNOWN
    is_today = now_ms is None or time_ms // (1000 * _DAY_S) == now_ms // (1000 * _DAY_S)
    return utc(time_ms, "%H:%M:%S" if is_today else "%Y-%m-%d %H:%M")


def when(time_ms: int, now_ms: int) -> str:
    """As one would say it: `02:10 UTC` today, `Thursday 02:10 UTC` within six days, else `2026-05-14`."""
    days = abs(time_ms // (1000 * _DAY_S) - now_ms // (1000 * _DAY_S))
    return utc(time_ms, "%H:%M UTC" if days == 0 else "%A %H:%M UTC" if days <= 6 else "%Y-%m-%d")


def utc(time_ms: int, layout: str) -> str:
    """A time laid out as by `strftime`; the number itself where no calendar has it."""
    try:
        return datetime.fromtimestamp(time_ms / 1000, UTC).strftime(layout)
    except OverflowError, ValueError, OSError:
        return f"{time_ms} ms"


def percent(part: float | None, whole: float | None) -> str:
    """`42 %`."""
    if part is None or not whole:
        return _UNKNOWN
    return f"{100 * part / whole:.0f} %"


# --- exact, for typing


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
    return int(exact_duration_ms(text) or 0) or None


def exact_size_bytes(text: str) -> Fraction | None:
    """Likewise for a size. A part of a byte is dropped, unless that would leave zero, which often means no limit."""
    term = re.fullmatch(TERM, text)
    if term is None or term[2].lower() not in _SIZES:
        return None
    size_bytes = Fraction(term[1]) * _SIZES[term[2].lower()]
    return Fraction(int(size_bytes) or size_bytes) if size_bytes <= INT64_MAX else None


def parse_size_bytes(text: str, what: str) -> int:
    """Parse a size such as `10GiB`, `10G` (the same) or `500MB`. `unlimited` is `UNLIMITED`.

    Raises:
        ConfigError: the text is not a size above zero.
    """
    if text.strip().lower() in _NO_LIMIT:
        return UNLIMITED
    if not (size_bytes := int(exact_size_bytes(text.strip()) or 0)):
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
    except ValueError, OverflowError:
        return None


def format_duration(duration_ms: int) -> str:
    """Format a duration exactly, such as `30d` or `1d12h`."""
    if not 0 <= duration_ms < INT64_MAX:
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
