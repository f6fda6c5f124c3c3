"""Describes the monitor's connection to the core, and the age of what it has read."""

from dataclasses import dataclass
from enum import StrEnum


class LinkState(StrEnum):
    """Names the states of the monitor's connection to the core."""

    CONNECTING = "connecting"
    CONNECTED = "connected"
    LOST = "unreachable"


@dataclass(frozen=True, slots=True, kw_only=True)
class Link:
    """Describes the monitor's connection to the core."""

    core: str
    """The bootstrap addresses as given."""
    state: LinkState = LinkState.CONNECTING
    since_ms: int = 0
    reason: str = ""
    """Why it is not connected, in words."""
    cluster_id: str = ""
    missing_streams: tuple[str, ...] = ()
    """`tidegate.*` streams that this cluster does not have (any Kafka cluster can be looked at)."""
    cannot_ask: str = ""
    """Why edges can't be asked for fresh figures, if they can't."""


class Source(StrEnum):
    """Names the kinds of data that the feed reads separately. Each has its own age."""

    CLUSTER = "cluster"
    STREAMS = "streams"
    GROUPS = "groups"
    DISKS = "disks"
    EDGES = "edges"
    BRIDGES = "bridges"
    LOSSES = "losses"
    AUDIT = "audit"
    COMMANDS = "commands"
    ALARMS = "alarms"


@dataclass(frozen=True, slots=True, kw_only=True)
class Freshness:
    """Records when a source was last read, and the error since then, if any."""

    read_at_ms: int | None = None
    error: str = ""
    stale_after_ms: int = 10_000

    def is_stale(self, now_ms: int) -> bool:
        """Whether what is shown may no longer be so."""
        return self.read_at_ms is None or now_ms - self.read_at_ms > self.stale_after_ms
