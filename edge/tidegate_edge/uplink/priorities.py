"""Decides which stream may use the uplink next. No I/O.

A higher priority goes first. So that no stream starves, those that wait meanwhile share a tenth of the link.
A stream that has earned a batch is promoted above all others for that one batch.
"""

from collections.abc import Mapping
from typing import Final

from tidegate_edge.stream_policy import PRIORITY_MAX
from tidegate_edge.uplink.in_flight import StreamWindow
from tidegate_edge.uplink.link import PASSED_OVER_SHARE, FlowLimit

_PROMOTED: Final = PRIORITY_MAX + 1


class Priorities:
    """The ranks of one uplink's streams, and the bytes that each priority has in flight."""

    def __init__(self, streams: Mapping[str, StreamWindow], flow: FlowLimit) -> None:
        self._streams = streams
        self._flow = flow
        self._credit_bytes = dict.fromkeys(streams, 0.0)
        self._in_flight_bytes = dict.fromkeys({stream.priority for stream in streams.values()}, 0)
        self.highest = max(self._in_flight_bytes, default=0)

    def rank(self, stream: StreamWindow) -> int:
        """The stream's priority, unless it is promoted."""
        return _PROMOTED if self._credit_bytes[stream.name] >= self._flow.batch_bytes else stream.priority

    def bytes_ahead(self, rank: int) -> int:
        """The bytes in flight that a batch of this rank has to leave room for."""
        return sum([size_bytes for priority, size_bytes in self._in_flight_bytes.items() if priority >= rank])

    def sent(self, stream: StreamWindow, size_bytes: int) -> None:
        """A batch goes out."""
        self._in_flight_bytes[stream.priority] += size_bytes
        if len(self._in_flight_bytes) == 1:
            return
        credit = self._credit_bytes
        # A promoted stream may run into debt with one large event. It then waits longer for its next turn.
        least_bytes = -size_bytes if self.rank(stream) == _PROMOTED else min(0.0, credit[stream.name])
        credit[stream.name] = max(least_bytes, credit[stream.name] - size_bytes)
        passed_over = [one for one in self._streams.values() if one.priority < stream.priority and one.is_waiting]
        for one in passed_over:
            earned_bytes = size_bytes * PASSED_OVER_SHARE / (1 - PASSED_OVER_SHARE) / len(passed_over)
            if self.rank(one) != _PROMOTED:
                credit[one.name] += earned_bytes

    def landed(self, stream: StreamWindow, size_bytes: int) -> None:
        """A batch is no longer in flight."""
        self._in_flight_bytes[stream.priority] -= size_bytes
