"""Shows the Sensors screen: the last value, age and trend of every sensor, with search and a way to plot them."""

import math
from collections.abc import Callable, Sequence
from typing import ClassVar, Final, NamedTuple

from textual.binding import Binding, BindingType
from textual.content import Content
from textual.timer import Timer

from tidegate_admin import units
from tidegate_admin.observe.state.model import LinkState, Snapshot, Source, StreamView
from tidegate_tui.context import MonitorContext
from tidegate_tui.dialogs import HelpDialog
from tidegate_tui.events.fields import number, value_text
from tidegate_tui.events.plot import LINE_ROLES
from tidegate_tui.events.sensors import WITHHELD_FIELD, Sensor, SensorIndex, SensorKey
from tidegate_tui.export import device_command, mapping_command
from tidegate_tui.loading import NO_ANSWER, StreamProgress, Unread, unread_of
from tidegate_tui.screens.base import TableScreen
from tidegate_tui.screens.reading import UNSEEN_S_MAX, read_in_turns
from tidegate_tui.screens.sensor_plot import SensorPlotScreen
from tidegate_tui.symbols import Symbols, Tone, tone_style
from tidegate_tui.text import safe_text
from tidegate_tui.widgets.rows import Cell, Column, LazyCells, Row
from tidegate_tui.widgets.table import TablePane
from tidegate_values.event import Event
from tidegate_wire.errors import TidegateError
from tidegate_wire.uplink.latest import latest_stream

STREAMS_MAX: Final = 16
"""How many streams are read at once, the busiest first. Each needs a Kafka client of its own."""
REDRAW_S: Final = 1.0
SENSORS_A_REDRAW: Final = 10_000
"""A longer list is redrawn less often, in proportion to its length."""

_DOUBTS_SHOWN: Final = 20
_DOUBT_CHARS_MAX: Final = 1_000
_TREND_WIDTH: Final = 10
_COLUMNS: Final = (
    Column(name="edge", title="Site", width=10, grows=1),
    Column(name="device", title="Device", width=12, grows=1),
    Column(name="topic", title="Topic", width=30, grows=2, rank=2),
    Column(name="field", title="Field", width=15, grows=1),
    Column(name="value", title="Last value", width=12, right=True, descending=True),
    Column(name="age_ms", title="Age", width=6, right=True, descending=True),
    Column(name="trend_change", title="Trend", width=_TREND_WIDTH, grows=2, rank=1, descending=True, is_elastic=True),
)


