"""Provides what all screens share: the header, banners, data ages, the key bar, help, copying and exports.

A screen defines its widgets (`compose_body`), draws a snapshot (`show`) and describes its selection (`selection_text`,
`selection_command`, `export`). The app passes new snapshots to `receive`. A frozen screen keeps the snapshot that it
has.
"""

from abc import abstractmethod
from collections.abc import Collection, Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import ClassVar, Final, cast

from textual import on
from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import Vertical
from textual.content import Content
from textual.events import Resize, ScreenResume
from textual.screen import Screen
from textual.widgets import Static

from tidegate_admin.observe.state.model import LinkState, Snapshot, Source
from tidegate_admin.units import number_of
from tidegate_tui.context import MonitorContext
from tidegate_tui.dialogs import ExportDialog, HelpDialog
from tidegate_tui.export import Export
from tidegate_tui.loading import unread_of
from tidegate_tui.navigation import SCREENS, open_screen
from tidegate_tui.text import safe_text
from tidegate_tui.widgets.bars import FreshnessLine, KeyBar, MonitorHeader, link_banner
from tidegate_tui.widgets.rows import Column, Row
from tidegate_tui.widgets.table import LiveTable, TablePane, row_text, table_export

WIDTH_MIN = 80
HEIGHT_MIN = 24
"""The smallest supported size, which is that of a VT100. Below it, tables lose important columns."""

HEIGHT_ROOMY = 32
"""From this height on, a screen has room for its larger layout."""

COPIED_SHOWN_CHARS: Final = 160
"""How much of the copied text is shown: enough to recognise it, without covering a small terminal."""

_UNHELPFUL_KEYS: Final = frozenset(
    {"ctrl+q", "ctrl+c", "super+c", "shift+tab", "f1", "ctrl+pageup", "ctrl+pagedown", *(one.key for one in SCREENS)}
)
"""Textual's own keys, which the help leaves out."""


