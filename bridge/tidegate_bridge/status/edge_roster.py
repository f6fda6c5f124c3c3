"""Tracks each edge's last status report, which edges are monitored, and duplicate edge ids. No I/O."""

import math
import sys
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from itertools import filterfalse
from typing import Final, NamedTuple

from tidegate_wire.fleet_size import SITES_MAX, SITES_TRACKED_MAX
from tidegate_wire.uplink.messages import DUPLICATE_ID_MS
from tidegate_wire.uplink.status_report import StatusReport, Watch

EDGES_MAX: Final = SITES_MAX
"""The most edges to remember, which is also the limit for unwritten reports. The earliest to join is dropped first."""

UNNAMED_WATCHED_MAX: Final = 500
"""The most edges that report frequently because of a watch that names no edge, as older monitors write it.

They send 100 reports a second. All of 10,000 edges would send twice as many reports as batches.
"""

INSTANCES_MAX: Final = 8
"""The most processes to remember for one id. An SD card may have been cloned more than once."""

ADDRESS_LENGTH_MAX: Final = 300

_UNKNOWN_ADDRESS: Final = "an unknown address"
"""An edge learns its address in its first handshake, and may report before that has ended."""

RETURNS_OF_TWINS: Final = 3
"""Alternations that prove a duplicate id. A dead process's last report, written late by its bridge, causes only two."""


@dataclass(slots=True)
class EdgeState:
    """One edge. Times are this host's Unix time."""

    last: StatusReport
    """The last report. Like `figures`, it is kept without streams and devices."""
    figures: StatusReport
    """The last report that the edge wrote itself. A last will has no figures."""
    heard_s: float | None = None
    """When it was last known to be online."""
    has_moved: bool = False
    """Whether the edge has failed over to another bridge, which then has the current figures."""

    @property
    def can_be_called(self) -> bool:
        """Whether the edge reports on request when a monitor opens."""
        return self.last.online and self.last.watched is not None

    def last_online_s(self, now_s: float) -> float | None:
        """When the edge was last online.

        A quiet edge counts as online until its will arrives or its next report is overdue.
        """
        if self.heard_s is None or self.last.watched is not False or not self.last.online:
            return self.heard_s
        return min(now_s, self.heard_s + (self.last.interval_ms or 0) / 1000)


@dataclass(slots=True)
class _Instances:
    addresses: dict[str, str] = field(default_factory=dict)
    """The addresses by instance. The instance with the latest handshake comes last."""
    duplicate_until_s: float = 0.0


@dataclass(slots=True)
class _Reporters:
    addresses: dict[str, str] = field(default_factory=dict)
    """The addresses by process start time. The process that reported last comes last."""
    returns: int = 0
    """How many times in a row a process reported again after another one had."""
    changed_s: float = -math.inf
    told_s: float = -math.inf


class DuplicateIdCall(NamedTuple):
    """A request that an edge report now, to confirm or announce a duplicate id."""

    edge: str
    address: str
    twin_address: str
    """The other edge's address. It is empty while the duplicate is only suspected."""


