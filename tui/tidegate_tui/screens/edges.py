"""All edges: who is online, who holds events back, how long it will take; and one edge from close by."""

from __future__ import annotations

from collections.abc import Iterator
from typing import ClassVar, Final, NamedTuple

from textual.app import ComposeResult
from textual.binding import BindingType
from textual.containers import Horizontal
from textual.content import Content
from textual.widgets import Static

from tidegate_tui import units
from tidegate_tui.context import MonitorContext
from tidegate_tui.export import device_command, edge_command
from tidegate_tui.model import DeviceView, EdgeView, Health, Picture, Source
from tidegate_tui.screens.base import DetailScreen, TableScreen
from tidegate_tui.screens.changes import SEND_COMMAND, ask_to_command
from tidegate_tui.signs import Signs, Tone, health_tone, tone_style
from tidegate_tui.text import safe_text
from tidegate_tui.widgets.panels import HistoryChart, facts
from tidegate_tui.widgets.rows import Cell, Column, LateCells, Row
from tidegate_tui.widgets.table import LiveTable, TablePane
from tidegate_wire.uplink.event import EDGES_STREAM

_COLUMNS: Final = (
    Column(name="edge", title="Edge", width=14, grows=3),
    Column(name="state", title="State", width=11),
    Column(name="backlog_events", title="Backlog", width=9, right=True, descending=True),
    Column(name="oldest_event_ms", title="Oldest", width=10, right=True, descending=True),
    Column(name="drain_s", title="Drains in", width=10, right=True, descending=True),
    Column(name="in_per_s", title="In", width=8, right=True, rank=2, descending=True),
    Column(name="out_per_s", title="Out", width=8, right=True, rank=6, descending=True),
    Column(name="history_peak_per_s", title="Trend", width=12, grows=2, rank=5, descending=True),
    Column(name="devices", title="Devices", width=8, right=True, rank=4, descending=True),
    Column(name="disk_free_bytes", title="Disk", width=9, right=True, rank=1),
    Column(name="log_bytes", title="Log", width=9, right=True, rank=8, descending=True),
    Column(name="lost_events", title="Lost", width=6, right=True, rank=2, descending=True),
    Column(name="reported_ms", title="Heard", width=10, right=True, rank=7, descending=True),
    Column(name="link_bytes_day", title="Link/day", width=9, right=True, rank=6, descending=True),
    Column(name="disk_written_bytes_day", title="Card/day", width=9, right=True, rank=6, descending=True),
)
_DISK_LOW: Final = 0.1
"""Part of the disk below which its free space is drawn as a warning."""


class EdgesScreen(TableScreen):
    """A row per edge; Enter shows its streams, devices and history."""

    title_word: ClassVar[str] = "Edges"
    sources: ClassVar[tuple[Source, ...]] = (Source.EDGES, Source.LOSSES)
    needs: ClassVar[tuple[str, ...]] = (EDGES_STREAM,)
    help_text: ClassVar[str] = (
        "Each edge as it last reported. Backlog: stored on its disk and not yet with the core. Oldest: how long the "
        "oldest of these waits. Drains in: when the backlog is gone at the present rates. Lost: what it had to "
        "drop, each range written down in a loss record. Disk: what is free. Link/day: bytes sent and received. "
        "Card/day: bytes written. State names what needs a person most; silent: its report is overdue."
    )
    noun: ClassVar[str] = "edges"
    columns: ClassVar[tuple[Column, ...]] = _COLUMNS
    sort: ClassVar[str] = "-backlog_events"
    empty: ClassVar[str] = "No edge has reported yet."

    def rows(self, picture: Picture) -> list[Row]:
        """A row per edge."""
        signs, now_ms = self.context.signs, picture.now_ms
        return [Row(edge.name, LateCells(_Seen(edge, now_ms, signs), _CELLS)) for edge in picture.edges]

    def about(self, picture: Picture) -> Content:
        """How many are offline, and what all of them hold."""
        signs = self.context.signs
        offline = sum(not edge.online for edge in picture.edges)
        backlog = sum(edge.held_events for edge in picture.edges)
        silent = sum(edge.silent for edge in picture.edges)
        health = Health.DOWN if offline else Health.WARNING if silent else Health.OK
        online = f"{offline} offline" if offline else f"{silent} silent" if silent else "all online"
        return Content.assemble(
            (f"{signs.healths[health]} {online}", tone_style(health_tone(health))) if picture.edges else "",
            f"  {units.number_of(backlog, 'events')} buffered" if backlog else "",
        )

    def on_live_table_opened(self, message: LiveTable.Opened) -> None:
        """Look closer at one edge."""
        self.app.push_screen(EdgeDetailScreen(self.context, message.row.key))

    def selection_command(self) -> str | None:
        """The edge's last report."""
        row = self.table.selected
        return None if row is None else edge_command(self.context.core, row.key)


