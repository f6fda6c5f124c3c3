"""Reads the durations that operators type, such as `90s` or `1d12h`."""

import re
from fractions import Fraction
from typing import Final

INT64_MAX: Final = 2**63 - 1
DAY_MS: Final = 86_400_000
TERM: Final = r"([0-9]{1,19}(?:\.[0-9]{1,9})?) ?([A-Za-z]+) ?"
"""A number and its unit."""
_DURATIONS: Final = {
    name: size_ms
    for names, size_ms in (
        ("ms", 1),
        ("s sec secs second seconds", 1_000),
        ("m min mins minute minutes", 60_000),
        ("h hr hrs hour hours", 3_600_000),
        ("d day days", DAY_MS),
        ("w week weeks", 7 * DAY_MS),
        ("y year years", 365 * DAY_MS),
    )
    for name in names.split()
}


def exact_duration_ms(text: str) -> Fraction | None:
    """Return the length of a duration with units, which may be zero. Return None for any other text."""
    terms = re.findall(TERM, text) if re.fullmatch(f"(?:{TERM})+", text) else []
    if any(unit == "M" or unit.lower() not in _DURATIONS for _, unit in terms):  # M may have been meant as months
        return None
    duration_ms = Fraction(sum(Fraction(number) * _DURATIONS[unit.lower()] for number, unit in terms))
    return duration_ms if terms and duration_ms <= INT64_MAX else None
