"""Encodes and decodes the list of bridges that an edge can fail over to. No I/O.

A bridge sends the list on the `welcome` topic, after the handshake and whenever the list changes. It sends it only to
edges that have offered `Feature.BRIDGES`. With `spread_sites`, the list also has a `Spread`, which older edges ignore.
"""

import hashlib
from collections.abc import Iterable
from dataclasses import asdict, dataclass
from typing import Any, Final, Self

from tidegate_wire.uplink.json_fields import UplinkMessageError, from_json, get, get_optional, to_json

BRIDGES_MAX: Final = 32
"""The most bridges in a list. A larger gateway needs a load balancer or one DNS name for several bridges."""

MOVED: Final = b'{"moved":true}'
"""An edge publishes this on its status topic before it leaves for a bridge to which it is already connected.

It takes the place of the last status report, which would show the site as offline. Only a bridge that has sent a
`Spread` on the same connection gets it.
"""


def ranked(edge: str, uplinks: Iterable[str]) -> list[str]:
    """Order the bridges' advertised addresses for one edge, by rendezvous hashing. The first is the edge's own bridge.

    The order of two bridges does not depend on the others. Changing the hash would move most sites of every gateway.
    """
    return sorted(uplinks, key=lambda uplink: hashlib.sha256(f"{edge} {uplink}".encode(errors="replace")).digest())


@dataclass(frozen=True, slots=True, kw_only=True, order=True)
class BridgeAddresses:
    """The addresses of one bridge, each as HOST:PORT."""

    uplink: str
    join: str = ""
    """Its `join_listen`, or empty if it has none."""
    shared: str = ""
    """Its `shared_listen`, which serves as both of the others, or empty if it has none."""

    def to_fields(self) -> dict[str, str]:
        """Return the JSON object."""
        return {name: value for name, value in asdict(self).items() if value or name != "shared"}

    @classmethod
    def from_fields(cls, fields: Any) -> Self:
        """Read a JSON object.

        Raises:
            UplinkMessageError: a field is missing or has the wrong type.
        """
        return cls(
            uplink=get(fields, "uplink", str), join=get(fields, "join", str, ""), shared=get(fields, "shared", str, "")
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Spread:
    """The bridges among which edges choose by `ranked`. Each number is an index into the list of bridges."""

    among: tuple[int, ...]
    """The bridges that run, admit edges and have `spread_sites`."""
    sender: int
    """The bridge that sends the list. An edge can't tell that from its address, which may be a load balancer's."""
    window_s: int
    """The setting `spread_window_s`."""

    def to_fields(self) -> dict[str, Any]:
        """Return the JSON object."""
        return {"among": list(self.among), "sender": self.sender, "window_s": self.window_s}

    @classmethod
    def from_fields(cls, fields: Any, bridge_count: int) -> Self:
        """Read a JSON object.

        Raises:
            UplinkMessageError: a field is missing, has the wrong type, or is out of range.
        """
        among, sender, window_s = get(fields, "among", list), get(fields, "sender", int), get(fields, "window_s", int)
        if window_s < 1 or not all(type(index) is int and 0 <= index < bridge_count for index in (sender, *among)):
            raise UplinkMessageError("bridge list: its spread names an unlisted bridge, or has no window")
        return cls(among=tuple(dict.fromkeys(among)), sender=sender, window_s=window_s)


@dataclass(frozen=True, slots=True)
class BridgeList:
    """All bridges of a gateway. Each list replaces the one before."""

    bridges: tuple[BridgeAddresses, ...]
    rotation_step: int = 0
    """The newest step of a CA rotation that the bridge knows. It only prompts an edge to fetch the signed steps."""
    spread: Spread | None = None
    """None unless the sender has `spread_sites`."""

    def encode(self) -> bytes:
        """Return the JSON payload."""
        step = {"rotation_step": self.rotation_step} if self.rotation_step else {}
        spread = {"spread": self.spread.to_fields()} if self.spread else {}
        return to_json({"bridges": [bridge.to_fields() for bridge in self.bridges], **step, **spread})

    @classmethod
    def decode(cls, payload: bytes | memoryview) -> Self | None:
        """Read a payload, or return None if it is another message of that topic.

        Raises:
            UplinkMessageError: it can't be read.
        """
        fields = from_json(payload, "bridge list")
        if (bridges := get_optional(fields, "bridges", list)) is None:
            return None
        listed, spread = tuple(map(BridgeAddresses.from_fields, bridges[:BRIDGES_MAX])), fields.get("spread")
        step = get(fields, "rotation_step", int, 0)
        return cls(listed, step, None if spread is None else Spread.from_fields(spread, len(listed)))
