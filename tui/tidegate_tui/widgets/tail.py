"""Defines the widgets of the Tail screen: the event list, the detail pane, the filter line and the plot."""

from collections.abc import Sequence
from enum import StrEnum
from typing import ClassVar, Final

from rich.cells import cell_len
from rich.style import Style
from textual import events
from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import Horizontal, Vertical
from textual.content import Content
from textual.events import Click, MouseScrollUp, Resize
from textual.geometry import Size
from textual.message import Message
from textual.strip import Strip
from textual.widgets import Input, Static

from tidegate_admin import units
from tidegate_admin.observe.state.model import Health
from tidegate_tui.events import sparkplug
from tidegate_tui.events.difference import difference, difference_lines
from tidegate_tui.events.event_text import Column, columns_for, event_lines, header_line, row_line
from tidegate_tui.events.filter import EXAMPLES, FILTER_CHARS_MAX, EventFilter, FilterError
from tidegate_tui.events.payload import payload_text
from tidegate_tui.events.plot import plot_lines, summary
from tidegate_tui.events.series import SensorSeries
from tidegate_tui.events.tail_state import EventBuffer, Row
from tidegate_tui.symbols import Symbols, Tone, tone_style
from tidegate_tui.text import Line, Piece, TextRole, safe_text
from tidegate_tui.widgets.text_view import LinesView, StyledTextView

# The event list, which follows the newest event or is paused.


