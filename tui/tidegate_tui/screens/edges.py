"""Shows the Sites screen: the state, backlog and rates of every site, the worst first."""

from collections.abc import Collection, Mapping
from typing import ClassVar, Final, NamedTuple

from textual.binding import Binding, BindingType
from textual.content import Content

from tidegate_admin import units
from tidegate_admin.observe.state.model import EdgeView, Health, Snapshot, Source
from tidegate_admin.observe.state.upgrades import upgrade_progress
from tidegate_runtime.causes import is_disk_nearly_full
from tidegate_tui.export import edge_command
from tidegate_tui.screens.base import TableScreen
from tidegate_tui.screens.changes import SITE_KEYS, ask_to_restart, open_log
from tidegate_tui.screens.edge_detail import EdgeDetailScreen
from tidegate_tui.symbols import Symbols, Tone, health_tone, tone_style
from tidegate_tui.text import safe_text
from tidegate_tui.widgets.rows import Cell, Column, LazyCells, Row
from tidegate_tui.widgets.table import LiveTable
from tidegate_wire.uplink.card_life import WEAR_KNOWN_AFTER_MS
from tidegate_wire.uplink.event import EDGES_STREAM

_COLUMNS: Final = (
    Column(name="edge", title="Site", width=12, grows=3),
    Column(name="state", title="State", width=13, descending=True),
    Column(name="backlog_events", title="Backlog", width=9, right=True, descending=True),
    Column(name="complete_up_to_ms", title="Complete up to", width=16, right=True),
    Column(name="oldest_event_ms", title="Oldest", width=10, right=True, rank=2, descending=True),
    Column(name="drain_s", title="Drains in", width=10, right=True, rank=1, descending=True),
    Column(name="in_per_s", title="In", width=8, right=True, rank=3, descending=True),
    Column(name="out_per_s", title="Out", width=8, right=True, rank=6, descending=True),
    Column(name="history_peak_per_s", title="Trend", width=12, grows=2, rank=5, descending=True),
    Column(name="devices", title="Devices", width=8, right=True, rank=4, descending=True),
    Column(name="disk_free_bytes", title="Disk free", width=9, right=True, rank=2),
    Column(name="log_bytes", title="Log", width=9, right=True, rank=8, descending=True),
    Column(name="lost_events", title="Lost", width=6, right=True, rank=3, descending=True),
    Column(name="reported_ms", title="Report age", width=10, right=True, rank=7, descending=True),
    Column(name="link_bytes_day", title="Uplink/day", width=9, right=True, rank=6, descending=True),
    Column(name="disk_written_bytes_day", title="Writes/day", width=9, right=True, rank=6, descending=True),
)


class EdgesScreen(TableScreen):
    """Lists one row for each site. Enter opens the site's details."""

    title_word: ClassVar[str] = "Sites"
    sources: ClassVar[tuple[Source, ...]] = (Source.EDGES, Source.LOSSES)
    needs: ClassVar[tuple[str, ...]] = (EDGES_STREAM,)
    table_sources: ClassVar[Mapping[str, Source]] = {"rows": Source.EDGES}
    help_text: ClassVar[str] = (
        "A site is a place, and its edge is the Tidegate program that runs there. Each row shows the last status "
        "report of a site's edge, the worst sites first. Only the sites on the screen are asked "
        "for a report every 5 s. State shows the site's worst problem, and 'silent' means that a report is overdue. "
        "Backlog is the number of events that are on the edge's disk and not yet in the core; ~ marks an estimate. "
        "Every event that the edge received before 'Complete up to' (UTC) is in the core, or was reported as lost. "
        "Oldest is the age of the oldest event in the backlog. 'Drains in' is the time until the backlog is empty at "
        "the current rates. Lost counts the events that the edge had to drop. The filter searches the name and the "
        "state."
    )
    noun: ClassVar[str] = "sites"
    columns: ClassVar[tuple[Column, ...]] = _COLUMNS
    sort: ClassVar[str] = "-state"
    empty: ClassVar[str] = "No site has reported yet."
    BINDINGS: ClassVar[list[BindingType]] = [
        *SITE_KEYS,
        Binding("c", "copy", "Copy", show=False, tooltip="Copy the selection to the clipboard"),
    ]

    def rows(self, snapshot: Snapshot) -> list[Row]:
        """A row per edge."""
        symbols, now_ms, complete = self.context.symbols, snapshot.now_ms, snapshot.complete_up_to_ms
        return [
            Row(
                edge.name,
                LazyCells(_RowData(edge, now_ms, symbols, complete), _CELLS),
                f"{edge.name} {edge.status_word}",
            )
            for edge in snapshot.edges
        ]

    def edges_on_screen(self) -> Collection[str]:
        """Return the edges in the visible rows."""
        return [row.key for row in self.table.visible_rows]

    def about(self, snapshot: Snapshot) -> Content:
        """How many are offline, and what all of them hold."""
        symbols = self.context.symbols
        offline = sum(edge.offline for edge in snapshot.edges)
        backlog = sum(edge.held_events for edge in snapshot.edges)
        silent = sum(edge.silent for edge in snapshot.edges)
        health = Health.DOWN if offline else Health.WARNING if silent else Health.OK
        online = f"{offline} offline" if offline else f"{silent} silent" if silent else "all online"
        return Content.assemble(
            (f"{symbols.healths[health]} {online}", tone_style(health_tone(health))) if snapshot.edges else "",
            f"  {units.number_of(backlog, 'events')} buffered" if backlog else "",
            f"  upgrade to {safe_text(progress, 120)}" if (progress := upgrade_progress(snapshot.edges)) else "",
        )

    def on_live_table_opened(self, message: LiveTable.Opened) -> None:
        """Open the details of one edge."""
        self.app.push_screen(EdgeDetailScreen(self.context, message.row.key))

    def action_log(self) -> None:
        """Show the log of the selected site's edge."""
        open_log(self, self._selected_site())

    def action_restart(self) -> None:
        """Restart the selected site's edge."""
        ask_to_restart(self, self._selected_site())

    def _selected_site(self) -> str | None:
        row = self.table.selected
        return None if row is None else row.key

    def selection_command(self) -> str | None:
        """The edge's last report."""
        row = self.table.selected
        return None if row is None else edge_command(self.context.core, row.key)


