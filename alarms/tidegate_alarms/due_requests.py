"""Decides which sites the service asks for a status report, and when. It does no I/O.

A site is asked only while an alarm waits for its progress. Each online site has one time at which it is next checked,
so a tick costs nothing for the other sites.
"""

import heapq
from collections.abc import Iterable, Mapping, Sequence
from math import inf
from typing import Final, NamedTuple

from tidegate.watermarks.complete_times import COMMIT_MARGIN_MS
from tidegate_alarms.engine import Engine
from tidegate_wire.uplink.status_report import StatusReport, Watch

PAUSE_MS_MIN: Final = 5_000
"""A bridge would merge requests that follow each other sooner."""
PAUSE_MS_MAX: Final = 40_000
RARE_PAUSE_MS: Final = 300_000
"""The pause for a metered site, and for one whose progress has stood still through `PATIENCE_MS` of requests."""
PATIENCE_MS: Final = 600_000
ASKED_AT_ONCE: Final = 400
"""The most requests in one tick. A metered site's report is no brief one, and counts as `_METERED_WEIGHT` of them."""

_METERED_WEIGHT: Final = 3
_PAUSE_MS_PER_SITE: Final = 50
"""When many sites are awaited, their answers queue at the bridge, so each is given more time."""
_DELAY_MS: Final = 1_000
_METERED_DELAY_MS: Final = 5_000
"""The time for the site's last events to arrive. A request that comes too early costs a metered site a long pause."""
_LINGER_MS_MAX: Final = 30_000
"""The longest wait for the next batch of a site that is not metered."""
_WATCH_MS: Final = 3_000


class Link(NamedTuple):
    """What an online site's last report says about asking it."""

    is_metered: bool
    linger_ms: int
    can_be_asked: bool
    """An edge with a fixed report interval takes no requests."""
    delay_ms: int
    """How long after a due time a report can be expected to prove that time."""

    @classmethod
    def of(cls, report: StatusReport) -> Link:
        """Read a report."""
        linger_ms = report.linger_ms or 0
        delay_ms = linger_ms + _METERED_DELAY_MS if report.metered else min(linger_ms, _LINGER_MS_MAX) + _DELAY_MS
        margin_ms = COMMIT_MARGIN_MS if report.complete_ms is None else 0
        return cls(report.metered, linger_ms, report.watched is not None, delay_ms + margin_ms)


class _Asked(NamedTuple):
    first_ms: int
    last_ms: int
    complete_ms: int
    """The site's progress, which has been the same at all requests from the first to the last."""


class DueRequests:
    """The caller keeps `online` and `complete_ms` current, and calls `reconsider` when they or the timers change."""

    def __init__(self, engine: Engine, online: Mapping[str, Link], complete_ms: Mapping[str, int]) -> None:
        self._engine, self._online, self._complete_ms = engine, online, complete_ms
        self._wanted_ms: Mapping[str, int] = {}
        self._asked: dict[str, _Asked] = {}
        self._awaited: set[str] = set()
        self._check_ms: dict[str, float] = {}
        self._checks: list[tuple[float, str]] = []
        """A heap. Only the entries that match `_check_ms` count."""
        self._now_ms = 0

    def reconsider(self, sites: Iterable[str]) -> None:
        """Check these sites at the next tick."""
        for site in sites:
            self._check_at(site, self._now_ms)

    def want(self, times_ms: Mapping[str, int]) -> None:
        """Take the progress that is needed from some sites although no timer waits for it."""
        self._wanted_ms = times_ms
        self.reconsider(times_ms)

    def forget(self, site: str) -> None:
        """Forget a site that was removed."""
        self._asked.pop(site, None)

    def due(self, now_ms: int, lag_ms: int) -> list[str]:
        """Return the sites to ask now. The events of the last `lag_ms` are unread, so no sensor is silent in it."""
        is_set_back, self._now_ms = now_ms < self._now_ms, now_ms
        if is_set_back:
            self._asked.clear()
            self.reconsider(self._online)
        sites, room = [], ASKED_AT_ONCE
        while room > 0 and self._checks and self._checks[0][0] <= now_ms:
            check_ms, site = heapq.heappop(self._checks)
            if self._check_ms.get(site) != check_ms:
                continue
            del self._check_ms[site]
            if (next_ms := self._next_ms(site, now_ms, lag_ms)) <= now_ms:
                sites.append(site)
                room -= _METERED_WEIGHT if self._online[site].is_metered else 1
                next_ms = now_ms + PAUSE_MS_MIN
            self._check_at(site, next_ms)
        return sites

    def watches(self, sites: Sequence[str]) -> list[Watch]:
        """Return the cheapest requests for these online sites. A metered edge ignores a request for a brief report."""
        watches = []
        for is_metered in (False, True):
            own = tuple(site for site in sites if self._online[site].is_metered == is_metered)
            watches += [
                Watch(edges=own[first : first + ASKED_AT_ONCE], for_ms=_WATCH_MS, brief=not is_metered, once=is_metered)
                for first in range(0, len(own), ASKED_AT_ONCE)
            ]
        return watches

    def asked(self, sites: Iterable[str], now_ms: int) -> None:
        """Record that the core has taken a request."""
        for site in sites:
            before, complete_ms = self._asked.get(site), self._complete_ms.get(site, 0)
            first_ms = before.first_ms if before and before.complete_ms == complete_ms else now_ms
            self._asked[site] = _Asked(first_ms, now_ms, complete_ms)

    def _next_ms(self, site: str, now_ms: int, lag_ms: int) -> float:
        """Return the earliest time at which the site may have to be asked."""
        self._awaited.discard(site)
        if (link := self._online.get(site)) is None or not link.can_be_asked:
            return inf
        provable_ms, complete_ms = now_ms - lag_ms - link.delay_ms, self._complete_ms.get(site, 0)
        due_ms = self._engine.due_ms(site, provable_ms)
        if (wanted_ms := self._wanted_ms.get(site, 0)) > complete_ms:
            due_ms = min(due_ms, wanted_ms)
        if due_ms > provable_ms:
            return max(due_ms + link.delay_ms, now_ms + 1 + min(lag_ms // 4, PAUSE_MS_MIN))
        self._awaited.add(site)
        if (asked := self._asked.get(site)) is None:
            return now_ms
        waited_ms = asked.last_ms - max(asked.first_ms, due_ms) if asked.complete_ms == complete_ms else 0
        if link.is_metered or waited_ms > PATIENCE_MS + link.linger_ms:
            return asked.last_ms + RARE_PAUSE_MS
        return asked.last_ms + min(max(PAUSE_MS_MIN, waited_ms, _PAUSE_MS_PER_SITE * len(self._awaited)), PAUSE_MS_MAX)

    def _check_at(self, site: str, time_ms: float) -> None:
        if time_ms < self._check_ms.get(site, inf):
            self._check_ms[site] = time_ms
            heapq.heappush(self._checks, (time_ms, site))
            if len(self._checks) > 4 * len(self._check_ms):  # most have been replaced by earlier ones
                self._checks = sorted((at_ms, name) for name, at_ms in self._check_ms.items())
