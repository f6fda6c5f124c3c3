"""Holds everything that the feed has read, and builds a `Snapshot` from it. It does no I/O."""

from collections import deque
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Final

from tidegate.site_state import BridgeRecord, unreported_sites
from tidegate_admin.observe.state.alarm_causes import why_alarms_are_unknown
from tidegate_admin.observe.state.alerts import AlertTracker
from tidegate_admin.observe.state.cluster import NodeTracker, StreamTracker
from tidegate_admin.observe.state.commands import CommandTracker
from tidegate_admin.observe.state.edges import ESTIMATES_AT_ONCE, EdgeTracker
from tidegate_admin.observe.state.groups import GroupTracker
from tidegate_admin.observe.state.hops import HopTracker
from tidegate_admin.observe.state.integrity import AuditResult
from tidegate_admin.observe.state.model import (
    BackupsView,
    CaFolderView,
    Difference,
    EdgeStreamView,
    EdgeView,
    Freshness,
    Health,
    IntegrityRow,
    Link,
    LinkState,
    LossView,
    RepairView,
    Snapshot,
    Source,
)
from tidegate_admin.observe.state.model.snapshot import WideLogin
from tidegate_admin.observe.state.open_alarms import AlarmTracker
from tidegate_admin.observe.state.reports import BridgeTracker, decode_edge, decode_loss
from tidegate_admin.observe.state.resend_sites import sites_of_restore
from tidegate_admin.observe.state.resends import net_losses, repair_of
from tidegate_values.event import Header
from tidegate_wire.uplink.bridge_report import BridgeReport
from tidegate_wire.uplink.event import BATCHES_STREAM, BRIDGES_STREAM, EDGES_STREAM, LOSS_STREAM

OWN_STREAMS: Final = (EDGES_STREAM, BRIDGES_STREAM, LOSS_STREAM, BATCHES_STREAM)
"""The streams that a cluster has if a gateway writes to it."""

LOSSES_MAX: Final = 10_000
"""The most loss records that are kept. The oldest are dropped first. Each accounts for a range of events."""

STALE_AFTER_MS: Final = {Source.GROUPS: 15_000, Source.DISKS: 30_000}
"""The staleness limits of the sources that are read too slowly for the usual ten seconds."""


