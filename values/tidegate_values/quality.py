"""Tells a failed probe from a measurement, by what its field has sent before. It does no I/O.

`judge` is a fold. A reader keeps one `Past` for each field of each sensor, and has no rule of its own.
"""

import re
from array import array
from collections.abc import Collection
from functools import lru_cache
from math import floor, inf
from typing import Any, Final, Literal

from tidegate_values.payloads import PayloadValues, Value
from tidegate_values.payloads.meanings import DeclaredValue, InvalidValue, Raw
from tidegate_values.payloads.scalars import is_word, number_and_unit_of, number_of
from tidegate_values.units import conversion
from tidegate_wire.sparkplug.message import Quality

Past = float | Literal["link", "switch", "ended", "full scale"] | None
"""A field's last value if that was a measurement, or one of the four below. None if it has had only texts."""
LINK: Final = "link"
"""The field may be about being online. It has sent only such words, declared states or values that are not good."""
SWITCH: Final = "switch"
"""The field has sent no number, but a boolean or a word such as ON."""
ENDED: Final = "ended"
"""The field has sent numbers, and its last value was no measurement."""
AT_FULL_SCALE: Final = "full scale"
"""The same, and that value was one of `FULL_SCALE`."""

_HIGH_CODES: Final = (327.67, 655.35, 3276.7, 6553.5, 32767.0, 65535.0)
FULL_SCALE: Final = frozenset((*_HIGH_CODES, *array("f", _HIGH_CODES)))
"""0x7FFF and 0xFFFF with their usual scales, also as 32-bit floats. Each is an ordinary reading of some fields too."""
_PROBE_MAX: Final = 150
"""A temperature or a humidity is rarely larger. Only a jump from such a number to full scale is a failure."""
_ERROR_CODES: Final = frozenset({-127, -196.6, -327.68, -999, -999.9, -3276.8, -9999, -32768})
"""What a DS18B20 and other probes send when they fail. To an upper limit, these look like a very cold freezer."""
_ABOVE_CODES: Final = max(_ERROR_CODES) + 1.0
_NUMBER_TYPES: Final = frozenset({float, int})
_STEP_MAX: Final = 40
"""Such a number is a measurement if the measurement just before it was at most this far away."""
_POWER_ON_CELSIUS: Final = 85
"""A DS18B20 sends this after a loss of power."""
_THERMOMETER_CODES: Final = (*_HIGH_CODES, 999, 999.9, 9999)
_THERMOMETER_STEP_MAX: Final = 10
"""A thermometer's code is a measurement if the measurement just before it was at most so many kelvin away."""
_IS_CODE: Final = "It is a known error code. If it is a reading, declare the field's {}."
_LINK_WORDS: Final = frozenset({"online", "offline", "connected", "disconnected"})
_PLACEHOLDER: Final = re.compile(
    r"unavailable|unknown|undefined|null|n/a|-?nan|not a number"
    r"|(?:(?:sensor|probe|read)[ _-]?)?(?:err|error|fault|fail|failed|failure|invalid|timeout)"
)


class Suspect(InvalidValue):
    """A value that is probably no measurement. Its quality is uncertain."""

    read_as: float | None = None
    """The number that it would have had, which may still raise an alarm."""


def judge(value: Value, past: Past) -> tuple[Value, Past]:
    """Return a value as it counts after its field's past, and the next past. A value that stands is the same object."""
    number, raw = value.number, value.raw
    if is_plain(raw, number):
        return value, number
    if type(value) is Value and not value.metric and value.quality == "good" and changes_nothing(raw, number, past):
        return value, past
    if value.quality != "good" or (value.kind == "state" and value.word) or (value.metric and isinstance(raw, str)):
        if number is not None and is_stray_link_word(raw, past):  # it is a further state, and neither on nor off
            value = _without_number(value, DeclaredValue, "good")
        return value, ENDED if has_numbers(past) or _as_sent(raw) is not None else _after_word(raw, number, past)
    if number is not None and not is_word(raw):
        if _is_error_code(value, number, past):
            return _suspect(value, _IS_CODE.format("min")), ENDED
        if number in FULL_SCALE and _has_jumped(value, number, past):
            return _suspect(value, _IS_CODE.format("max")), AT_FULL_SCALE
        return value, number
    if has_numbers(past) or value.kind == "counter":
        return _suspect(value, "It stands in place of a number. If the field is a state, declare kind=state."), ENDED
    if is_stray_link_word(raw, past) or (number is None and past):
        return _suspect(value, "It is neither on nor off. If it is a further state, declare kind=state."), past
    return value, past if number is None else _after_word(raw, number, past)


def judge_strictly(value: Value, past: Past, assumed_unit: str | None) -> tuple[Value, Past]:
    """Like `judge`, for a reader that needs evidence. `assumed_unit` is the unit of a value that states none.

    A thermometer's code may be a true temperature, so a reader that stores values keeps it. Here it counts only if the
    field has come close to it before. A first value has no such past, and neither has a code that repeats.
    """
    value, after = judge(value, past)
    unit, number = value.unit or assumed_unit, value.number
    if unit and number is not None and value.kind == "measurement":
        codes, step = thermometer_codes(unit)
        if round(number, 2) in codes and not (isinstance(past, float) and abs(number - past) <= step):
            return _suspect(value, ""), ENDED
    return value, after


