"""Takes a device's name from the topic or the payload, for clients that publish for many sensors. It does no I/O."""

import re
from typing import Final

DEVICE_BYTES_MAX: Final = 256
_ONE_LEVEL: Final = "{device}"
_LEVELS: Final = "{device...}"


class DeviceTopic:
    """A topic filter with `{device}` for (a part of) a level, or `{device...}` for any number of levels.

    It also matches topics that have further levels.

    Raises:
        ValueError: the pattern is not valid.
    """

    def __init__(self, pattern: str) -> None:
        self.pattern = pattern
        levels = pattern.removesuffix("/#").split("/")
        if _ONE_LEVEL not in pattern and _LEVELS not in pattern:
            raise ValueError(f"{pattern!r} must contain {_ONE_LEVEL} or {_LEVELS}, as in zigbee2mqtt/{_LEVELS}")
        if any("#" in level or ("+" in level and level != "+") for level in levels):
            raise ValueError(f"in {pattern!r}, + must be a whole level, and # can only be the last level")
        if pattern.count(_LEVELS) > 1 or pattern.count(_LEVELS) != levels.count(_LEVELS):
            raise ValueError(f"in {pattern!r}, {_LEVELS} must be a whole level, and can be used only once")
        if any(level.count(_ONE_LEVEL) > 1 for level in levels):
            raise ValueError(f"in {pattern!r}, a level can have {_ONE_LEVEL} only once")
        if {"{", "}"} & set(pattern.replace(_ONE_LEVEL, "").replace(_LEVELS, "")):
            raise ValueError(f"{pattern!r} has a placeholder other than {_ONE_LEVEL}; use + for that level")
        whole = {"+": "[^/]*", _LEVELS: f"(.{{1,{DEVICE_BYTES_MAX + 1}}})"}
        parts = [whole.get(one) or "([^/]+)".join(map(re.escape, one.split(_ONE_LEVEL))) for one in levels]
        end = r"\Z" if levels[-1] == _LEVELS else r"(?:/|\Z)"
        self._expression = re.compile("/".join(parts) + end, re.DOTALL)

    def device_of(self, topic: str) -> str | None:
        """The matched parts, joined by slashes. None if the topic does not match."""
        match = self._expression.match(topic)
        return "/".join(match.groups()) if match else None


def name_in(value: object) -> str | None:
    """The JSON value as (a part of) a device's name, or None if it is neither printable text nor a whole number."""
    if type(value) is int:
        return str(value)
    return value if isinstance(value, str) and value and value.isprintable() else None
