"""Defines what an operator can declare about a field, and combines the declarations that match one. It does no I/O."""

import fnmatch
import math
import re
import struct
from bisect import bisect_right
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from fractions import Fraction
from functools import lru_cache
from typing import Annotated, Any, Final, Literal, NamedTuple, Self

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, field_validator, model_validator

from tidegate_values.durations import exact_duration_ms
from tidegate_values.units import UNCHANGED, Conversion, conversion

_REMEMBERED_FIELDS_MAX: Final = 20_000
_REMEMBERED_SOURCE_CHARS_MAX: Final = 256
_TEXT_CHARS_MAX: Final = 80
_SECONDS: Final = {"s": 1, "min": 60, "h": 3_600, "d": 86_400}
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_SCOPE: Final = frozenset({"name", "since", "site", "sensor"})
"""The settings that say where an entry applies."""

ALWAYS_MS: Final = -1
"""The start of an entry without `since`. No value has an earlier time."""
Kind = Literal["measurement", "state", "counter"]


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


def _rate(given: object) -> str:
    amount, _, period = str(given).replace(" ", "").partition("/")
    if period not in _SECONDS or (number := _number(amount)) <= 0:
        raise ValueError(f"{given!r} is not a rate: write a positive number and /s, /min, /h or /d, such as 50/h")
    return f"{number}/{period}"


def _hold_ms(text: str) -> float:
    return math.inf if text == "forever" else float(int(exact_duration_ms(text) or 0))


def _hold(given: object) -> str:
    if len(text := str(given).strip()) > _TEXT_CHARS_MAX or not _hold_ms(text):
        raise ValueError(f"{given!r} is not a duration: write a number above 0 and a unit, such as 26h, or forever")
    return text


def since_of(given: object) -> str:
    """Return one form for each time: ISO 8601 in UTC, to the millisecond."""
    with suppress(ValueError, OverflowError):
        time = datetime.fromisoformat(str(given))
        if time.tzinfo is not None and time >= _EPOCH and time.year < 2100:
            return time.astimezone(UTC).isoformat(timespec="milliseconds")[:-6].removesuffix(".000") + "Z"
    raise ValueError(
        f"{str(given)!r} is not a time with a zone in the years 1970 to 2099, such as 2027-01-04T09:30+01:00"
    )


def start_ms(since: str | None) -> int:
    """Return the setting `since` in ms since 1970."""
    return ALWAYS_MS if since is None else (datetime.fromisoformat(since) - _EPOCH) // timedelta(milliseconds=1)


def period_of(starts_ms: Sequence[int], time_ms: int) -> int:
    """Return the last of these sorted starts that is not after a time. The first of them is `ALWAYS_MS`."""
    return starts_ms[bisect_right(starts_ms, time_ms, 1) - 1]


Since = Annotated[str, BeforeValidator(since_of)]
_Name = Annotated[str, Field(min_length=1, max_length=1_000)]
_Number = Annotated[int | float, BeforeValidator(_number)]
_Unit = Annotated[str, Field(min_length=1, max_length=_TEXT_CHARS_MAX, pattern=r"^[^\x00-\x1f]*$")]


def check_without(names: Sequence[str], settings: set[str]) -> None:
    """Raise `ValueError` unless the setting `without` has only names of these other settings."""
    known = sorted(settings - {"without"})
    if unknown := [one for one in names if one not in known]:
        raise ValueError(f"without can't switch off {unknown[0]!r}: give some of {', '.join(known)}")


