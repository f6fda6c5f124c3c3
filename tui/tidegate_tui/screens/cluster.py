"""Shows the Cluster screen: core nodes and their disks, bridges, and leader elections."""

from collections.abc import Mapping
from typing import ClassVar, Final

from textual.app import ComposeResult
from textual.content import Content

from tidegate_admin import units
from tidegate_admin.observe.state.model import BridgeView, Election, Health, NodeView, Snapshot, Source
from tidegate_tui.export import cluster_command
from tidegate_tui.screens.base import DetailScreen
from tidegate_tui.symbols import Symbols, Tone, health_tone, tone_style
from tidegate_tui.text import safe_text
from tidegate_tui.widgets.rows import Cell, Column, Row
from tidegate_tui.widgets.table import TablePane

_NODES: Final = (
    Column(name="node", title="Node", width=6, right=True),
    Column(name="state", title="State", width=12),
    Column(name="address", title="Address", width=15, grows=1),
    Column(name="leads", title="Leads", width=6, right=True, rank=1, descending=True),
    Column(name="replicas", title="Replicas", width=8, right=True, rank=3, descending=True),
    Column(name="behind", title="Lagging", width=7, right=True, descending=True),
    Column(name="answer_ms", title="Latency", width=10, right=True, rank=2, descending=True),
    Column(name="disk_used_bytes", title="Log", width=9, right=True, rank=4, descending=True),
    Column(name="disk_free_bytes", title="Disk free", width=15, right=True),
    Column(name="disk_part", title="Disk", width=14, rank=5, grows=1, descending=True),
)
_BRIDGES: Final = (
    Column(name="bridge", title="Bridge", width=16, grows=1),
    Column(name="state", title="State", width=10),
    Column(name="edges_online", title="Sites", width=6, right=True, descending=True),
    Column(name="rate_per_s", title="Rate", width=9, right=True, descending=True),
    Column(name="load_percent", title="Load", width=5, right=True, descending=True),
    Column(name="batches_in_flight", title="In flight", width=9, right=True, rank=2, descending=True),
    Column(name="produce_p50_ms", title="Produce p50", width=11, right=True, rank=1, descending=True),
    Column(name="refused_batches", title="Rejected", width=8, right=True, descending=True),
    Column(name="reported_ms", title="Report age", width=10, right=True, rank=3, descending=True),
)
_ELECTIONS: Final = (
    Column(name="at_ms", title="When", width=10, descending=True),
    Column(name="partition", title="Partition", width=18, grows=1),
    Column(name="leader", title="Leader", width=16),
    Column(name="before", title="Before", width=10),
    Column(name="epoch", title="Epoch", width=7, right=True),
    Column(name="age_ms", title="Ago", width=12, right=True),
)


class ClusterScreen(DetailScreen):
    """Shows a table each for nodes, bridges and elections."""

    title_word: ClassVar[str] = "Cluster"
    sources: ClassVar[tuple[Source, ...]] = (Source.CLUSTER, Source.DISKS, Source.BRIDGES)
    table_sources: ClassVar[Mapping[str, Source]] = {
        "nodes": Source.CLUSTER,
        "bridges": Source.BRIDGES,
        "elections": Source.CLUSTER,
    }
    help_text: ClassVar[str] = (
        "The first table lists the core's nodes. Leads is the number of partitions that a node leads, and Lagging is "
        "the number of its replicas that are not in sync. The second table lists the bridges. The third lists every "
        "change of leader since the monitor started. Press Tab to move between the tables."
    )
    AUTO_FOCUS = "#nodes-table"

    def compose_body(self) -> ComposeResult:
        """Three tables."""
        symbols = self.context.symbols
        yield TablePane("nodes", _NODES, symbols, sort="node", empty="No node has answered yet.", id="nodes")
        yield TablePane("bridges", _BRIDGES, symbols, sort="bridge", empty="No bridge has reported.", id="bridges")
        yield TablePane(
            "elections",
            _ELECTIONS,
            symbols,
            sort="-at_ms",
            empty="No leader has changed since the monitor started.",
            id="elections",
        )

    def show(self, snapshot: Snapshot) -> None:
        """Draw the tables."""
        symbols, now_ms = self.context.symbols, snapshot.now_ms
        self.query_one("#nodes", TablePane).set_rows(
            [_node_row(node, symbols) for node in snapshot.nodes], self._about(snapshot)
        )
        self.query_one("#bridges", TablePane).set_rows(
            [_bridge_row(bridge, now_ms, symbols) for bridge in snapshot.bridges]
        )
        self.query_one("#elections", TablePane).set_rows(
            [_election_row(election, now_ms, symbols) for election in snapshot.elections]
        )

    def _about(self, snapshot: Snapshot) -> Content:
        symbols = self.context.symbols
        gone = sum(not node.reachable for node in snapshot.nodes)
        health = Health.DOWN if gone else Health.OK
        controller = f"controller: node {snapshot.controller}" if snapshot.controller is not None else "no controller"
        return Content.assemble(
            (f"{symbols.healths[health]} {f'{gone} not reachable' if gone else 'all reachable'}  ", _style(health)),
            (controller, _style(Health.DOWN) if snapshot.controller is None else ""),
            (f"  cluster id: {safe_text(snapshot.link.cluster_id, 40)}", tone_style(Tone.MUTED)),
        )

    def selection_command(self) -> str | None:
        """Return a command that shows the cluster as the selected node reports it."""
        row = self.query_one("#nodes", TablePane).table.selected
        node = None if row is None else next((n for n in self.shown.nodes if str(n.node_id) == row.key), None)
        return cluster_command(self.context.core if node is None else node.address)