class EventList(StyledTextView):
    """Lists events, the newest at the bottom. Drawing costs the same however many events are kept."""

    COMPONENT_CLASSES: ClassVar[set[str]] = {"event-list--selected", "event-list--header"}
    DEFAULT_CSS = """
    EventList {
        overflow-y: scroll;
        & > .event-list--selected { background: $primary 25%; }
        &:focus > .event-list--selected { background: $primary 40%; }
        & > .event-list--header { background: $surface; }
    }
    """
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("up,k", "move(-1)", "Up", show=False),
        Binding("down,j", "move(1)", "Down", show=False),
        Binding("pageup", "page(-1)", "Page up", show=False),
        Binding("pagedown", "page(1)", "Page down", show=False),
        Binding("home,g", "edge(-1)", "Oldest", show=False),
        Binding("end,G", "edge(1)", "Newest", show=False),
    ]

    class Away(Message):
        """Posted when the user moves away from the newest event, so that the list has to pause."""

        def __init__(self, steps: int) -> None:
            super().__init__()
            self.steps = steps

    class Selected(Message):
        """Posted when another event is selected in a paused list."""

    def __init__(self, symbols: Symbols, *, id: str | None = None) -> None:  # noqa: A002 # Textual's name for it
        super().__init__(id=id)
        self._symbols = symbols
        self._rows: Sequence[Row] | EventBuffer = ()
        self._following = True
        self._cursor = 0
        self._columns: tuple[Column, ...] = ()

    @property
    def selected(self) -> Row | None:
        """The row that detail, copy and trace are about."""
        if not len(self._rows):
            return None
        return self._rows[-1] if self._following else self._rows[min(self._cursor, len(self._rows) - 1)]

    def follow(self, rows: EventBuffer) -> None:
        """Show the newest of these rows."""
        self._rows, self._following = rows, True
        self._lay_out()

    def hold(self, rows: Sequence[Row], number: int | None) -> None:
        """Pause on these rows, selecting the one with that number, or else the newest."""
        self.scroll_to(y=self._top, animate=False, immediate=True)
        self._rows, self._following = rows, False
        self._cursor = next(
            (position for position in range(len(rows) - 1, -1, -1) if rows[position].number == number),
            max(0, len(rows) - 1),
        )
        self._lay_out()

    def move(self, steps: int) -> None:
        """Select the row that many further down."""
        self._cursor = max(0, min(len(self._rows) - 1, self._cursor + steps))
        self._show_cursor()
        self.post_message(self.Selected())

    def on_resize(self, event: Resize) -> None:
        """Other columns may fit."""
        self._columns = columns_for(event.size.width)
        self._lay_out()

    def render_line(self, y: int) -> Strip:
        """The header, or an event."""
        width = self.scrollable_content_region.width
        base = self.base_style
        if y == 0:
            header = base + self.ground("event-list--header")
            return Strip(self.ink_segments(header_line(self._columns), header)).adjust_cell_length(width, header)
        position = self._top + y - 1
        if position >= len(self._rows):
            return Strip.blank(width, base)
        row = self._rows[position]
        return self._strip(row, width, base, selected=row is self.selected)

    async def on_click(self, event: Click) -> None:
        """Select the row under the mouse."""
        position = self._top + event.y - 1
        if event.y > 0 and position < len(self._rows):
            if self._following:
                self.post_message(self.Away(position - len(self._rows) + 1))
            else:
                self.move(position - self._cursor)

    def on_mouse_scroll_up(self, event: MouseScrollUp) -> None:
        """Scrolling back stops following."""
        if self._following:
            event.prevent_default()
            self.post_message(self.Away(-3))

    def action_move(self, steps: int) -> None:
        """Select another row. Moving up from the newest row pauses the list."""
        if not self._following:
            self.move(steps)
        elif steps < 0:
            self.post_message(self.Away(steps))

    def action_page(self, pages: int) -> None:
        """Select a row one page away."""
        self.action_move(pages * max(1, self.size.height - 2))

    def action_edge(self, side: int) -> None:
        """Select the oldest or the newest row."""
        self.action_move(side * len(self._rows))

    @property
    def _top(self) -> int:
        """The row in the first line; the newest is in the last one while the list follows."""
        if self._following:
            return max(0, len(self._rows) - max(1, self.size.height - 1))
        return self.scroll_offset.y

    def _lay_out(self) -> None:
        # A new virtual size lays out the whole screen again. While the list follows, the size only affects the scroll
        # bar. So it grows in few steps, and the size that a full buffer had while paused is kept.
        length, lines = len(self._rows), self.virtual_size.height
        if not self._following:
            lines = length + 1
        elif not length < lines <= 2 * length + 1:
            lines = (1 << length.bit_length()) + 1
        self.virtual_size = Size(0, lines)
        if self._following:
            if self.scroll_offset.y != self.max_scroll_y:
                self.scroll_to(y=self.max_scroll_y, animate=False, immediate=True)
            self.refresh()
        else:
            self._show_cursor()

    def _show_cursor(self) -> None:
        """Scroll as little as needed for the selected row to be seen."""
        height = max(1, self.size.height - 1)
        top = self.scroll_offset.y
        requested = max(self._cursor - height + 1, min(top, self._cursor))
        if requested != top:
            self.scroll_to(y=requested, animate=False, immediate=True)
        self.refresh()

    def _strip(self, row: Row, width: int, base: Style, *, selected: bool) -> Strip:
        if selected:
            base += self.ground("event-list--selected")
        line = row_line(row.event, self._columns, width - 2, ellipsis=self._symbols.ellipsis)
        mark = Piece(f"{self._symbols.pointer if selected else ' '} ", TextRole.STRONG)
        return Strip(self.ink_segments((mark, *line), base)).adjust_cell_length(width, base)


# The selected event: its payload, what changed since the one before, or its headers.


class DetailView(StrEnum):
    """Names the three views of an event."""

    PAYLOAD = "Payload"
    DIFFERENCE = "Difference"
    HEADERS = "Headers"


_ORDER: Final = tuple(DetailView)


