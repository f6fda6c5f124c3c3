"""Shows one site in detail: its state, its rate over time, its streams and its devices."""

from collections.abc import Collection, Iterator
from typing import ClassVar, Final

from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import Horizontal
from textual.content import Content
from textual.widgets import Static

from tidegate_admin import units
from tidegate_admin.observe.state.model import DeviceView, EdgeView, Health, Snapshot, Source
from tidegate_tui.context import MonitorContext
from tidegate_tui.export import device_command, edge_command
from tidegate_tui.screens.base import DetailScreen
from tidegate_tui.screens.changes import SEND_COMMAND, SITE_KEYS, ask_to_command, ask_to_restart, open_log
from tidegate_tui.symbols import Symbols, Tone, health_tone, tone_style
from tidegate_tui.text import safe_text
from tidegate_tui.widgets.panels import HistoryChart, facts
from tidegate_tui.widgets.rows import Cell, Column, Row
from tidegate_tui.widgets.table import TablePane
from tidegate_wire.uplink.card_life import WEAR_KNOWN_AFTER_MS

_STREAMS: Final = (
    Column(name="stream", title="Stream", width=14, grows=1),
    Column(name="stored", title="Stored", width=11, right=True, descending=True),
    Column(name="freed", title="In the core", width=13, right=True, descending=True),
    Column(name="backlog_events", title="Backlog", width=9, right=True, descending=True),
)
_DEVICES: Final = (
    Column(name="device", title="Device", width=20, grows=1),
    Column(name="state", title="State", width=13),
    Column(name="rate_per_s", title="Rate", width=9, right=True, descending=True),
    Column(name="events", title="Events", width=11, right=True, descending=True),
    Column(name="last_event_ms", title="Last event", width=11, right=True),
)
_FACT_WIDTH: Final = 36
"""The room for a fact in a terminal of 80 columns."""


