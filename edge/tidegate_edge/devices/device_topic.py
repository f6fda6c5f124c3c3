"""Takes a device's name from a topic, for clients that publish on behalf of many sensors. It does no I/O."""

from __future__ import annotations

import re
from typing import Final

DEVICE_BYTES_MAX: Final = 256
_PLACEHOLDER: Final = "{device}"


class DeviceTopic:
    """A topic filter that contains `{device}`. It also matches topics that have further levels.

    Raises:
        ValueError: the pattern is not valid.
    """

    def __init__(self, pattern: str) -> None:
        levels = pattern.removesuffix("/#").split("/")
        if pattern.count(_PLACEHOLDER) != 1:
            raise ValueError(f"{pattern!r} must contain {_PLACEHOLDER} exactly once, as in zigbee2mqtt/{_PLACEHOLDER}")
        if any("#" in level or ("+" in level and level != "+") for level in levels):
            raise ValueError(f"in {pattern!r}, + must be a whole level, and # can only be the last level")
        if {"{", "}"} & set(pattern.replace(_PLACEHOLDER, "")):
            raise ValueError(f"{pattern!r} has a placeholder other than {_PLACEHOLDER}; use + for that level")
        parts = ["[^/]*" if one == "+" else "([^/]+)".join(map(re.escape, one.split(_PLACEHOLDER))) for one in levels]
        self._expression = re.compile("/".join(parts) + r"(?:/|\Z)")

    def device_of(self, topic: str) -> str | None:
        """The device, or None if the topic does not match or the name is too long."""
        match = self._expression.match(topic)
        return match[1] if match and len(match[1].encode()) <= DEVICE_BYTES_MAX else None
