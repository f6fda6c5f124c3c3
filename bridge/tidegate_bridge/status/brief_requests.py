"""Merges and paces the requests for brief status reports, so that many consumers cost no more than one. No I/O."""

from collections.abc import Iterable
from itertools import islice
from typing import Final

from tidegate_wire.uplink.status_report import BRIEF_INTERVAL_S_MIN

CALLS_AT_ONCE: Final = 300
"""The calls in one round of about a second. Their answers leave `ReportPacing` room for other reports."""


class BriefRequests:
    """The edges that wait to be called, in the order in which they were asked for."""

    def __init__(self) -> None:
        self._waiting: dict[str, None] = {}
        self._called_s: dict[str, float] = {}

    def due(self, asked: Iterable[str], now_s: float) -> list[str]:
        """Add the edges that consumers have asked for since the last round, and return those to call now."""
        self._called_s = {edge: at_s for edge, at_s in self._called_s.items() if now_s - at_s < BRIEF_INTERVAL_S_MIN}
        self._waiting.update((edge, None) for edge in asked if edge not in self._called_s)
        due = list(islice(self._waiting, CALLS_AT_ONCE))
        for edge in due:
            del self._waiting[edge]
            self._called_s[edge] = now_s
        return due
