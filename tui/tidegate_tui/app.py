"""Runs the Textual app, which passes the feed's snapshots to the screen that is open."""

import asyncio
import re
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import ClassVar, Final, cast

from textual.app import App, SystemCommand
from textual.binding import Binding, BindingType
from textual.events import Event, InputEvent
from textual.filter import LineFilter
from textual.pilot import Pilot
from textual.screen import ModalScreen, Screen
from textual.widget import AwaitMount

from tidegate_admin.observe.state.feed import Feed
from tidegate_admin.observe.state.model import LinkState, Snapshot
from tidegate_tui import gc_schedule, symbols
from tidegate_tui.context import MonitorContext
from tidegate_tui.navigation import SCREENS, ScreenEntry, open_screen
from tidegate_tui.operations import Operations
from tidegate_tui.screens.base import MonitorScreen
from tidegate_tui.themes import DEFAULT_THEME, THEMES, AsciiFilter
from tidegate_wire.errors import UnreachableError

# The command palette (Ctrl+P): screens, actions and themes.


def palette_commands(app: MonitorApp) -> Iterator[SystemCommand]:
    """Yield all palette commands, in the order in which they are listed before anything is typed."""
    for entry in SCREENS:
        yield SystemCommand(f"Go to {entry.title}", f"{entry.about} (key {entry.key})", partial(app.go_to, entry.name))
    screen = app.monitor_screen
    if screen is not None:
        yield SystemCommand("Copy", "Copy the selection to the clipboard (key c)", screen.action_copy)
        yield SystemCommand(
            "Copy as command", "Copy a shell command that shows the selection (key C)", screen.action_copy_command
        )
        yield SystemCommand("Export", "Write the table to a JSONL or CSV file (key e)", screen.action_export)
        frozen = "Resume live updates" if screen.frozen else "Pause live updates"
        yield SystemCommand("Unfreeze" if screen.frozen else "Freeze", f"{frozen} (key Space)", screen.action_freeze)
        yield SystemCommand("Help", "Explain this screen and list its keys (key ?)", screen.action_help)
    for theme in THEMES:
        yield SystemCommand(f"Theme: {theme.name}", "Change the colours", partial(setattr, app, "theme", theme.name))
    yield SystemCommand("More themes", "List all of Textual's themes", app.action_change_theme)
    yield SystemCommand("Quit", "Quit the monitor (key q)", app.action_quit)


# The monitor.

AGE_TICK_S = 1.0
"""How often ages are redrawn when no snapshot arrives. They are shown in seconds."""


def _make_screen(entry: ScreenEntry, context: MonitorContext) -> MonitorScreen:
    module = import_module(f"tidegate_tui.screens.{entry.name}")
    return cast(MonitorScreen, getattr(module, entry.class_name)(context))


def _wall_clock_ms() -> int:
    return time.time_ns() // 1_000_000


def _monotonic_ms() -> int:
    return time.monotonic_ns() // 1_000_000


