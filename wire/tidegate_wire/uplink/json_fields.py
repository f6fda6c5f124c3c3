"""JSON objects of the uplink, read field by field: what is missing or of another type is said by its name."""

from __future__ import annotations

import json
import reprlib
from typing import Any, Final


class UplinkMessageError(ValueError):
    """An uplink payload that can't be read; the message says why."""


def to_json(fields: dict[str, Any]) -> bytes:
    """Without white space, in UTF-8."""
    return json.dumps(fields, separators=(",", ":"), ensure_ascii=False).encode()


def from_json(payload: bytes | memoryview, kind: str) -> dict[str, Any]:
    """The object of a payload.

    Raises:
        UplinkMessageError: it is none.
    """
    try:
        fields = json.loads(bytes(payload))
    except (ValueError, RecursionError) as error:
        raise UplinkMessageError(f"{kind}: the payload is not JSON") from error
    if not isinstance(fields, dict):
        raise UplinkMessageError(f"{kind}: the payload is not a JSON object")
    return fields


_MISSING: Final = object()


def get(fields: Any, key: str, kind: type, default: Any = _MISSING) -> Any:
    """A key's value, which has to be of a type.

    Raises:
        UplinkMessageError: it is of another, or missing without a default.
    """
    value = fields.get(key, default) if isinstance(fields, dict) else _MISSING
    if value is _MISSING:
        raise UplinkMessageError(f"{key!r} is missing")
    if not isinstance(value, kind) or (kind is int and isinstance(value, bool)):
        raise UplinkMessageError(f"{key!r} is {reprlib.repr(value)}, not {kind.__name__}")
    if isinstance(value, int) and value.bit_length() > 64:
        raise UplinkMessageError(f"{key!r} has more than 64 bits")
    return value


def get_optional(fields: Any, key: str, kind: type) -> Any:
    """A key's value; None where it is missing or null.

    Raises:
        UplinkMessageError: it is of another type.
    """
    return None if isinstance(fields, dict) and fields.get(key) is None else get(fields, key, kind)


def strings(values: list[Any], key: str) -> list[str]:
    """The values, which have to be strings.

    Raises:
        UplinkMessageError: one is not.
    """
    if not all(isinstance(value, str) for value in values):
        raise UplinkMessageError(f"{key!r} holds something that is not a string")
    return values
