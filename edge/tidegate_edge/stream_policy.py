"""The policy of a stream, as the event log and the uplink apply it. No I/O."""

from __future__ import annotations

from typing import Final, Literal, NamedTuple

WhenFull = Literal["refuse", "drop_oldest"]

PRIORITY_DEFAULT: Final = 5
PRIORITY_MAX: Final = 9


class StreamPolicy(NamedTuple):
    """None means no limit, or that the edge's own setting applies."""

    priority: int = PRIORITY_DEFAULT
    uplink_linger_ms: int | None = None
    age_ms_max: int | None = None
    backlog_bytes_max: int | None = None
    when_full: WhenFull | None = None


DEFAULT_POLICY: Final = StreamPolicy()
"""Of the default stream, of loss records, and of streams that only the log still knows."""
