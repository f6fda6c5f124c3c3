"""Defines what counts as a change in report by exception. It does no I/O."""

import json
import math
import re
from collections.abc import Mapping
from hashlib import blake2b
from typing import Final, NamedTuple

from tidegate_edge.devices.json_payload import MISSING, field_at, without

_INTEGER_MAX: Final = 2**64
_ROUNDING: Final = 1e-9
"""In binary floating point, 20.2 - 20.0 is slightly less than 0.2."""
_QUOTED_NUMBER: Final = re.compile(r" *[-+]?[0-9]{1,20}(\.[0-9]{1,20})?([eE][-+]?[0-9]{1,2})? *")

Value = int | float | bytes | None
"""A number, the digest of any other JSON value, or None for a field that is absent."""


class Threshold(NamedTuple):
    """The smallest change of a number that counts."""

    size: float
    is_percent: bool = False

    def is_reached(self, last: Value, value: Value) -> bool:
        """Whether `value` has changed enough since `last`. Any change of another kind of value is enough."""
        if isinstance(last, int | float) and isinstance(value, int | float):
            size = self.size * abs(last) / 100 if self.is_percent else self.size
            return value != last and abs(value - last) >= size * (1 - _ROUNDING)
        return value != last


class Sample(NamedTuple):
    """What the filter needs to know of one payload."""

    values: tuple[Value, ...]
    """The `deadband` fields. If the rule compares no fields, it is the digest of the payload."""
    rest: Value
    """The digest of the fields that pass on any change, even within an interval."""
    always_passes: bool
    shape: int
    """A hash of which fields the payload has. Some devices send only the fields that have changed."""


class ExceptionRule(NamedTuple):
    """A stream's settings for report by exception."""

    deadband: Mapping[str, Threshold]
    interval_s_min: float
    interval_s_max: float
    always_pass: tuple[str, ...] = ()
    ignored: tuple[str, ...] | None = None
    """If it is set, all fields except these are compared."""

    @property
    def compares_fields(self) -> bool:
        """Whether an unchanged event is filtered after `interval_s_min` too."""
        return bool(self.deadband) or self.ignored is not None

    def sample_of(self, payload: bytes, document: object) -> Sample | None:
        """Read a parsed payload, which may be changed. Returns None if it can't be compared."""
        if self.compares_fields and document is MISSING:
            return None
        marks = [value for path in self.always_pass if (value := field_at(document, path)) is not MISSING]
        rest: Value
        try:
            values = tuple([_comparable(field_at(document, path), one) for path, one in self.deadband.items()])
            if self.ignored is not None:
                rest = _digest_of([marks, without(document, (*self.deadband, *self.ignored))])
            elif values and all(value is None for value in values):
                return None
            else:
                rest = _digest_of(marks) if marks else None
            shape = hash(tuple([value is None for value in values])) if self.compares_fields else _shape_of(document)
        except ValueError, RecursionError:
            return None
        always_passes = any(value is not None and value != "" for value in marks)
        return Sample(values if self.compares_fields else (digest(payload),), rest, always_passes, shape)

    def differs(self, last: Sample, sample: Sample) -> bool:
        """Whether the values have changed enough to be sent."""
        if not self.deadband:
            return sample.values != last.values
        return any(map(Threshold.is_reached, self.deadband.values(), last.values, sample.values, strict=False))


def digest(data: bytes) -> bytes:
    """Return 16 bytes that stand for the data."""
    return blake2b(data, digest_size=16).digest()


def _digest_of(value: object) -> bytes:
    """Raises ValueError for NaN and infinity, which Python's parser accepts although they are not JSON."""
    return digest(json.dumps(value, sort_keys=True, allow_nan=False).encode())


def _shape_of(value: object) -> int:
    if not isinstance(value, dict):
        return 0
    return hash(frozenset([(key, _shape_of(one)) for key, one in value.items()]))


def _comparable(value: object, threshold: Threshold) -> Value:
    if value is MISSING:
        return None
    # With a threshold of 0, text stays text: the versions "1.1" and "1.10" differ.
    if threshold.size and isinstance(value, str) and (number := _QUOTED_NUMBER.fullmatch(value)):
        value = float(value) if number.lastindex else int(value)
    if (type(value) is int and abs(value) <= _INTEGER_MAX) or (type(value) is float and math.isfinite(value)):
        return value
    return _digest_of(value)