class EdgeDetailScreen(DetailScreen):
    """Shows the last status report of one edge."""

    title_word: ClassVar[str] = "Sites"
    sources: ClassVar[tuple[Source, ...]] = (Source.EDGES, Source.LOSSES)
    help_text: ClassVar[str] = (
        "This screen shows one site. Every event that its edge received before 'complete up to' is in the core, or was "
        "reported as lost. Duplicates are retransmissions from devices that the edge recognised and did not store "
        "again. SD card writes are projected to a whole day. An edge that has a write budget delays commits to stay "
        "within it. The device table lists the most recently active "
        "devices. Press Tab to move between the tables."
    )
    AUTO_FOCUS = "#devices-table"
    BINDINGS: ClassVar[list[BindingType]] = [
        SEND_COMMAND,
        *SITE_KEYS,
        Binding("space", "freeze", "Freeze", show=False, key_display="Space", tooltip="Pause or resume live updates"),
        Binding("c", "copy", "Copy", show=False, tooltip="Copy the selection to the clipboard"),
    ]

    def __init__(self, context: MonitorContext, edge: str) -> None:
        super().__init__(context)
        self._edge = edge

    def compose_body(self) -> ComposeResult:
        """Facts and history above, tables below."""
        symbols = self.context.symbols
        yield Static(id="detail-title")
        with Horizontal(id="detail-top"):
            yield Static(id="detail-facts", classes="panel")
            yield HistoryChart("Incoming rate", symbols)
        yield TablePane("streams", _STREAMS, symbols, sort="stream", empty="The edge reports no streams.", id="streams")
        yield TablePane(
            "devices", _DEVICES, symbols, sort="-rate_per_s", empty="The edge reports no devices.", id="devices"
        )

    def show(self, snapshot: Snapshot) -> None:
        """Draw the edge; one that is no longer known says so."""
        edge = next((edge for edge in snapshot.edges if edge.name == self._edge), None)
        title = self.query_one("#detail-title", Static)
        if edge is None:
            title.update(Content(f"Site {safe_text(self._edge, 60)} is no longer known."))
            return
        title.update(self._title(edge, snapshot.now_ms))
        complete_ms = snapshot.complete_up_to_ms.get(edge.name)
        lines = [*self._facts(edge, snapshot.now_ms, complete_ms), *_upkeep(edge, snapshot.now_ms)]
        self.query_one("#detail-top").styles.height = len(lines) + 2  # and the border
        self.query_one("#detail-facts", Static).update(facts(lines), layout=False)
        self.query_one(HistoryChart).show(edge.history_in)
        self.query_one("#streams", TablePane).set_rows(
            [
                Row(
                    stream.stream,
                    (
                        Cell(safe_text(stream.stream, 80), stream.stream, Tone.STRONG),
                        Cell(f"{stream.stored:,}", stream.stored),
                        Cell(f"{stream.freed:,}", stream.freed),
                        Cell(
                            units.count(stream.backlog_events),
                            stream.backlog_events,
                            Tone.WARNING if stream.backlog_events else Tone.MUTED,
                        ),
                    ),
                )
                for stream in edge.streams
            ]
        )
        symbols = self.context.symbols
        self.query_one("#devices", TablePane).set_rows(
            [
                Row(
                    device.name,
                    (
                        Cell(safe_text(device.name, 80), device.name, Tone.STRONG),
                        _device_state(device, symbols, is_heard=not edge.offline),
                        Cell(units.rate(device.rate_per_s), device.rate_per_s),
                        Cell(units.count(device.events), device.events),
                        Cell(
                            units.age(device.last_event_time_ms, snapshot.now_ms),
                            None
                            if device.last_event_time_ms is None
                            else max(0, snapshot.now_ms - device.last_event_time_ms),
                            Tone.MUTED,
                        ),
                    ),
                )
                for device in edge.devices
            ],
            Content.styled(
                f"{units.count(edge.devices_connected)} of {units.count(edge.devices_known)} connected"
                if not edge.offline
                else f"{units.count(edge.devices_known)} known; their state is unknown while the site is offline",
                "$foreground-muted",
            ),
        )

    def edges_on_screen(self) -> Collection[str]:
        """Return this edge."""
        return [self._edge]

    def action_command(self) -> None:
        """Send a command to the selected device."""
        row = self.query_one("#devices", TablePane).table.selected
        ask_to_command(self, self._edge, "" if row is None else row.key)

    def action_log(self) -> None:
        """Show the edge's log."""
        open_log(self, self._edge)

    def action_restart(self) -> None:
        """Restart the edge."""
        ask_to_restart(self, self._edge)

    def _title(self, edge: EdgeView, now_ms: int) -> Content:
        health = edge.health
        words = f"offline {units.age(edge.offline_since_ms, now_ms)}" if edge.offline else edge.state
        return Content.assemble(
            (f" Site {safe_text(edge.name, 60)} ", "bold"),
            (f" {self.context.symbols.healths[health]} {words}", tone_style(health_tone(health))),
            (f"  last report {units.age(edge.reported_at_ms, now_ms)} ago", "$foreground-muted"),
            *[(f"\n {safe_text(trouble.text)}", tone_style(health_tone(trouble.health))) for trouble in edge.troubles],
        )

    def _facts(self, edge: EdgeView, now_ms: int, complete_ms: int | None) -> list[tuple[str, str, Tone]]:
        complete = "not known yet" if complete_ms is None else f"{units.clock(complete_ms, now_ms)} UTC"
        dropped = f"{units.count(edge.lost_events)} lost, {units.number_of(edge.repeats, 'duplicates')}"
        events = f"{edge.stored_events:,} stored, {edge.committed_events:,} in core"
        if len(events) > _FACT_WIDTH:
            events = f"{units.count(edge.stored_events)} stored, {units.count(edge.committed_events)} in core"
        free = f"{units.size(edge.disk_free_bytes)} free of {units.size(edge.disk_total_bytes)}"
        software = safe_text(edge.software, 30) or "unknown version"
        return [
            ("backlog", _backlog_text(edge), Tone.WARNING if edge.held_events else Tone.PLAIN),
            ("oldest event", _oldest_text(edge, now_ms), Tone.PLAIN),
            ("complete up to", complete, Tone.PLAIN),
            ("rate", f"{units.rate(edge.rate_in_per_s)} in, {units.rate(edge.rate_out_per_s)} out", Tone.PLAIN),
            ("events", events, Tone.PLAIN),
            ("dropped", dropped, Tone.DOWN if edge.lost_events else Tone.PLAIN),
            ("disk", free, Tone.PLAIN),
            ("uptime", f"{units.age(edge.started_at_ms, now_ms)}, {software}", Tone.PLAIN),
        ]

    def selection_command(self) -> str | None:
        """A device's events, or the edge's last report."""
        table = self.focused_table()
        if table is not None and table.id == "devices-table" and table.selected is not None:
            return device_command(self.context.core, "events", self._edge, table.selected.key)
        return edge_command(self.context.core, self._edge)