class FieldMeaning(BaseModel):
    """What the numbers of a field mean. The settings apply in the order in which they are listed here."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    name: str = Field(min_length=1, max_length=1_000)
    """`FIELD` or `SOURCE/FIELD`, in which * matches any text."""
    since: Since | None = None
    """The entry applies to the values from this time on."""
    site: _Name | None = None
    sensor: _Name | None = None
    """The entry applies only at this site, and only to the sensor that has this name."""
    without: tuple[str, ...] = Field(default=(), max_length=100)
    """The settings that it does not take from weaker entries, such as those of a broader mapping."""
    unit_like: _Name | None = None
    """The key of a field whose unit it shares, if the payload states that in a key such as `TempUnit`."""
    error_codes: tuple[Annotated[int | float | str, BeforeValidator(_error_code)], ...] = Field(
        default=(), max_length=100
    )
    """What the device sends in place of a reading."""
    scale: Annotated[int | float | str, BeforeValidator(_scale)] | None = None
    """A number, or a fraction such as 1/60."""
    offset: _Number | None = None
    from_unit: _Unit | None = None
    """The unit of the scaled number, which is converted to `unit`. Unset: the one that the payload states."""
    unit: _Unit | None = None
    min: _Number | None = None
    max: _Number | None = None
    kind: Kind | None = None
    wraps_at: _Number | None = None
    """The first number that a counter no longer reaches, as the device would send it: 65536 for 16 bits."""
    wraps_to: _Number | None = None
    """The number that it sends in place of that. Unset: 0."""
    max_rate: Annotated[str, BeforeValidator(_rate)] | None = None
    """A counter's highest plausible increase in the result's unit, such as `50/h`."""
    holds_for: Annotated[str, BeforeValidator(_hold)] | None = None
    """How long a value stands for the sensor if no other follows, such as `26h` or `forever`."""

    @property
    def scope(self) -> tuple[str, str | None, str | None, str | None]:
        """The name, the start, the site and the sensor. No two entries of a mapping have the same."""
        return self.name, self.since, self.site, self.sensor

    @field_validator("site", "sensor", mode="before")
    @classmethod
    def _allow_number(cls, given: object) -> object:
        return str(given) if given.__class__ is int else given

    @field_validator("error_codes", "without", mode="before")
    @classmethod
    def _allow_one(cls, given: object) -> object:
        return given if isinstance(given, list | tuple) else [given]

    @model_validator(mode="after")
    def _check_together(self) -> Self:
        if self.model_dump(exclude_defaults=True).keys() <= _SCOPE:
            raise ValueError("the field has no settings: give it one, such as unit or error_codes")
        check_without(self.without, FieldMeaning.model_fields.keys() - _SCOPE)
        if self.min is not None and self.max is not None and self.min > self.max:
            raise ValueError(f"min is {self.min}, which is more than max")
        if self.from_unit is not None and not conversion(self.from_unit, self.unit or ""):
            raise ValueError("from_unit and unit must each be a known unit of one quantity. Otherwise, use scale")
        if self.kind != "counter" and (self.wraps_at, self.wraps_to, self.max_rate) != (None, None, None):
            raise ValueError("wraps_at, wraps_to and max_rate need kind=counter in the same entry")
        if (self.wraps_at, self.wraps_to) != (None, None) and (
            self.wraps_at is None or self.wraps_at <= (self.wraps_to or 0)
        ):
            raise ValueError("wraps_at must be more than wraps_to, which is 0 unless it is given")
        return self


class Meaning:
    """All that is declared about one field. Error codes add up. For any other setting, the last declaration counts."""

    def __init__(self, declared: Sequence[FieldMeaning], stated_unit: str | None = None) -> None:
        settings: dict[str, Any] = {}
        codes: list[float | str] = []
        for one in declared:
            settings = {name: given for name, given in settings.items() if name not in one.without}
            codes = [*(() if "error_codes" in one.without else codes), *one.error_codes]
            settings |= one.model_dump(exclude_defaults=True) | ({"from_unit": one.from_unit} if one.unit else {})
            settings |= {} if one.wraps_at is None else {"wraps_to": one.wraps_to or 0}
        self.entries, self.settings = tuple(declared), settings
        self.since_ms = max(start_ms(one.since) for one in declared)
        """The latest start among the entries."""
        self.kind: Kind = settings.get("kind", "measurement")
        self.wraps_at: float | None = settings.get("wraps_at")
        self.wraps_to: float = settings.get("wraps_to", 0)
        amount, _, period = settings.get("max_rate", "").partition("/")
        self.max_rate_per_s = float(amount) / _SECONDS[period] if amount else None
        self.holds_for_ms = _hold_ms(settings["holds_for"]) if "holds_for" in settings else None
        self.unit: str | None = settings.get("unit")
        self.unit_like: str | None = settings.get("unit_like")
        self.min: float = settings.get("min", -math.inf)
        self.max: float = settings.get("max", math.inf)
        self.error_texts = frozenset(code.lower() for code in codes if isinstance(code, str))
        self.error_numbers = frozenset(number for code in codes for number in _numbers_of(code))
        self.scaling = Conversion(_exact(settings.get("scale", 1)), _exact(settings.get("offset", 0)))
        self.from_unit: str | None = self.unit and (settings.get("from_unit") or stated_unit)
        whole = self.scaling.then(conversion(self.from_unit or "", self.unit or "") or UNCHANGED)
        self._conversion = None if whole == UNCHANGED else whole

    def converted(self, number: float) -> float:
        """Return the result for a number that the device has sent."""
        return number if self._conversion is None else self._conversion.of(number)


def _numbers_of(code: float | str) -> list[float]:
    """A data sheet gives a code as 0x7FFF. A code such as -999.9 arrives as -999.9000244 in a 32-bit float."""
    if isinstance(code, str):
        return [float(int(code, 16))] if re.fullmatch("0x[0-9a-f]+", code.lower()) else []
    return [code, *struct.unpack("f", struct.pack("f", code))] if code % 1 else [code]


class Place(NamedTuple):
    """Where and when a value was measured, as far as a mapping's entries may ask."""

    sources: tuple[str, ...]
    site: str
    sensor: str | None
    """The name that a mapping gives the sensor."""
    time_ms: int


