"""Defines what an operator can declare about a field, and combines the declarations that match one. It does no I/O."""

from __future__ import annotations

import fnmatch
import math
import re
import struct
from collections.abc import Sequence
from contextlib import suppress
from decimal import Decimal
from fractions import Fraction
from typing import Annotated, Any, Final, Self

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, field_validator, model_validator

_REMEMBERED_FIELDS_MAX: Final = 20_000
_REMEMBERED_SOURCE_CHARS_MAX: Final = 256
_TEXT_CHARS_MAX: Final = 80
_TO_CELSIUS: Final = {
    **dict.fromkeys(("°C", "C", "Cel", "degC"), (Fraction(1), Fraction(0))),
    **dict.fromkeys(("°F", "F", "degF"), (Fraction(5, 9), Fraction(-160, 9))),
    "K": (Fraction(1), Fraction("-273.15")),
}
"""The scale and the offset that turn each unit into °C."""


def _number(given: object) -> int | float:
    """Return one form for each number, so that a flag and a file give equal mappings."""
    with suppress(ValueError):
        if math.isfinite(number := float(str(given))):
            return int(number) if number.is_integer() and abs(number) < 2**53 else number
    raise ValueError(f"{given!r} is not a number, such as -40 or 0.1")


def _exact(number: float | str) -> Fraction:
    """Return the number as it was written: 0.1 is a tenth."""
    above, _, below = str(number).partition("/")
    return Fraction(above) / Fraction(below or 1)


def _scale(given: object) -> int | float | str:
    parts = [_number(part) for part in str(given).split("/", 1)]
    if not all(parts):
        raise ValueError("a scale can't be 0, or divide by 0")
    return parts[0] if len(parts) == 1 else f"{parts[0]}/{parts[1]}"


def _error_code(given: object) -> int | float | str:
    text = str(given).strip()
    if not isinstance(given, str | int | float) or not 0 < len(text) <= _TEXT_CHARS_MAX or not text.isprintable():
        raise ValueError(f"an error code is a number, or a text of 1 to {_TEXT_CHARS_MAX} characters")
    with suppress(ValueError):
        return _number(text)
    return text


_Number = Annotated[int | float, BeforeValidator(_number)]
_Unit = Annotated[str, Field(min_length=1, max_length=_TEXT_CHARS_MAX, pattern=r"^[^\x00-\x1f]*$")]


class FieldMeaning(BaseModel):
    """What the numbers of a field mean. The settings apply in the order in which they are listed here."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    name: str = Field(min_length=1, max_length=1_000)
    """`FIELD` or `SOURCE/FIELD`, in which * matches any text."""
    error_codes: tuple[Annotated[int | float | str, BeforeValidator(_error_code)], ...] = Field((), max_length=100)
    """What the device sends in place of a reading."""
    scale: Annotated[int | float | str, BeforeValidator(_scale)] | None = None
    """A number, or a fraction such as 1/60."""
    offset: _Number | None = None
    from_unit: _Unit | None = None
    """The unit of temperature from which the number is converted to `unit`."""
    unit: _Unit | None = None
    min: _Number | None = None
    max: _Number | None = None

    @field_validator("error_codes", mode="before")
    @classmethod
    def _allow_one(cls, given: object) -> object:
        return given if isinstance(given, list | tuple) else [given]

    @model_validator(mode="after")
    def _check_together(self) -> Self:
        if len(self.model_dump(exclude_defaults=True)) == 1:
            raise ValueError("the field has no settings: give it one, such as unit or error_codes")
        if self.min is not None and self.max is not None and self.min > self.max:
            raise ValueError(f"min is {self.min}, which is more than max")
        if self.from_unit is not None and not {self.from_unit, self.unit} <= _TO_CELSIUS.keys():
            raise ValueError("from_unit and unit must each be °C, °F or K. Convert other units with scale and offset")
        return self


class Meaning:
    """All that is declared about one field. Error codes add up. For any other setting, the last declaration counts."""

    def __init__(self, declared: Sequence[FieldMeaning]) -> None:
        settings: dict[str, Any] = {}
        for one in declared:
            settings |= one.model_dump(exclude_defaults=True) | ({"from_unit": one.from_unit} if one.unit else {})
        self.names = [one.name for one in declared]
        self.unit: str | None = settings.get("unit")
        self.min: float = settings.get("min", -math.inf)
        self.max: float = settings.get("max", math.inf)
        codes = [code for one in declared for code in one.error_codes]
        self.error_texts = frozenset(code.lower() for code in codes if isinstance(code, str))
        self.error_numbers = frozenset(number for code in codes for number in _numbers_of(code))
        scale, offset = _exact(settings.get("scale", 1)), _exact(settings.get("offset", 0))
        if from_unit := settings.get("from_unit"):
            (from_scale, from_offset), (to_scale, to_offset) = _TO_CELSIUS[from_unit], _TO_CELSIUS[settings["unit"]]
            scale, offset = scale * from_scale / to_scale, (offset * from_scale + from_offset - to_offset) / to_scale
        divisor = scale.denominator * offset.denominator
        self._terms = None if scale == 1 and not offset else (int(scale * divisor), int(offset * divisor), divisor)

    def converted(self, number: float) -> float:
        """Calculate with whole numbers and round once, so that 217 tenths are 21.7 and not 21.700000000000003."""
        if self._terms is None:
            return number
        (scale, offset, divisor), (above, below) = self._terms, Decimal(repr(number)).as_integer_ratio()
        try:
            return (above * scale + below * offset) / (below * divisor)
        except OverflowError:
            return math.inf


def _numbers_of(code: float | str) -> list[float]:
    """A data sheet gives a code as 0x7FFF. A code such as -999.9 arrives as -999.9000244 in a 32-bit float."""
    if isinstance(code, str):
        return [float(int(code, 16))] if re.fullmatch("0x[0-9a-f]+", code.lower()) else []
    return [code, *struct.unpack("f", struct.pack("f", code))] if code % 1 else [code]


class Meanings:
    """Finds the meaning of a field among the declarations of one mapping."""

    def __init__(self, declared: Sequence[FieldMeaning]) -> None:
        ordered = sorted(declared, key=lambda one: (len(one.name.replace("*", "")), -len(one.name), one.name))
        self._patterns = [(re.compile(fnmatch.translate(re.sub(r"[\[?]", r"[\g<0>]", f.name))), f) for f in ordered]
        # Without a slash, `temp*` would match the humidity of the source `temp-1`.
        self._with_source = [(pattern, one) for pattern, one in self._patterns if "/" in one.name]
        self._found: dict[tuple[str, tuple[str, ...]], Meaning | None] = {}
        self._combined: dict[tuple[str, ...], Meaning] = {}

    def find(self, field: str, sources: tuple[str, ...]) -> Meaning | None:
        """A name with a source overrides one without. Otherwise a longer name overrides a shorter one."""
        key = field, sources if self._with_source else ()
        try:
            return self._found[key]
        except KeyError:
            matching = {one.name: one for pattern, one in self._patterns if pattern.match(field)}
        for pattern, one in self._with_source:
            if any(pattern.match(f"{source}/{field}") for source in sources if source):
                matching[one.name] = one
        if max(len(self._found), len(self._combined)) >= _REMEMBERED_FIELDS_MAX:
            self._found, self._combined = {}, {}
        if (meaning := self._combined.get(tuple(matching))) is None and matching:
            meaning = self._combined[tuple(matching)] = Meaning(list(matching.values()))
        if all(len(source) <= _REMEMBERED_SOURCE_CHARS_MAX for source in key[1]):
            self._found[key] = meaning
        return meaning
