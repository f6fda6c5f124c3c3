"""Shows the Tail screen: the live events of one stream, with a filter, a detail pane and a plot."""

from typing import ClassVar, Final, cast

from textual import work
from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import Container, Vertical
from textual.content import Content
from textual.timer import Timer
from textual.widgets import Static
from textual.worker import Worker

from tidegate_admin import units
from tidegate_admin.observe.state.feed import TailFrom
from tidegate_admin.observe.state.model import Freshness, Health, LinkState, Snapshot, Source, StreamView
from tidegate_runtime.failures import detached
from tidegate_tui.context import MonitorContext
from tidegate_tui.dialogs import ChoiceDialog
from tidegate_tui.events.fields import labelled, measurements_first, read_payload, value_text
from tidegate_tui.events.filter import FilterError
from tidegate_tui.events.sensors import SensorKey
from tidegate_tui.events.series import SensorSeries
from tidegate_tui.events.tail_state import COLUMNS, TailState, export_rows
from tidegate_tui.export import Export, event_command, tail_command
from tidegate_tui.loading import unread_of
from tidegate_tui.screens.base import MonitorScreen
from tidegate_tui.screens.reading import UNSEEN_S_MAX, read_in_turns
from tidegate_tui.symbols import Symbols, Tone, health_tone, tone_style
from tidegate_tui.text import fitted, plain, safe_text
from tidegate_tui.widgets.tail import EventDetail, EventList, FilterLine, PlotView
from tidegate_wire.errors import TidegateError
lazy from tidegate_tui.screens.trace import TraceScreen

DRAWS_PER_S: Final = 10
"""How often the list is redrawn while events arrive. Nobody can read faster."""
TICKS_A_DETAIL: Final = 3
"""The newest event's detail is drawn on each third tick; text that changes faster can't be read."""
COPIED_CHARS_MAX: Final = 64 * 1024
"""Terminals refuse longer OSC 52 sequences."""
_RATE_MARK_MS: Final = 500
_RATE_MARKS: Final = 5


