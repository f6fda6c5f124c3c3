"""All that the feed knows, and the `Picture` of it. Without I/O: clocks are given in."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final

from tidegate_tui.feed.alerts import AlertBook
from tidegate_tui.feed.cluster import NodeBook, StreamBook
from tidegate_tui.feed.commands import CommandBook
from tidegate_tui.feed.edges import EdgeBook
from tidegate_tui.feed.groups import GroupBook
from tidegate_tui.feed.integrity import Audited
from tidegate_tui.feed.rates import RateHistory
from tidegate_tui.feed.reports import BridgeBook, decode_bridge, decode_edge, decode_loss
from tidegate_tui.model import (
    BridgeView,
    EdgeStreamView,
    EdgeView,
    Freshness,
    GroupView,
    Health,
    Hop,
    IntegrityRow,
    Link,
    LinkState,
    LossView,
    NodeView,
    Picture,
    Source,
    StreamView,
)
from tidegate_tui.units import count, rough_span
from tidegate_wire.uplink.event import BATCHES_STREAM, BRIDGES_STREAM, EDGES_STREAM, LOSS_STREAM

# The way of an event as five hops: devices, edges, bridges, core, groups.

NAMES: Final = ("devices", "edges", "bridges", "core", "groups")


class HopBook:
    """Keeps each hop's rate of the last two minutes."""

    def __init__(self) -> None:
        self._histories = {name: RateHistory() for name in NAMES}
        self._now_s: float | None = None

    def hops(self, picture: Picture, now_s: float) -> tuple[Hop, ...]:
        """The hops of a picture that has all else; `now_s` is monotonic.

        While the core can't be reached the histories stand still, because nothing is known of that time.
        """
        link = picture.link.state
        self._now_s = None if link is LinkState.LOST else now_s
        return (
            self._devices(picture.edges),
            self._edges(picture.edges),
            self._bridges(picture.bridges),
            self._core(link, picture.streams, picture.nodes, picture.groups),
            self._groups(picture.groups),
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

    def _devices(self, edges: Sequence[EdgeView]) -> Hop:
        """Of the devices of edges that are heard: whether the others are connected is not known."""
        known = sum(edge.devices_known for edge in edges if edge.online)
        connected = sum(edge.devices_connected for edge in edges if edge.online)
        unheard = sum(edge.devices_known for edge in edges if not edge.online)
        per_s = sum((edge.rate_in_per_s for edge in edges), 0.0)
        if not known:
            return self._hop("devices", Health.UNKNOWN, (unheard, 0), per_s)
        note = f"{count(unheard)} unheard" if unheard else f"{count(known - connected)} away"
        health = Health.OK if connected else Health.WARNING
        return self._hop("devices", health, (known, connected), per_s, note=note if known + unheard > connected else "")

    def _edges(self, edges: Sequence[EdgeView]) -> Hop:
        online = sum(edge.online for edge in edges)
        per_s = sum((edge.rate_out_per_s for edge in edges if not edge.silent), 0.0)
        offline, silent = len(edges) - online, sum(edge.silent for edge in edges)
        return self._hop(
            "edges",
            _health([edge.health for edge in edges]),
            (len(edges), online - silent),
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


def _health(healths: Iterable[Health]) -> Health:
    """Down if all are, a warning if any is not all right, unknown if there are none."""
    seen = set(healths)
    if not seen:
        return Health.UNKNOWN
    if seen == {Health.DOWN}:
        return Health.DOWN
    if Health.DOWN in seen or Health.WARNING in seen:
        return Health.WARNING
    return Health.OK if Health.OK in seen else Health.UNKNOWN


# All that the feed knows.

OWN_STREAMS: Final = (EDGES_STREAM, BRIDGES_STREAM, LOSS_STREAM, BATCHES_STREAM)
"""What a cluster has if a gateway writes to it."""

LOSSES_MAX: Final = 10_000
"""Loss records that are kept, the newest; each accounts for a range of events."""

STALE_AFTER_MS: Final = {Source.GROUPS: 15_000, Source.DISKS: 30_000}
"""Where the usual ten seconds are too short for the pace at which it is read."""


class World:
    """Takes what was read; `picture` puts it together."""

    def __init__(self, core: str, now_ms: int) -> None:
        self.link = Link(core=core, since_ms=now_ms, missing_streams=())
        self.hidden_streams: frozenset[str] = frozenset()
        """The gateway's own that are there, or may be, and that no ACL lets the monitor see."""
        self.streams = StreamBook()
        self.nodes = NodeBook()
        self.groups = GroupBook(self.streams)
        self.edges = EdgeBook()
        self.bridges = BridgeBook()
        self.commands = CommandBook()
        self.losses: deque[LossView] = deque(maxlen=LOSSES_MAX)
        self.audited: tuple[Audited, ...] = ()
        self._freshness = {source: Freshness(stale_after_ms=STALE_AFTER_MS.get(source, 10_000)) for source in Source}
        self._hops = HopBook()
        self._alerts = AlertBook()
        self._rows: tuple[IntegrityRow, ...] = ()
        self._rows_of: tuple[object, object] | None = None
        self._losses_view: tuple[LossView, ...] = ()

    # --- what was read

    def connected(self, cluster_id: str, missing: Sequence[str], now_ms: int) -> None:
        """The core answered."""
        link = self.link
        since_ms = link.since_ms if link.state is LinkState.CONNECTED else now_ms
        self.link = replace(
            link,
            state=LinkState.CONNECTED,
            since_ms=since_ms,
            reason="",
            cluster_id=cluster_id,
            missing_streams=tuple(missing),
        )

    def disconnected(self, reason: str, now_ms: int) -> None:
        """The core does not answer."""
        link = self.link
        since_ms = link.since_ms if link.state is LinkState.LOST else now_ms
        self.link = replace(link, state=LinkState.LOST, since_ms=since_ms, reason=reason)

    def asked_edges(self, refusal: str, now_ms: int) -> None:
        """Edges were asked for frequent reports, or could not be."""
        if not refusal and self.edges.asked_since_ms is None:
            self.edges.asked_since_ms = now_ms
        self.link = replace(self.link, cannot_ask=refusal)
        self._rows_of = None

    def fresh(self, source: Source, now_ms: int) -> None:
        """A source was read."""
        self._freshness[source] = replace(self._freshness[source], read_at_ms=now_ms, error="")

    def failed(self, source: Source, error: str) -> None:
        """A source could not be read."""
        self._freshness[source] = replace(self._freshness[source], error=error)

    def take_report(
        self, stream: str, key: str, payload: bytes, written_ms: int, heard_ms: int | None = None
    ) -> LossView | None:
        """A record of one of the gateway's own streams; returns the loss if it is one."""
        if stream == LOSS_STREAM:
            loss = decode_loss(payload, written_ms)
            if loss is not None:
                self.losses.append(loss)
                self._losses_view = ()
            return loss
        if not payload:
            (self.edges if stream == EDGES_STREAM else self.bridges).remove(key)
        elif stream == EDGES_STREAM:
            if (edge := decode_edge(payload, written_ms)) is not None:
                self.edges.add(edge, heard_ms)
        elif (bridge := decode_bridge(key, payload, written_ms)) is not None:
            self.bridges.add(bridge)
        return None

    def forget_losses(self) -> None:
        """They are read from the beginning."""
        self.losses.clear()
        self._losses_view = ()

    # --- the picture

    def picture(self, now_ms: int, now_s: float) -> Picture:
        """Everything at this moment; `now_s` is monotonic."""
        edges, streams = self.edges.views(now_ms), self.streams.views()
        picture = Picture(
            now_ms=now_ms,
            link=self.link,
            freshness=dict(self._freshness),
            edges=edges,
            bridges=self.bridges.views(now_ms),
            streams=streams,
            groups=self.groups.views(now_ms),
            nodes=self.nodes.views(streams),
            controller=self.nodes.controller,
            elections=self.streams.elections.elections,
            integrity=self._integrity(edges),
            losses=self._losses(),
            commands=self.commands.views(),
            commands_on_their_way=self.commands.on_their_way,
        )
        return replace(picture, hops=self._hops.hops(picture, now_s), alerts=self._alerts.look(picture))

    def _losses(self) -> tuple[LossView, ...]:
        if not self._losses_view:
            self._losses_view = tuple(self.losses)
        return self._losses_view

    def _integrity(self, views: Sequence[EdgeView]) -> tuple[IntegrityRow, ...]:
        """What edges say of their streams, beside what was read back of them."""
        edges = self.edges.stream_views()
        if self._rows_of is not None and self._rows_of[0] is self.audited and self._rows_of[1] is edges:
            return self._rows
        audited = {(found.edge, found.stream): found for found in self.audited if found.edge not in self.edges.removed}
        awaited = {view.name for view in views if view.quiet and not self.link.cannot_ask}
        self._rows = tuple(
            _row(*key, edges.get(key), audited.get(key), is_awaited=key[0] in awaited)
            for key in sorted(edges.keys() | audited.keys())
        )
        self._rows_of = (self.audited, edges)
        return self._rows


def _row(
    edge: str, stream: str, said: EdgeStreamView | None, found: Audited | None, *, is_awaited: bool
) -> IntegrityRow:
    said = said or EdgeStreamView(stream=stream, stored=0, freed=0)
    found = found or Audited(edge=edge, stream=stream)
    compared = found.compared and not is_awaited
    if found.gaps or found.doubles or found.out_of_order:
        health = Health.DOWN
    elif found.lost or found.resent:
        health = Health.WARNING
    else:
        health = Health.OK if compared and found.read else Health.UNKNOWN
    return IntegrityRow(
        edge=edge,
        stream=stream,
        acknowledged=said.stored,
        committed=said.freed,
        buffered=said.backlog_events,
        read=found.read,
        read_from=found.read_from,
        read_to=found.read_to,
        gaps=found.gaps,
        doubles=found.doubles,
        out_of_order=found.out_of_order,
        lost=found.lost,
        health=health,
        compared=compared,
        restored=found.restored,
        resent=found.resent,
    )


def own_streams_missing(names: Mapping[str, object]) -> tuple[str, ...]:
    """Which of the gateway's own streams a cluster does not have."""
    return tuple(stream for stream in OWN_STREAMS if stream not in names)
