"""Spreads a request for one report from many edges over time. No I/O.

A PostgreSQL sink asks all sites after each full hour. If 10,000 sites answered at once, batches would wait for seconds,
and a report that an alarm needs would wait for a minute.
"""

from collections.abc import Sequence
from itertools import islice
from typing import Final

from tidegate_bridge.status.edge_roster import EdgeRoster, put_bounded

STEPS_PER_ROUND: Final = 5
CALLS_PER_STEP: Final = 20
"""A round takes about a second. The answers leave `ReportPacing` room for other reports."""


class BulkRequests:
    """The edges that wait to be called, in the order in which they were asked for."""

    def __init__(self, roster: EdgeRoster) -> None:
        self._roster = roster
        self._waiting: dict[str, None] = {}

    def take(self, edges: Sequence[str]) -> list[str]:
        """Return the edges to call at once, if the request names only a few, as an alarm's does. Else queue them."""
        own = [edge for edge in edges if (state := self._roster.state_of(edge)) and state.can_be_called]
        if len(edges) <= STEPS_PER_ROUND * CALLS_PER_STEP:
            return own
        for edge in own:
            put_bounded(self._waiting, edge, None)
        return []

    def due(self) -> list[str]:
        """Return the edges to call in this step."""
        due = list(islice(self._waiting, CALLS_PER_STEP))
        for edge in due:
            del self._waiting[edge]
        return due