class TailScreen(MonitorScreen):
    """Shows a list of events, and the selected event below or beside it."""

    title_word: ClassVar[str] = "Tail"
    sources: ClassVar[tuple[Source, ...]] = (Source.CLUSTER, Source.STREAMS)
    help_text: ClassVar[str] = (
        "This screen shows the events of one stream as they arrive. A row shows the measurements of a JSON payload "
        "first, and the pane shows the payload as it was sent. Press Space, or move up, to pause the list. A filter "
        'consists of terms joined by "and", for example: edge = oslo-*, device = boiler, topic = plant/+/temp, '
        'temperature > 70, status = "ok", a.b != null, a word, or a /regular expression/ (RE2). The list keeps the '
        "last 10,000 events, up to 64 MiB. Control characters in payloads are escaped."
    )
    AUTO_FOCUS = "EventList"
    HORIZONTAL_BREAKPOINTS = [(0, "-narrow"), (150, "-wide")]  # noqa: RUF012 # Screen declares it so
    VERTICAL_BREAKPOINTS = [(0, "-short"), (36, "-tall")]  # noqa: RUF012
    DEFAULT_CSS = """
    TailScreen {
        & #tail-status { height: 1; padding: 0 1; }
        & #tail-main { height: 1fr; layout: vertical; }
        & #tail-events { height: 1fr; }
        & #tail-said { display: none; height: 1fr; padding: 1 2; }
        &.-nothing #tail-said { display: block; }
        &.-nothing #tail-main { display: none; }
        & #tail-side { height: 50%; }
        & EventDetail, & PlotView { height: 1fr; }
        & PlotView { display: none; }
        &.-plotting PlotView { display: block; }
        &.-plotting.-narrow.-short EventDetail { display: none; }
        &.-wide #tail-main { layout: horizontal; }
        &.-wide #tail-events { width: 3fr; height: 100%; }
        &.-wide #tail-side { width: 2fr; height: 100%; }
        &.-detail-only #tail-events { display: none; }
        &.-detail-only PlotView { display: none; }
        &.-detail-only EventDetail { display: block; }
        &.-detail-only #tail-side { width: 1fr; height: 1fr; }
    }
    """
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("c", "copy", "Copy", show=False, tooltip="Copy the view of the selected event"),
        Binding("e", "export", "Export", show=False, tooltip="Write the listed events to a file (JSONL or CSV)"),
        Binding("slash", "filter", "Filter", key_display="/"),
        Binding("s", "stream", "Stream", tooltip="Choose another stream"),
        Binding("d", "view", "View", tooltip="Switch between payload, difference and headers"),
        Binding("p", "plot", "Plot", tooltip="Plot a numeric field of the selected event, or close the plot"),
        Binding("t", "trace", "Trace", show=False, tooltip="Show when the selected event passed each hop"),
        Binding(
            "enter", "enlarge", "Enlarge", show=False, tooltip="Show only the selected event, or return to the list"
        ),
        Binding("b", "beginning", "Rewind", tooltip="Read the stream from its beginning"),
        Binding("n", "newest", "From now on", show=False, tooltip="Clear the list and follow new events"),
        Binding(
            "escape", "escape", "Back", show=False, tooltip="Close the enlarged view or the plot, or clear the filter"
        ),
    ]

    def __init__(self, context: MonitorContext) -> None:
        super().__init__(context)
        self.state = TailState()
        self.stream = ""
        """The stream that is followed; empty until there is one."""
        self._start = TailFrom.LATEST
        self._refusal: TidegateError | None = None
        self._worker: Worker[None] | None = None
        self.drawn_events = -1
        """How many had come when the detail was drawn last."""
        self._listed_events = -1
        self._ticks = 0
        self._unseen: Timer | None = None
        self._rate_marks: list[tuple[int, int]] = []

    def compose_body(self) -> ComposeResult:
        """Counts, filter, list, detail, plot."""
        yield Static(id="tail-status")
        yield FilterLine()
        yield Static(id="tail-said")
        with Container(id="tail-main"):
            yield EventList(self.context.symbols, id="tail-events")
            with Vertical(id="tail-side"):
                yield EventDetail(self.context.symbols)
                yield PlotView(self.context.symbols)

    def on_mount(self) -> None:
        """Begin to draw what comes."""
        self.set_interval(1 / DRAWS_PER_S, self._tick)

    def on_unmount(self) -> None:
        """Stop following the stream."""
        self._end()

    def on_screen_suspend(self) -> None:
        """Keep reading events for a while, although another screen is shown."""
        self._unseen = self.set_timer(UNSEEN_S_MAX, self._end)

    def on_screen_resume(self) -> None:
        """Go on where it was, or at the newest event."""
        if self._unseen is not None:
            self._unseen.stop()
            self._unseen = None
        if self.stream and self._worker is None and self._refusal is None:
            self._begin(TailFrom.LATEST)

    # ------------------------------------------------------------------ following

    def show(self, snapshot: Snapshot) -> None:
        """Choose the stream to follow from the first snapshot that has streams."""
        if not self.stream:
            stream = proposed_stream(snapshot)
            if stream:
                self.follow(stream, TailFrom.LATEST)
        self._draw_status()

    def follow(self, stream: str, start: TailFrom) -> None:
        """Forget what is kept and follow a stream."""
        self._end()
        requested, self.state = self.state.filter, TailState()
        self.state.set_filter(requested)
        self.stream = stream
        if self.frozen:
            self.action_freeze()
        self.query_one(EventList).follow(self.state.followed)
        self.remove_class("-plotting")
        self.drawn_events = self._listed_events = -1
        self._rate_marks.clear()
        self._begin(start)

    def look_at(self, stream: str, filter_text: str) -> None:
        """Follow a stream through a filter, for another screen."""
        if stream != self.stream:
            self.follow(stream, TailFrom.LATEST)
        try:
            self.query_one(FilterLine).set(filter_text)
        except FilterError as error:  # an edge may have any name, and one of thousands of characters
            self.notify(str(error), severity="warning", markup=False)

    def _begin(self, start: TailFrom) -> None:
        self._start = start
        self._refusal = None
        self.remove_class("-nothing")
        self._worker = self.run_worker(self._read(self.stream, start), name="tail", group="tail", exclusive=True)

    def _end(self) -> None:
        if self._worker is not None:
            self._worker.cancel()
            self._worker = None

    async def _read(self, stream: str, start: TailFrom) -> None:
        try:
            await read_in_turns(self.context.feed.tail(stream, start), self.state.take)
        except TidegateError as error:
            self._refusal = detached(error)
            self._worker = None
            self._draw_nothing()

    # ------------------------------------------------------------------ drawing

    def _tick(self) -> None:
        """Draw the events that arrived since the last tick, if the screen is visible.

        The detail is drawn less often than the list.
        """
        if not self.is_current:
            return
        self._ticks += 1
        seen = self.state.seen
        if seen != self._listed_events:
            self._draw_list()
            self._draw_status()
        if seen != self.drawn_events and (self.drawn_events <= 0 or self._ticks % TICKS_A_DETAIL == 0):
            self._draw_detail()

    def _draw_list(self) -> None:
        self._listed_events = self.state.seen
        if not self.frozen:
            self.query_one(EventList).follow(self.state.followed)

    def _draw_detail(self) -> None:
        self.drawn_events = self.state.seen
        self.query_one(EventDetail).show(self.query_one(EventList).selected)
        if self.state.series is not None:
            self.query_one(PlotView).show(self.state.series)

    def _draw_status(self) -> None:
        link = self.context.feed.snapshot.link.state
        line = status_line(
            self.state,
            self.stream,
            start=self._start,
            link=link,
            rate_per_s=self._rate(),
            symbols=self.context.symbols,
            refused=self._refusal is not None,
        )
        self.query_one("#tail-status", Static).update(line, layout=False)
        if not self.stream:
            self._draw_nothing()

    def _draw_nothing(self) -> None:
        self.add_class("-nothing")
        known = tuple(stream.name for stream in self.context.feed.snapshot.streams)
        refusal = str(self._refusal) if self._refusal else ""
        hint = self._refusal.hint if self._refusal else ""
        said = nothing_text(self.stream, known, safe_text(refusal, 300), safe_text(hint, 300))
        if not self.stream and (unread := unread_of(self.context.feed.snapshot, Source.STREAMS)):
            said = Content(f"{unread.title('streams')}\n\n{unread.reason}")
        self.query_one("#tail-said", Static).update(said)

    def _rate(self) -> float | None:
        """Events a second over the last two seconds or so; None while there is too little to say."""
        now_ms, seen = self.context.now_ms(), self.state.seen
        marks = self._rate_marks
        if not marks or now_ms - marks[-1][0] >= _RATE_MARK_MS:
            marks.append((now_ms, seen))
            del marks[:-_RATE_MARKS]
        begin_ms, begin_seen = marks[0]
        return (seen - begin_seen) * 1_000 / (now_ms - begin_ms) if now_ms - begin_ms >= _RATE_MARK_MS else None

    # ------------------------------------------------------------------ freeze

    def freeze_changed(self) -> None:
        """Hold the rows, or follow the newest again."""
        events = self.query_one(EventList)
        if self.frozen:
            selected = events.selected
            self.state.freeze()
            events.hold(self.state.held, None if selected is None else selected.number)
        else:
            self.state.follow()
            events.follow(self.state.followed)
        self._draw_list()
        self._draw_detail()

    def on_event_list_away(self, message: EventList.Away) -> None:
        """Pause the list when the user moves away from the newest event."""
        if not self.frozen:
            self.action_freeze()
        self.query_one(EventList).move(message.steps)

    def on_event_list_selected(self) -> None:
        """Show the event that was moved to."""
        self.query_one(EventDetail).show(self.query_one(EventList).selected)

    # ------------------------------------------------------------------ keys

    def check_action(self, action: str, parameters: tuple[object, ...]) -> bool | None:
        """While a filter is typed, `/` is a letter."""
        if action == "filter" and self.is_mounted and self.query_one(FilterLine).has_class("-open"):
            return False
        return super().check_action(action, parameters)

    def action_filter(self) -> None:
        """Type a filter."""
        self.query_one(FilterLine).open()

    def on_filter_line_changed(self, message: FilterLine.Changed) -> None:
        """Apply the new filter, also to the buffered events."""
        self.state.set_filter(message.requested)
        events = self.query_one(EventList)
        if self.frozen:
            events.hold(self.state.held, None)
        self._draw_list()
        self._draw_detail()
        self._draw_status()
        events.focus()

    def on_filter_line_left(self) -> None:
        """Back to the list."""
        self.query_one(EventList).focus()

    def action_escape(self) -> None:
        """Close the enlarged view or the plot, or clear the filter, in that order."""
        if self.has_class("-detail-only"):
            self.action_enlarge()
        elif self.state.series is not None:
            self._plot(None)
        elif self.state.filter:
            self.query_one(FilterLine).set("")

    def action_view(self) -> None:
        """Switch between payload, difference and headers."""
        self.query_one(EventDetail).next_view()

    def action_enlarge(self) -> None:
        """The selected event alone, or the list again."""
        alone = not self.has_class("-detail-only")
        self.set_class(alone, "-detail-only")
        (self.query_one("EventDetail LinesView") if alone else self.query_one(EventList)).focus()

    def action_beginning(self) -> None:
        """Read the stream from its start."""
        if self.stream:
            self.follow(self.stream, TailFrom.EARLIEST)

    def action_newest(self) -> None:
        """Follow the stream from now on."""
        if self.stream:
            self.follow(self.stream, TailFrom.LATEST)

    @work
    async def action_stream(self) -> None:
        """Choose the stream to follow."""
        streams = streams_in_order(self.context.feed.snapshot)
        options = [stream_option(stream, selected=stream.name == self.stream) for stream in streams]
        if not options:
            self.notify("No stream is known yet.", severity="warning", markup=False)
            return
        followed = next((index for index, stream in enumerate(streams) if stream.name == self.stream), 0)
        hint = "Each stream is shown with its rate and its number of events."
        index = await self.app.push_screen_wait(ChoiceDialog("Stream to follow", options, hint, first=followed))
        if index is not None:
            self.follow(streams[index].name, TailFrom.LATEST)

    @work
    async def action_plot(self) -> None:
        """Choose a numeric field to plot; end a plot that is there."""
        if self.state.series is not None:
            self._plot(None)
            return
        row = self.query_one(EventList).selected
        found = None if row is None else read_payload(row.event)
        fields = {} if found is None else measurements_first(labelled(found))
        paths = [path for path, value in fields.items() if value.number is not None or value.kind == "state"]
        if row is None or found is None or not paths:
            self.refuse("The selected event has no numeric field to plot.")
            return
        options = [_plot_option(path, value_text(fields[path].raw)) for path in paths]
        hint = "To plot several sensors over a time range, use Sensors (key 0)."
        index = await self.app.push_screen_wait(ChoiceDialog("Field to plot", options, hint))
        if index is not None:
            value = fields[paths[index]]
            self._plot(SensorSeries(SensorKey.of(row.event, found, value), kind=value.kind))

    def _plot(self, series: SensorSeries | None) -> None:
        self.state.plot(series)
        self.set_class(series is not None, "-plotting")
        if series is not None:
            self.query_one(PlotView).show(series)

    async def action_trace(self) -> None:
        """Open the trace of the selected event."""
        row = self.query_one(EventList).selected
        if row is None:
            self.notify("There is no event to trace yet.", severity="warning", markup=False)
            return
        screen = cast("TraceScreen", await self.open_screen("trace"))
        screen.trace_event(row.event)

    # ------------------------------------------------------------------ what leaves the screen

    def selection_text(self) -> str | None:
        """The view of the selected event as it is shown: escaped, so that pasting it runs nothing."""
        if self.query_one(EventList).selected is None:
            return None
        return "\n".join(plain(line) for line in self.query_one(EventDetail).lines)[:COPIED_CHARS_MAX]

    def selection_command(self) -> str | None:
        """A kcat line for the held event, or a tail of the stream while it follows."""
        row = self.query_one(EventList).selected
        if self.frozen and row is not None:
            return event_command(self.context.core, row.event)
        return tail_command(self.context.core, self.stream, self._start) if self.stream else None

    def export(self) -> Export | None:
        """All that is kept and passes the filter."""
        rows = list(self.state.held if self.frozen else self.state.followed.copy())
        return Export(name=f"tail-{self.stream}", columns=COLUMNS, rows=export_rows(rows)) if rows else None