class EdgeRoster:
    """The state of this bridge's edges, built from status reports, tombstones, watches and handshakes.

    Of another bridge's edge it knows only that the edge has reported, and whether it has had device accounts.
    """

    def __init__(self) -> None:
        self.had_accounts: dict[str, None] = {}
        """The edges that have reported device accounts at some time, to any bridge."""
        self._written: dict[str, None] = {}
        self._reporters: dict[str, _Reporters] = {}
        self._unasked: dict[str, _Reporters] = {}
        """The edges that were not asked for a report since their process or its address changed."""
        self._edges: dict[str, EdgeState] = {}
        self._removed: dict[str, None] = {}
        self._instances: dict[str, _Instances] = {}
        self._duplicate_found_s: dict[str, float] = {}
        self._watched_until_s: dict[str, float] = {}
        self._all_watched_until_s = 0.0
        self._unnamed_watched: set[str] = set()

    @property
    def edges(self) -> dict[str, EdgeState]:
        """The edges that were not removed and have not moved, by id, in the order in which they joined."""
        return {name: one for name, one in self._edges.items() if name not in self._removed and not one.has_moved}

    @property
    def removed(self) -> list[str]:
        """Edges whose last record is a tombstone, the latest last."""
        return list(self._removed)

    @property
    def online(self) -> int:
        """How many edges say that they are online."""
        return sum(edge.last.online for edge in self.edges.values())

    def note(self, report: StatusReport, now_s: float) -> None:
        """Record a status report, which may be the edge's last will."""
        report = replace(report, streams=(), devices=())
        state = self._edges.get(report.edge) or put_bounded(self._edges, report.edge, EdgeState(report, report))
        state.heard_s = now_s if report.online else state.last_online_s(now_s)
        state.last, state.has_moved = report, False
        self.note_accounts(report, had_accounts=False)  # a later report may replace this one before it is read back
        if report.time_ms > 0:  # a last will was written before the edge knew when it would die
            state.figures = report
        if report.online:
            self.set_removed(report.edge, is_removed=False)
        else:
            self._unnamed_watched.discard(report.edge)

    def state_of(self, edge: str) -> EdgeState | None:
        """Return the state of an edge that has reported to this bridge."""
        return self._edges.get(edge)

    def sole_report(self, edge: str) -> StatusReport | None:
        """Return the last report of an edge that is online here, unless another process with its id has reported."""
        state, known = self._edges.get(edge), self._reporters.get(edge)
        if state is None or known is None or not state.last.online or state.last.twin_address:
            return None
        return state.last if str(state.last.started_ms) == next(reversed(known.addresses)) else None

    def gives_brief_reports(self, edge: str) -> bool:
        """Return whether to pass a consumer's request for a report on to this edge."""
        state = self._edges.get(edge)
        return state is not None and state.can_be_called and not state.last.metered and edge not in self._removed

    def with_receipts(self) -> list[str]:
        """Return the edges that have reported that they check receipts."""
        return [name for name, state in self._edges.items() if state.figures.has_receipts]

    def is_own(self, edge: str) -> bool:
        """Return whether the edge has reported to this bridge, and is not known to be at another one now."""
        return (state := self._edges.get(edge)) is not None and not state.has_moved

    def without_report(self, edges: Iterable[str]) -> Iterator[str]:
        """Yield the edges that have reported to no bridge. It is quick enough for all sites of a gateway."""
        return filterfalse(self._edges.__contains__, filterfalse(self._written.__contains__, edges))

    def has_reported(self, edge: str) -> bool:
        """Return whether the edge has reported to any bridge."""
        return edge in self._written or edge in self._edges

    def note_accounts(self, report: StatusReport, *, had_accounts: bool) -> None:
        """Record what a report, or its header in `tidegate.edges`, says about the edge's device accounts."""
        if had_accounts or report.accounts == "present":
            put_bounded(self.had_accounts, sys.intern(report.edge), None, SITES_TRACKED_MAX)

    def note_elsewhere(self, edge: str) -> None:
        """Record that an edge has reported to another bridge."""
        put_bounded(self._written, sys.intern(edge), None, SITES_TRACKED_MAX)
        self._removed.pop(edge, None)
        self._reporters.pop(edge, None)

    def is_away(self, edge: str) -> bool:
        """Return whether the edge was offline in its last report."""
        state = self._edges.get(edge)
        return state is not None and not state.last.online

    def may_have_moved(self, edge: str) -> bool:
        """Return whether the edge has left this bridge, and is not yet known to be at another one."""
        return self.is_away(edge) and not self._edges[edge].has_moved

    def note_written(self, report: StatusReport, time_s: float) -> None:
        """Record a status report that any bridge has written to `tidegate.edges`."""
        put_bounded(self._written, sys.intern(report.edge), None, SITES_TRACKED_MAX)
        if not report.online or report.started_ms is None:
            return
        state = self._edges.get(report.edge)
        if state is not None and not state.last.online and report.session != state.last.session:
            state.has_moved |= time_s >= (state.heard_s or 0)  # an older report is from an earlier connection
        known = self._reporters.get(report.edge) or put_bounded(self._reporters, report.edge, _Reporters())
        process = str(report.started_ms)
        if process != next(reversed(known.addresses), process):
            is_back = process in known.addresses and time_s - known.changed_s < DUPLICATE_ID_MS / 1000
            known.returns = known.returns + 1 if is_back else 0
            known.changed_s = time_s
            put_bounded(self._unasked, report.edge, known)
        if known.addresses.pop(process, None) == _UNKNOWN_ADDRESS and report.address:
            known.told_s = -math.inf
            put_bounded(self._unasked, report.edge, known)
        address = report.address[:ADDRESS_LENGTH_MAX].encode(errors="replace").decode()  # it goes into a call
        put_bounded(known.addresses, process, address or _UNKNOWN_ADDRESS, INSTANCES_MAX)

    def duplicate_id_calls(self, now_s: float) -> Iterator[DuplicateIdCall]:
        """Yield the edges that are online here while another process has reported with the same id.

        Two edges with one id at different bridges do not disconnect each other, and may not report for hours. So each
        bridge asks its own edge for a report. If both edges are alive, their reports alternate.
        """
        for edge, known in list(self._unasked.items()):
            if now_s - known.changed_s > DUPLICATE_ID_MS / 1000:
                del self._unasked[edge]
                continue
            if (state := self._edges.get(edge)) is None or not state.can_be_called:
                continue
            own = str(state.last.started_ms)
            duplicate = next(address for process, address in reversed(known.addresses.items()) if process != own)
            if known.returns < RETURNS_OF_TWINS:
                if own != next(reversed(known.addresses)):
                    del self._unasked[edge]
                    yield DuplicateIdCall(edge, state.last.address, "")
            elif now_s - known.told_s > DUPLICATE_ID_MS / 3000:
                yield DuplicateIdCall(edge, state.last.address, duplicate)
                known.told_s = now_s
                del self._unasked[edge]

    def note_duplicate_id(self, edge: str, now_s: float) -> bool:
        """Record that handshakes or reports show a duplicate id. Return False if either has shown it recently."""
        found_s = self._duplicate_found_s.get(edge, -math.inf)
        put_bounded(self._duplicate_found_s, edge, now_s)
        return now_s - found_s > DUPLICATE_ID_MS / 1000

    def set_removed(self, edge: str, *, is_removed: bool) -> None:
        """Whether the edge's last record is a tombstone."""
        if is_removed:
            put_bounded(self._removed, edge, None)
            self.had_accounts.pop(edge, None)
            self._written.pop(edge, None)
            self._unnamed_watched.discard(edge)
        else:
            self._removed.pop(edge, None)

    def is_news(self, report: StatusReport, *, is_retained: bool) -> bool:
        """Return whether to write the report.

        A broker retains a report for ever, but the core keeps a tombstone for a day.
        """
        if report.edge in self._removed:
            return report.online and not is_retained
        if not is_retained:
            return True
        state = self._edges.get(report.edge)
        return report.online if state is None else state.last != replace(report, streams=(), devices=())

    def is_late_will(self, report: StatusReport) -> bool:
        """Return whether this last will belongs to an earlier connection than the edge's current one."""
        state = self._edges.get(report.edge)
        if report.online or state is None:
            return False
        return state.can_be_called and state.last.session != report.session

    def watch(self, watch: Watch, since_s: float) -> None:
        """Record that a monitor is watching."""
        until_s = since_s + watch.for_ms / 1000
        if not watch.edges:
            self._all_watched_until_s = max(self._all_watched_until_s, until_s)
        for edge in watch.edges:
            put_bounded(self._watched_until_s, edge, max(self._watched_until_s.get(edge, 0.0), until_s))

    def watched_for_ms(self, edge: str, now_s: float) -> int:
        """Return how much longer a monitor is watching the edge.

        A watch of all edges counts only for the first edges that this is called for, until they go offline.
        """
        until_s = self._watched_until_s.get(edge, 0.0)
        if now_s < self._all_watched_until_s:
            if len(self._unnamed_watched) < UNNAMED_WATCHED_MAX:
                self._unnamed_watched.add(edge)
            if edge in self._unnamed_watched:
                until_s = max(until_s, self._all_watched_until_s)
        return max(0, round(1000 * (until_s - now_s)))

    def hello(self, edge: str, instance: str, address: str, now_s: float) -> str:
        """Record a handshake, and return the address of another process with the same id, if there is one.

        A restart replaces an instance permanently. So if an earlier instance returns, two edges share the id.
        """
        known = self._instances.get(edge) or put_bounded(self._instances, edge, _Instances())
        if instance in known.addresses and instance != next(reversed(known.addresses)):
            known.duplicate_until_s = now_s + DUPLICATE_ID_MS / 1000
        known.addresses.pop(instance, None)
        duplicate = next(reversed(known.addresses.values()), "")
        put_bounded(known.addresses, instance, address, INSTANCES_MAX)
        return duplicate if now_s < known.duplicate_until_s else ""


def put_bounded[V](table: dict[str, V], key: str, value: V, keys_max: int = EDGES_MAX) -> V:
    """Store and return a value. If the table then has too many keys, drop its earliest one."""
    table[key] = value
    if len(table) > keys_max:
        del table[next(iter(table))]
    return value