class SensorsScreen(TableScreen):
    """Lists one row for each sensor in the streams of device events."""

    title_word: ClassVar[str] = "Sensors"
    sources: ClassVar[tuple[Source, ...]] = (Source.STREAMS,)
    help_text: ClassVar[str] = (
        "Each row is one field of one sensor, as SQL and the alarms know it too. Age is the time since the edge "
        "received the value. Trend shows the last values, from the lowest to the highest. The list starts with the "
        f"last 100,000 events of each of the {STREAMS_MAX} busiest streams, so a sensor that has been silent for "
        "longer is missing. Timestamps, sequence numbers and ids are left out. The filter searches site, device, topic "
        "and field. The field (withheld) stands for numbers that are ambiguous, or don't fit their mapping. On such a "
        "row, C copies the command that says why."
    )
    noun: ClassVar[str] = "sensors"
    columns: ClassVar[tuple[Column, ...]] = _COLUMNS
    sort: ClassVar[str] = "edge"
    empty: ClassVar[str] = "No readings yet. JSON fields, numbers and short texts appear here."
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("x", "mark", "Mark", tooltip="Mark or unmark the sensor for a plot"),
        Binding("X", "unmark_all", "Unmark all", show=False),
        Binding("p", "plot", "Plot", tooltip="Plot the marked sensors, or else the selected one"),
        Binding("d", "doubts", "Doubts", show=False, tooltip="Show where it is in doubt which sensor sends"),
        Binding("c", "copy", "Copy", show=False, tooltip="Copy the selection to the clipboard"),
    ]

    def __init__(self, context: MonitorContext) -> None:
        super().__init__(context)
        self.index = SensorIndex()
        self._listed: dict[str, Sensor] = {}
        """The sensors in the table, by row key."""
        self._listed_ms = 0
        self._marked: dict[SensorKey, Sensor] = {}
        self._reading: set[str] = set()
        self._reading_latest: set[str] = set()
        """The side streams with copies of latest values."""
        self._progress: dict[str, StreamProgress] = {}
        self._unread_streams = 0
        self._error = ""
        self._unseen: Timer | None = None

    def on_mount(self) -> None:
        """Redraw the list at its own pace."""
        self.set_interval(REDRAW_S, self._tick)

    def on_screen_suspend(self) -> None:
        """Keep reading for a while, because the user often comes back soon."""
        self._unseen = self.set_timer(UNSEEN_S_MAX, self._stop_reading)

    def on_screen_resume(self) -> None:
        """Keep reading."""
        if self._unseen is not None:
            self._unseen.stop()
            self._unseen = None

    def show(self, snapshot: Snapshot) -> None:
        """Start to read the streams that are new. Only `redraw` ends the loading, because it has the rows."""
        if unread_of(snapshot, Source.STREAMS) is None:  # else the offsets to start from are not known yet
            self._read_new_streams(snapshot)
        if not self.frozen and (unread := self._unread()):
            self.query_one(TablePane).set_unread(unread)

    def _unread(self) -> Unread | None:
        if unread := unread_of(self.shown, Source.STREAMS):
            return unread
        if any(progress.is_loading for progress in self._progress.values()):
            return Unread(NO_ANSWER if self.shown.link.state is LinkState.LOST else "")
        return Unread(self._error) if self._error else None

    def _read_new_streams(self, snapshot: Snapshot) -> None:
        streams = sorted((one for one in snapshot.streams if not one.internal), key=lambda one: -one.rate_per_s)
        unread = [stream.name for stream in streams if stream.events and stream.name not in self._reading]
        room = STREAMS_MAX - len(self._reading)
        filled = {stream.name: stream for stream in snapshot.streams if stream.events}
        self._unread_streams = len(unread[room:])
        for stream in unread[:room]:
            self._reading.add(stream)
            self._start_reading(filled[stream])
        for stream in (set(map(latest_stream, self._reading)) & filled.keys()) - self._reading_latest:
            self._reading_latest.add(stream)
            self._start_reading(filled[stream])

    def _start_reading(self, stream: StreamView) -> None:
        progress = self._progress[stream.name] = StreamProgress(stream)
        self.run_worker(self._read(stream.name, progress), name=f"sensors of {stream.name}", group="sensors")

    async def _read(self, stream: str, progress: StreamProgress) -> None:
        def take(events: Sequence[Event]) -> None:
            self.index.add(events)
            progress.add(events)

        try:
            await read_in_turns(self.context.feed.history(stream, None), take)
        except TidegateError as error:
            self._error = f"Can't read {stream}: {error}"
            self._progress.pop(stream, None)

    def _stop_reading(self) -> None:
        """Stop reading. The next read starts in the past again, so it needs an empty index."""
        self.workers.cancel_group(self, "sensors")
        self._reading.clear()
        self._reading_latest.clear()
        self._progress.clear()
        self.index, self._error = SensorIndex(), ""

    def _tick(self) -> None:
        if self.context.feed.snapshot.link.state is LinkState.CONNECTED:
            for progress in self._progress.values():
                progress.tick()
        pause_ms = 1000 * REDRAW_S * (len(self._listed) / SENSORS_A_REDRAW - 0.5)
        if self.is_current and not self.frozen and abs(self.context.now_ms() - self._listed_ms) >= pause_ms:
            self.redraw()

    def redraw(self) -> None:
        """Show the latest readings."""
        self._listed = {"\0".join(sensor.key): sensor for sensor in self.index.sensors()}
        self._listed_ms = self.context.now_ms()
        super().show(self.shown)
        self.query_one(TablePane).set_unread(self._unread())

    def rows(self, snapshot: Snapshot) -> list[Row]:  # noqa: ARG002 # readings come from events
        """Return a row for each sensor. Only the visible cells are ever formatted."""
        trend_width = self.table.width_of("trend_change") or _TREND_WIDTH
        look = _RedrawContext(self._listed_ms, self.context.symbols, frozenset(self._marked), trend_width)
        return [Row(key, LazyCells((sensor, look), _CELLS), key) for key, sensor in self._listed.items()]

    def about(self, snapshot: Snapshot) -> Content:  # noqa: ARG002 # readings come from events
        """Return the number of marked sensors, and whatever is missing from the list."""
        warnings = [safe_text(self._error)] if self._error else []
        if withheld := sum(sensor.key.field == WITHHELD_FIELD for sensor in self._listed.values()):
            warnings.append(f"numbers withheld on {units.number_of(withheld, 'topics')} (press ?)")
        if doubts := self.index.identities.doubts(self._listed_ms):
            warnings.append(f"{units.number_of(len(doubts), 'topics')} in doubt (press d)")
        if self.index.is_incomplete:
            warnings.append("some sensors are left out (too many, or names too long)")
        if self._unread_streams:
            warnings.append(f"{units.number_of(self._unread_streams, 'more streams')} not read")
        marked = f"{len(self._marked)} marked  " if self._marked else ""
        return Content.assemble((marked, tone_style(Tone.ACCENT)), ("; ".join(warnings), tone_style(Tone.WARNING)))

    def _selected(self) -> Sensor | None:
        row = self.table.selected
        return None if row is None else self._listed[row.key]

    def _selected_for_a_plot(self) -> Sensor | None:
        sensor = self._selected()
        if sensor is not None and sensor.can_be_plotted:
            return sensor
        self.refuse("Select a sensor that has numeric values, or whose mapping declares it a state.")
        return None

    def action_doubts(self) -> None:
        """Show the first doubts, each with the mapping that settles it."""
        doubts = self.index.identities.doubts(self._listed_ms)[:_DOUBTS_SHOWN]
        texts = [safe_text(doubt.about(edge, topic), _DOUBT_CHARS_MAX) for edge, topic, doubt in doubts]
        self.app.push_screen(HelpDialog("Doubts", "\n\n".join(texts) or "No topic is in doubt.", ()))

    def action_mark(self) -> None:
        """Mark or unmark the selected sensor."""
        sensor = self._selected_for_a_plot()
        if sensor is None:
            return
        if self._marked.pop(sensor.key, None) is None:
            if len(self._marked) >= len(LINE_ROLES):
                self.refuse(f"A plot has at most {len(LINE_ROLES)} lines. Unmark one with x, or all with X.")
                return
            self._marked[sensor.key] = sensor
        super().show(self.shown)

    def action_unmark_all(self) -> None:
        """Unmark all sensors."""
        self._marked.clear()
        super().show(self.shown)

    def action_plot(self) -> None:
        """Plot the marked sensors, or else the selected one."""
        sensors = list(self._marked.values())
        if not sensors and (selected := self._selected_for_a_plot()) is not None:
            sensors = [selected]
        if sensors:
            self.app.push_screen(SensorPlotScreen(self.context, sensors, self.index.identities.all_mixes()))

    def on_live_table_opened(self) -> None:
        """Enter plots too."""
        self.action_plot()

    def selection_command(self) -> str | None:
        """Return a command that prints the events of the selected sensor's device, or why numbers are withheld."""
        sensor = self._selected()
        if sensor is None:
            return None
        if sensor.key.field == WITHHELD_FIELD:
            return mapping_command(self.context.core, sensor.stream, sensor.key.topic)
        return device_command(self.context.core, sensor.stream, sensor.key.edge, sensor.publisher)


