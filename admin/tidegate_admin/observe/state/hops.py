"""Sums up each hop of the pipeline for the overview: devices, edges, bridges, core and consumer groups."""

from collections.abc import Iterable, Sequence
from typing import Final

from tidegate_admin.observe.state.model import (
    BridgeView,
    EdgeView,
    GroupView,
    Health,
    Hop,
    LinkState,
    NodeView,
    Snapshot,
    StreamView,
)
from tidegate_admin.observe.state.rates import RateHistory
from tidegate_admin.units import count, rough_span

NAMES: Final = ("devices", "edges", "bridges", "core", "groups")


class HopTracker:
    """Builds the hops of the overview, and keeps each hop's rate for the last two minutes."""

    def __init__(self) -> None:
        self._histories = {name: RateHistory() for name in NAMES}
        self._now_s: float | None = None

    def hops(self, snapshot: Snapshot, now_s: float) -> tuple[Hop, ...]:
        """Build the hops from an otherwise complete snapshot. `now_s` is monotonic.

        While the core can't be reached the histories stand still, because nothing is known of that time.
        """
        link = snapshot.link.state
        self._now_s = None if link is LinkState.LOST else now_s
        in_per_s, out_per_s = _fleet_rates(snapshot)
        return (
            self._devices(snapshot.edges, in_per_s),
            self._edges(snapshot.edges, out_per_s),
            self._bridges(snapshot.bridges),
            self._core(link, snapshot.streams, snapshot.nodes, snapshot.groups),
            self._groups(snapshot.groups),
        )

    def _hop(
        self, name: str, health: Health, counts: tuple[int, int], per_s: float, *, buffered: int = 0, note: str = ""
    ) -> Hop:
        history = self._histories[name]
        if self._now_s is not None:
            history.add(per_s, self._now_s)
        return Hop(
            name=name,
            health=health,
            count=counts[0],
            count_ok=counts[1],
            rate_per_s=per_s,
            history=history.values,
            buffered_events=buffered,
            note=note,
        )

    def _devices(self, edges: Sequence[EdgeView], per_s: float) -> Hop:
        """Sum up the devices of the edges that are reporting.

        It is unknown whether other edges' devices are connected.
        """
        known = sum(edge.devices_known for edge in edges if not edge.offline)
        connected = sum(edge.devices_connected for edge in edges if not edge.offline)
        unheard = sum(edge.devices_known for edge in edges if edge.offline)
        if not known:
            return self._hop("devices", Health.UNKNOWN, (unheard, 0), per_s)
        note = f"{count(unheard)} unknown" if unheard else f"{count(known - connected)} offline"
        health = Health.OK if connected else Health.WARNING
        return self._hop("devices", health, (known, connected), per_s, note=note if known + unheard > connected else "")

    def _edges(self, edges: Sequence[EdgeView], per_s: float) -> Hop:
        online = sum(edge.online for edge in edges)
        offline, silent = sum(edge.offline for edge in edges), sum(edge.silent for edge in edges)
        return self._hop(
            "edges",
            _health([edge.health for edge in edges]),
            (len(edges), online),
            per_s,
            buffered=sum(edge.held_events for edge in edges),
            note=f"{offline} offline" if offline else f"{silent} silent" if silent else "",
        )

    def _bridges(self, bridges: Sequence[BridgeView]) -> Hop:
        healths = [bridge.health for bridge in bridges]
        running = sum(health is Health.OK for health in healths)
        per_s = sum((bridge.rate_per_s for bridge in bridges), 0.0)
        in_flight = sum(bridge.batches_in_flight for bridge in bridges)
        note = f"{count(in_flight)} in flight" if in_flight else ""
        return self._hop("bridges", _health(healths), (len(bridges), running), per_s, note=note)

    def _core(
        self,
        link: LinkState,
        streams: Sequence[StreamView],
        nodes: Sequence[NodeView],
        groups: Sequence[GroupView],
    ) -> Hop:
        own = [stream for stream in streams if not stream.internal]
        reachable = sum(node.reachable for node in nodes)
        waiting = max((group.lag_events or 0 for group in groups), default=0)
        health = _health([*(node.health for node in nodes), *(stream.health for stream in streams)])
        if link is LinkState.LOST:
            health, reachable = Health.DOWN, 0
        elif any(stream.health is Health.DOWN for stream in streams):
            health = Health.DOWN
        note = f"{len(own)} stream{'' if len(own) == 1 else 's'}"
        per_s = sum((stream.rate_per_s for stream in own), 0.0)
        return self._hop("core", health, (len(nodes), reachable), per_s, buffered=waiting, note=note)

    def _groups(self, groups: Sequence[GroupView]) -> Hop:
        healths = [group.health for group in groups]
        fine = sum(health is Health.OK for health in healths)
        slowest = max((group.lag_s or 0.0 for group in groups), default=0.0)
        note = f"lag {rough_span(slowest)}" if slowest >= 1 else ""
        per_s = sum((group.rate_per_s for group in groups), 0.0)
        return self._hop("groups", _health(healths), (len(groups), fine), per_s, note=note)


def _fleet_rates(snapshot: Snapshot) -> tuple[float, float]:
    """Return the events a second that enter all edges, and that leave them.

    Edges that are not on the screen report rarely. If there are any, the bridges' rate stands in for the whole fleet.
    """
    current = [edge for edge in snapshot.edges if not edge.quiet]
    in_per_s = sum((edge.rate_in_per_s for edge in current), 0.0)
    out_per_s = sum((edge.rate_out_per_s for edge in current if not edge.silent), 0.0)
    if len(current) == len(snapshot.edges):
        return in_per_s, out_per_s
    forwarded_per_s = sum((bridge.rate_per_s for bridge in snapshot.bridges), 0.0)
    return max(0.0, forwarded_per_s + in_per_s - out_per_s), forwarded_per_s


def _health(healths: Iterable[Health]) -> Health:
    """Combine healths.

    The result is down if all are down, a warning if any is not healthy, and unknown if there are none.
    """
    seen = set(healths)
    if not seen:
        return Health.UNKNOWN
    if seen == {Health.DOWN}:
        return Health.DOWN
    if Health.DOWN in seen or Health.WARNING in seen:
        return Health.WARNING
    return Health.OK if Health.OK in seen else Health.UNKNOWN
