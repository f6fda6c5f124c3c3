"""Tracks each edge's last status report, which edges are monitored, and duplicate edge ids. No I/O."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple, TypeVar

from tidegate_wire.uplink.messages import TWIN_MS
from tidegate_wire.uplink.status_report import StatusReport, Watch

EDGES_MAX: Final = 25_000
"""The most edges to remember, which is also the limit for unwritten reports. The earliest to join is dropped first."""

UNNAMED_WATCHED_MAX: Final = 500
"""The most edges that report frequently because of a watch that names no edge, as older monitors write it.

They send 100 reports a second. All of 10,000 edges would send twice as many reports as batches.
"""

INSTANCES_MAX: Final = 8
"""The most processes to remember for one id. An SD card may have been cloned more than once."""

ADDRESS_LENGTH_MAX: Final = 300

RETURNS_OF_TWINS: Final = 3
"""Alternations that prove a duplicate id. A dead process's last report, written late by its bridge, causes only two."""

V = TypeVar("V")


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
    twins_until_s: float = 0.0


@dataclass(slots=True)
class _Reporters:
    addresses: dict[str, str] = field(default_factory=dict)
    """The addresses by process start time. The process that reported last comes last."""
    returns: int = 0
    """How many times in a row a process reported again after another one had."""
    changed_s: float = -math.inf
    is_asked: bool = True
    """Whether the edge was asked for a report since the last change."""
    told_s: float = -math.inf


class DuplicateIdCall(NamedTuple):
    """A request that an edge report now, to confirm or announce a duplicate id."""

    edge: str
    address: str
    twin_address: str
    """The other edge's address. It is empty while the duplicate is only suspected."""
    is_news: bool


class EdgeRoster:
    """The state of all edges, built from status reports, tombstones, watches and handshakes."""

    def __init__(self) -> None:
        self._reporters: dict[str, _Reporters] = {}
        self._edges: dict[str, EdgeState] = {}
        self._removed: dict[str, None] = {}
        self._instances: dict[str, _Instances] = {}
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

    def note(self, presence: StatusReport, now_s: float) -> None:
        """Record a status report, which may be the edge's last will."""
        presence = replace(presence, streams=(), devices=())
        state = self._edges.get(presence.edge) or _put(self._edges, presence.edge, EdgeState(presence, presence))
        state.heard_s = now_s if presence.online else state.last_online_s(now_s)
        state.last, state.has_moved = presence, False
        if presence.time_ms > 0:  # a last will was written before the edge knew when it would die
            state.figures = presence
        if presence.online:
            self.set_removed(presence.edge, is_removed=False)
        else:
            self._unnamed_watched.discard(presence.edge)

    def is_away(self, edge: str) -> bool:
        """Return whether the edge was offline in its last report."""
        state = self._edges.get(edge)
        return state is not None and not state.last.online

    def note_written(self, presence: StatusReport, time_s: float) -> None:
        """Record a status report that any bridge has written to `tidegate.edges`."""
        if not presence.online or presence.started_ms is None:
            return
        state = self._edges.get(presence.edge)
        if state is not None and not state.last.online and presence.session != state.last.session:
            state.has_moved |= time_s >= (state.heard_s or 0)  # an older report is from an earlier connection
        known = self._reporters.get(presence.edge) or _put(self._reporters, presence.edge, _Reporters())
        process = str(presence.started_ms)
        if process != next(reversed(known.addresses), process):
            is_back = process in known.addresses and time_s - known.changed_s < TWIN_MS / 1000
            known.returns = known.returns + 1 if is_back else 0
            known.changed_s, known.is_asked = time_s, False
        known.addresses.pop(process, None)
        address = presence.address[:ADDRESS_LENGTH_MAX].encode(errors="replace").decode()  # it goes into a call
        _put(known.addresses, process, address or "an unknown address", INSTANCES_MAX)

    def twins_to_call(self, now_s: float) -> Iterator[DuplicateIdCall]:
        """Yield the edges that are online here while another process has reported with the same id.

        Two edges with one id at different bridges do not disconnect each other, and may not report for hours. So each
        bridge asks its own edge for a report. If both edges are alive, their reports alternate.
        """
        for edge, known in self._reporters.items():
            state = None if known.is_asked else self._edges.get(edge)
            if state is None or not state.can_be_called or now_s - known.changed_s > TWIN_MS / 1000:
                continue
            own = str(state.last.started_ms)
            twin = next(address for process, address in reversed(known.addresses.items()) if process != own)
            if known.returns < RETURNS_OF_TWINS:
                if own != next(reversed(known.addresses)):
                    known.is_asked = True
                    yield DuplicateIdCall(edge, state.last.address, "", is_news=False)
            elif now_s - known.told_s > TWIN_MS / 3000:
                yield DuplicateIdCall(edge, state.last.address, twin, is_news=now_s - known.told_s > TWIN_MS / 1000)
                known.is_asked, known.told_s = True, now_s

    def set_removed(self, edge: str, *, is_removed: bool) -> None:
        """Whether the edge's last record is a tombstone."""
        if is_removed:
            _put(self._removed, edge, None)
            self._unnamed_watched.discard(edge)
        else:
            self._removed.pop(edge, None)

    def is_news(self, presence: StatusReport, *, is_retained: bool) -> bool:
        """Return whether to write the report.

        A broker retains a report for ever, but the core keeps a tombstone for a day.
        """
        if presence.edge in self._removed:
            return presence.online and not is_retained
        if not is_retained:
            return True
        state = self._edges.get(presence.edge)
        return presence.online if state is None else state.last != replace(presence, streams=(), devices=())

    def is_late_will(self, presence: StatusReport) -> bool:
        """Return whether this last will belongs to an earlier connection than the edge's current one."""
        state = self._edges.get(presence.edge)
        if presence.online or state is None:
            return False
        return state.can_be_called and state.last.session != presence.session

    def watch(self, watch: Watch, since_s: float) -> None:
        """Record that a monitor is watching."""
        until_s = since_s + watch.for_ms / 1000
        if not watch.edges:
            self._all_watched_until_s = max(self._all_watched_until_s, until_s)
        for edge in watch.edges:
            _put(self._watched_until_s, edge, max(self._watched_until_s.get(edge, 0.0), until_s))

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
        known = self._instances.get(edge) or _put(self._instances, edge, _Instances())
        if instance in known.addresses and instance != next(reversed(known.addresses)):
            known.twins_until_s = now_s + TWIN_MS / 1000
        known.addresses.pop(instance, None)
        twin = next(reversed(known.addresses.values()), "")
        _put(known.addresses, instance, address, INSTANCES_MAX)
        return twin if now_s < known.twins_until_s else ""


def _put(table: dict[str, V], key: str, value: V, keys_max: int = EDGES_MAX) -> V:
    table[key] = value
    if len(table) > keys_max:
        del table[next(iter(table))]
    return value
