"""Formats numbers, sizes and times briefly and with their units."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Final

_UNKNOWN: Final = "—"
_SIZE_UNITS: Final = ("B", "KiB", "MiB", "GiB", "TiB", "PiB")
_DAY_S: Final = 86_400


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
    except (OverflowError, ValueError, OSError):
        return f"{time_ms} ms"


def percent(part: float | None, whole: float | None) -> str:
    """`42 %`."""
    if part is None or not whole:
        return _UNKNOWN
    return f"{100 * part / whole:.0f} %"
