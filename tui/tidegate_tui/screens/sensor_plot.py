"""Shows a plot of several sensors over a time range that the user chooses."""

from collections.abc import Collection, Sequence
from typing import ClassVar, Final

from textual import work
from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.content import Content
from textual.events import Resize
from textual.widgets import Static

from tidegate_admin import units
from tidegate_admin.observe.state.model import Snapshot, Source
from tidegate_tui.context import MonitorContext
from tidegate_tui.dialogs import ChoiceDialog
from tidegate_tui.events.plot import LINE_ROLES, plot_lines, summary
from tidegate_tui.events.sensors import Sensor
from tidegate_tui.events.series import Point, RangeSeries, Track
from tidegate_tui.export import Export
from tidegate_tui.screens.base import MonitorScreen
from tidegate_tui.screens.reading import read_in_turns
from tidegate_tui.symbols import Tone, tone_style
from tidegate_tui.text import Line, Piece, TextRole, cut_line, safe_text
from tidegate_tui.widgets.text_view import LinesView
from tidegate_values.event import Event
from tidegate_values.sensors.doubts import Mix
from tidegate_wire.errors import TidegateError

RANGES_S: Final = (60, 300, 900, 3_600, 6 * 3_600, 86_400, 7 * 86_400, 30 * 86_400)
FIRST_RANGE_S: Final = 300
REDRAW_S: Final = 1.0
_EXPORTED: Final = (
    "edge", "device", "topic", "field", "time_ms", "lowest", "highest", "last", "unit", "increase", "state", "until_ms"
)  # fmt: skip
_CAUGHT_UP_MS: Final = 10_000
"""While the last event that was read is older than this, the title shows how far reading has come."""


