"""Draws lines of styled text in a scrolling view. Only the visible lines are rendered."""

from collections.abc import Iterable, Sequence
from typing import ClassVar

from rich.cells import cell_len
from rich.segment import Segment
from rich.style import Style
from textual.binding import Binding, BindingType
from textual.events import Resize
from textual.geometry import Size
from textual.scroll_view import ScrollView
from textual.strip import Strip

from tidegate_tui.text import Line, Piece, TextRole


class StyledTextView(ScrollView, can_focus=True):
    """A scrolling view that maps each text role to a colour."""

    COMPONENT_CLASSES: ClassVar[set[str]] = {f"ink--{ink.value}" for ink in TextRole}
    DEFAULT_CSS = """
    StyledTextView {
        overflow-x: hidden;
        overflow-y: auto;
        scrollbar-size-vertical: 1;
        background: $background;
        & > .ink--plain { color: $foreground; }
        & > .ink--strong { color: $foreground; text-style: bold; }
        & > .ink--muted { color: $foreground 60%; }
        & > .ink--key { color: $accent; }
        & > .ink--string { color: $foreground; }
        & > .ink--number { color: $warning; }
        & > .ink--word { color: $secondary; }
        & > .ink--note { color: $foreground 60%; text-style: italic; }
        & > .ink--good { color: $success; }
        & > .ink--warning { color: $warning; text-style: bold; }
        & > .ink--bad { color: $error; text-style: bold; }
    }
    """

    def __init__(self, *, id: str | None = None) -> None:  # noqa: A002 # Textual's name for it
        super().__init__(id=id)
        self._inks: dict[str, Style] = {}

    def ink_style(self, name: str) -> Style:
        """Return a component class's colour and weight, without its background.

        It is cached, because every piece of text needs it.
        """
        style = self._inks.get(name)
        if style is None:
            whole = self.get_component_rich_style(name)
            style = Style(color=whole.color, bold=whole.bold, italic=whole.italic, underline=whole.underline)
            self._inks[name] = style
        return style

    def ground(self, name: str) -> Style:
        """The background of a component class alone."""
        key = f"ground {name}"
        if key not in self._inks:
            self._inks[key] = Style(bgcolor=self.get_component_rich_style(name).bgcolor)
        return self._inks[key]

    @property
    def base_style(self) -> Style:
        """The widget's own style; remembered too, for each line begins with it."""
        if "base" not in self._inks:
            self._inks["base"] = self.rich_style
        return self._inks["base"]

    def notify_style_update(self) -> None:
        """The theme or the focus changed."""
        self._inks.clear()
        super().notify_style_update()

    def ink_segments(self, line: Line, base: Style) -> list[Segment]:
        """A line in its colours upon a background."""
        return [Segment(piece.text, base + self.ink_style(f"ink--{piece.ink.value}")) for piece in line if piece.text]


class LinesView(StyledTextView):
    """Shows lines of text, wrapped at the width of the view."""

    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("j", "scroll_down", "Down", show=False),
        Binding("k", "scroll_up", "Up", show=False),
    ]

    def __init__(self, *, id: str | None = None) -> None:  # noqa: A002 # Textual's name for it
        super().__init__(id=id)
        self._lines: Sequence[Line] = ()
        self._rows: list[Line] = []

    def show(self, lines: Sequence[Line], *, keep_scroll: bool = False) -> None:
        """Draw these lines, from their beginning or where the view stands."""
        if lines == self._lines and keep_scroll:
            return
        self._lines = lines
        self._wrap()
        if not keep_scroll:
            self.scroll_to(y=0, animate=False)

    @property
    def lines(self) -> Sequence[Line]:
        """What is shown."""
        return self._lines

    def on_resize(self, event: Resize) -> None:
        """The lines wrap elsewhere."""
        del event
        self._wrap()

    def render_line(self, y: int) -> Strip:
        """One row of the view."""
        position = self.scroll_offset.y + y
        width = self.size.width
        base = self.base_style
        if position >= len(self._rows):
            return Strip.blank(width, base)
        return Strip(self.ink_segments(self._rows[position], base)).adjust_cell_length(width, base)

    def _wrap(self) -> None:
        width = self.scrollable_content_region.width
        self._rows = [row for line in self._lines for row in wrapped(line, width)] if width > 0 else []
        # A new virtual size lays out the whole screen again, so it is not set for payloads that fit in the view.
        self.virtual_size = Size(width, max(self.size.height, len(self._rows)))
        self.refresh()


def wrapped(line: Line, width: int) -> Iterable[Line]:
    """The line in rows of at most `width` cells, broken between any two characters."""
    pieces: list[Piece] = []
    left = width
    for piece in line:
        text = piece.text
        while (length := cell_len(text)) > left:
            cut = _chars_in(text, left)
            if cut == 0 and left == width:
                cut = 1
            pieces.append(piece._replace(text=text[:cut]))
            yield tuple(pieces)
            pieces, left, text = [], width, text[cut:]
        if text:
            pieces.append(piece._replace(text=text))
            left -= length
    yield tuple(pieces)


def _chars_in(text: str, width: int) -> int:
    """How many characters fit into `width` cells."""
    if text.isascii():
        return min(width, len(text))
    for position, char in enumerate(text):
        width -= cell_len(char)
        if width < 0:
            return position
    return len(text)
