"""Reads fields from the JSON payloads of devices. It does no I/O."""

import json
from collections.abc import Iterable
from typing import Any, Final

MISSING: Final = object()
"""Stands for a payload that is not JSON, and for a field that a payload does not have."""

WHOLE_PAYLOAD: Final = "."
"""The path for a payload that is a bare value, such as `21.5`."""


def parse(payload: bytes) -> object:
    """The payload's JSON value, or `MISSING`. Firmware written in C often sends the NUL that ends its string."""
    try:
        return json.loads(payload.rstrip(b"\0").decode("utf-8-sig"))
    except ValueError, RecursionError:
        return MISSING


def field_at(value: object, path: str) -> object:
    """The field at a dotted path, or `MISSING`. A number selects an item of an array. A key may contain dots itself."""
    if path == WHOLE_PAYLOAD:
        return value
    place = _find(value, path)
    return MISSING if place is None else place[0][place[1]]


def without(value: object, paths: Iterable[str]) -> object:
    """Remove fields from a value, in place, and return the rest. An item of an array becomes null."""
    for path in paths:
        if path == WHOLE_PAYLOAD:
            return None
        if (place := _find(value, path)) is not None:
            parent, key = place
            if isinstance(parent, dict):
                del parent[key]
            else:
                parent[key] = None
    return value


def _find(value: Any, path: str) -> tuple[Any, str | int] | None:
    """The object or array that has the field, and the field's key or index."""
    steps = path.split(".")
    while True:
        key: str | int
        if isinstance(value, dict):
            length = next((n for n in range(len(steps), 0, -1) if ".".join(steps[:n]) in value), 0)
            if not length:
                return None
            key = ".".join(steps[:length])
        elif isinstance(value, list) and steps[0].isdecimal() and int(steps[0]) < len(value):
            key, length = int(steps[0]), 1
        else:
            return None
        if not (steps := steps[length:]):
            return value, key
        value = value[key]