class SensorPlotScreen(MonitorScreen):
    """Reads the chosen time range from the core, plots it, and follows new readings."""

    title_word: ClassVar[str] = "Sensors"
    sources: ClassVar[tuple[Source, ...]] = (Source.STREAMS,)
    help_text: ClassVar[str] = (
        "Each value is drawn at its own time, as in SQL: the time in the payload, or else the time at which the edge "
        "received it. A measurement is a line, which ends in the sensor's number and has a gap where the sensor sent "
        "nothing. If a mapping declares a field a counter, the line is its increase since the start of the range, "
        "through rollovers and resets. A declared state has one band for each of its words. The monitor reads the "
        "whole range from the core, which takes a while on a busy stream. It can't show readings that retention has "
        "deleted."
    )
    DEFAULT_CSS = """
    SensorPlotScreen {
        & #plot-title { height: 1; padding: 0 1; text-wrap: nowrap; text-overflow: ellipsis; }
        & LinesView { height: 1fr; padding: 0 1; overflow-y: hidden; }
    }
    """
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("escape,backspace", "back", "Back", key_display="Esc"),
        Binding("r", "choose_range", "Range", tooltip="Choose the time range"),
        Binding("y", "scale", "Scale", tooltip="Switch between one value axis and a separate scale for each line"),
        Binding("c", "copy", "Copy", show=False),
    ]

    def __init__(self, context: MonitorContext, sensors: Sequence[Sensor], mixes: Sequence[Mix] = ()) -> None:
        super().__init__(context)
        self._sensors, self._mixes = sensors, mixes
        self._own_scales = False
        self._error = ""
        self._range = self._new_range(FIRST_RANGE_S)
        self._end_ms = context.now_ms()
        self._points: list[list[Point]] = [[] for _ in sensors]
        self._tracks = [Track() for _ in sensors]

    def compose_body(self) -> ComposeResult:
        """Yield the title and the plot."""
        yield Static(id="plot-title")
        yield LinesView()

    def on_mount(self) -> None:
        """Start to read and to draw."""
        self._read_range(FIRST_RANGE_S)
        self.set_interval(REDRAW_S, self._tick)

    def on_resize(self, event: Resize) -> None:
        """Fit the plot to the new size."""
        del event
        self.call_after_refresh(self._draw_plot)

    def show(self, snapshot: Snapshot) -> None:
        """Do nothing, because the plot is redrawn at its own pace."""

    @work
    async def action_choose_range(self) -> None:
        """Ask for a time range, and read it."""
        options = [Content(f"Last {units.rough_span(range_s)}") for range_s in RANGES_S]
        current = RANGES_S.index(self._range.range_ms // 1000)
        hint = "A long range takes a while to read on a busy stream."
        chosen = await self.app.push_screen_wait(ChoiceDialog("Time range", options, hint, first=current))
        if chosen is not None:
            if self.frozen:
                self.action_freeze()
            self._read_range(RANGES_S[chosen])

    def action_scale(self) -> None:
        """Switch between a shared scale and separate scales."""
        self._own_scales = not self._own_scales
        self._draw_plot()

    def edges_on_screen(self) -> Collection[str]:
        """Return the sites of the states. A state is known to hold as far as its site's data is complete."""
        return {sensor.key.edge for sensor in self._sensors if sensor.kind == "state"}

    def export(self) -> Export:
        """Return what is plotted: a row for each sensor and slot of time, and for each period of a state."""
        rows: list[tuple[str | float | None, ...]] = []
        for sensor, points, track in zip(self._sensors, self._points, self._tracks, strict=True):
            name, unit = sensor.shown_key[:4], sensor.unit
            is_counted = track.kind == "counter" and not track.uncounted
            increases = {point.time_ms: point.last for point in track.points if is_counted}
            rows += [
                (*name, one.time_ms, one.lowest, one.highest, one.last, unit, increases.get(one.time_ms), None, None)
                for one in points
            ]
            rows += [(*name, one.from_ms, None, None, None, unit, None, one.word, one.to_ms) for one in track.periods]
        return Export(name="plot", columns=_EXPORTED, rows=rows)

    def _new_range(self, range_s: int) -> RangeSeries:
        new = RangeSeries([one.key for one in self._sensors], 1000 * range_s, [one.kind for one in self._sensors])
        for series in new.series:  # a short range may lack the evidence
            series.identities.revise(self._mixes)
        return new

    def _read_range(self, range_s: int) -> None:
        self.workers.cancel_group(self, "plot")
        self._range = self._new_range(range_s)
        self._error = ""
        for stream in {sensor.stream for sensor in self._sensors}:
            self.run_worker(self._read(stream, self._range), name=f"plot of {stream}", group="plot")
        self._tick()

    async def _read(self, stream: str, into: RangeSeries) -> None:
        def take(events: Sequence[Event]) -> None:
            into.add(events, self.context.now_ms())

        try:
            await read_in_turns(self.context.feed.history(stream, self.context.now_ms() - into.range_ms), take)
        except TidegateError as error:
            self._error = f"Can't read {stream}: {error}"

    def _tick(self) -> None:
        if not self.frozen:
            self._end_ms = self.context.now_ms()
            self._points = self._range.points(self._end_ms)
            begin_ms, complete_ms = self._end_ms - self._range.range_ms, self.shown.complete_up_to_ms
            self._tracks = [one.track(begin_ms, complete_ms.get(one.key.edge) or 0) for one in self._range.series]
            if self.is_current:
                self._draw_plot()

    def _draw_plot(self) -> None:
        view = self.query_one(LinesView)
        width, height = view.size
        plot = plot_lines(
            self._tracks,
            width,
            height - len(self._sensors),
            ascii_only=self.context.symbols.ascii_only,
            span_ms=(self._end_ms - self._range.range_ms, self._end_ms),
            own_scales=self._own_scales,
        )
        legend = [
            cut_line(self._legend(line), width, self.context.symbols.ellipsis) for line in range(len(self._points))
        ]
        view.show([*legend, *plot], keep_scroll=True)
        self.query_one("#plot-title", Static).update(self._title(), layout=False)

    def _legend(self, line: int) -> Line:
        sensor, read_to_ms = self._sensors[line], self._range.read_to_ms
        is_due = sensor.time_ms > self._end_ms - self._range.range_ms and (read_to_ms or 0) < sensor.time_ms
        missing = "values unknown" if self._error else "loading ..." if is_due else "no values in this range"
        figures = summary(self._tracks[line], sensor.unit) or missing
        return Piece(f"{line + 1} {safe_text(sensor.shown_key.label, 80)}", LINE_ROLES[line]), Piece(
            f"  {figures}", TextRole.MUTED
        )

    def _title(self) -> Content:
        notes = ["separate scales"] if self._own_scales else []
        read_to_ms = self._range.read_to_ms
        if read_to_ms is not None and self._end_ms - read_to_ms > _CAUGHT_UP_MS:
            notes.append(f"read up to {units.clock(read_to_ms, self._end_ms)} UTC")
        if self._range.from_the_future:
            notes.append(f"{units.number_of(self._range.from_the_future, 'values')} dated in the future left out")
        if self._range.from_before:
            notes.append(f"{units.number_of(self._range.from_before, 'values')} dated before this range left out")
        return Content.assemble(
            (f"Last {units.rough_span(self._range.range_ms / 1000)}  ", "bold"),
            (safe_text(self._error), tone_style(Tone.WARNING)),
            (", ".join(notes), tone_style(Tone.MUTED)),
        )
