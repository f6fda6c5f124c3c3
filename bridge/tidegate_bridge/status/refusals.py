"""Remembers which edges the bridge refuses at present, and why. It does no I/O, and its times are monotonic."""

from collections.abc import Mapping
from typing import Final, NamedTuple

from tidegate_wire.fleet_size import SITES_MAX
from tidegate_wire.uplink.latest import LATEST_PREFIX

EDGES_MAX: Final = SITES_MAX
STREAMS_MAX: Final = 4
REASON_LENGTH_MAX: Final = 400
KEPT_S: Final = 900.0
"""A refusal that is not repeated is forgotten after this long. An edge retries far more often."""
TEMPORARY_S: Final = 30.0
"""How long an error that may pass by itself, such as a change of leaders, must last before it counts."""

CONNECTION: Final = ""
"""Takes the place of a stream's name when the edge's connection is refused."""


class _Refusal(NamedTuple):
    reason: str
    counts_from_s: float
    last_s: float
    is_of_handshake: bool = False


class Refusals:
    """Holds the last refusal for each edge and stream, until the bridge accepts that stream from that edge."""

    def __init__(self) -> None:
        self._refusals: dict[str, dict[str, _Refusal]] = {}

    def refused(self, edge: str, stream: str, reason: str, now_s: float, *, is_temporary: bool = False) -> None:
        """Record a refusal."""
        streams = self._refusals.setdefault(edge, {})
        before, counts_from_s = streams.pop(stream, None), now_s + (TEMPORARY_S if is_temporary else 0)
        if before is not None and now_s - before.last_s < KEPT_S:
            counts_from_s = min(counts_from_s, before.counts_from_s)
        streams[stream] = _Refusal(reason[:REASON_LENGTH_MAX], counts_from_s, now_s)
        if len(streams) > STREAMS_MAX:
            del streams[next(iter(streams))]
        if len(self._refusals) > EDGES_MAX:
            del self._refusals[next(iter(self._refusals))]

    def accepted(self, edge: str, stream: str) -> None:
        """Record that the core has stored a batch."""
        if streams := self._refusals.get(edge):
            streams.pop(stream, None)

    def welcomed(self, edge: str, refused_streams: Mapping[str, str], now_s: float) -> None:
        """Record a handshake. It ends the refusals of the connection and of earlier handshakes."""
        streams = self._refusals.pop(edge, {})
        if of_batches := {name: one for name, one in streams.items() if name and not one.is_of_handshake}:
            self._refusals[edge] = of_batches
        for stream, reason in refused_streams.items():
            if not stream.startswith(LATEST_PREFIX):
                self.refused(edge, stream, reason, now_s)
                self._refusals[edge][stream] = self._refusals[edge][stream]._replace(is_of_handshake=True)

    def current(self, now_s: float) -> dict[str, str]:
        """Return one reason for each edge that is being refused."""
        return {
            edge: one.reason if stream == CONNECTION else f"stream {stream}: {one.reason}"
            for edge, streams in self._refusals.items()
            for stream, one in streams.items()
            if one.counts_from_s <= one.last_s and now_s - one.last_s < KEPT_S
        }