# What may be chosen in a tail: streams, and the fields of an event that can be plotted.


def streams_in_order(snapshot: Snapshot) -> list[StreamView]:
    """Streams of events first, then Tidegate's own, then Kafka's internal ones."""
    return sorted(snapshot.streams, key=lambda stream: (stream.internal, stream.name.startswith("__"), stream.name))


def proposed_stream(snapshot: Snapshot) -> str:
    """The stream to begin with: the busiest of those with events of devices; empty where none is known yet."""
    if snapshot.freshness.get(Source.STREAMS, Freshness()).read_at_ms is None:
        return ""  # stream names are known before their offsets
    streams = [stream for stream in snapshot.streams if not stream.internal]
    return max(streams, key=lambda stream: (stream.rate_per_s, stream.events, stream.name)).name if streams else ""


def stream_option(stream: StreamView, *, selected: bool) -> Content:
    """A stream in the list to choose from."""
    return Content.assemble(
        (fitted(safe_text(stream.name, 80), 36), "bold" if selected else ""),
        (f"{units.rate(stream.rate_per_s):>10}  {units.count(stream.events):>9}", tone_style(Tone.MUTED)),
    )


def _plot_option(path: str, value: str) -> Content:
    return Content.assemble((fitted(safe_text(path, 28), 28) + "  ", "bold"), (value, tone_style(Tone.MUTED)))