class _Seen(NamedTuple):
    edge: EdgeView
    now_ms: int
    signs: Signs


def _name(seen: _Seen) -> Cell:
    return Cell(safe_text(seen.edge.name, 80), seen.edge.name, Tone.STRONG)


def _state(seen: _Seen) -> Cell:
    edge, health = seen.edge, _health(seen.edge)
    word = edge.troubles[0].kind if edge.troubles and edge.state == "online" else edge.state
    return Cell(f"{seen.signs.healths[health]} {word}", edge.state, health_tone(health))


def _backlog(seen: _Seen) -> Cell:
    held = seen.edge.held_events
    if not held:
        return Cell(seen.signs.dot, held, Tone.MUTED)
    about = "" if seen.edge.estimated_backlog_events is None else "~"
    health = _health(seen.edge)
    return Cell(f"{about}{units.count(held)}", held, Tone.PLAIN if health is Health.OK else health_tone(health))


def _oldest(seen: _Seen) -> Cell:
    since_ms = seen.edge.held_since_ms
    if since_ms is None:
        return Cell(seen.signs.dot, None, Tone.MUTED)
    waits_ms = max(0, seen.now_ms - since_ms)
    return Cell(units.span(waits_ms / 1000), waits_ms)


def _drain(seen: _Seen) -> Cell:
    edge, signs = seen.edge, seen.signs
    if not edge.held_events:
        return Cell(signs.dot, 0.0, Tone.MUTED)
    if edge.state != "online":
        return Cell("waits", None, Tone.MUTED)
    if edge.drain_estimate_s is None:
        # what is on its way is no backlog that must go
        return (
            Cell("grows", None, Tone.WARNING)
            if _has(edge, "backlog", "near full")
            else Cell(signs.dot, None, Tone.MUTED)
        )
    return Cell(units.span(edge.drain_estimate_s), edge.drain_estimate_s)


def _in(seen: _Seen) -> Cell:
    return Cell(units.rate(seen.edge.rate_in_per_s), seen.edge.rate_in_per_s)


def _out(seen: _Seen) -> Cell:
    return Cell(units.rate(seen.edge.rate_out_per_s), seen.edge.rate_out_per_s)


def _trend(seen: _Seen) -> Cell:
    history = seen.edge.history_in
    return Cell(seen.signs.sparkline(history, 12), max(history, default=None), Tone.ACCENT)


def _devices(seen: _Seen) -> Cell:
    edge = seen.edge
    connected = edge.devices_connected if edge.online else None
    text = f"{'?' if connected is None else connected}/{edge.devices_known}"
    return Cell(text, connected, Tone.PLAIN if edge.devices_known else Tone.MUTED)


def _disk(seen: _Seen) -> Cell:
    free_bytes, total_bytes = seen.edge.disk_free_bytes, seen.edge.disk_total_bytes
    low = bool(total_bytes) and (free_bytes or 0) < _DISK_LOW * (total_bytes or 0)
    return Cell(units.size(free_bytes), free_bytes, Tone.WARNING if low else Tone.PLAIN)


def _log(seen: _Seen) -> Cell:
    return Cell(units.size(seen.edge.log_bytes), seen.edge.log_bytes)


def _lost(seen: _Seen) -> Cell:
    lost = seen.edge.lost_events
    return Cell(units.count(lost), lost, Tone.DOWN) if lost else Cell(seen.signs.dot, lost, Tone.MUTED)


def _heard(seen: _Seen) -> Cell:
    at_ms = seen.edge.reported_at_ms
    return Cell(units.age(at_ms, seen.now_ms), max(0, seen.now_ms - at_ms), Tone.MUTED)


