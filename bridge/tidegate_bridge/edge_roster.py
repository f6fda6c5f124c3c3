"""What a bridge knows of edges: what they last said, who looks at them, which have one id between them. No I/O."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Final, TypeVar

from tidegate_wire.uplink.messages import TWIN_MS
from tidegate_wire.uplink.presence import Presence
from tidegate_wire.uplink.watch import Watch

EDGES_MAX: Final = 10_000
"""Edges that are remembered, as many as presences that wait to be written; the one that joined first goes first."""

INSTANCES_MAX: Final = 8
"""Processes that are remembered of one id: a card may have been copied more than once."""

V = TypeVar("V")


@dataclass(slots=True)
class EdgeState:
    """One edge. Times are this host's Unix time."""

    last: Presence
    """Without streams and devices, as is `figures`."""
    figures: Presence
    """The last one that it wrote itself: a last will has no numbers."""
    heard_s: float | None = None
    """When it was last known to be online."""

    @property
    def can_be_called(self) -> bool:
        """Whether it keeps quiet until it is told that somebody looks."""
        return self.last.online and self.last.watched is not None

    def last_online_s(self, now_s: float) -> float | None:
        """A quiet edge is online until its will comes, or its next report does not."""
        if self.heard_s is None or self.last.watched is not False or not self.last.online:
            return self.heard_s
        return min(now_s, self.heard_s + (self.last.interval_ms or 0) / 1000)


@dataclass(slots=True)
class _Instances:
    addresses: dict[str, str] = field(default_factory=dict)
    """By instance, the one that said hello last at the end."""
    twins_until_s: float = 0.0


class EdgeRoster:
    """Told of presences, tombstones, watches and hellos."""

    def __init__(self) -> None:
        self.reported_events: dict[str, int] = {}
        """By edge: what it had stored at its last report, to whichever bridge."""
        self._edges: dict[str, EdgeState] = {}
        self._removed: dict[str, None] = {}
        self._instances: dict[str, _Instances] = {}
        self._watched_until_s: dict[str, float] = {}
        self._all_watched_until_s = 0.0

    @property
    def edges(self) -> dict[str, EdgeState]:
        """Those that were not removed, by id, in the order in which they joined."""
        return {name: state for name, state in self._edges.items() if name not in self._removed}

    @property
    def removed(self) -> list[str]:
        """Edges whose last record is a tombstone, the latest last."""
        return list(self._removed)

    @property
    def online(self) -> int:
        """How many edges say that they are online."""
        return sum(edge.last.online for edge in self.edges.values())

    def note(self, presence: Presence, now_s: float) -> None:
        """An edge, or its last will, said how it does."""
        presence = replace(presence, streams=(), devices=())
        state = self._edges.get(presence.edge) or _put(self._edges, presence.edge, EdgeState(presence, presence))
        state.heard_s = now_s if presence.online else state.last_online_s(now_s)
        state.last = presence
        if presence.time_ms > 0:  # a last will was written before the edge knew when it would die
            state.figures = presence
        if presence.online:
            self.set_removed(presence.edge, is_removed=False)

    def note_stored(self, presence: Presence) -> None:
        """Remember how far the edge's log had got."""
        if presence.streams:
            stored = sum(stream.stored for stream in presence.streams)
            _put(self.reported_events, presence.edge, min(stored, 2**63 - 1))

    def set_removed(self, edge: str, *, is_removed: bool) -> None:
        """Whether the edge's last record is a tombstone."""
        if is_removed:
            _put(self._removed, edge, None)
            self.reported_events.pop(edge, None)
        else:
            self._removed.pop(edge, None)

    def is_news(self, presence: Presence, *, is_retained: bool) -> bool:
        """Whether to write it down. A broker keeps an edge's last word for ever, a core its tombstone for a day."""
        if presence.edge in self._removed:
            return presence.online and not is_retained
        if not is_retained:
            return True
        state = self._edges.get(presence.edge)
        return presence.online if state is None else state.last != replace(presence, streams=(), devices=())

    def is_late_will(self, presence: Presence) -> bool:
        """Whether it ends another connection than the one on which the edge keeps quiet by now."""
        state = self._edges.get(presence.edge)
        if presence.online or state is None:
            return False
        return state.can_be_called and state.last.session != presence.session

    def watch(self, watch: Watch, since_s: float) -> None:
        """Somebody looks."""
        until_s = since_s + watch.for_ms / 1000
        if not watch.edges:
            self._all_watched_until_s = max(self._all_watched_until_s, until_s)
        for edge in watch.edges:
            _put(self._watched_until_s, edge, max(self._watched_until_s.get(edge, 0.0), until_s))

    def watched_for_ms(self, edge: str, now_s: float) -> int:
        """How much longer somebody looks at the edge."""
        return max(0, round(1000 * (max(self._all_watched_until_s, self._watched_until_s.get(edge, 0.0)) - now_s)))

    def hello(self, edge: str, instance: str, address: str, now_s: float) -> str:
        """A process says hello; the address of another with that id, if any. A restart brings a new instance for good;
        one that is back after another was there has a twin.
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