# The status line of a tail: its stream, whether it follows, and the counts of events seen, matched, kept and dropped.

_NAMED_MAX = 12


def status_line(
    state: TailState,
    stream: str,
    *,
    start: TailFrom,
    link: LinkState,
    rate_per_s: float | None,
    refused: bool,
    symbols: Symbols,
) -> Content:
    """Return the status line, without the counts that add no information."""
    if not stream or refused:
        name = safe_text(stream, 30) or "no stream"
        return Content.assemble((name, "bold"), "  ", (f"{symbols.dot} not followed", tone_style(Tone.MUTED)))
    health, word = _state_of(state, link)
    counts = [f"{units.count(state.seen)} seen"]
    if state.filter:
        counts.append(f"{units.count(state.matching)} match")
    counts.append(f"{units.count(state.shown)} kept")
    if state.let_go:
        counts.append(f"{units.count(state.let_go)} scrolled out")
    rate = "" if rate_per_s is None else f"  {units.rate(rate_per_s)}"
    return Content.assemble(
        (safe_text(stream, 30), "bold"),
        " from its start" if start is TailFrom.EARLIEST else "",
        "  ",
        (f"{symbols.healths[health]} {word}", tone_style(health_tone(health))),
        rate,
        "  ",
        (f" {symbols.dot} ".join(counts), tone_style(Tone.MUTED)),
    )


def _state_of(state: TailState, link: LinkState) -> tuple[Health, str]:
    if state.frozen:
        return Health.WARNING, f"frozen, {units.count(state.came_while_frozen)} new"
    if link is LinkState.LOST:
        return Health.DOWN, "reconnecting"
    if not state.seen:
        return Health.UNKNOWN, "waiting for the first event"
    return Health.OK, "live"


def nothing_text(stream: str, known: tuple[str, ...], refusal: str, hint: str) -> Content:
    """Return the text that replaces the list when the stream can't be followed."""
    if not stream:
        return Content(
            "No stream to follow yet: this cluster has none.\n\nA stream is created when its first event arrives."
        )
    parts = [f"{safe_text(stream, 60)}: {refusal}\n\n"]
    if hint:
        parts.append(f"{hint}\n\n")
    elif known:
        names = "\n".join(f"  {safe_text(name, 60)}" for name in known[:_NAMED_MAX])
        parts.append(f"This cluster has:\n{names}\n\n")
    parts.append("Press s to choose another stream, or n to try this one again.")
    return Content("".join(parts))
