"""Shows the latest log lines of a site's edge, which it sends over its uplink on request."""

from collections.abc import Sequence
from typing import ClassVar, Final

from textual import work
from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.content import Content
from textual.widgets import Static

from tidegate_admin import units
from tidegate_admin.observe.state.model import Snapshot, Source
from tidegate_tui.context import MonitorContext
from tidegate_tui.export import Export
from tidegate_tui.operations import Operations
from tidegate_tui.screens.base import MonitorScreen
from tidegate_tui.symbols import Tone, tone_style
from tidegate_tui.text import Piece, TextRole, safe_text
from tidegate_tui.widgets.text_view import LinesView
from tidegate_wire.errors import TidegateError

_LINE_CHARS_MAX: Final = 4_000


class SiteLogScreen(MonitorScreen):
    """Asks the edge once when it opens, and again on a key."""

    title_word: ClassVar[str] = "Sites"
    sources: ClassVar[tuple[Source, ...]] = (Source.EDGES,)
    help_text: ClassVar[str] = (
        "These are the latest log lines of the site's edge, as `tidegate site logs` prints them, the newest last. "
        "They travel over the site's uplink, so the screen does not follow the log. An offline site can't answer."
    )
    DEFAULT_CSS = """
    SiteLogScreen {
        & #detail-title { padding: 0 1; }
        & LinesView { height: 1fr; padding: 0 1; }
    }
    """
    AUTO_FOCUS = "LinesView"
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("escape,backspace", "back", "Back", key_display="Esc"),
        Binding("l", "ask", "Refresh", tooltip="Ask the edge for its latest lines again"),
        Binding("space", "freeze", "Freeze", show=False),
    ]

    def __init__(self, context: MonitorContext, operations: Operations, site: str) -> None:
        super().__init__(context)
        self._operations, self._site = operations, site
        self._lines: Sequence[str] = ()

    def compose_body(self) -> ComposeResult:
        """Yield the title and the lines."""
        yield Static(id="detail-title")
        yield LinesView()

    def on_mount(self) -> None:
        """Ask the edge."""
        self.action_ask()

    def show(self, snapshot: Snapshot) -> None:
        """Do nothing, because the lines come from the edge."""

    @work(exclusive=True)
    async def action_ask(self) -> None:
        """Ask the edge for its lines, and show the newest. After a failure, the earlier lines stay."""
        self._show_title("Asking the edge ...")
        try:
            self._lines = await self._operations.log(self._site)
        except TidegateError as error:
            self._show_title("; ".join(filter(None, (str(error), error.hint))), Tone.WARNING)
            return
        self._show_title(f"{units.number_of(len(self._lines), 'lines')} at {units.clock(self.context.now_ms())} UTC")
        view = self.query_one(LinesView)
        view.show([(Piece(safe_text(line, _LINE_CHARS_MAX), TextRole.PLAIN),) for line in self._lines])
        view.scroll_end(animate=False)

    def _show_title(self, text: str, tone: Tone = Tone.MUTED) -> None:
        name = f"Log of {safe_text(self._site, 60)}  "
        title = Content.assemble((name, "bold"), (safe_text(text, _LINE_CHARS_MAX), tone_style(tone)))
        self.query_one("#detail-title", Static).update(title)

    def selection_text(self) -> str | None:
        """Return all lines."""
        return "\n".join(safe_text(line, _LINE_CHARS_MAX) for line in self._lines) or None

    def export(self) -> Export:
        """Return a row for each line."""
        return Export(name="log", columns=("site", "line"), rows=[(self._site, line) for line in self._lines])
