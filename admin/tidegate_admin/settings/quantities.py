"""Lets every duration and size among the settings be written with a unit, such as `10m` or `2GiB`.

A setting's name says which unit it counts in. The text becomes a number where it is read from the user, so components,
and sites of any version, get only numbers.
"""

import re
from collections.abc import Callable, Mapping
from fractions import Fraction
from functools import partial
from typing import Any, Final, NamedTuple

from tidegate_admin.units import exact_size_bytes
from tidegate_values.durations import exact_duration_ms

Report = Callable[[tuple[str | int, ...], str], None]
"""Receives the path to a value that can't be converted, and the reason."""


class Quantity(NamedTuple):
    """What a setting counts."""

    kind: str
    unit: str
    """The unit of a bare number."""
    examples: str
    parse: Callable[[str], Fraction | None]
    size: int = 1
    """The unit, in the milliseconds or bytes that `parse` returns."""


def _long_duration_ms(text: str) -> Fraction | None:
    """Someone who keeps data for `6m` means months, and would lose all but six minutes."""
    return None if re.search(r"[0-9] ?m(?![a-z])", text, re.IGNORECASE) else exact_duration_ms(text)


def _rate(period: str, text: str) -> Fraction | None:
    """Links are sold in bits, so `64kb/s` may not mean bytes."""
    size = re.sub(rf" ?/ ?({period})$", "", text)
    return None if size.endswith("b") else exact_size_bytes(size)


_MILLISECONDS: Final = Quantity("duration", "milliseconds", "200ms or 5s", exact_duration_ms)
_SECONDS: Final = Quantity("duration", "seconds", "30s, 10m or 7d", exact_duration_ms, 1_000)
_BYTES: Final = Quantity("size", "bytes", "500MB or 2GiB", exact_size_bytes)
_BY_SUFFIX: Final = {
    "_bytes_per_s": Quantity("rate", "bytes a second", "50kB/s or 2MiB/s", partial(_rate, "s")),
    "_per_s": None,
    "_quiet_days": None,  # a list of holidays
    "_gb_day": Quantity("rate", "GB a day", "500MB/day or 2GB/day", partial(_rate, "d|day"), 10**9),
    "_ms": _MILLISECONDS,
    "_s": _SECONDS,
    "_seconds": _SECONDS,
    "_minutes": Quantity("duration", "minutes", "12h or 7d", exact_duration_ms, 60_000),
    "_days": Quantity("duration", "days", "12h, 2y, or 180d for six months", _long_duration_ms, 86_400_000),
    "_bytes": _BYTES,
    "_bytes_total": _BYTES,
}
_TOPIC_SETTINGS: Final = "topic_defaults"
_SHOWN_CHARS_MAX: Final = 40


def quantity_of(name: str) -> Quantity | None:
    """Return what the setting with this name counts, or None if that is no duration, size or rate of bytes."""
    bare = "_" + name.replace(".", "_").removesuffix("_max").removesuffix("_min")
    return next((quantity for suffix, quantity in _BY_SUFFIX.items() if bare.endswith(suffix)), None)


def in_numbers(values: Mapping[str, Any], report: Report | None = None) -> dict[str, Any]:
    """Return settings with numbers in place of durations and sizes. A value that can't be converted stays as it is."""

    def converted(table: Mapping[str, Any], *path: str | int) -> dict[str, Any]:
        found = dict(table)
        for name, value in table.items():
            try:
                found[name] = _number(name, value)
            except ValueError as error:
                if report is not None:
                    report((*path, name), str(error))
        return found

    settings = converted(values)
    for name, value in values.items():
        if isinstance(value, list):
            settings[name] = [
                converted(one, name, at) if isinstance(one, dict) else one for at, one in enumerate(value)
            ]
        elif name == _TOPIC_SETTINGS and isinstance(value, dict):  # Kafka's settings are text
            texts = {key: one for key, one in value.items() if isinstance(one, str)}
            settings[name] = value | {key: str(one) for key, one in converted(texts, name).items()}
    return settings


def _number(name: str, value: Any) -> Any:
    if not isinstance(value, str) or not value or (quantity := quantity_of(name)) is None or _is_number(value):
        return value
    if (amount := quantity.parse(value.strip())) is None:
        raise ValueError(
            f"{value[:_SHOWN_CHARS_MAX]!r} is not a {quantity.kind}; "
            f"give a number of {quantity.unit}, or one with a unit, such as {quantity.examples}"
        )
    amount /= quantity.size
    return int(amount) if amount.denominator == 1 else float(amount)


def _is_number(text: str) -> bool:
    try:
        float(text)
    except ValueError:
        return False
    return True
