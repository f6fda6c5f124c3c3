"""Defines how a bridge asks an edge to wait. No I/O.

A bridge confirms every message at once, and keeps a batch until the core can take it. If that takes long, it sends
`Busy` on the `welcome` topic to an edge that has offered `Feature.BUSY`. Any other edge gets the retriable error
`STILL_WAITING` now and then, which keeps it connected.
"""

from dataclasses import dataclass
from typing import Final, Self

from tidegate_wire.uplink.json_fields import from_json, get, get_optional, to_json

STILL_WAITING: Final = "bridge_busy"
"""The code of an ack for a batch that waits at the bridge. Its final answer follows."""
NO_ROOM: Final = "bridge_had_no_room"
"""The code of an ack for a batch that the bridge could not keep. It is sent once there is room for the batch."""

WAIT_MS_MAX: Final = 60_000
"""The longest wait that an edge accepts at a time. A bridge that dies silently delays a failover by no more."""

URGENT_PROTOCOLS: Final = ("mqtt", "tidegate-urgent")
"""The TLS application protocols (ALPN) that an edge offers while events with a raised priority wait.

A bridge sees the second name before it spends any time on the handshake. It selects neither.
"""

CORE_SLOW: Final = ("core", "slow")
CORE_SILENT: Final = ("core", "silent")
"""User properties in a bridge's CONNACK, which other bridges read.

The first means that some request to the core gets no answer. The second is added if not even its own report does.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Busy:
    """Says that an edge's batches or its handshake wait at the bridge.

    It applies until the bridge has answered all of them, or `wait_ms` has passed. The edge then asks again, by sending
    them again. Meanwhile it repeats nothing, and each stream has one batch in flight at most.
    """

    wait_ms: int
    is_core_slow: bool = False
    """Whether the bridge waits for the core. Otherwise it has too much to do."""
    flight_bytes_max: int | None = None
    """The edge's share of the bridge's memory, if that is short."""
    try_another: bool = False
    """Whether another bridge may reach the core. The edge then treats this one as silent."""

    def encode(self) -> bytes:
        """The JSON payload."""
        share = {} if self.flight_bytes_max is None else {"flight_bytes_max": self.flight_bytes_max}
        away = {"try_another": True} if self.try_another else {}
        return to_json({"busy": "core" if self.is_core_slow else "bridge", "wait_ms": self.wait_ms, **share, **away})

    @classmethod
    def decode(cls, payload: bytes | memoryview) -> Self | None:
        """Read a payload, or return None if it is another message of that topic.

        Raises:
            UplinkMessageError: it can't be read.
        """
        fields = from_json(payload, "busy")
        if (cause := get_optional(fields, "busy", str)) is None:
            return None
        return cls(
            wait_ms=min(max(get(fields, "wait_ms", int), 0), WAIT_MS_MAX),
            is_core_slow=cause == "core",
            flight_bytes_max=get_optional(fields, "flight_bytes_max", int),
            try_another=get(fields, "try_another", bool, False),
        )
