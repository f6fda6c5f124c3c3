"""Brings a value into the unit of a rule's limits, and finds the rules that need a `unit`. It does no I/O.

Only the unit that a payload or a mapping states converts a number. A name such as `temperature_F` is a guess, so it can
only keep a rule from judging.
"""

import re
from collections.abc import Collection
from functools import lru_cache
from typing import Final

from tidegate_values.units import UNCHANGED, Conversion, conversion, is_unit

_ENDING: Final = re.compile(r"(?:[_. /-]|^(?=..))([^_. /-]+)$")
_ENDING_IN_CAMEL_CASE: Final = re.compile(r"[a-z0-9]([A-Z][a-z]*)$")
_TEMPERATURE: Final = re.compile(r"(?i:temp(?:erature|in|[0-9]*))_?([CFcf])(?![a-z])")
_CACHED_MAX: Final = 4096


def converted(
    number: float | None, unit: str | None, name: str, target: str | None, *, is_rise: bool = False
) -> float | None:
    """Return the number of a field in a rule's unit, or None if that is not certain. A bare number stays as it is."""
    if number is None or target is None:
        return number
    found = conversion_to(target, unit, name)
    if found is None or found is UNCHANGED:
        return found and number
    return (Conversion(found.scale) if is_rise else found).of(number)


@lru_cache(maxsize=_CACHED_MAX)
def conversion_to(target: str | None, unit: str | None, name: str) -> Conversion | None:
    """Return how the numbers of a field get into a rule's unit, if they can."""
    if target is None:
        return UNCHANGED
    if unit:
        found = conversion(unit, target)
        return UNCHANGED if found == UNCHANGED else found
    named = unit_in_name(name)
    return UNCHANGED if not named or conversion(named, target) in (None, UNCHANGED) else None


@lru_cache(maxsize=_CACHED_MAX)
def unit_in_name(name: str) -> str | None:
    """Return the unit that a field's name suggests, as in `energy_kwh`, `tF`, `tempf` or `TempF_SHT`."""
    endings = (
        found[1] for pattern in (_TEMPERATURE, _ENDING, _ENDING_IN_CAMEL_CASE) if (found := pattern.search(name[-100:]))
    )
    return next(filter(is_unit, endings), None)


def quantity_in(topic: str) -> str:
    """Return the part of a topic that suggests the unit of a bare payload. A level such as `f` may name a freezer."""
    return found[0] if (found := _TEMPERATURE.search(topic)) else ""


@lru_cache(maxsize=_CACHED_MAX)
def differ(first: str | None, second: str | None) -> bool:
    """Whether two units are known, and are not two spellings of one."""
    return bool(first and second and conversion(first, second) != UNCHANGED)


def are_mixed(fields: Collection[tuple[str | None, str]]) -> bool:
    """Whether one limit without a unit can't fit all of these fields, each of which has a unit and a name.

    Most thermometers that state no unit send Celsius. So such a field differs from one in another temperature's unit.
    Letters also number probes and phases, so a unit in a name counts only against another one of its kind.
    """
    stated = {unit for unit, _ in fields if unit}
    assumed = {unit_in_name(name) or "°C" for unit, name in fields if not unit}
    first = min(stated, default=None)
    return any(differ(first, one) for one in stated) or any(
        conversion(one, other) not in (None, UNCHANGED) for one in assumed for other in {*assumed, first or one}
    )
