"""Shows the Alarms screen: the alarms that the alarm service has raised and not cleared."""

from collections.abc import Callable
from typing import ClassVar, Final, get_args

from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.content import Content
from textual.widgets import Static

from tidegate.alarms import ALARMS_STREAM, Alarm, Severity
from tidegate_admin import units
from tidegate_admin.observe.state.feed import TailFrom
from tidegate_admin.observe.state.model import Snapshot, Source
from tidegate_tui.context import MonitorContext
from tidegate_tui.dialogs import HelpDialog
from tidegate_tui.export import Export, tail_command
from tidegate_tui.screens.base import TableScreen
from tidegate_tui.screens.changes import ask_to_mute
from tidegate_tui.symbols import Tone, tone_style
from tidegate_tui.text import safe_text
from tidegate_tui.widgets.alarm_line import ALERT_OR_ALARM
from tidegate_tui.widgets.rows import Cell, Column, LazyCells, Row

_COLUMNS: Final = (
    Column(name="began_ms", title="Began UTC", width=11, descending=True),
    Column(name="rule", title="Rule", width=16, grows=1),
    Column(name="site", title="Site", width=10, grows=1),
    Column(name="sensor", title="Sensor", width=23, grows=4),
    Column(name="value", title="Value", width=8, right=True, descending=True),
    Column(name="text", title="Condition", width=20, grows=3, rank=1, is_elastic=True),
    Column(name="severity", title="Severity", width=10, rank=1, descending=True),
    Column(name="late", title="Late", width=6, rank=2, descending=True),
)
_TIME: Final = "%Y-%m-%d %H:%M:%S UTC"


class AlarmsScreen(TableScreen):
    """Lists one row for each open alarm."""

    title_word: ClassVar[str] = "Alarms"
    sources: ClassVar[tuple[Source, ...]] = (Source.ALARMS, Source.GROUPS)
    help_text: ClassVar[str] = (
        "These are the alarms that the alarm service has raised and not cleared. Began is when the condition began, "
        "and Value is the sensor's last usable value. The service learned of a late alarm only "
        "afterwards, usually because the site was offline. Alarms of the rule 'status' are about the gateway itself, "
        "or about a sensor without a usable value. Nobody is notified of a muted alarm. "
        "To set up the service and its rules, see `tidegate manual data/alarms`.\n\n"
        f"{ALERT_OR_ALARM}"
    )
    noun: ClassVar[str] = "alarms"
    columns: ClassVar[tuple[Column, ...]] = _COLUMNS
    sort: ClassVar[str] = "-began_ms"
    empty: ClassVar[str] = ""
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("m", "mute", "Mute", tooltip="Mute the alarms of this sensor, or else of this site (needs --write)"),
        Binding("u", "unmute", "Unmute", tooltip="End the mute of this alarm (needs --write)"),
        Binding("c", "copy", "Copy", show=False, tooltip="Copy the selection to the clipboard"),
    ]

    def __init__(self, context: MonitorContext) -> None:
        super().__init__(context)
        self._drawn: tuple[tuple[Alarm, ...], str] | None = None
        self._by_id: dict[str, tuple[Alarm, Row]] = {}

    def compose_body(self) -> ComposeResult:
        """Yield why the alarms are unknown, the table, and the selected alarm in words."""
        yield Static(id="alarms-unknown")
        yield from super().compose_body()
        yield Static(id="alarm-text")

    def show(self, snapshot: Snapshot) -> None:
        """Draw the table only when the alarms have changed, because thousands may be open for days."""
        alarms, doubt = snapshot.alarms.open, snapshot.alarms.unknown_because
        if self._drawn is None or self._drawn[0] is not alarms or self._drawn[1] != doubt:
            self._drawn = alarms, doubt
            line = self.query_one("#alarms-unknown", Static)
            line.display = bool(doubt)
            line.update(Content(f"Open alarms unknown: {safe_text(doubt)}."))
            self.query_one(".pane-title").display = bool(alarms) or not doubt  # it would say "0 alarms"
            self.table.empty = "" if doubt else "No alarm is open."
            super().show(snapshot)
        self._show_selected()

    def rows(self, snapshot: Snapshot) -> list[Row]:
        """Return a row for each alarm. An unchanged alarm keeps its row."""
        before = self._by_id
        self._by_id = {
            alarm.id: known if (known := before.get(alarm.id)) and known[0] is alarm else (alarm, _row(alarm))
            for alarm in snapshot.alarms.open
        }
        return [row for _, row in self._by_id.values()]

    def about(self, snapshot: Snapshot) -> Content:
        """Say whether the list is current, and else where alarms come from."""
        if snapshot.alarms.unknown_because:
            return Content("last known")
        return Content.styled("raised by the alarm service, from your rules", tone_style(Tone.MUTED))

    def on_live_table_highlighted(self) -> None:
        """The cursor is on another alarm."""
        self._show_selected()

    def on_live_table_opened(self) -> None:
        """Show all that is known of the selected alarm."""
        if (alarm := self._selected()) is None:
            return
        facts = {
            "what to do": alarm.message,
            "severity": alarm.severity,
            "site": alarm.site,
            "sensor": alarm.sensor_name,
            "topic": alarm.topic,
            "device": alarm.device,
            "field": alarm.field,
            "value": _value(alarm) + (f" at {units.utc(alarm.latest_ms or 0, _TIME)}" if _has_latest(alarm) else ""),
            "not judged": alarm.not_judged,
            "told": "" if alarm.recipients is None else ", ".join(alarm.recipients) or "nobody",
            "began": units.utc(alarm.began_ms, _TIME),
            "raised": units.utc(alarm.raised_ms, _TIME),
            "late": f"reported at {units.utc(alarm.written_ms, _TIME)}" if alarm.late else "",
            "muted": _muted(alarm),
            "id": alarm.id,
        }
        lines = [(name, safe_text(text)) for name, text in facts.items() if text]
        self.app.push_screen(HelpDialog(safe_text(alarm.rule, 60), safe_text(alarm.text), lines))

    def action_mute(self) -> None:
        """Mute the selected alarm."""
        ask_to_mute(self, self._selected())

    def action_unmute(self) -> None:
        """End the selected alarm's mute."""
        ask_to_mute(self, self._selected(), unmute=True)

    def selection_command(self) -> str:
        """Return a command that prints every raise and clear."""
        return tail_command(self.context.core, ALARMS_STREAM, TailFrom.EARLIEST)

    def export(self) -> Export:
        """Return the records of the alarms that match the filter."""
        rows = [[value for _, value in self._by_id[row.key][0]] for row in self.table.shown_rows]
        return Export(name=self.noun, columns=list(Alarm.model_fields), rows=rows)

    def _selected(self) -> Alarm | None:
        row = self.table.selected
        return None if row is None else self._by_id[row.key][0]

    def _show_selected(self) -> None:
        text = ""
        if (alarm := self._selected()) is not None:
            where = f"{alarm.site} {safe_text(alarm.display_name, 80)}: " if alarm.topic else ""
            muted = f"Muted {_muted(alarm)}. " if alarm.muted_until_ms else ""
            began = f"It began {units.age(alarm.began_ms, self.shown.now_ms)} ago"
            late = ", and was reported late" if alarm.late else ""
            doubt = f" It is not judged now: {alarm.not_judged}." if alarm.not_judged else ""
            doubt += " Nobody is told." if alarm.recipients == () else ""
            advice = alarm.message and f" What to do: {alarm.message}"
            text = safe_text(f"{muted}{where}{alarm.text.removesuffix('.')}. {began}{late}.{doubt}{advice}")
        line = self.query_one("#alarm-text", Static)
        if text != str(line.content):
            line.update(Content(text), layout=False)


