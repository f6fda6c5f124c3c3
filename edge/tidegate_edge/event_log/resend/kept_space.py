"""Decides how much space the kept events may take, and which stream's go first when they exceed it. No I/O.

For example, a disk of 64 GiB has 10 GiB free, and the kept events use 1 GiB. They leave a tenth of the disk free, in
addition to the 128 MiB of `disk_free_bytes_min`. About 4.5 GiB of those 11 GiB remain, and their share is half of that.
"""

from typing import Final

from tidegate_edge.event_log.state import LogLimits, LogState, StreamState
from tidegate_wire.uplink.event import LOSS_STREAM

_MIB: Final = 1024 * 1024

_DISK_LEFT_BYTES: Final = 4 * 1024 * _MIB
"""Kept events leave this much free in addition to `disk_free_bytes_min`, but from a tenth to a quarter of the disk.

Alerts begin below a tenth. Of the remaining space they take half, so that a backup of the log fits beside it.
"""

_MARGIN_PART: Final = 16
MARGIN_BYTES_MAX: Final = 32 * _MIB
"""Kept events leave this part of `backlog_bytes_max` to the next commit, up to this size."""

_NOT_MARKED_MS: Final = 2**62


def log_bytes_max(limits: LogLimits) -> int:
    """Return the size of the log at which kept events give way to the backlog."""
    return limits.backlog_bytes_max - min(limits.backlog_bytes_max // _MARGIN_PART, MARGIN_BYTES_MAX)


def disk_share_bytes(state: LogState, limits: LogLimits, free_bytes: int, disk_bytes: int) -> int:
    """Return how much the kept events may use of a file system with this free space and size."""
    left_bytes = limits.disk_free_bytes_min + min(max(disk_bytes // 10, _DISK_LEFT_BYTES), disk_bytes // 4)
    return max(0, (free_bytes + state.free_bytes + state.kept_bytes - left_bytes) // 2)


def excess_bytes(state: LogState, limits: LogLimits, share_bytes: int) -> int:
    """Return how many bytes of kept events are beyond the log's limit, or their share of the disk."""
    if not state.kept_events:
        return 0
    return max(0, state.log_bytes - log_bytes_max(limits), max(1, state.kept_bytes) - share_bytes)


def giving_way(state: LogState, limits: LogLimits) -> list[str]:
    """Return the streams in the order in which their kept events go: the lowest priority first, and then the oldest.

    Loss records are small, and go last.
    """

    def order(stream: StreamState) -> tuple[bool, int, int, int]:
        oldest_ms = min(
            (ms for ms, end in stream.delivery_marks if end > stream.first_delivered), default=_NOT_MARKED_MS
        )
        return stream.name == LOSS_STREAM, limits.policy(stream.name).priority, oldest_ms, -stream.kept_events

    keeping = [stream for stream in state.streams.values() if stream.kept_events]
    return [stream.name for stream in sorted(keeping, key=order)]
