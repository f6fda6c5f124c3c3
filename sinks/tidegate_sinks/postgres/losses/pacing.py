"""Decides which edges' complete times are worth a write to the database now. It does no I/O.

A monitor, or a consumer with `completeness`, makes idle edges report a later time at least once a minute. Storing each
of those times would rewrite two rows or more, though no further event and no further hour would become complete.
"""

from collections.abc import Mapping
from datetime import datetime
from typing import Final, NamedTuple

_HOUR_S: Final = 3600
PAUSE_PER_EDGE_S: Final = 2.0
PAUSE_S_MAX: Final = 3600.0


class StoredTime(NamedTuple):
    """What the database has of one edge."""

    complete_s: float
    """The complete time, in seconds since the Unix epoch."""
    has_later_events: bool


class Pacing:
    """A time that completes an event or an hour is due at once. The other times are due together, after a pause.

    The pause grows with their number, so a small fleet's times stay fresh, and a large fleet writes little.
    """

    def __init__(self) -> None:
        self._paused_until_s = 0.0

    def due(self, times: Mapping[str, datetime], stored: Mapping[str, StoredTime], now_s: float) -> dict[str, datetime]:
        """Return the times to store now. `now_s` is from a monotonic clock."""
        urgent, idle = {}, {}
        for edge, time in times.items():
            old, time_s = stored.get(edge), time.timestamp()
            if old and time_s <= old.complete_s:
                continue
            if old is None or old.has_later_events or time_s // _HOUR_S > old.complete_s // _HOUR_S:
                urgent[edge] = time
            else:
                idle[edge] = time
        if now_s < self._paused_until_s:
            return urgent
        self._paused_until_s = now_s + min(PAUSE_PER_EDGE_S * len(idle), PAUSE_S_MAX)
        return urgent | idle