def _row(alarm: Alarm) -> Row:
    words = (_rule(alarm), alarm.site, alarm.topic, alarm.device, alarm.field, alarm.text, _value(alarm))
    marks = alarm.sensor_name, alarm.severity, "late" if alarm.late else ""
    return Row(alarm.id, LazyCells(alarm, _CELLS), "\n".join((*words, *marks)))


def _rule(alarm: Alarm) -> str:
    return f"muted: {alarm.rule}" if alarm.muted_until_ms else alarm.rule


def _muted(alarm: Alarm) -> str:
    return f"until {units.utc(alarm.muted_until_ms, _TIME)}" if alarm.muted_until_ms else ""


def _has_latest(alarm: Alarm) -> bool:
    return alarm.latest_value is not None


def _reading(alarm: Alarm) -> float | str | None:
    return alarm.latest_value if _has_latest(alarm) else alarm.value


def _value(alarm: Alarm) -> str:
    value = _reading(alarm)
    return "" if value is None else str(value).lower() if isinstance(value, bool) else str(value)


def _value_cell(alarm: Alarm) -> Cell:
    """A number that is too long for its column is rounded, because its first digits would be another number."""
    value, text = _reading(alarm), _value(alarm)
    if len(text) > 8 and isinstance(value, int | float) and abs(value) < 1e308:
        text = next(short for digits in range(7, 0, -1) if len(short := f"{value:.{digits}g}") <= 8)
    return Cell(safe_text(text), value)


def _text(text: str, tone: Tone = Tone.PLAIN) -> Cell:
    return Cell(safe_text(text), text, tone)


_CELLS: Final[tuple[Callable[[Alarm], Cell], ...]] = (
    lambda alarm: Cell(units.utc(alarm.began_ms, "%m-%d %H:%M"), alarm.began_ms),
    lambda alarm: _text(_rule(alarm), Tone.WARNING if alarm.topic and not alarm.muted_until_ms else Tone.MUTED),
    lambda alarm: _text(alarm.site, Tone.STRONG),
    lambda alarm: _text(alarm.display_name or alarm.field),
    _value_cell,
    lambda alarm: _text(alarm.text),
    lambda alarm: Cell(alarm.severity, get_args(Severity).index(alarm.severity), Tone.MUTED),
    lambda alarm: Cell("late" if alarm.late else "", alarm.late, Tone.MUTED),
)
"""One for each of `_COLUMNS`."""