class _RowData(NamedTuple):
    edge: EdgeView
    now_ms: int
    symbols: Symbols
    complete_up_to_ms: Mapping[str, int | None]


def _name(seen: _RowData) -> Cell:
    return Cell(safe_text(seen.edge.name, 80), seen.edge.name, Tone.STRONG)


def _state(seen: _RowData) -> Cell:
    edge = seen.edge
    text = f"{seen.symbols.healths[edge.health]} {edge.status_word}"
    return Cell(text, edge.state, health_tone(edge.health), edge.urgency)


def _complete(seen: _RowData) -> Cell:
    time_ms = seen.complete_up_to_ms.get(seen.edge.name)
    return Cell(units.clock(time_ms, seen.now_ms), time_ms)


def _backlog(seen: _RowData) -> Cell:
    held = seen.edge.held_events
    if not held:
        return Cell(seen.symbols.dot, held, Tone.MUTED)
    about = "" if seen.edge.estimated_backlog_events is None else "~"
    health = seen.edge.health
    return Cell(f"{about}{units.count(held)}", held, Tone.PLAIN if health is Health.OK else health_tone(health))


def _oldest(seen: _RowData) -> Cell:
    since_ms = seen.edge.held_since_ms
    if since_ms is None:
        return Cell(seen.symbols.dot, None, Tone.MUTED)
    waits_ms = max(0, seen.now_ms - since_ms)
    return Cell(units.span(waits_ms / 1000), waits_ms)


def _drain(seen: _RowData) -> Cell:
    edge, symbols = seen.edge, seen.symbols
    if not edge.held_events:
        return Cell(symbols.dot, 0.0, Tone.MUTED)
    if edge.state != "online":
        return Cell("stalled", None, Tone.MUTED)
    if edge.drain_estimate_s is None:
        # events in flight are not a backlog that has to drain
        return (
            Cell("growing", None, Tone.WARNING)
            if edge.has_trouble("backlog", "near full", "full")
            else Cell(symbols.dot, None, Tone.MUTED)
        )
    return Cell(units.span(edge.drain_estimate_s), edge.drain_estimate_s)


def _in(seen: _RowData) -> Cell:
    return Cell(units.rate(seen.edge.rate_in_per_s), seen.edge.rate_in_per_s)


def _out(seen: _RowData) -> Cell:
    return Cell(units.rate(seen.edge.rate_out_per_s), seen.edge.rate_out_per_s)


def _trend(seen: _RowData) -> Cell:
    history = seen.edge.history_in
    return Cell(seen.symbols.sparkline(history, 12), max(history, default=None), Tone.ACCENT)


def _devices(seen: _RowData) -> Cell:
    edge = seen.edge
    connected = None if edge.offline else edge.devices_connected
    text = f"{'?' if connected is None else connected}/{edge.devices_known}"
    return Cell(text, connected, Tone.PLAIN if edge.devices_known else Tone.MUTED)


def _disk(seen: _RowData) -> Cell:
    free_bytes, total_bytes = seen.edge.disk_free_bytes, seen.edge.disk_total_bytes
    low = is_disk_nearly_full(free_bytes, total_bytes)
    return Cell(units.size(free_bytes), free_bytes, Tone.WARNING if low else Tone.PLAIN)


def _log(seen: _RowData) -> Cell:
    return Cell(units.size(seen.edge.log_bytes), seen.edge.log_bytes)


def _lost(seen: _RowData) -> Cell:
    lost = seen.edge.lost_events
    return Cell(units.count(lost), lost, Tone.DOWN) if lost else Cell(seen.symbols.dot, lost, Tone.MUTED)


def _heard(seen: _RowData) -> Cell:
    at_ms = seen.edge.reported_at_ms
    return Cell(units.age(at_ms, seen.now_ms), max(0, seen.now_ms - at_ms), Tone.MUTED)


def _link(seen: _RowData) -> Cell:
    sent, received = seen.edge.link_sent_bytes_day, seen.edge.link_received_bytes_day
    both = None if sent is None else sent + (received or 0)
    return Cell(units.size(both), both)


def _card(seen: _RowData) -> Cell:
    is_known = seen.edge.reported_at_ms - (seen.edge.started_at_ms or 0) >= WEAR_KNOWN_AFTER_MS
    written = seen.edge.disk_written_bytes_day if is_known else None
    return Cell(units.size(written), written, Tone.WARNING if seen.edge.has_trouble("card wear") else Tone.PLAIN)


_CELLS: Final = (
    _name,
    _state,
    _backlog,
    _complete,
    _oldest,
    _drain,
    _in,
    _out,
    _trend,
    _devices,
    _disk,
    _log,
    _lost,
    _heard,
    _link,
    _card,
)
"""One for each of `_COLUMNS`."""
