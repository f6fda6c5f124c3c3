"""What a bridge says of itself in `tidegate.bridges`: how much passed through, and how long the core took."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from importlib.metadata import version
from typing import Final

from tidegate_wire.observability.metric import Distribution
from tidegate_wire.uplink.json_fields import to_json

INTERVAL_S: Final = 5.0
"""Often enough for a rate that a person watches; some 300 bytes each time."""

SOFTWARE: Final = f"tidegate-bridge {version('tidegate')}"


@dataclass(frozen=True, slots=True, kw_only=True)
class BridgeReport:
    """One bridge; the counts begin with its start."""

    bridge: str
    online: bool
    time_ms: int
    """When the bridge wrote this (Unix time)."""
    started_ms: int
    software: str
    interval_ms: int
    edges_online: int
    batches: int
    """That the core has."""
    events: int
    size_bytes: int
    """Of those batches, as the edges sent them."""
    refused_batches: int
    """Answered with an error; those that the edge is to send again are counted too."""
    batches_in_flight: int
    produce_p50_ms: float | None
    """Of the Produce requests since the last report, to the width of a histogram's bucket; None: there were none."""
    produce_p99_ms: float | None

    def encode(self) -> bytes:
        """The JSON value of the record."""
        return to_json(asdict(self))


def quantile_ms(before: Distribution, now: Distribution, share: float) -> float | None:
    """The value below which `share` of those observed since `before` lie, taken as spread evenly within a bucket."""
    counts = [new - old for old, new in zip(before.counts, now.counts, strict=True)]
    wanted = share * sum(counts)
    if not wanted:
        return None
    below, low = 0, 0.0
    for bound, count in zip(now.bounds, counts, strict=False):
        if count and below + count >= wanted:
            return round(1000 * (low + (bound - low) * (wanted - below) / count), 3)
        below, low = below + count, bound
    return 1000 * now.bounds[-1]
