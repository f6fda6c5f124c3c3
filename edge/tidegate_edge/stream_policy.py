"""Defines the policy of a stream, as the event log and the uplink apply it. No I/O."""

from typing import Final, Literal, NamedTuple

from tidegate_wire.uplink import messages

WhenFull = Literal["refuse", "drop_oldest"]

PRIORITY_DEFAULT: Final = messages.PRIORITY_DEFAULT
PRIORITY_MAX: Final = messages.PRIORITY_MAX
KEEP_DELIVERED_S_DEFAULT: Final = 3 * 86_400


class StreamPolicy(NamedTuple):
    """How one stream is stored and sent. None means no limit, or that the edge's own setting applies."""

    priority: int = PRIORITY_DEFAULT
    uplink_linger_ms: int | None = None
    age_ms_max: int | None = None
    backlog_bytes_max: int | None = None
    when_full: WhenFull | None = None
    latest: bool = False
    keep_delivered_ms: int = 1000 * KEEP_DELIVERED_S_DEFAULT

    def linger_ms(self, default_ms: float) -> float:
        """How long events are delayed for batching. It is never so long that they expire meanwhile."""
        linger_ms = default_ms if self.uplink_linger_ms is None else self.uplink_linger_ms
        return linger_ms if self.age_ms_max is None else min(linger_ms, self.age_ms_max / 2)


DEFAULT_POLICY: Final = StreamPolicy()
"""The policy of the default stream, of loss records, and of streams that are no longer configured."""