class MonitorScreen(Screen[None]):
    """The base class of all screens."""

    title_word: ClassVar[str] = ""
    """Its name in the header and the help."""
    sources: ClassVar[tuple[Source, ...]] = ()
    """What its numbers come from; the age of each is shown."""
    table_sources: ClassVar[Mapping[str, Source]] = {}
    """The source of each table's rows, by the id of its pane. Until that has been read, the table says so."""
    needs: ClassVar[tuple[str, ...]] = ()
    """Streams without which it has nothing to show."""
    help_text: ClassVar[str] = ""
    """What the screen shows, in a few sentences, for the help overlay."""

    AUTO_FOCUS = "#body LiveTable, #body *"
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("question_mark", "help", "Help", key_display="?"),
        Binding("space", "freeze", "Freeze", key_display="Space", tooltip="Pause or resume live updates"),
        Binding("c", "copy", "Copy", tooltip="Copy the selection to the clipboard"),
        Binding(
            "C",
            "copy_command",
            "Copy as command",
            show=False,
            tooltip="Copy a command that shows the selection in a shell",
        ),
        Binding("e", "export", "Export", tooltip="Write the table to a file (JSONL or CSV)"),
        Binding("ctrl+p", "app.command_palette", "Palette", key_display="^p"),
    ]

    def __init__(self, context: MonitorContext) -> None:
        super().__init__()
        self.context = context
        self.shown: Snapshot = context.feed.snapshot
        """The snapshot on the screen: the newest, or the one that was frozen."""
        self.frozen = False
        self._banner_drawn = Content("")
        self._missing_drawn: list[str] = []

    # ------------------------------------------------------------------ for the screens

    @abstractmethod
    def compose_body(self) -> ComposeResult:
        """The widgets between header and key bar."""

    @abstractmethod
    def show(self, snapshot: Snapshot) -> None:
        """Draw it. Called a few times a second; change only what is new."""

    def selection_text(self) -> str | None:
        """What `c` copies, as plain text; None: nothing is selected."""
        return None

    def selection_command(self) -> str | None:
        """A kcat, tidegate or mosquitto command that shows what is selected; None: there is none."""
        return None

    def export(self) -> Export | None:
        """What `e` writes; None: this screen has nothing to write."""
        return None

    def edges_on_screen(self) -> Collection[str]:
        """Return the edges whose status is visible. Only these are asked for frequent status reports."""
        return ()

    def freeze_changed(self) -> None:
        """Called after `frozen` changed, for screens that have more to hold than the snapshot."""

    async def open_screen(self, name: str) -> MonitorScreen:
        """Switch to another screen (`SCREENS`' name) and return it, mounted."""
        return cast(MonitorScreen, await open_screen(self.app, name))

    def refuse(self, why: str) -> None:
        """Tell the user why a key did nothing."""
        self.notify(why, severity="warning", timeout=8, markup=False)

    # ------------------------------------------------------------------ shared

    def compose(self) -> ComposeResult:
        """Header, banner, body, freshness and key bar."""
        yield MonitorHeader(self.context)
        yield Static(id="banner")
        with Vertical(id="body"):
            yield from self.compose_body()
        yield Static(id="missing")
        yield FreshnessLine(self.context, self.sources)
        yield KeyBar()
        yield Static(id="too-small")

    def on_mount(self) -> None:
        """Draw what is known at once."""
        self.draw(self.context.feed.snapshot)

    @on(ScreenResume)
    def _keep_styles(self, event: ScreenResume) -> None:
        event.refresh_styles = False  # the styles are unchanged, and a new theme has been applied by now

    def on_screen_resume(self) -> None:
        """Draw the newest snapshot when the screen is shown again, unless it is frozen."""
        self.receive(self.context.feed.snapshot)

    def receive(self, snapshot: Snapshot) -> None:
        """Handle a new snapshot. A frozen screen only updates its connection state."""
        self.draw(self.shown if self.frozen else snapshot, newest=snapshot)

    def draw(self, snapshot: Snapshot, newest: Snapshot | None = None) -> None:
        """Draw the frame from the newest snapshot and the body from `snapshot`."""
        if not self.is_mounted:
            return
        self.shown = snapshot
        self.draw_frame(newest or snapshot)
        for pane, source in self.table_sources.items():
            self.query_one(f"#{pane}", TablePane).set_unread(unread_of(snapshot, source))
        self.show(snapshot)

    def draw_frame(self, newest: Snapshot) -> None:
        """Draw what is around the body: link, banner, ages."""
        if not self.is_mounted:
            return
        self.query_one(MonitorHeader).show(newest, self.title_word, frozen=self.frozen)
        self.query_one(FreshnessLine).show(self.shown, frozen=self.frozen)
        banner = self.query_one("#banner", Static)
        banner.display = newest.link.state is LinkState.LOST
        if banner.display:
            words = link_banner(newest, self.context)
            if not words.is_same(self._banner_drawn):
                self._banner_drawn = words
                banner.update(words)
        self._show_what_is_missing(newest)

    def _show_what_is_missing(self, snapshot: Snapshot) -> None:
        missing = [stream for stream in self.needs if stream in snapshot.link.missing_streams]
        self.set_class(bool(missing), "-missing")
        if missing and missing != self._missing_drawn:
            self._missing_drawn = missing
            names = ", ".join(safe_text(name) for name in missing)
            self.query_one("#missing", Static).update(
                Content(
                    f"{self.title_word}: this cluster has no stream {names}.\n\n"
                    "No Tidegate bridge has written to this Kafka cluster yet. Streams, Groups, Tail, Sensors and "
                    "Cluster work without one.\n\n"
                    "To see sites here, start a bridge for this cluster:\n\n"
                    f"  tidegate bridge --listen 127.0.0.1:1884 --core {safe_text(self.context.core)}"
                )
            )

    def on_resize(self, event: Resize) -> None:
        """If the terminal is too small, show the size that is needed instead of a partial screen."""
        width, height = event.size
        too_small = width < WIDTH_MIN or height < HEIGHT_MIN
        self.set_class(too_small, "-too-small")
        self.set_class(height < HEIGHT_ROOMY, "-short")
        if too_small:
            self.query_one("#too-small", Static).update(
                f"{width}x{height} is too small.\n{WIDTH_MIN}x{HEIGHT_MIN} is needed:\n"
                "enlarge the window\nor use a smaller font.\n\nq quits"
            )

    # ------------------------------------------------------------------ actions

    def action_back(self) -> None:
        """Return from a detail view to the list."""
        if len(self.app.screen_stack) > 1:
            self.app.pop_screen()

    def action_freeze(self) -> None:
        """Keep what is shown, or go on with the newest."""
        self.frozen = not self.frozen
        self.freeze_changed()
        self.receive(self.context.feed.snapshot)

    def action_help(self) -> None:
        """Show the screen's help text and all its keys."""
        keys: dict[str, list[str]] = {}
        bindings = [active.binding for active in self.active_bindings.values()]
        for binding in sorted(bindings, key=lambda one: not one.show):
            meaning = binding.tooltip or binding.description
            if meaning and not meaning.startswith("Scroll ") and binding.key not in _UNHELPFUL_KEYS:
                keys.setdefault(meaning, []).append(self.app.get_key_display(binding))
        own = [(" ".join(dict.fromkeys(shown)), meaning) for meaning, shown in keys.items()]
        screens = [(entry.key, f"{entry.title}: {entry.about}") for entry in SCREENS]
        self.app.push_screen(HelpDialog(f"{self.title_word}: keys", self.help_text, [*own, *screens]))

    def action_copy(self) -> None:
        """Copy the selection."""
        self.copy(self.selection_text(), "Nothing is selected to copy.")

    def action_copy_command(self) -> None:
        """Copy a shell command that shows the selection."""
        self.copy(self.selection_command(), "There is no command that shows this.")

    def copy(self, text: str | None, refusal: str) -> None:
        """Copy text through the terminal (OSC 52) and confirm it. Without text, show `refusal`."""
        if text is None:
            self.refuse(refusal)
            return
        self.app.copy_to_clipboard(text)
        first, *more = text.splitlines() or [""]
        rest = f" and {number_of(len(more), 'more lines')}" if more else ""
        self.notify(safe_text(first.replace("\t", "  "), COPIED_SHOWN_CHARS) + rest, title="Copied", markup=False)

    def action_export(self) -> None:
        """Ask for a file name, and write the table to that file."""
        export = self.export()
        if export is None:
            self.refuse("This screen has no table to export.")
            return
        moment = datetime.fromtimestamp(self.context.now_ms() / 1000, UTC)
        name = f"{export.name}-{moment:%Y%m%d-%H%M%S}.jsonl"
        proposed = name if self.app.is_web else str(Path.cwd() / name)
        self.app.push_screen(ExportDialog(export, proposed), self._exported)

    def _exported(self, done: str | None) -> None:
        if done is not None:
            self.notify(done, title="Exported", timeout=10, markup=False)


