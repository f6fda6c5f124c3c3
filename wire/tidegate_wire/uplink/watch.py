"""How somebody who looks gets fresh figures from edges that otherwise keep quiet.

    monitor --Watch, a record of tidegate.watches--> every bridge --Call--> edge --Presence, every few seconds--> ...

Both say for how long, not until when: no two clocks have to agree, and a monitor that dies costs nothing for long.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import Final, Self

from tidegate_wire.uplink.json_fields import UplinkMessageError, from_json, get, get_optional, strings, to_json

WATCHES_STREAM: Final = "tidegate.watches"
"""Bridges create it, and read its partition 0; a record's key may say who asks."""

WATCH_MS: Final = 30_000
WATCH_RENEWAL_MS: Final = 10_000
"""A monitor that asks so often may fail twice before edges fall quiet."""

WATCH_MS_MAX: Final = 600_000
"""What one request can cost a metered link; a longer one counts as this."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Watch:
    """Somebody looks at edges."""

    edges: tuple[str, ...] = ()
    """Empty: all of them."""
    for_ms: int = WATCH_MS

    def encode(self) -> bytes:
        """The JSON value of the record."""
        return to_json(asdict(self))

    @classmethod
    def decode(cls, payload: bytes | memoryview) -> Self:
        """Read a record's value.

        Raises:
            UplinkMessageError: it is not a watch.
        """
        fields = from_json(payload, "watch")
        return cls(
            edges=tuple(strings(get(fields, "edges", list, []), "edges")),
            for_ms=_duration_ms(get(fields, "for_ms", int, WATCH_MS)),
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Call:
    """A bridge tells an edge that it is watched. It travels on the topic of welcomes, which every broker in between
    lets pass already, and only to edges whose presence shows that they know it.
    """

    watched_for_ms: int
    twin_address: str = ""
    """Where another edge with its id connects from, to another bridge."""

    def encode(self) -> bytes:
        """The JSON payload."""
        return to_json(asdict(self))

    @classmethod
    def decode(cls, payload: bytes | memoryview) -> Self | None:
        """Read a payload; None if it is another message of that topic.

        Raises:
            UplinkMessageError: it can't be read.
        """
        fields = from_json(payload, "call")
        for_ms, twin = get_optional(fields, "watched_for_ms", int), get(fields, "twin_address", str, "")
        return None if for_ms is None else cls(watched_for_ms=_duration_ms(for_ms), twin_address=twin)


def _duration_ms(asked_ms: int) -> int:
    if asked_ms < 0:
        raise UplinkMessageError(f"a watch can't last {asked_ms} ms")
    return min(asked_ms, WATCH_MS_MAX)