class _RedrawContext(NamedTuple):
    """Holds what all rows of one redraw share."""

    now_ms: int
    symbols: Symbols
    marked: frozenset[SensorKey]
    trend_width: int


_RowData = tuple[Sensor, _RedrawContext]


def _name(text: str, tone: Tone = Tone.PLAIN) -> Cell:
    return Cell(safe_text(text), text, tone)


def _field(seen: _RowData) -> Cell:
    sensor, look = seen
    label = sensor.shown_key.field_label
    if sensor.key in look.marked:
        return Cell(f"{safe_text(label)} *", label, Tone.ACCENT)
    return _name(label)


def _value(seen: _RowData) -> Cell:
    value = seen[0].value
    text = f"{value_text(value)} {safe_text(seen[0].unit)}".rstrip()
    tone = Tone.WARNING if seen[0].key.field == WITHHELD_FIELD else Tone.STRONG
    is_exportable = not isinstance(value, float) or math.isfinite(value)
    return Cell(text, value if is_exportable else None, tone, number(value))


def _age(seen: _RowData) -> Cell:
    sensor, look = seen
    age_ms = max(0, look.now_ms - sensor.time_ms)
    return Cell(units.rough_span(age_ms / 1000), age_ms, Tone.MUTED)


def _trend(seen: _RowData) -> Cell:
    sensor, look = seen
    change = number(sensor.history[-1] - sensor.history[0]) if sensor.history else None
    return Cell(look.symbols.trend(sensor.history, look.trend_width), change, Tone.ACCENT)


_CELLS: Final[tuple[Callable[[_RowData], Cell], ...]] = (
    lambda seen: _name(seen[0].key.edge),
    lambda seen: _name(seen[0].key.device, Tone.STRONG),
    lambda seen: _name(seen[0].shown_key.topic, Tone.MUTED),
    _field,
    _value,
    _age,
    _trend,
)
"""One function for each of `_COLUMNS`."""