class FeedState:
    """Passes what was read to the trackers, and combines their views into a snapshot."""

    def __init__(self, core: str, now_ms: int, *, estimates_at_once: int = ESTIMATES_AT_ONCE) -> None:
        self.link = Link(core=core, since_ms=now_ms, missing_streams=())
        self.hidden_streams: frozenset[str] = frozenset()
        """The gateway's own streams that exist or may exist, but that no ACL lets the monitor see."""
        self.streams = StreamTracker()
        self.user_streams: frozenset[str] = frozenset()
        self.nodes = NodeTracker()
        self.groups = GroupTracker(self.streams)
        self.edges = EdgeTracker(estimates_at_once)
        self.bridges = BridgeTracker()
        self.commands = CommandTracker()
        self.alarms = AlarmTracker()
        self.losses: deque[LossView] = deque(maxlen=LOSSES_MAX)
        self.ca_folder = CaFolderView()
        self.backups: BackupsView | None = None
        self.differences: tuple[Difference, ...] = ()
        self.wide_logins: tuple[WideLogin, ...] = ()
        self.skipped_records: dict[str, int] = {}
        self.audited: tuple[AuditResult, ...] = ()
        self._freshness = {source: Freshness(stale_after_ms=STALE_AFTER_MS.get(source, 10_000)) for source in Source}
        self._hops = HopTracker()
        self._alerts = AlertTracker()
        self._rows: tuple[IntegrityRow, ...] = ()
        self._rows_by_key: dict[tuple[str, str], tuple[object, IntegrityRow]] = {}
        self._rows_of: tuple[object, object, object] | None = None
        self._losses_view: tuple[LossView, ...] | None = None
        self._repair_view: RepairView | None = None
        self._repair_of: tuple[object, object, object] = (None, None, None)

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

    def asked_edges(self, edges: Collection[str], refusal: str, now_ms: int) -> None:
        """Record which edges are being asked for frequent reports, and why the last request failed, if it did."""
        before = self.edges.asked_since_ms
        self.edges.asked_since_ms = {edge: before.get(edge, now_ms) for edge in edges}
        self.link = replace(self.link, cannot_ask=refusal)
        if self.edges.asked_since_ms != before:
            self._rows_of = None

    def fresh(self, source: Source, now_ms: int) -> None:
        """A source was read."""
        self._freshness[source] = replace(self._freshness[source], read_at_ms=now_ms, error="")

    def failed(self, source: Source, error: str) -> None:
        """A source could not be read."""
        self._freshness[source] = replace(self._freshness[source], error=error)

    def take_report(
        self,
        stream: str,
        key: str,
        payload: bytes,
        written_ms: int,
        heard_ms: int | None = None,
        *,
        headers: Sequence[Header] = (),
        offset: int | None = None,
    ) -> LossView | None:
        """A record of one of the gateway's own streams; returns the loss if it is one."""
        if stream == LOSS_STREAM:
            loss = decode_loss(payload, written_ms)
            if loss is not None:
                self.losses.append(loss)
                self._losses_view = None
            return loss
        if not payload and stream == EDGES_STREAM:
            self.edges.remove(key, written_ms, offset)
        elif not payload:
            self.bridges.remove(key)
        elif stream == EDGES_STREAM:
            if (edge := decode_edge(payload, written_ms, headers)) is not None:
                self.edges.add(edge, heard_ms, offset)
                self.edges.build_view(edge.status.edge)
        elif (bridge := BridgeReport.decode(key, payload, written_ms)) is not None:
            self.bridges.add(bridge, written_ms)
        return None

    def forget_losses(self) -> None:
        """Forget the loss records, because they are read again from the beginning."""
        self.losses.clear()
        self._losses_view = None

    def forget_alarms(self) -> None:
        """Forget the open alarms, because their stream is gone, or is read again from the beginning."""
        self.alarms = AlarmTracker()

    # --- the snapshot

    def bridge_records(self) -> dict[str, BridgeRecord] | None:
        """Return the last record of each bridge, or None if they could not be read."""
        records, freshness = self.bridges.records(), self._freshness[Source.BRIDGES]
        is_known = freshness.read_at_ms is not None or BRIDGES_STREAM in self.link.missing_streams
        return records if records or is_known else None

    def lacks_bridge(self, now_ms: int) -> bool:
        """Return whether no bridge has reported. A cluster that only other producers use needs none."""
        if self.bridge_records() is None or self.bridges.views(now_ms):
            return False
        is_gateway = EDGES_STREAM not in self.link.missing_streams or bool(self.ca_folder.memberships)
        return is_gateway or not any(one.events and not one.internal for one in self.streams.views())

    def snapshot(self, now_ms: int, now_s: float) -> Snapshot:
        """Everything at this moment; `now_s` is monotonic."""
        bridges = self.bridge_records()
        edges, streams = self.edges.views(now_ms, bridges), self.streams.views()
        unreported = sorted(name for name in unreported_sites(bridges or {}, now_ms) if not self.edges.knows(name))
        running = [one.report for one in (bridges or {}).values() if one.is_running(now_ms)]
        snapshot = Snapshot(
            now_ms=now_ms,
            link=self.link,
            freshness=dict(self._freshness),
            edges=edges,
            unreported_sites=tuple(unreported),
            waiting_sites=tuple(sorted({name for one in running for name in one.waiting_sites})),
            contested_names=tuple(sorted({name for one in running for name in one.contested_names})),
            spent_tokens=tuple({one.edge: one for report in running for one in report.spent_tokens}.values()),
            left_out={Source.EDGES: len(self.edges.left_out), Source.GROUPS: self.groups.left_out},
            lacks_bridge=self.lacks_bridge(now_ms),
            ca_folder=self.ca_folder,
            differences=self.differences,
            wide_logins=self.wide_logins,
            complete_up_to_ms=self.edges.complete_up_to_ms(),
            bridges=self.bridges.views(now_ms),
            streams=streams,
            user_streams=self.user_streams,
            groups=self.groups.views(now_ms),
            nodes=self.nodes.views(streams),
            backups=self.backups,
            controller=self.nodes.controller,
            elections=self.streams.elections.elections,
            integrity=self._integrity(edges),
            losses=self._losses(),
            repair=self._repair(edges, unreported, now_ms),
            commands=self.commands.views(),
            skipped_records=dict(self.skipped_records),
            commands_on_their_way=self.commands.on_their_way,
        )
        alarms = self.alarms.view(why_alarms_are_unknown(snapshot))
        return replace(
            snapshot, hops=self._hops.hops(snapshot, now_s), alerts=self._alerts.look(snapshot), alarms=alarms
        )

    def _losses(self) -> tuple[LossView, ...]:
        if self._losses_view is None:
            self._losses_view = net_losses(self.losses)
        return self._losses_view

    def _repair(self, edges: Sequence[EdgeView], unreported: Sequence[str], now_ms: int) -> RepairView | None:
        """Sum up a loss in the core, but only if something has changed, or a minute has passed."""
        folder, restores = self.ca_folder, self.edges.restores
        is_rolled_back = bool(restores) and self.streams.is_rolled_back()
        members = (folder.joins_in_doubt, folder.memberships) if restores else None
        losses, others, known = (
            self._losses(),
            (unreported, len(restores), is_rolled_back, now_ms // 60_000, members),
            self._repair_of,
        )
        if known[0] is not edges or known[1] is not losses or known[2] != others:
            noticed = self.edges.noticed_loss()
            active, awaited, unknown = sites_of_restore(self.edges, edges, unreported, folder, noticed)
            self._repair_view = repair_of(
                active,
                awaited,
                restores,
                unknown,
                losses,
                noticed=noticed,
                is_rolled_back=is_rolled_back,
                now_ms=now_ms,
            )
            self._repair_of = edges, losses, others
        return self._repair_view

    def _integrity(self, views: Sequence[EdgeView]) -> tuple[IntegrityRow, ...]:
        """Combine what edges report about their streams with what was read back."""
        edges = self.edges.stream_views()
        unheard, before = {view.name for view in views if not view.online}, self._rows_of
        if before is not None and before[0] is self.audited and before[1] is edges and before[2] == unheard:
            return self._rows
        audited = {(found.edge, found.stream): found for found in self.audited if found.edge not in self.edges.removed}
        awaited = {view.name for view in views if view.quiet and view.name in self.edges.asked_since_ms} | unheard
        rows: dict[tuple[str, str], tuple[object, IntegrityRow]] = {}
        for key in sorted(edges.keys() | audited.keys()):
            said, found, is_awaited = inputs = edges.get(key), audited.get(key), key[0] in awaited
            known = self._rows_by_key.get(key)
            if known is None or known[0] != inputs:
                known = inputs, _row(*key, said, found, is_awaited=is_awaited)
            rows[key] = known
        self._rows_by_key, self._rows = rows, tuple(row for _, row in rows.values())
        self._rows_of = (self.audited, edges, unheard)
        return self._rows


def _row(
    edge: str, stream: str, said: EdgeStreamView | None, found: AuditResult | None, *, is_awaited: bool
) -> IntegrityRow:
    found = found or AuditResult(edge=edge, stream=stream)
    # Reading is live, and the edge's report is seconds old. Only the events that the report covers count as read.
    read_to = found.read_to if said is None or found.read_to is None else min(found.read_to, said.freed)
    read = max(0, found.read - ((found.read_to or 0) - (read_to or 0)))
    said = said or EdgeStreamView(stream=stream, stored=0, freed=0)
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
        read=read,
        read_after_report=found.read - read,
        read_from=found.read_from,
        read_to=read_to,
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
