"""Reads the uplink's JSON objects field by field. Errors name the field that is missing or has the wrong type."""

import json
import math
import reprlib
from collections.abc import Mapping
from typing import Any, Final

DEPTH_MAX: Final = 200
"""How deep lists and objects may be nested. Far deeper ones exhaust the stack of whatever handles them next."""

PORTABLE_DEPTH_MAX: Final = 16
"""The same for JSON that the bridge passes on unchanged. Common parsers stop at 64 levels."""

_encode: Final = json.JSONEncoder(separators=(",", ":"), ensure_ascii=False).encode


class UplinkMessageError(ValueError):
    """An uplink payload that can't be read; the message says why."""


class UnreadableJsonError(UplinkMessageError):
    """A payload is not a JSON object that can be used. `problem` is the message without the kind of payload."""

    def __init__(self, kind: str, problem: str) -> None:
        super().__init__(f"{kind}: {problem}")
        self.problem = problem


def to_json(fields: dict[str, Any]) -> bytes:
    """Encode as JSON in UTF-8, without white space."""
    return _encode(fields).encode()


def from_json(payload: bytes | memoryview, kind: str) -> dict[str, Any]:
    """Parse a payload as a JSON object.

    Raises:
        UnreadableJsonError: it is not a JSON object.
    """
    return _load(bytes(payload), kind, DEPTH_MAX)


def from_portable_json(payload: bytes, kind: str) -> dict[str, Any]:
    """Like `from_json`, but only for JSON in which every other parser sees the same values.

    Parsers differ in which of two equal keys they take, and some ignore a key's case or end it at a NUL character.

    Raises:
        UplinkMessageError: it is not an object in UTF-8, a key is ambiguous, or a value is not valid JSON.
    """
    if json.detect_encoding(payload) != "utf-8":
        raise UplinkMessageError(f"{kind}: the payload is not JSON in UTF-8")
    fields = _load(
        payload, kind, PORTABLE_DEPTH_MAX, object_pairs_hook=_unambiguous, parse_constant=_finite, parse_float=_finite
    )
    if not payload.isascii() or b"\\u" in payload:
        try:
            to_json(fields)
        except UnicodeEncodeError as error:
            raise UplinkMessageError(f"{kind}: a string is not valid Unicode") from error
    return fields


def _load(payload: bytes, kind: str, depth_max: int, **hooks: Any) -> dict[str, Any]:
    try:
        fields = json.loads(payload, **hooks)
    except UplinkMessageError as error:
        raise UnreadableJsonError(kind, str(error)) from error
    except (ValueError, RecursionError) as error:
        raise UnreadableJsonError(kind, "the payload is not JSON") from error
    if not isinstance(fields, dict):
        raise UnreadableJsonError(kind, "the payload is not a JSON object")
    if payload.count(b"[") + payload.count(b"{") > depth_max and _is_deeper(fields, depth_max):
        raise UnreadableJsonError(kind, f"the payload is nested more than {depth_max} levels deep")
    return fields


def _is_deeper(fields: dict[str, Any], depth_max: int) -> bool:
    level: list[Any] = [fields]
    for _ in range(depth_max):
        level = [
            value
            for outer in level
            for value in (outer.values() if type(outer) is dict else outer)
            if type(value) in (dict, list)
        ]
        if not level:
            return False
    return True


def _unambiguous(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    fields = dict(pairs)
    if len(fields) < len(pairs) or "edge" in "".join(fields).casefold():  # most objects need no look at each key
        seen: set[str] = set()
        for key, _ in pairs:
            if key in seen or (key != "edge" and key.casefold().partition("\0")[0] == "edge"):
                raise UplinkMessageError(f"the key {reprlib.repr(key)} is repeated, or may be taken for 'edge'")
            seen.add(key)
    return fields


def _finite(text: str) -> float:
    if not math.isfinite(number := float(text)):
        raise UplinkMessageError(f"{text[:20]} is not a finite number")
    return number


_MISSING: Final = object()


def get(fields: Any, key: str, kind: type, default: Any = _MISSING) -> Any:
    """Return a key's value, which must have the given type.

    Raises:
        UplinkMessageError: it has another type, or is missing and has no default.
    """
    value: Any = fields.get(key, default) if isinstance(fields, dict) else _MISSING
    found = type(value)
    if found is not kind:
        if value is _MISSING:
            raise UplinkMessageError(f"{key!r} is missing")
        if not isinstance(value, kind) or (kind is int and found is bool):
            raise UplinkMessageError(f"{key!r} is {reprlib.repr(value)}, not {kind.__name__}")
    if found is int:
        if not -(2**63) <= value < 2**63:
            raise UplinkMessageError(f"{key!r} has more than 64 bits")
    elif found is str and not value.isascii():
        _check_unicode(value, key)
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
    _check_unicode("".join(values), key)
    return values


def _check_unicode(text: str, key: str) -> None:
    """Reject half a surrogate pair, which JSON can express but which can't be encoded, logged or stored."""
    try:
        text.encode()
    except UnicodeEncodeError as error:
        raise UplinkMessageError(f"{key!r} is not valid Unicode") from error


# For reports of which a reader shows as much as it can.


def lenient_fields(payload: bytes) -> Mapping[str, Any]:
    """Return the fields of a JSON object. Any other payload has none."""
    try:
        fields = json.loads(payload)
    except ValueError, RecursionError:
        return {}
    return fields if isinstance(fields, dict) else {}


def text_in(fields: Mapping[str, Any], key: str, length_max: int = 256) -> str:
    """Return the beginning of a string, or an empty one."""
    value = fields.get(key)
    return value[:length_max] if isinstance(value, str) else ""


def number_in(fields: Mapping[str, Any], key: str, default: Any = None) -> Any:
    """Return a non-negative integer, or the default. JSON's true does not count as a number."""
    value = fields.get(key)
    return value if type(value) is int and 0 <= value < 2**63 else default
