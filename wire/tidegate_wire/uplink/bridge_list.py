"""Encodes and decodes the list of bridges that an edge can fail over to. No I/O.

A bridge sends the list on the `welcome` topic, after the handshake and whenever the list changes. It sends it only to
edges that have offered `Feature.BRIDGES`.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import Any, Final, Self

from tidegate_wire.uplink.json_fields import from_json, get, get_optional, to_json

BRIDGES_MAX: Final = 32
"""The most bridges in a list. A larger gateway needs a load balancer or one DNS name for several bridges."""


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


@dataclass(frozen=True, slots=True)
class BridgeList:
    """All bridges of a gateway. Each list replaces the one before."""

    bridges: tuple[BridgeAddresses, ...]
    rotation_step: int = 0
    """The newest step of a CA rotation that the bridge knows. It only prompts an edge to fetch the signed steps."""

    def encode(self) -> bytes:
        """Return the JSON payload."""
        step = {"rotation_step": self.rotation_step} if self.rotation_step else {}
        return to_json({"bridges": [bridge.to_fields() for bridge in self.bridges], **step})

    @classmethod
    def decode(cls, payload: bytes | memoryview) -> Self | None:
        """Read a payload, or return None if it is another message of that topic.

        Raises:
            UplinkMessageError: it can't be read.
        """
        fields = from_json(payload, "bridge list")
        if (bridges := get_optional(fields, "bridges", list)) is None:
            return None
        return cls(tuple(map(BridgeAddresses.from_fields, bridges[:BRIDGES_MAX])), get(fields, "rotation_step", int, 0))