class MonitorApp(App[None]):
    """Runs the feed and switches between the screens.

    Args:
        feed: The source of all data. It runs while the app runs.
        core: The core's addresses as the user typed them.
        write: Whether keys may change the cluster.
        operations: The operator's commands that keys may run, if `write` is set.
        ascii_only: Whether to draw with ASCII only.
        theme: One of `themes.THEMES`, or one of Textual's themes.
        first: The name of the screen to open first.
        now_ms: The monitor's clock.
    """

    TITLE = "Tidegate"
    CSS_PATH = "monitor.tcss"
    BINDINGS: ClassVar[list[BindingType]] = [
        *[Binding(entry.key, f"open('{entry.name}')", entry.title, show=False) for entry in SCREENS],
        Binding("q", "quit", "Quit", tooltip="Quit the monitor"),
        Binding("ctrl+q", "quit", "Quit", show=False),
    ]

    def __init__(
        self,
        feed: Feed,
        *,
        core: str,
        write: bool = False,
        operations: Operations | None = None,
        ascii_only: bool = False,
        theme: str = DEFAULT_THEME,
        first: str = "overview",
        now_ms: Callable[[], int] = _wall_clock_ms,
    ) -> None:
        self._ascii_filter = AsciiFilter(enabled=ascii_only)
        super().__init__()
        self._collector = gc_schedule.IdleGarbageCollector(_monotonic_ms)
        self.feed = feed
        self.context = MonitorContext(
            feed=feed,
            core=core,
            write=write,
            operations=operations,
            symbols=symbols.ASCII if ascii_only else symbols.UNICODE,
            now_ms=now_ms,
        )
        self._first = first
        self._left_in_theme: dict[str, str] = {}
        self._is_styled = False
        self._end_of_snapshots: Callable[[], None] = lambda: None
        for own in THEMES:
            self.register_theme(own)
        self.theme = theme
        self.set_class(ascii_only, "-ascii")
        for entry in SCREENS:
            self.add_mode(entry.name, partial(_make_screen, entry, self.context))

    def switch_mode(self, mode: str) -> AwaitMount:
        """Show another screen.

        Textual would restyle everything, which is only needed if the theme has changed since.
        """
        self._left_in_theme[self.current_mode] = self.theme
        self._is_styled = self._left_in_theme.get(mode, self.theme) == self.theme
        try:
            return super().switch_mode(mode)
        finally:
            self._is_styled = False

    def refresh_css(self, animate: bool = True) -> None:
        """Restyle everything, unless `switch_mode` has found that unnecessary."""
        if not self._is_styled:
            super().refresh_css(animate)

    def get_line_filters(self) -> Sequence[LineFilter]:
        """Return Textual's line filters, and the ASCII filter if that was requested."""
        return [*super().get_line_filters(), *([self._ascii_filter] if self._ascii_filter.enabled else [])]

    async def on_mount(self) -> None:
        """Begin to read the cluster and to draw."""
        self.switch_mode(self._first)
        self._end_of_snapshots = self.feed.subscribe(self._snapshot_changed)
        self.run_worker(self.feed.run(), name="feed", exit_on_error=True)
        self.set_interval(AGE_TICK_S, self._age_tick)
        self.call_after_refresh(self._collector.start)
        self.set_interval(gc_schedule.TICK_S, self._collector.tick)

    def on_unmount(self) -> None:
        """Stop drawing snapshots."""
        self._end_of_snapshots()
        self._collector.stop()

    async def on_event(self, event: Event) -> None:
        """Intercept each event before Textual dispatches it."""
        if isinstance(event, InputEvent):
            if not self.screen_stack:  # the monitor is exiting, and Textual would fail without a screen
                return
            self._collector.key_pressed()
            self.call_after_refresh(self._collector.key_answered)
        await super().on_event(event)

    def delay_update(self, delay: float = 0.0) -> None:
        """Do not delay updates. Textual would show another screen only 50 ms after its key."""

    @property
    def monitor_screen(self) -> MonitorScreen | None:
        """The screen below any dialog."""
        return next((screen for screen in reversed(self.screen_stack) if isinstance(screen, MonitorScreen)), None)

    def _snapshot_changed(self, snapshot: Snapshot) -> None:
        screen = self.monitor_screen
        if screen is not None and screen.is_mounted and self.is_running:
            screen.receive(snapshot)
            self.feed.watch_edges(screen.edges_on_screen())

    def _age_tick(self) -> None:
        screen = self.monitor_screen
        if screen is not None and self.is_running:
            screen.draw_frame(self.feed.snapshot)

    async def action_open(self, name: str) -> None:
        """Switch to a screen. Pressing the current screen's key returns from its detail view."""
        if self.current_mode == name:
            await open_screen(self, name)
        elif not isinstance(self.screen, ModalScreen):
            await self.switch_mode(name)

    def go_to(self, name: str) -> None:
        """Switch to a screen, from the palette."""
        self.run_worker(open_screen(self, name), group="go-to", exclusive=True)

    def get_system_commands(self, screen: Screen[object]) -> Iterable[SystemCommand]:  # noqa: ARG002 # Textual's
        """What the palette (Ctrl+P) offers."""
        return palette_commands(self)


SIZE: Final = (120, 34)
"""The size of a screenshot, in columns and lines."""
_FONT_FACES = re.compile(r"\s*@font-face\s*\{[^}]*\}", re.DOTALL)


def screenshot_of(app: MonitorApp) -> str:
    """Return what the running monitor shows, as SVG."""
    # Remote fonts would be fetched by everyone who opens the screenshot, and every machine has a monospaced font.
    svg = _FONT_FACES.sub("", app.export_screenshot())
    return svg.replace("<svg ", '<svg xml:space="preserve" ', 1)  # some viewers drop the blanks that start a text


async def write_screenshot(app: MonitorApp, file: Path, *, seconds: float, size: tuple[int, int] = SIZE) -> None:
    """Run the monitor without a terminal for some seconds and write what it shows then as SVG.

    Raises:
        UnreachableError: the core had not answered by then.
        OSError: the file can't be written.
    """
    snapshots: list[str] = []

    async def watch(pilot: Pilot[object]) -> None:
        await asyncio.sleep(seconds)
        await pilot.pause()
        snapshots.append(screenshot_of(app))
        app.exit()

    await app.run_async(headless=True, size=size, auto_pilot=watch)
    link = app.feed.snapshot.link
    if link.state is not LinkState.CONNECTED:
        raise UnreachableError(
            f"The core at {link.core} did not answer within {seconds:g} s{f': {link.reason}' if link.reason else ''}",
            hint="Check that the core is running, and that --core is one of its addresses.",
        )
    assert snapshots
    await asyncio.to_thread(file.write_text, snapshots[0], encoding="utf-8")
