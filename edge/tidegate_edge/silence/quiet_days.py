"""Reads the setting `quiet_days`: dates, days of every year, and ranges of either."""

import re
from collections.abc import Iterable
from contextlib import suppress
from datetime import date
from typing import Final

_ENTRY: Final = re.compile(r"\d\d-\d\d(\.\.\d\d-\d\d)?|\d{4}-\d\d-\d\d(\.\.\d{4}-\d\d-\d\d)?")
_LEAP_YEAR: Final = "2024-"


def check_quiet_day(entry: str) -> str:
    """Return the entry, or raise `ValueError`."""
    first, last = _ends(entry)
    year = _LEAP_YEAR if len(first) == len("12-25") else ""
    with suppress(ValueError):
        if _ENTRY.fullmatch(entry) and (date.fromisoformat(year + first) <= date.fromisoformat(year + last) or year):
            return entry
    raise ValueError(f'{entry!r} is no day or range of days; write "2027-03-26", "12-25" or "12-24..01-02"')


def is_quiet_day(entries: Iterable[str], day: date) -> bool:
    """Whether one of the entries includes the day."""
    for first, last in map(_ends, entries):
        text = day.isoformat()[-len(first) :]
        if (first <= text <= last) if first <= last else not last < text < first:
            return True
    return False


def _ends(entry: str) -> tuple[str, str]:
    first, _, last = entry.partition("..")
    return first, last or first