class EventDetail(Vertical):
    """Shows the selected event's payload, its difference from the previous payload, or its headers."""

    DEFAULT_CSS = """
    EventDetail {
        & .detail--title { height: 1; background: $surface; padding: 0 1; }
        & LinesView { height: 1fr; padding: 0 1; }
    }
    """

    def __init__(self, symbols: Symbols) -> None:
        super().__init__()
        self._symbols = symbols
        self._row: Row | None = None
        self.view = DetailView.PAYLOAD
        self.kind = ""

    def compose(self) -> ComposeResult:
        """Title and lines."""
        yield Static(classes="detail--title")
        yield LinesView()

    def show(self, row: Row | None) -> None:
        """Draw an event; the same one again costs nothing."""
        if row is self._row and row is not None:
            return
        keep_scroll = row is not None and self._row is not None and row.event.device == self._row.event.device
        self._row = row
        self._draw(keep_scroll=keep_scroll)

    def next_view(self) -> None:
        """Show the next of the three."""
        self.view = _ORDER[(_ORDER.index(self.view) + 1) % len(_ORDER)]
        self._draw(keep_scroll=False)

    @property
    def lines(self) -> Sequence[Line]:
        """What is shown, for copying."""
        return self.query_one(LinesView).lines

    def on_resize(self, event: events.Resize) -> None:
        """A hex dump has other columns in another width."""
        del event
        self._draw(keep_scroll=True)

    def on_click(self, event: events.Click) -> None:
        """A click on the title shows the next view."""
        if event.y == 0:
            self.next_view()

    def _draw(self, *, keep_scroll: bool) -> None:
        self.query_one(LinesView).show(self._content(), keep_scroll=keep_scroll)
        self.query_one(".detail--title", Static).update(self._title(), layout=False)

    def _content(self) -> Sequence[Line]:
        row = self._row
        if row is None:
            return [(Piece("no event yet", TextRole.NOTE),)]
        match self.view:
            case DetailView.PAYLOAD:
                return self._payload(row)
            case DetailView.DIFFERENCE:
                return difference_lines(difference(row.before, row.event.payload), arrow=self._symbols.arrow_head)
            case DetailView.HEADERS:
                return event_lines(row.event)

    def _payload(self, row: Row) -> list[Line]:
        text = payload_text(sparkplug.shown_payload(row.event), max(20, self.size.width - 3))
        self.kind = text.kind.value
        sign = self._symbols.healths[Health.WARNING]
        lines: list[Line] = [(Piece(f"{sign} {note}", TextRole.WARNING),) for note in text.notes]
        lines.extend(text.lines)
        if text.cut_bytes:
            lines.append((Piece(f"{self._symbols.ellipsis} {text.cut_bytes:,} more bytes", TextRole.WARNING),))
        return lines

    def _title(self) -> Content:
        parts: list[Content] = []
        for view in _ORDER:
            style = "bold underline $accent" if view is self.view else tone_style(Tone.MUTED)
            parts.append(Content.styled(view.value, style))
        title = Content("  ").join(parts)
        row = self._row
        if row is None:
            return title
        name = safe_text(f"{row.event.edge} {row.event.device}".strip(), 60) or "no key"
        facts = [units.size(len(row.event.payload)), f"partition {row.event.partition}, offset {row.event.offset:,}"]
        if self.view is DetailView.PAYLOAD:
            facts[0] += f" {self.kind}"
        room = self.size.width - 5 - title.cell_length - cell_len(name)
        while facts and room < sum(len(fact) + 2 for fact in facts):
            facts.pop()
        return Content.assemble(
            title, "   ", (name, "bold"), ("".join(f"  {fact}" for fact in facts), tone_style(Tone.MUTED))
        )


# The filter line, opened with `/`. A syntax error is marked with a caret.

_PROMPT = " filter / "


class FilterInput(Input):
    """Takes the text of a filter, and shows in the key bar that Enter applies it."""

    BINDINGS: ClassVar[list[BindingType]] = [Binding("enter", "submit", "Apply the filter", key_display="Enter")]