def _link(seen: _Seen) -> Cell:
    sent, received = seen.edge.link_sent_bytes_day, seen.edge.link_received_bytes_day
    both = None if sent is None else sent + (received or 0)
    return Cell(units.size(both), both)


def _card(seen: _Seen) -> Cell:
    written = seen.edge.disk_written_bytes_day
    return Cell(units.size(written), written, _tone(seen.edge, "card wear"))


def _has(edge: EdgeView, *kinds: str) -> bool:
    return any(trouble.kind in kinds for trouble in edge.troubles)


def _tone(edge: EdgeView, kind: str) -> Tone:
    return Tone.WARNING if _has(edge, kind) else Tone.PLAIN


def _health(edge: EdgeView) -> Health:
    return edge.health if edge.online else Health.DOWN


_CELLS: Final = (
    _name,
    _state,
    _backlog,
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


# One edge: its state in words, its history, its streams and its devices.

_STREAMS: Final = (
    Column(name="stream", title="Stream", width=14, grows=1),
    Column(name="stored", title="Stored", width=11, right=True, descending=True),
    Column(name="freed", title="With the core", width=13, right=True, descending=True),
    Column(name="backlog_events", title="Backlog", width=9, right=True, descending=True),
)
_DEVICES: Final = (
    Column(name="device", title="Device", width=20, grows=1),
    Column(name="state", title="State", width=13),
    Column(name="rate_per_s", title="Rate", width=9, right=True, descending=True),
    Column(name="events", title="Events", width=11, right=True, descending=True),
    Column(name="last_event_ms", title="Last event", width=11, right=True),
)


class EdgeDetailScreen(DetailScreen):
    """What an edge reported of itself."""

    title_word: ClassVar[str] = "Edges"
    sources: ClassVar[tuple[Source, ...]] = (Source.EDGES, Source.LOSSES)
    help_text: ClassVar[str] = (
        "One edge. Stored: the last sequence on its disk; with the core: the last one up to which all is with the "
        "core, or written down as lost. Again: PUBLISHes that devices sent twice, and that were stored once. Devices: "
        "the most recently heard that the edge reports. Tab goes from table to table."
    )
    AUTO_FOCUS = "#devices-table"
    BINDINGS: ClassVar[list[BindingType]] = [SEND_COMMAND]

    def __init__(self, context: MonitorContext, edge: str) -> None:
        super().__init__(context)
        self._edge = edge

    def compose_body(self) -> ComposeResult:
        """Facts and history above, tables below."""
        signs = self.context.signs
        yield Static(id="detail-title")
        with Horizontal(id="detail-top"):
            yield Static(id="detail-facts", classes="panel")
            yield HistoryChart("Events in, last reports", signs)
        yield TablePane("streams", _STREAMS, signs, sort="stream", empty="It reports no stream.", id="streams")
        yield TablePane("devices", _DEVICES, signs, sort="-rate_per_s", empty="It reports no device.", id="devices")

    def show(self, picture: Picture) -> None:
        """Draw the edge; one that is no longer known says so."""
        edge = next((edge for edge in picture.edges if edge.name == self._edge), None)
        title = self.query_one("#detail-title", Static)
        if edge is None:
            title.update(Content(f"Edge {safe_text(self._edge, 60)} is not known (any more)."))
            return
        title.update(self._title(edge, picture.now_ms))
        lines = [*self._facts(edge, picture.now_ms), *_upkeep(edge, picture.now_ms)]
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
        signs = self.context.signs
        self.query_one("#devices", TablePane).set_rows(
            [
                Row(
                    device.name,
                    (
                        Cell(safe_text(device.name, 80), device.name, Tone.STRONG),
                        _device_state(device, signs, is_heard=edge.online),
                        Cell(units.rate(device.rate_per_s), device.rate_per_s),
                        Cell(units.count(device.events), device.events),
                        Cell(
                            units.age(device.last_event_time_ms, picture.now_ms),
                            None
                            if device.last_event_time_ms is None
                            else max(0, picture.now_ms - device.last_event_time_ms),
                            Tone.MUTED,
                        ),
                    ),
                )
                for device in edge.devices
            ],
            Content.styled(
                f"{units.count(edge.devices_connected)} of {units.count(edge.devices_known)} connected"
                if edge.online
                else f"{units.count(edge.devices_known)} known; whether they are connected nobody hears",
                "$foreground-muted",
            ),
        )

    def action_command(self) -> None:
        """Send one to the selected device."""
        row = self.query_one("#devices", TablePane).table.selected
        ask_to_command(self, self._edge, "" if row is None else row.key)

    def _title(self, edge: EdgeView, now_ms: int) -> Content:
        health = _health(edge)
        words = edge.state if edge.online else f"offline {units.age(edge.offline_since_ms, now_ms)}"
        return Content.assemble(
            (f" Edge {safe_text(edge.name, 60)} ", "bold"),
            (f" {self.context.signs.healths[health]} {words}", tone_style(health_tone(health))),
            (f"  heard {units.age(edge.reported_at_ms, now_ms)} ago", "$foreground-muted"),
            *[(f"\n {safe_text(trouble.text)}", tone_style(health_tone(trouble.health))) for trouble in edge.troubles],
        )

    def _facts(self, edge: EdgeView, now_ms: int) -> list[tuple[str, str, Tone]]:
        backlog = units.number_of(edge.backlog_events, "events")
        if edge.estimated_backlog_events is not None:
            backlog = f"about {units.number_of(edge.estimated_backlog_events, 'events')} by now"
        log = units.size(edge.backlog_bytes)
        if edge.backlog_bytes_max:
            log += f", {units.percent(edge.backlog_bytes, edge.backlog_bytes_max)} of its limit"
        return [
            ("backlog", backlog, Tone.WARNING if edge.held_events else Tone.PLAIN),
            ("log", log, Tone.PLAIN),
            ("oldest", _oldest_text(edge, now_ms), Tone.PLAIN),
            ("in / out", f"{units.rate(edge.rate_in_per_s)} / {units.rate(edge.rate_out_per_s)}", Tone.PLAIN),
            (
                "stored / core",
                f"{edge.stored_events:,} / {edge.committed_events:,}",
                Tone.PLAIN,
            ),
            (
                "lost / again",
                f"{units.count(edge.lost_events)} / {units.count(edge.repeats)}",
                Tone.DOWN if edge.lost_events else Tone.PLAIN,
            ),
            ("disk", f"{units.size(edge.disk_free_bytes)} free of {units.size(edge.disk_total_bytes)}", Tone.PLAIN),
            (
                "runs",
                f"{units.age(edge.started_at_ms, now_ms)}, {safe_text(edge.software, 30) or 'version not known'}",
                Tone.PLAIN,
            ),
        ]

    def selection_command(self) -> str | None:
        """A device's events, or the edge's last report."""
        table = self.focused_table()
        if table is not None and table.id == "devices-table" and table.selected is not None:
            return device_command(self.context.core, "events", table.selected.key)
        return edge_command(self.context.core, self._edge)


def _upkeep(edge: EdgeView, now_ms: int) -> Iterator[tuple[str, str, Tone]]:
    """Facts that older edges do not report."""
    written, budget = edge.disk_written_bytes_day, edge.disk_write_budget_bytes_day
    if written is not None:
        share = f", {units.percent(written, budget)} of budget" if budget else ""
        yield "card a day", f"{units.size(written)}{share}", _tone(edge, "card wear")
    if edge.link_sent_bytes_day is not None:
        both = f"{units.size(edge.link_sent_bytes_day)} up, {units.size(edge.link_received_bytes_day)} down"
        yield "link a day", both + (", metered" if edge.metered else ""), Tone.PLAIN
    if edge.certificate_ends_ms is not None:
        yield "certificate", f"until {units.when(edge.certificate_ends_ms, now_ms)}", _tone(edge, "cert ends")


def _device_state(device: DeviceView, signs: Signs, *, is_heard: bool) -> Cell:
    if not is_heard:
        return Cell(f"{signs.healths[Health.UNKNOWN]} unheard", None, Tone.MUTED)
    if device.connected:
        return Cell(f"{signs.healths[Health.OK]} connected", True, Tone.OK)
    return Cell(f"{signs.healths[Health.UNKNOWN]} away", False, Tone.MUTED)


def _oldest_text(edge: EdgeView, now_ms: int) -> str:
    if edge.held_since_ms is None:
        return "nothing waits"
    return f"{units.clock(edge.held_since_ms, now_ms)} UTC, {units.age(edge.held_since_ms, now_ms)} ago"
