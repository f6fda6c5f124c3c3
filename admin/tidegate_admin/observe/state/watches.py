"""Decides which edges to ask for frequent status reports, and when. It does no I/O.

Each watched edge sends a report every 5 s, which a bridge can't serve for thousands of edges. So the monitor asks only
the edges on its screen. A request lapses after `WATCH_MS` unless it is renewed.
"""

from collections.abc import Collection
from itertools import islice
from typing import Final

from tidegate_wire.uplink.status_report import WATCH_MS, WATCH_RENEWAL_MS

WATCHED_MAX: Final = 200
"""More rows than a terminal shows."""


class WatchSchedule:
    """Remembers which edges were asked. Its times are in monotonic seconds."""

    def __init__(self) -> None:
        self._asked_s: dict[str, float] = {}
        self._seen_before: set[str] = set()

    def due(self, on_screen: Collection[str], now_s: float) -> tuple[str, ...]:
        """Return the edges to ask now. Call it about once a second.

        An edge has to be on the screen at two calls in a row, so that scrolling through the fleet wakes nobody.
        """
        seen = set(islice(on_screen, WATCHED_MAX))
        steady, self._seen_before = seen & self._seen_before, seen
        self._asked_s = {edge: at_s for edge, at_s in self._asked_s.items() if now_s - at_s < WATCH_MS / 1000}
        fresh = {edge for edge, at_s in self._asked_s.items() if now_s - at_s < WATCH_RENEWAL_MS / 1000}
        return tuple(sorted(steady - fresh))

    def asked(self, edges: Collection[str], now_s: float) -> None:
        """Record that the request for these edges was written."""
        self._asked_s |= dict.fromkeys(edges, now_s)

    @property
    def watched(self) -> Collection[str]:
        """The edges whose request has not lapsed."""
        return self._asked_s.keys()
