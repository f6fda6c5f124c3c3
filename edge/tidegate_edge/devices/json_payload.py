"""Reads fields from the JSON payloads of devices. It does no I/O."""

from __future__ import annotations

import json
from typing import Final

MISSING: Final = object()
"""Stands for a payload that is not JSON, and for a field that a payload does not have."""

WHOLE_PAYLOAD: Final = "."
"""The path for a payload that is a bare value, such as `21.5`."""


def parse(payload: bytes) -> object:
    """The payload's JSON value, or `MISSING`. Firmware written in C often sends the NUL that ends its string."""
    try:
        return json.loads(payload.rstrip(b"\0").decode("utf-8-sig"))
    except (ValueError, RecursionError):
        return MISSING


def field_at(value: object, path: str) -> object:
    """The field at a dotted path, or `MISSING`. A number selects an item of an array. A key may contain dots itself."""
    if path == WHOLE_PAYLOAD:
        return value
    steps = path.split(".")
    while steps:
        if isinstance(value, dict):
            length = next((n for n in range(len(steps), 0, -1) if ".".join(steps[:n]) in value), 0)
            if not length:
                return MISSING
            value, steps = value[".".join(steps[:length])], steps[length:]
        elif isinstance(value, list) and steps[0].isdecimal() and int(steps[0]) < len(value):
            value, steps = value[int(steps[0])], steps[1:]
        else:
            return MISSING
    return value
