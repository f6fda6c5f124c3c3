"""Shows the Trace screen: when one event passed each hop."""

import asyncio
from typing import ClassVar, Final

from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.content import Content
from textual.events import Resize
from textual.widgets import Static
from textual.worker import Worker

from tidegate_admin.observe.state.feed import Trace
from tidegate_admin.observe.state.model import Snapshot, Source
from tidegate_tui.context import MonitorContext
from tidegate_tui.events.timeline import outstanding, stations, timeline_lines
from tidegate_tui.export import Export, event_command
from tidegate_tui.screens.base import MonitorScreen
from tidegate_tui.symbols import Tone, tone_style
from tidegate_tui.text import plain, safe_text
from tidegate_tui.widgets.text_view import LinesView
from tidegate_values.event import Event
from tidegate_wire.errors import TidegateError

REFRESH_S: Final = 2.0
"""How often the trace is read again while some of its steps are pending."""

_NOTHING: Final = (
    "No event is traced yet.\n\n"
    "Open Tail (key 5), pause the list with Space, select an event with the arrow keys, and press t.\n\n"
    "This screen then shows when the event passed the device, the edge, the bridge, the core and "
    "each consumer group, and which steps are still pending."
)


class TraceScreen(MonitorScreen):
    """Shows the steps of one event as a vertical timeline."""

    title_word: ClassVar[str] = "Trace"
    sources: ClassVar[tuple[Source, ...]] = (Source.EDGES, Source.GROUPS)
    help_text: ClassVar[str] = (
        "This screen follows the event that you selected in Tail. Each step shows the time by the clock of that hop. "
        "A duration is shown only between two steps that used the same clock, because different clocks can be minutes "
        "apart. Pending steps are checked again every two seconds."
    )
    AUTO_FOCUS = "LinesView"
    DEFAULT_CSS = """
    TraceScreen {
        & #trace-event { height: auto; padding: 0 1; background: $surface; }
        & #trace-none { height: 1fr; padding: 2 4; color: $foreground 80%; }
        & LinesView { height: 1fr; padding: 1 1 0 1; display: none; }
        &.-traced LinesView { display: block; }
        &.-traced #trace-none { display: none; }
    }
    """
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("r", "again", "Refresh", tooltip="Read the trace again now"),
        Binding("escape", "app.open('tail')", "Tail", tooltip="Back to the tail"),
    ]

    def __init__(self, context: MonitorContext) -> None:
        super().__init__(context)
        self.event: Event | None = None
        self.trace: Trace | None = None
        self._refusal = ""
        self._worker: Worker[None] | None = None

    def compose_body(self) -> ComposeResult:
        """Which event, and its timeline."""
        yield Static(id="trace-event")
        yield Static(Content(_NOTHING), id="trace-none")
        yield LinesView()

    def show(self, snapshot: Snapshot) -> None:
        """Draw only the frame, because the timeline is refreshed at its own pace."""

    def trace_event(self, event: Event) -> None:
        """Show this event's trace."""
        if self.frozen:
            self.action_freeze()
        self.event, self.trace, self._refusal = event, None, ""
        self._draw()
        self._read_again()

    def on_screen_suspend(self) -> None:
        """Stop reading while the screen is hidden."""
        self._stop()

    def on_screen_resume(self) -> None:
        """Go on reading what was outstanding."""
        if self.event is not None and not self.frozen and (self.trace is None or outstanding(self.trace)):
            self._read_again()

    def freeze_changed(self) -> None:
        """Stop refreshing the trace while it is frozen."""
        if self.frozen:
            self._stop()
        elif self.event is not None:
            self._read_again()

    def on_resize(self, event: Resize) -> None:
        """Redraw the timeline, which is more compact in a small terminal."""
        del event
        self._draw()

    def action_again(self) -> None:
        """Read the trace again now."""
        if self.event is not None and not self.frozen:
            self._read_again()

    def selection_text(self) -> str | None:
        """The timeline as text."""
        return None if self.trace is None else "\n".join(plain(line) for line in self.query_one(LinesView).lines)

    def selection_command(self) -> str | None:
        """A kcat line that reads the event."""
        return None if self.event is None else event_command(self.context.core, self.event)

    def export(self) -> Export | None:
        """The steps."""
        if self.trace is None:
            return None
        rows = [
            (station.step.hop, station.step.what, station.step.at_ms, station.step.clock, station.step.done,
             station.duration_ms, station.step.detail)
            for station in stations(self.trace)
        ]  # fmt: skip
        columns = ("hop", "what", "at_ms", "clock", "done", "since_step_before_ms", "detail")
        event = self.trace.event
        return Export(name=f"trace-{event.stream}-{event.partition}-{event.offset}", columns=columns, rows=rows)

    def _read_again(self) -> None:
        self._stop()
        self._worker = self.run_worker(self._read(), name="trace", group="trace", exclusive=True)

    def _stop(self) -> None:
        if self._worker is not None:
            self._worker.cancel()
            self._worker = None

    async def _read(self) -> None:
        """Keep reading the trace until none of its steps is pending."""
        assert self.event is not None
        while True:
            try:
                self.trace, self._refusal = await self.context.feed.trace(self.event), ""
            except TidegateError as error:
                self._refusal = f"{error} {error.hint}".strip()
            self._draw()
            if not self._refusal and self.trace is not None and not outstanding(self.trace):
                return
            await asyncio.sleep(REFRESH_S)

    def _draw(self) -> None:
        self.set_class(self.event is not None, "-traced")
        if self.event is None:
            return
        view = self.query_one(LinesView)
        room = max(0, self.size.height - _FRAME_LINES)
        lines = timeline_lines(self.trace, self._refusal, self.context.symbols, width=self.size.width - 3, height=room)
        view.show(lines, keep_scroll=True)
        self.query_one("#trace-event", Static).update(_headline(self.event))


_FRAME_LINES: Final = 7
"""The lines that the header, the event, the freshness line, the key bar and the margins take."""


def _headline(event: Event) -> Content:
    topic = f" on {safe_text(event.topic, 60)}" if event.topic else ""
    sequence = "" if event.sequence is None else f", sequence {event.sequence:,}"
    where = f"{safe_text(event.stream, 40)} partition {event.partition}, offset {event.offset:,}{sequence}"
    return Content.assemble(
        (safe_text(f"{event.edge} {event.device}".strip(), 80) or "no key", "bold"),
        f"{topic}\n",
        (where, tone_style(Tone.MUTED)),
    )