def _style(health: Health) -> str:
    return tone_style(health_tone(health))


def _node_row(node: NodeView, symbols: Symbols) -> Row:
    health = node.health if node.reachable else Health.DOWN
    word = "controller" if node.is_controller and node.reachable else "up" if node.reachable else "down"
    if node.reachable and node.damage:
        word = "damage"
    part = None
    if node.disk_total_bytes and node.disk_free_bytes is not None:
        part = 1 - node.disk_free_bytes / node.disk_total_bytes
    free = units.size(node.disk_free_bytes)
    if part is not None:
        free += f" ({units.percent(1 - part, 1)})"
    tone = health_tone(health) if health is not Health.OK else Tone.PLAIN
    return Row(
        str(node.node_id),
        (
            Cell(str(node.node_id), node.node_id, Tone.STRONG),
            Cell(f"{symbols.healths[health]} {word}", word, health_tone(health)),
            Cell(safe_text(node.address, 80), node.address),
            Cell(str(node.leads), node.leads),
            Cell(str(node.replicas), node.replicas),
            Cell(
                str(node.behind) if node.behind else symbols.dot,
                node.behind,
                Tone.WARNING if node.behind else Tone.MUTED,
            ),
            Cell("" if node.answer_ms is None else f"{node.answer_ms:.1f} ms", node.answer_ms),
            Cell(units.size(node.disk_used_bytes), node.disk_used_bytes),
            Cell(free, node.disk_free_bytes, tone),
            Cell("" if part is None else symbols.bar(part, 14), part, Tone.ACCENT),
        ),
    )


def _bridge_row(bridge: BridgeView, now_ms: int, symbols: Symbols) -> Row:
    load = None if bridge.load is None else bridge.load.recent_percent
    return Row(
        bridge.name,
        (
            Cell(safe_text(bridge.name, 80), bridge.name, Tone.STRONG),
            Cell(symbols.health(bridge.health), bridge.health.value, health_tone(bridge.health)),
            Cell(str(bridge.edges_online), bridge.edges_online),
            Cell(units.rate(bridge.rate_per_s), bridge.rate_per_s),
            Cell("" if load is None else f"{load} %", load),
            Cell(str(bridge.batches_in_flight), bridge.batches_in_flight),
            Cell("" if bridge.produce_p50_ms is None else f"{bridge.produce_p50_ms:.1f} ms", bridge.produce_p50_ms),
            Cell(
                str(bridge.refused_batches) if bridge.refused_batches else symbols.dot,
                bridge.refused_batches,
                Tone.WARNING if bridge.refused_batches else Tone.MUTED,
            ),
            Cell(units.age(bridge.reported_at_ms, now_ms), max(0, now_ms - bridge.reported_at_ms), Tone.MUTED),
        ),
    )


def _election_row(election: Election, now_ms: int, symbols: Symbols) -> Row:
    where = f"{election.stream}-{election.partition}"
    return Row(
        f"{where} {election.epoch} {election.at_ms}",
        (
            Cell(units.clock(election.at_ms), election.at_ms),
            Cell(safe_text(where, 80), where, Tone.STRONG),
            Cell(
                f"{symbols.healths[Health.DOWN]} none" if election.leader is None else f"node {election.leader}",
                election.leader,
                Tone.DOWN if election.leader is None else Tone.PLAIN,
            ),
            Cell("none" if election.before is None else f"node {election.before}", election.before, Tone.MUTED),
            Cell(str(election.epoch), election.epoch),
            Cell(units.age(election.at_ms, now_ms), max(0, now_ms - election.at_ms), Tone.MUTED),
        ),
    )