@lru_cache(maxsize=_REMEMBERED_FIELDS_MAX)
def _pattern(name: str) -> re.Pattern[str]:
    return re.compile(fnmatch.translate(re.sub(r"[\[?]", r"[\g<0>]", name)))


class Meanings:
    """Finds the meaning of a field among the declarations of some mappings, of which the narrowest comes first."""

    def __init__(self, *layers: Sequence[FieldMeaning]) -> None:
        self._patterns = [(-depth, _pattern(one.name), one) for depth, layer in enumerate(layers) for one in layer]
        declared = [one for layer in layers for one in layer]
        self._has_sources = any("/" in one.name for one in declared)
        self._sites = {one.site for one in declared}
        self._starts_ms = sorted({ALWAYS_MS, *(start_ms(one.since) for one in declared)})
        self.has_sensors = any(one.sensor for one in declared)
        self.undeclared: set[str] = set()
        """Fields for which `find` returns None at any place. Asking this first saves building the place."""
        self._found: dict[tuple[object, ...], Meaning | None] = {}
        self._combined: dict[tuple[int, ...], Meaning] = {}

    def find(self, field: str, place: Place) -> Meaning | None:
        """Return what is in force for one value."""
        sources, site, sensor, time_ms = place
        sources = sources if self._has_sources else ()
        key = field, sources, site in self._sites and site, sensor, period_of(self._starts_ms, time_ms)
        try:
            return self._found[key]
        except KeyError:
            matching = self._matching(field, place)
        if max(len(self._found), len(self._combined)) >= _REMEMBERED_FIELDS_MAX:
            self._found, self._combined, self.undeclared = {}, {}, set()
        if (meaning := self._combined.get(ids := tuple(map(id, matching)))) is None and matching:
            meaning = self._combined[ids] = Meaning(matching)
        if all(len(source) <= _REMEMBERED_SOURCE_CHARS_MAX for source in sources):
            self._found[key] = meaning
        if not (self._has_sources or any(pattern.match(field) for _, pattern, _ in self._patterns)):
            self.undeclared.add(field)
        return meaning

    def _matching(self, field: str, place: Place) -> list[FieldMeaning]:
        """Return the entries that apply, the weakest first.

        A narrower mapping counts most, and then a sensor, a site, a source, a later start and a longer name.
        """
        ranked = []
        for layer, pattern, one in self._patterns:
            is_here = one.site in (None, place.site) and one.sensor in (None, place.sensor)
            # Without a slash, `temp*` would match the humidity of the source `temp-1`.
            sources = place.sources if "/" in one.name and not pattern.match(field) else None
            is_named = any(pattern.match(f"{each}/{field}") for each in sources if each) if sources else None
            if is_here and start_ms(one.since) <= place.time_ms and (is_named or pattern.match(field)):
                scope = layer, bool(one.sensor), bool(one.site), bool(is_named), start_ms(one.since)
                ranked.append(((*scope, len(one.name.replace("*", "")), -len(one.name), one.name), one))
        return [one for _, one in sorted(ranked, key=lambda pair: pair[0])]
