"""One event's way through every hop, with the time of each by its own clock."""

from __future__ import annotations

import asyncio
from typing import ClassVar, Final

from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.content import Content
from textual.events import Resize
from textual.widgets import Static
from textual.worker import Worker

from tidegate.event import Event
from tidegate_tui.context import MonitorContext
from tidegate_tui.events.timeline import outstanding, stations, timeline_lines
from tidegate_tui.export import Export, event_command
from tidegate_tui.model import Picture, Source, Trace
from tidegate_tui.screens.base import MonitorScreen
from tidegate_tui.signs import Tone, tone_style
from tidegate_tui.text import plain, safe_text
from tidegate_tui.widgets.ink_view import LinesView
from tidegate_wire.errors import TidegateError

REFRESH_S: Final = 2.0
"""How often the way is read anew while steps of it are outstanding."""

_NOTHING: Final = (
    "No event is traced yet.\n\n"
    "Choose one in Tail (key 5): hold the list with Space, select an event with the arrow keys, and press t.\n\n"
    "Here you then see its way: device, edge, uplink, bridge, core, each group, with the time at each by "
    "that hop's own clock, and what is still outstanding."
)


class TraceScreen(MonitorScreen):
    """A vertical timeline."""

    title_word: ClassVar[str] = "Trace"
    sources: ClassVar[tuple[Source, ...]] = (Source.EDGES, Source.GROUPS)
    help_text: ClassVar[str] = (
        "The way of the event that was chosen in Tail. Each step has the time that the hop itself gave it; between two "
        "steps of the same clock stands how long it took. Different clocks are never subtracted: they may be minutes "
        "apart. Steps that are outstanding are read anew every two seconds."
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
        Binding("r", "again", "Read again", tooltip="Read the event's way anew now"),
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

    def show(self, picture: Picture) -> None:
        """The timeline has its own rhythm; pictures only draw the frame."""

    def trace_event(self, event: Event) -> None:
        """Show this event's way."""
        if self.frozen:
            self.action_freeze()
        self.event, self.trace, self._refusal = event, None, ""
        self._draw()
        self._read_again()

    def on_screen_suspend(self) -> None:
        """Nobody looks: nothing is read."""
        self._stop()

    def on_screen_resume(self) -> None:
        """Go on reading what was outstanding."""
        if self.event is not None and not self.frozen and (self.trace is None or outstanding(self.trace)):
            self._read_again()

    def freeze_changed(self) -> None:
        """A frozen way is not read anew."""
        if self.frozen:
            self._stop()
        elif self.event is not None:
            self._read_again()

    def on_resize(self, event: Resize) -> None:
        """The timeline is closer in a low terminal."""
        del event
        self._draw()

    def action_again(self) -> None:
        """Read the way anew now."""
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
        """Read the way until nothing of it is outstanding."""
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
        lines = timeline_lines(self.trace, self._refusal, self.context.signs, width=self.size.width - 3, height=room)
        view.show(lines, keep_place=True)
        self.query_one("#trace-event", Static).update(_headline(self.event))


_FRAME_LINES: Final = 7
"""Header, event, freshness, key bar and margins: what the timeline can't have of the screen."""


def _headline(event: Event) -> Content:
    topic = f" on {safe_text(event.topic, 60)}" if event.topic else ""
    sequence = "" if event.sequence is None else f", sequence {event.sequence:,}"
    where = f"{safe_text(event.stream, 40)} partition {event.partition}, offset {event.offset:,}{sequence}"
    return Content.assemble(
        (safe_text(event.device, 60) or "no key", "bold"),
        f"{topic}\n",
        (where, tone_style(Tone.MUTED)),
    )
