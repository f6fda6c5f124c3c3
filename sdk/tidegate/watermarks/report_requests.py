"""Decides which edges a reader asks for a status report, and when. It does no I/O.

An idle edge reports only every few hours by itself. A metered edge is never asked.
"""

from dataclasses import dataclass
from heapq import nsmallest
from typing import Final

from tidegate.watermarks.complete_times import Times
from tidegate_runtime.backoff import Backoff
from tidegate_wire.uplink.status_report import StatusReport, Watch

FRESH_S: Final = 40.0
"""The age at which a report is renewed. That leaves time for one lost request within a minute."""
ACTIVE_S: Final = 10.0
"""The same, if the edge has delivered events since its report before."""
DRAINING_S: Final = 5.0
"""The same, if those events are from a backlog."""
EAGER_PER_S_MAX: Final = 20
"""In a larger fleet, those two intervals grow, so that they never cause more reports than this."""
RETRY_S: Final = Backoff(first=10.0, longest=FRESH_S)
REQUESTS_PER_S_MAX: Final = 400
"""Spreads a large fleet's reports over time. It keeps 16,000 edges fresh."""

_FULL_ANSWERS_MAX: Final = 2
_BACKLOG_AGE_MS: Final = 5_000
_EDGES_AT_ONCE: Final = 1000
_PERIOD_DELAY_S: Final = 15.0
"""How long after the end of a period edges are asked. By then they have normally delivered its last events."""
_ASK_AGAIN_S: Final = 300.0
_WATCH_MS: Final = 3000
"""Long enough for each bridge to see a request, and shorter than the interval between a watched edge's reports."""


class PeriodRequests:
    """Asks after each full period, counted from midnight UTC. With None, it never asks. Times are Unix times."""

    def __init__(self, period_s: float | None) -> None:
        self._period_s = period_s
        self._askable: set[str] = set()
        self._asked = (0.0, 0.0)  # the end of the period, and when edges were last asked about it

    def note(self, edge: str, report: StatusReport | None, _at_s: float) -> None:
        """Take an edge's newest report, or None if the edge was removed."""
        (self._askable.add if report and report.online and not report.metered else self._askable.discard)(edge)

    def due(self, times: Times, now_s: float) -> list[Watch]:
        """Return the requests to write now. `times` are the edges' complete times in the core."""
        if self._period_s is None:
            return []
        period_end_s = (now_s - _PERIOD_DELAY_S) // self._period_s * self._period_s
        if period_end_s == self._asked[0] and 0 <= now_s - self._asked[1] < _ASK_AGAIN_S:
            return []
        self._asked = period_end_s, now_s
        late = sorted(edge for edge in self._askable if (times[edge] or 0) < 1000 * period_end_s)
        firsts = range(0, len(late), _EDGES_AT_ONCE)
        return [
            Watch(edges=tuple(late[first : first + _EDGES_AT_ONCE]), for_ms=_WATCH_MS, once=True) for first in firsts
        ]


@dataclass(slots=True)
class _Asked:
    due_s: float
    freed: int
    full_answers: int
    """How many requests in a row got no brief report. An older edge or bridge always answers with a full one."""
    retry_s: float = RETRY_S.first


class FreshRequests:
    """Asks an edge when its last report is `FRESH_S` old. All readers see that report, so they share the next one."""

    def __init__(self) -> None:
        self._edges: dict[str, _Asked] = {}
        self._checked_s = 0.0

    def note(self, edge: str, report: StatusReport | None, at_s: float) -> None:
        """Take an edge's newest report, or None if the edge was removed."""
        before = self._edges.pop(edge, None)
        if report is None or not report.online or report.metered or report.watched is None:
            return
        freed, interval_s = sum(one.freed for one in report.streams), FRESH_S
        full_answers = 0 if before is None or report.brief else before.full_answers + (before.retry_s > RETRY_S.first)
        if freed != (before.freed if before else None) and full_answers < _FULL_ANSWERS_MAX:
            age_ms = report.time_ms - (report.oldest_event_time_ms or report.time_ms)
            eager_s = DRAINING_S if age_ms > (report.linger_ms or 0) + _BACKLOG_AGE_MS else ACTIVE_S
            interval_s = min(FRESH_S, max(eager_s, len(self._edges) / EAGER_PER_S_MAX))
        self._edges[edge] = _Asked(at_s + interval_s, freed, full_answers)

    def due(self, _times: Times, now_s: float) -> list[Watch]:
        """Return the requests to write now."""
        elapsed_s, self._checked_s = now_s - self._checked_s, now_s
        if elapsed_s < 0:  # the clock was set back
            for one in self._edges.values():
                one.due_s += elapsed_s
        count = min(_EDGES_AT_ONCE, round(elapsed_s * REQUESTS_PER_S_MAX))
        late = nsmallest(count, ((one.due_s, edge) for edge, one in self._edges.items() if one.due_s <= now_s))
        for _, edge in late:
            one = self._edges[edge]
            one.due_s, one.retry_s = now_s + one.retry_s, RETRY_S.after(one.retry_s)
        return [Watch(edges=tuple(edge for _, edge in late), for_ms=_WATCH_MS, brief=True)] if late else []