@lru_cache(maxsize=1_000)
def thermometer_codes(unit: str | None) -> tuple[frozenset[float], float]:
    """Return the high codes and the largest plausible step in this unit. Only a temperature's unit has codes.

    A device may send a code as it is, or convert it from Celsius. It may also round or truncate it to tenths.
    """
    if not (into := conversion("°C", unit or "")):
        return frozenset(), inf
    exact = (*_THERMOMETER_CODES, *map(into.of, (_POWER_ON_CELSIUS, *_THERMOMETER_CODES)))
    codes = frozenset(one for code in exact for one in (round(code, 2), round(code, 1), floor(code * 10) / 10))
    return codes, float(into.scale * _THERMOMETER_STEP_MAX)


def is_plain(raw: Raw, number: float | None) -> bool:
    """Whether a value is a measurement after any past, which its number then replaces. Hot loops ask this first."""
    return (
        (type(raw) is float or type(raw) is int)
        and number is not None
        and raw > _ABOVE_CODES < number
        and (number < 327.0 or number not in FULL_SCALE)  # the comparison is cheaper than a hash
    )


def are_plain(raws: Collection[Any], numbers: Collection[Any]) -> bool:
    """Whether `is_plain` holds for each of one or more values. It takes a fraction of the time."""
    return (
        _NUMBER_TYPES.issuperset(map(type, raws))
        and None not in numbers
        and min(raws) > _ABOVE_CODES < min(numbers)
        and FULL_SCALE.isdisjoint(numbers)
    )


def changes_nothing(raw: Raw, number: float | None, past: Past) -> bool:
    """Whether a good value that no mapping describes stands, and leaves the past as it is. This is a shortcut too."""
    if number is None:
        return past is None
    return past == SWITCH if type(raw) is bool else is_word(raw) and past == (LINK if is_about_link(raw) else SWITCH)


def has_numbers(past: Past) -> bool:
    """Whether the field has sent a number."""
    return past not in {None, LINK, SWITCH}


def is_about_link(raw: Raw) -> bool:
    """Whether a value is a word such as `offline`."""
    return isinstance(raw, str) and raw.strip().lower() in _LINK_WORDS


def is_stray_link_word(raw: Raw, past: Past) -> bool:
    """Whether such a word stands in a field that is about something else, so that it is neither on nor off."""
    return past not in {None, LINK} and is_about_link(raw)


def is_placeholder(raw: Raw) -> bool:
    """Whether a device sends this in place of a value that it does not have."""
    return raw is None or (isinstance(raw, str) and _PLACEHOLDER.fullmatch(raw.strip().lower()) is not None)


def with_doubts(found: PayloadValues) -> list[Value]:
    """Return the values for a reader that must not rely on a number beside `"quality": "bad"`.

    That word may describe a workpiece or the probe. So the number is stored with a hint, but it clears no alarm.
    """
    objects = tuple(name[: -len("quality")] for name, raw in found.raw_items() if _is_bad_verdict(name, raw))
    if not objects or all(problem.kind != "hint" for problem in found.problems):
        return found.values
    return [
        _suspect(one, "") if one.number is not None and one.name.startswith(objects) else one for one in found.values
    ]


def _is_bad_verdict(name: str, raw: Raw) -> bool:
    is_bad = isinstance(raw, str) and raw.lower().startswith(("bad", "err", "invalid"))
    return is_bad and name.rpartition(".")[2].lower() == "quality"


def _after_word(raw: Raw, number: float | None, past: Past) -> Past:
    return SWITCH if past == SWITCH or (number is not None and not is_about_link(raw)) else LINK


def _as_sent(raw: Raw) -> float | None:
    return None if is_word(raw) else number_and_unit_of(raw)[0] if isinstance(raw, str) else number_of(raw)


def _is_error_code(value: Value, number: float, past: Past) -> bool:
    """A probe may send its code before or after the scale that a mapping undoes. A declared `min` settles it."""
    steps = {number: float(_STEP_MAX)}
    if meaning := value.meaning:
        if meaning.min > -inf:
            return False
        steps.setdefault(_as_sent(value.raw) or 0, abs(meaning.converted(_STEP_MAX) - meaning.converted(0)))
    distance = abs(number - past) if isinstance(past, float) else inf
    return any(round(code, 2) in _ERROR_CODES and distance > step for code, step in steps.items())  # 32-bit floats


def _has_jumped(value: Value, number: float, past: Past) -> bool:
    """Whether a number at full scale is a failed probe. A load that was off, or a lamp's whole steps, prove nothing."""
    if value.kind == "counter" or (value.meaning and value.meaning.max < inf):
        return False
    if past == AT_FULL_SCALE:
        return True
    is_small = isinstance(past, float) and abs(past) <= _PROBE_MAX
    if value.unit:
        return (is_small or past == ENDED) and bool(value.unit.startswith("%") or conversion(value.unit, "°C"))
    return isinstance(past, float) and is_small and bool(past % 1 or (past and number % 1))


def _suspect(value: Value, reason: str) -> Suspect:
    suspect = _without_number(value, Suspect, "uncertain")
    suspect.read_as, suspect.reason = value.number, reason
    return suspect


def _without_number[T: DeclaredValue](value: Value, kind: type[T], quality: Quality) -> T:
    copy = kind(*value._replace(number=None, quality=quality))
    copy.device, copy.meaning = value.device, value.meaning
    return copy
