"""Decides which streams have room in the event log. No I/O.

The log is full at its limits, or at its present size if the disk is short of space. The lowest priority then gets no
more room. Each higher priority may exceed the limit by one more share, and may always hold one share itself, however
far the lower ones have exceeded the limit.

If all streams have one priority and refuse, a full log makes the whole group wait (`is_uniform`). Otherwise a waiting
group would hold up the other streams, so the log takes every group, and its caller holds back the refused streams.
"""

from collections.abc import Iterable
from itertools import groupby
from operator import itemgetter
from typing import Final, Literal

from tidegate_edge.event_log.state import LogLimits, LogState, LogStats, StreamState
from tidegate_edge.stream_policy import PRIORITY_MAX
from tidegate_wire.uplink.event import LOSS_STREAM

Blocked = Literal["", "backlog_full", "disk_full", "disk_failed"]

HINTS: Final = {
    "backlog_full": "devices get no acknowledgements until the uplink frees space; see backlog_bytes_max and when_full",
    "disk_full": "devices get no acknowledgement until there is space again; see disk_free_bytes_min",
}

SHARE_PART: Final = 16
"""A share is this part of a limit."""

DISK_SHARE_BYTES: Final = 4 * 1024 * 1024
"""The largest share while the disk is short of space. It comes out of `disk_free_bytes_min`, or out of the reserve."""

_DISK_SLACK_BYTES: Final = 1024 * 1024
"""On a disk that is short of space, a stream that refuses needs this much free room within the log's file."""


class Room:
    """The limits that apply to one log's streams now."""

    def __init__(self, limits: LogLimits, streams: Iterable[str]) -> None:
        self._limits = limits
        self._priorities = {name: limits.policy(name).priority for name in streams if name != LOSS_STREAM}
        self._ranks = {priority: rank for rank, priority in enumerate(sorted(set(self._priorities.values())))}
        self._refusing = [name for name in self._priorities if not limits.drops(name)]
        self.is_uniform = len(self._ranks) <= 1 and len(self._refusing) == len(self._priorities)
        self.disk_bytes_max: int | None = None
        """While the disk is short of space, the size within which the log has to stay."""

    def bytes_max(self) -> int:
        """Return the size at which the oldest events of the lowest priority are dropped."""
        limit_bytes = self._limits.backlog_bytes_max
        if self.disk_bytes_max is None:
            return limit_bytes
        return min(limit_bytes, max(self.disk_bytes_max, DISK_SHARE_BYTES))

    def share_bytes(self) -> int:
        """Return the bytes that each higher priority has for itself."""
        share_bytes = self._limits.backlog_bytes_max // SHARE_PART
        return share_bytes if self.disk_bytes_max is None else min(share_bytes, DISK_SHARE_BYTES)

    def share_events(self) -> int:
        """Return the events that each higher priority has for itself, if their number is limited."""
        return -(-(self._limits.backlog_events_max or 0) // SHARE_PART)

    def rank(self, stream: str) -> int:
        """Return how many priorities are lower than the stream's."""
        return self._ranks[self._priorities[stream]] if stream in self._priorities else 0

    def peers(self, stats: LogStats, stream: str) -> list[StreamState]:
        """Return the streams that have the same priority as this one, including itself."""
        return [stats.streams[name] for name, one in self._priorities.items() if one == self._priorities[stream]]

    def droppable(self, stats: LogStats, arriving: Iterable[str]) -> list[list[str]]:
        """Return the streams that may lose events for the arriving ones, grouped by priority, the lowest first."""
        limits = self._limits
        priority_max = max((limits.policy(name).priority for name in arriving), default=PRIORITY_MAX)
        unsent = [name for name, stream in stats.streams.items() if stream.unbatched and name != LOSS_STREAM]
        ranked = sorted((limits.policy(name).priority, name) for name in unsent if limits.drops(name))
        classes = groupby(ranked, itemgetter(0))
        return [[name for _, name in pairs] for priority, pairs in classes if priority <= priority_max]

    def needs_size(self, stream: str) -> bool:
        """Whether the stream's bytes have to be counted."""
        if self._limits.policy(stream).backlog_bytes_max is not None or self.rank(stream):
            return True
        return stream in self._priorities and bool(self._refusing) and self._limits.drops(stream)

    def note_disk(self, state: LogState, *, has_space: bool) -> bool:
        """Note whether the disk has the required free space. Return whether that changed the limits.

        The log keeps the size that its file had when the space ran out. It does not drop events to give space back,
        because another program may take that too.
        """
        before, size_bytes = self.disk_bytes_max, state.log_bytes + state.free_bytes
        self.disk_bytes_max = None if has_space else min(size_bytes, size_bytes if before is None else before)
        return self.disk_bytes_max != before

    def refused(self, stats: LogStats) -> dict[str, Blocked]:
        """Return the streams that refuse events because the log is full, each with the cause."""
        limits = self._limits
        is_at_count = limits.backlog_events_max is not None and stats.new_events >= limits.backlog_events_max
        is_full = is_at_count or self.disk_bytes_max is not None or stats.used_bytes >= limits.backlog_bytes_max
        if self.is_uniform or not is_full:
            return {}
        return {name: cause for name in self._refusing if (cause := self._cause(stats, name))}

    def _cause(self, stats: LogStats, stream: str) -> Blocked:
        limits, rank, peers = self._limits, self.rank(stream), self.peers(stats, stream)
        # What a commit of this stream would drop does not count.
        droppable = [stats.streams[name] for name in self._priorities if limits.drops(name) and self.rank(name) <= rank]
        spare = [(one, bool(self.rank(one.name))) for one in droppable if one.unbatched]
        if limits.backlog_events_max is not None:
            share = self.share_events()
            events = stats.new_events - sum(max(0, one.unbatched - has_share * share) for one, has_share in spare)
            has_own = rank and sum(one.new_events for one in peers) < share
            if events >= limits.backlog_events_max + rank * share and not has_own:
                return "backlog_full"
        share = self.share_bytes()
        if stats.kept_events:  # they give way first
            return ""
        if rank and sum(one.size_bytes for one in peers if one.events) < share:
            return ""
        used_bytes = stats.used_bytes - rank * share
        used_bytes -= sum(max(0, one.size_bytes - has_share * share) for one, has_share in spare)
        if self.disk_bytes_max is not None and used_bytes + _DISK_SLACK_BYTES >= self.disk_bytes_max:
            return "disk_full"
        # Without events the log is never full, or refused batches could block it for good.
        return "backlog_full" if used_bytes >= limits.backlog_bytes_max and stats.events else ""