def _upkeep(edge: EdgeView, now_ms: int) -> Iterator[tuple[str, str, Tone]]:
    """Facts that older edges do not report."""
    if edge.checks:
        yield "check of core", safe_text(", ".join(sorted(set(edge.checks.values()))), 30), Tone.WARNING
    if edge.resends:
        names = ("returned", "waiting", "withheld", "lost")
        counts = {name: sum(getattr(one, name) for one in edge.resends) for name in names}
        text = ", ".join(f"{units.count(number)} {name}" for name, number in counts.items() if number)
        yield "lost by core", text or "not counted", Tone.WARNING if any(map(counts.get, names[1:])) else Tone.PLAIN
    written, budget = edge.disk_written_bytes_day, edge.disk_write_budget_bytes_day
    if written is not None and edge.reported_at_ms - (edge.started_at_ms or 0) < WEAR_KNOWN_AFTER_MS:
        yield "SD card writes", "shown after 1 h of uptime", Tone.MUTED
    elif written is not None:
        share = f" ({units.percent(written, budget)} of budget)" if budget else ""
        yield "SD card writes", f"{units.size(written)}/day{share}", _tone(edge, "card wear")
    if edge.link_sent_bytes_day is not None:
        both = f"{units.size(edge.link_sent_bytes_day)} up, {units.size(edge.link_received_bytes_day)} down"
        yield "uplink per day", both + (", metered" if edge.metered else ""), Tone.PLAIN
    if edge.certificate_ends_ms is not None:
        yield "certificate", f"expires {units.when(edge.certificate_ends_ms, now_ms)}", _tone(edge, "cert expiry")


def _tone(edge: EdgeView, kind: str) -> Tone:
    return Tone.WARNING if edge.has_trouble(kind) else Tone.PLAIN


def _device_state(device: DeviceView, symbols: Symbols, *, is_heard: bool) -> Cell:
    if not is_heard:
        return Cell(f"{symbols.healths[Health.UNKNOWN]} unknown", None, Tone.MUTED)
    if device.connected:
        return Cell(f"{symbols.healths[Health.OK]} connected", True, Tone.OK)
    return Cell(f"{symbols.healths[Health.UNKNOWN]} offline", False, Tone.MUTED)


def _backlog_text(edge: EdgeView) -> str:
    about = "" if edge.estimated_backlog_events is None else "about "
    size = units.size(edge.backlog_bytes)
    text = f"{about}{units.number_of(edge.held_events, 'events')}, {size}"
    if not edge.backlog_bytes_max:
        return text
    share = units.percent(edge.backlog_bytes, edge.backlog_bytes_max)
    text += f" ({share} of limit)"
    return text if len(text) <= _FACT_WIDTH else f"{about}{units.count(edge.held_events)}, {size}, {share} full"


def _oldest_text(edge: EdgeView, now_ms: int) -> str:
    if edge.held_since_ms is None:
        return "none"
    return f"{units.clock(edge.held_since_ms, now_ms)} UTC, {units.age(edge.held_since_ms, now_ms)} ago"