class FilterLine(Vertical):
    """Lets the user type a filter. It is visible while it is open or a filter is set."""

    DEFAULT_CSS = """
    FilterLine {
        display: none;
        height: auto;
        background: $surface;
        &.-open, &.-set { display: block; }
        & Horizontal { height: 1; }
        & .filter--prompt { width: auto; color: $accent; text-style: bold; }
        & Input { border: none; height: 1; padding: 0; background: $surface; width: 1fr; &:focus { border: none; } }
        & .filter--hint { display: none; height: auto; max-height: 3; color: $foreground 60%; }
        &.-open .filter--hint { display: block; }
        &.-wrong .filter--hint { color: $error; }
    }
    """
    BINDINGS: ClassVar[list[BindingType]] = [Binding("escape", "leave", "Cancel", key_display="Esc")]

    class Changed(Message):
        """Posted when a filter is set or cleared."""

        def __init__(self, requested: EventFilter) -> None:
            super().__init__()
            self.requested = requested

    class Left(Message):
        """Posted when the user cancels the editing."""

    def __init__(self, *, id: str | None = None) -> None:  # noqa: A002 # Textual's name for it
        super().__init__(id=id)
        self._set = ""

    def compose(self) -> ComposeResult:
        """Prompt, input, and a hint that is an error when there is one."""
        with Horizontal():
            yield Static(_PROMPT, classes="filter--prompt")
            yield FilterInput(max_length=FILTER_CHARS_MAX, compact=True)
        yield Static(Content(""), classes="filter--hint")

    def open(self) -> None:
        """Let the filter be typed."""
        self.add_class("-open")
        self._explain(None)
        self.query_one(Input).focus()

    def on_input_changed(self, event: Input.Changed) -> None:
        """Show a syntax error at once."""
        event.stop()
        try:
            EventFilter(event.value)
        except FilterError as error:
            self._explain(error)
        else:
            self._explain(None)

    def on_input_submitted(self, event: Input.Submitted) -> None:
        """Apply the filter if it is valid."""
        event.stop()
        try:
            self.set(event.value)
        except FilterError as error:
            self._explain(error)

    def action_leave(self) -> None:
        """Leave the filter as it was."""
        self.query_one(Input).value = self._set
        self._close()
        self.post_message(self.Left())

    def set(self, text: str) -> None:
        """Set this filter as if it had been typed; an empty one takes it away.

        Raises:
            FilterError: the filter is not valid.
        """
        requested = EventFilter(text)
        self._set = text
        self.query_one(Input).value = text
        self._close()
        self.post_message(self.Changed(requested))

    def _close(self) -> None:
        self.remove_class("-open", "-wrong")
        self.set_class(bool(self._set.strip()), "-set")

    def _explain(self, error: FilterError | None) -> None:
        self.set_class(error is not None, "-wrong")
        hint = self.query_one(".filter--hint", Static)
        if error is None:
            hint.update(Content(f" {EXAMPLES}"))
            return
        caret = " " * len(_PROMPT) + error.pointer
        hint.update(Content(f"{caret[: max(1, self.size.width - 1)]}\n {error}\n {error.hint}"))


# A numeric field over time.


class PlotView(Vertical):
    """Shows the plot of one sensor under a title."""

    DEFAULT_CSS = """
    PlotView {
        & .plot--title { height: 1; background: $surface; padding: 0 1; }
        & LinesView { height: 1fr; padding: 0 1; overflow-y: hidden; }
    }
    """

    def __init__(self, symbols: Symbols) -> None:
        super().__init__()
        self._symbols = symbols
        self._series: SensorSeries | None = None
        self._drawn: tuple[SensorSeries, int, Size] | None = None

    def compose(self) -> ComposeResult:
        """Title and plot."""
        yield Static(classes="plot--title")
        yield LinesView()

    def on_resize(self, event: Resize) -> None:
        """The plot fills the view."""
        del event
        if self._series is not None:
            self.show(self._series)

    def show(self, series: SensorSeries) -> None:
        """Draw the series; one that is as it was costs nothing."""
        self._series = series
        now = (series, series.values, self.size)
        if now == self._drawn or self.size.height < 2:
            return
        self._drawn = now
        track = series.track()
        lines = plot_lines([track], self.size.width - 2, self.size.height - 1, ascii_only=self._symbols.ascii_only)
        self.query_one(LinesView).show(lines, keep_scroll=True)
        facts = [f"{series.values:,} values"]
        if track.kind != "measurement" and (figures := summary(track)):
            facts.insert(0, figures)
        elif track.points:
            facts.insert(0, f"last {track.points[-1].last:,.6g}")
        if series.too_old:
            facts.append(f"{series.too_old:,} older values left out")
        title = Content.assemble(
            (safe_text(series.key.field_label.rpartition("/")[2], 40), "bold $accent"),
            f"  {safe_text(series.key.edge, 40)} {safe_text(series.key.device, 40)}  ",
            (f" {self._symbols.dot} ".join(facts), tone_style(Tone.MUTED)),
        )
        self.query_one(".plot--title", Static).update(title, layout=False)
