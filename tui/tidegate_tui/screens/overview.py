"""Shows the Overview screen: the pipeline, the worst sites, backlogs and alerts."""

from collections.abc import Collection, Sequence
from typing import ClassVar, Final

from rich.cells import cell_len
from textual.app import ComposeResult
from textual.containers import Horizontal, Vertical
from textual.content import Content
from textual.widgets import Static

from tidegate_admin import units
from tidegate_admin.observe.state.causes import NEEDED
from tidegate_admin.observe.state.model import SEVERITY, Alert, EdgeView, Health, LinkState, Snapshot, Source
from tidegate_tui.export import Export, edge_list_command
from tidegate_tui.loading import unread_of_present
from tidegate_tui.screens.base import MonitorScreen
from tidegate_tui.symbols import Tone, health_tone, tone_style
from tidegate_tui.text import safe_text
from tidegate_tui.widgets.alarm_line import ALERT_OR_ALARM, AlarmLine
from tidegate_tui.widgets.panels import HistoryChart, WaitingPanel, WorstEdgesPanel
from tidegate_tui.widgets.pipeline import HopBox, PipelineDiagram
from tidegate_tui.widgets.rows import Cell, Column, Row
from tidegate_tui.widgets.table import LiveTable, TablePane, row_text, table_export
from tidegate_wire.uplink.event import EDGES_STREAM

_COLUMNS: Final = (
    Column(name="health", title="State", width=10, descending=True),
    Column(name="what", title="Alert", width=56, grows=1, is_elastic=True),
    Column(name="since_ms", title="For", width=11, right=True, rank=1),
)

