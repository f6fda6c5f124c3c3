"""The way of an event as a picture, where events wait, and what is wrong, in words."""

from __future__ import annotations

from typing import ClassVar, Final

from rich.cells import cell_len
from textual.app import ComposeResult
from textual.containers import Horizontal
from textual.content import Content
from textual.widgets import Static

from tidegate_tui import units
from tidegate_tui.export import Export, edge_list_command
from tidegate_tui.model import SEVERITY, Alert, Health, LinkState, Picture, Source
from tidegate_tui.screens.base import MonitorScreen
from tidegate_tui.signs import Tone, health_tone, tone_style
from tidegate_tui.text import safe_text
from tidegate_tui.widgets.panels import HistoryChart, HopBox, WaitingPanel, WayPicture
from tidegate_tui.widgets.rows import Cell, Column, Row
from tidegate_tui.widgets.table import LiveTable, TablePane, row_text, table_export
from tidegate_wire.uplink.event import EDGES_STREAM

_COLUMNS: Final = (
    Column(name="health", title="State", width=10, descending=True),
    Column(name="what", title="What", width=56, grows=1),
    Column(name="since_ms", title="For", width=11, right=True, rank=1),
)

_SCREEN_OF_STATION: Final = {
    "devices": "edges",
    "edges": "edges",
    "bridges": "cluster",
    "core": "cluster",
    "groups": "groups",
}
_SCREEN_OF_SUBJECT: Final = {
    "edge": "edges",
    "stream": "streams",
    "group": "groups",
    "node": "cluster",
    "bridge": "cluster",
}


class OverviewScreen(MonitorScreen):
    """Boxes joined by arrows, a rate and sparkline per hop; alerts in words below."""

    title_word: ClassVar[str] = "Overview"
    sources: ClassVar[tuple[Source, ...]] = (Source.CLUSTER, Source.EDGES, Source.BRIDGES, Source.GROUPS)
    help_text: ClassVar[str] = (
        "The way of an event from left to right: devices publish to an edge, which holds every event on its own disk "
        "until the core has it; a bridge produces to the core; groups read from it. Each box has its rate and its "
        "last two minutes. Enter on a box or an alert goes to the screen about it."
    )
    AUTO_FOCUS = "#alerts-table"

    def compose_body(self) -> ComposeResult:
        """What needs a person most, the way, two panels, all alerts."""
        signs = self.context.signs
        yield Static(id="headline")
        yield WayPicture(signs)
        with Horizontal(id="panels"):
            yield HistoryChart("Events a second into the core", signs, value_s=1.0)
            yield WaitingPanel(signs)
        yield TablePane(
            "alerts",
            _COLUMNS,
            signs,
            sort="-health",
            empty="",
            id="alerts",
        )
        yield Static(id="alert-text")

    def show(self, picture: Picture) -> None:
        """Draw it."""
        self._show_headline(picture)
        self.query_one(WayPicture).show(picture)
        self.query_one(HistoryChart).show(next((hop.history for hop in picture.hops if hop.name == "core"), ()))
        self.query_one(WaitingPanel).show(picture)
        pane = self.query_one("#alerts", TablePane)
        pane.table.empty = _all_is_well(picture)
        pane.set_rows([self._row(alert, picture.now_ms) for alert in picture.alerts], self._summary(picture))
        self._show_whole_alert()

    def _show_headline(self, picture: Picture) -> None:
        line = self.query_one("#headline", Static)
        line.display = bool(picture.alerts) and picture.link.state is not LinkState.LOST  # which has its banner
        if line.display:
            first = picture.alerts[0]
            text = f"{self.context.signs.healths[first.health]} {safe_text(first.text)}"
            if text != str(line.content):
                line.update(Content.styled(text, tone_style(health_tone(first.health)) + " bold"))

    def on_live_table_highlighted(self) -> None:
        """The cursor is on another alert."""
        self._show_whole_alert()

    def _show_whole_alert(self) -> None:
        """The selected alert below the table, where it does not fit in its line and is not the headline."""
        alert = self._selected_alert()
        text = "" if alert is None or alert is self.shown.alerts[0] else safe_text(alert.text)
        line = self.query_one("#alert-text", Static)
        line.display = cell_len(text) > self.query_one("#alerts", TablePane).table.width_of("what")
        if line.display:
            line.update(Content(text))

    def _row(self, alert: Alert, now_ms: int) -> Row:
        tone = health_tone(alert.health)
        return Row(
            f"{alert.subject} {alert.kind} {alert.since_ms}",
            (
                Cell(self.context.signs.health(alert.health), SEVERITY[alert.health], tone),
                Cell(safe_text(alert.text), alert.text, Tone.STRONG if alert.health is Health.DOWN else Tone.PLAIN),
                Cell(units.age(alert.since_ms, now_ms), now_ms - alert.since_ms, Tone.MUTED),
            ),
        )

    def _summary(self, picture: Picture) -> Content:
        lost = sum(edge.lost_events for edge in picture.edges)
        gaps = sum(row.gaps for row in picture.integrity)
        if not picture.integrity:
            return Content("")
        if not gaps and not lost and not all(row.compared for row in picture.integrity):
            return Content.styled("not compared yet", tone_style(Tone.MUTED))
        words = f"{units.number_of(gaps, 'gaps')}, {units.count(lost)} lost"
        return Content.styled(words, tone_style(health_tone(Health.OK if not gaps and not lost else Health.DOWN)))

    async def on_hop_box_opened(self, message: HopBox.Opened) -> None:
        """The screen about a station."""
        await self.open_screen(_SCREEN_OF_STATION[message.station])

    async def on_live_table_opened(self) -> None:
        """The screen about an alert's subject, with the cursor on it."""
        alert = self._selected_alert()
        if alert is None:
            return
        kind, _, name = alert.subject.partition(":")
        screen = await self.open_screen(_SCREEN_OF_SUBJECT.get(kind, "overview"))
        table = next(iter(screen.query(LiveTable)), None)
        if table is not None:
            table.select(name)

    def _selected_alert(self) -> Alert | None:
        row = self.query_one("#alerts", TablePane).table.selected
        if row is None:
            return None
        return next(
            (alert for alert in self.shown.alerts if f"{alert.subject} {alert.kind} {alert.since_ms}" == row.key), None
        )

    def selection_text(self) -> str | None:
        """The alert in words."""
        return row_text(self.query_one("#alerts", TablePane).table)

    def selection_command(self) -> str | None:
        """The reports that the alerts are made from."""
        return edge_list_command(self.context.core)

    def export(self) -> Export | None:
        """The alerts."""
        return table_export("alerts", self.query_one("#alerts", TablePane).table)


def _all_is_well(picture: Picture) -> str:
    if picture.link.state is LinkState.CONNECTING:
        return f"Connecting to {safe_text(picture.link.core, 60)} ..."
    if picture.link.state is LinkState.LOST:
        return "Nothing was wrong when the core was heard last."
    if EDGES_STREAM in picture.link.missing_streams:
        return "This cluster has no tidegate.* streams: only the core and groups are seen."
    if not picture.edges:
        return "No edge has reported yet."
    if any(edge.quiet for edge in picture.edges):
        return "Nothing is known to be wrong; the edges are being asked."
    return "All is well: every edge is online and nothing is held up."