# A screen that is one table.


class TableScreen(MonitorScreen):
    """The base class of the screens that consist of one table."""

    noun: ClassVar[str]
    """The plural noun for the rows."""
    columns: ClassVar[Sequence[Column]]
    sort: ClassVar[str]
    """The column to sort by at first. A leading `-` means descending."""
    empty: ClassVar[str]
    """The text to show when there are no rows."""

    AUTO_FOCUS = "#rows-table"

    def compose_body(self) -> ComposeResult:
        """The table."""
        yield TablePane(self.noun, self.columns, self.context.symbols, sort=self.sort, empty=self.empty, id="rows")

    @property
    def table(self) -> LiveTable:
        """Its table."""
        return self.query_one("#rows", TablePane).table

    @abstractmethod
    def rows(self, snapshot: Snapshot) -> list[Row]:
        """A row for each thing."""

    @abstractmethod
    def about(self, snapshot: Snapshot) -> Content:
        """Return the summary for the title line."""

    def show(self, snapshot: Snapshot) -> None:
        """Draw the rows."""
        self.query_one("#rows", TablePane).set_rows(self.rows(snapshot), self.about(snapshot))

    def selection_text(self) -> str | None:
        """The selected row."""
        return row_text(self.table)

    def export(self) -> Export:
        """The rows that the filter lets through."""
        return table_export(self.noun, self.table)


class DetailScreen(MonitorScreen):
    """The base class of screens with several tables. Keys act on the table that has the focus."""

    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("escape,backspace", "back", "Back", key_display="Esc"),
        Binding("tab", "app.focus_next", "Next table", show=False),
        Binding("e", "export", "Export", show=False, tooltip="Write the table to a file (JSONL or CSV)"),
    ]

    def focused_table(self) -> LiveTable | None:
        """The table that keys go to."""
        if isinstance(self.focused, LiveTable):
            return self.focused
        return next(iter(self.query(LiveTable)), None)

    def selection_text(self) -> str | None:
        """The selected row of the table with the focus."""
        table = self.focused_table()
        return None if table is None else row_text(table)

    def export(self) -> Export | None:
        """The table with the focus."""
        table = self.focused_table()
        return None if table is None else table_export((table.id or "table").removesuffix("-table"), table)