_ALERT_LENGTH_MAX: Final = 600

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
    """Shows the pipeline at the top, panels in the middle and the alerts below."""

    title_word: ClassVar[str] = "Overview"
    sources: ClassVar[tuple[Source, ...]] = (Source.CLUSTER, Source.EDGES, Source.BRIDGES, Source.GROUPS)
    help_text: ClassVar[str] = (
        "Events flow from left to right. Devices publish to the edge, the Tidegate program at their site, which keeps "
        "each event on its disk until the core has it. A bridge produces the events to the core, and consumer groups "
        "read them. Each box shows its rate and the last two minutes. Below are the ten sites that need attention "
        "most, and all alerts. Press Enter on a box or an alert to open its screen.\n\n"
        f"{ALERT_OR_ALARM}"
    )
    AUTO_FOCUS = "#alerts-table"

    def compose_body(self) -> ComposeResult:
        """Yield the most urgent alert, the open alarms, the pipeline, two panels and all alerts."""
        symbols = self.context.symbols
        yield Static(id="headline")
        yield AlarmLine(symbols)
        yield PipelineDiagram(symbols)
        with Horizontal(id="panels"):
            yield WorstEdgesPanel(symbols)
            with Vertical(id="side-panels"):
                yield HistoryChart("Events per second into the core", symbols, value_s=1.0)
                yield WaitingPanel(symbols)
        yield TablePane(
            "gateway alerts",
            _COLUMNS,
            symbols,
            sort="-health",
            empty="",
            id="alerts",
        )
        yield Static(id="alert-text")

    def show(self, snapshot: Snapshot) -> None:
        """Draw it."""
        self._show_headline(snapshot)
        self.query_one(AlarmLine).show(snapshot)
        self.query_one("#panels").set_class(self.query_one(AlarmLine).display, "-below-alarms")
        self.query_one(PipelineDiagram).show(snapshot)
        self.query_one(HistoryChart).show(next((hop.history for hop in snapshot.hops if hop.name == "core"), ()))
        self.query_one(WaitingPanel).show(snapshot)
        self.query_one(WorstEdgesPanel).show(snapshot)
        pane = self.query_one("#alerts", TablePane)
        pane.table.empty = _without_alerts(snapshot, self.query_one(WorstEdgesPanel).edges)
        pane.set_unread(unread_of_present(snapshot, *NEEDED))
        pane.set_rows([self._row(alert, snapshot.now_ms) for alert in snapshot.alerts], self._summary(snapshot))
        self._show_whole_alert()

    def edges_on_screen(self) -> Collection[str]:
        """Return the worst ten edges."""
        return [edge.name for edge in self.query_one(WorstEdgesPanel).edges]

    def _show_headline(self, snapshot: Snapshot) -> None:
        line = self.query_one("#headline", Static)
        # A lost connection has its own banner.
        line.display = bool(snapshot.alerts) and snapshot.link.state is not LinkState.LOST
        if line.display:
            first = snapshot.alerts[0]
            text = f"{self.context.symbols.healths[first.health]} {safe_text(first.text)}"
            if text != str(line.content):
                line.update(Content.styled(text, tone_style(health_tone(first.health)) + " bold"))

    def on_live_table_highlighted(self) -> None:
        """The cursor is on another alert."""
        self._show_whole_alert()

    def _show_whole_alert(self) -> None:
        """Show the selected alert's command below the table, after its text if that is not shown whole elsewhere."""
        alert = self._selected_alert()
        text = ""
        if alert is not None:
            fits = cell_len(alert.text) <= self.query_one("#alerts", TablePane).table.width_of("what")
            text = safe_text(alert.hint if fits or alert is self.shown.alerts[0] else alert.line, _ALERT_LENGTH_MAX)
        line = self.query_one("#alert-text", Static)
        line.display = bool(text)
        if line.display:
            line.update(Content(text))

    def _row(self, alert: Alert, now_ms: int) -> Row:
        tone = health_tone(alert.health)
        return Row(
            f"{alert.subject} {alert.kind} {alert.since_ms}",
            (
                Cell(self.context.symbols.health(alert.health), SEVERITY[alert.health], tone),
                Cell(safe_text(alert.text), alert.text, Tone.STRONG if alert.health is Health.DOWN else Tone.PLAIN),
                Cell(units.age(alert.since_ms, now_ms), now_ms - alert.since_ms, Tone.MUTED),
            ),
        )

    def _summary(self, snapshot: Snapshot) -> Content:
        lost = sum(edge.lost_events for edge in snapshot.edges)
        gaps = sum(row.gaps for row in snapshot.integrity)
        if not snapshot.integrity:
            return Content("")
        if not gaps and not lost and not all(row.compared for row in snapshot.integrity):
            return Content.styled("not compared yet", tone_style(Tone.MUTED))
        words = f"{units.number_of(gaps, 'gaps')}, {units.count(lost)} lost"
        return Content.styled(words, tone_style(health_tone(Health.OK if not gaps and not lost else Health.DOWN)))

    async def on_hop_box_opened(self, message: HopBox.Opened) -> None:
        """Open the screen for a hop."""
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


def _without_alerts(snapshot: Snapshot, listed: Sequence[EdgeView]) -> str:
    """Return what an empty list of alerts means. All is well only if the alarms are known too, and none is open."""
    if snapshot.link.state is LinkState.CONNECTING:
        return f"Connecting to {safe_text(snapshot.link.core, 60)} ..."
    if snapshot.link.state is LinkState.LOST:
        return "There were no alerts when the core last answered."
    if EDGES_STREAM in snapshot.link.missing_streams:
        return "This cluster has no tidegate.* streams, so no sites are shown."
    if not snapshot.edges:
        return "No site has reported yet."
    unread = (
        snapshot.freshness.get(source) for source in NEEDED if NEEDED[source] not in snapshot.link.missing_streams
    )
    if any(edge.quiet for edge in listed) or any(one and one.is_stale(snapshot.now_ms) for one in unread):
        return "No alerts so far. Waiting for fresh status reports."
    alarms = snapshot.alarms
    if alarms.unknown_because:
        return "The gateway has no alerts. Whether an alarm is open is unknown (key a)."
    if alarms.open:
        return f"The gateway has no alerts. See the {units.number_of(len(alarms.open), 'open alarms')} (key a)."
    return "All is well: every site is online, with no alert and no open alarm."
