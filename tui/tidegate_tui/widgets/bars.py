"""Draws the bars around every screen: the header, the ages of the data, and the keys."""

from typing import ClassVar, Final, NamedTuple

from textual import events
from textual.app import ComposeResult
from textual.containers import Horizontal
from textual.content import Content
from textual.events import MouseDown, MouseMove
from textual.screen import Screen
from textual.widget import Widget
from textual.widgets import Static

from tidegate_admin import units
from tidegate_admin.observe.state.model import Freshness, Health, Link, LinkState, Snapshot, Source
from tidegate_tui.context import MonitorContext
from tidegate_tui.navigation import SCREENS, ScreenEntry
from tidegate_tui.symbols import health_tone, tone_style
from tidegate_tui.text import safe_text

# The header and the freshness line show the cluster, whether it is reachable, and how old each figure is.

_LINK_HEALTH = {LinkState.CONNECTED: Health.OK, LinkState.CONNECTING: Health.UNKNOWN, LinkState.LOST: Health.DOWN}


TABS_MOVED_UP: Final = 3
"""On a terminal that is too narrow for one line of tabs, this many move up beside the name."""
_TABS_WIDTH: Final = 1 + sum(len(f"{entry.key} {entry.title} ") for entry in SCREENS)


class ScreenTab(Static):
    """Shows a screen's key and title, and opens the screen on a click."""

    def __init__(self, entry: ScreenEntry, *, line: str, classes: str = "") -> None:
        label = Content.assemble((entry.key, "bold $accent"), " ", entry.title)
        super().__init__(label, id=f"{line}-{entry.name}", classes=classes)
        self.entry = entry

    async def on_click(self, event: events.Click) -> None:
        """Go to the screen."""
        event.stop()
        await self.app.run_action(f"app.open('{self.entry.name}')")


class MonitorHeader(Widget):
    """Shows the tabs and the state of the connection to the core, in two lines."""

    def __init__(self, context: MonitorContext) -> None:
        super().__init__()
        self._monitor = context
        self._link_drawn = Content("")

    def compose(self) -> ComposeResult:
        """Yield the name and the connection state, and a tab for each screen."""
        self._fit(self.app.size.width)
        with Horizontal(id="header-line"):
            yield Static(Content.styled(" TIDEGATE ", "bold $background on $accent"), id="header-name")
            for entry in SCREENS[:TABS_MOVED_UP]:
                yield ScreenTab(entry, line="upper-tab", classes="-when-narrow")
            yield Static(id="header-link")
        with Horizontal(id="header-tabs"):
            for index, entry in enumerate(SCREENS):
                yield ScreenTab(entry, line="tab", classes="-when-wide" if index < TABS_MOVED_UP else "")

    def on_resize(self, event: events.Resize) -> None:
        """Keep all tabs in view."""
        self._fit(event.size.width)

    def _fit(self, width: int) -> None:
        self.set_class(width < _TABS_WIDTH, "-two-lines")

    def show(self, snapshot: Snapshot, title: str, *, frozen: bool) -> None:
        """Draw the connection state, and mark the tab with this title."""
        line = self._link(snapshot.link, frozen=frozen)
        if not line.is_same(self._link_drawn):
            self._link_drawn = line
            self.query_one("#header-link", Static).update(line, layout=False)
            for tab in self.query(ScreenTab):
                tab.set_class(tab.entry.title == title, "-active")

    def _link(self, link: Link, *, frozen: bool) -> Content:
        health = _LINK_HEALTH[link.state]
        sign = self._monitor.symbols.healths[health]
        return Content.assemble(
            ("FROZEN", "bold $background on $warning") if frozen else "",
            " " if frozen else "",
            ("--write ", tone_style(health_tone(Health.WARNING))) if self._monitor.write else "",
            (f"{sign} {link.state.value}", tone_style(health_tone(health))),
            f" {_short_list(link.core)} ",
        )


def _short_list(addresses: str) -> str:
    """The first address, and how many more were given."""
    first, *more = addresses.split(",")
    return safe_text(first.strip(), 40) + (f" +{len(more)}" if more else "")


class FreshnessLine(Static):
    """Shows when each source was last read, and warns about stale ones."""

    def __init__(self, context: MonitorContext, sources: tuple[Source, ...]) -> None:
        super().__init__()
        self._monitor = context
        self._sources = sources
        self._drawn = Content("")

    def show(self, snapshot: Snapshot, *, frozen: bool) -> None:
        """Draw the ages, measured against the monitor's clock, so that they grow when nothing comes any more."""
        now_ms = max(self._monitor.now_ms(), snapshot.now_ms)
        ages = [self._age(one, snapshot.freshness.get(one, Freshness()), now_ms, snapshot) for one in self._sources]
        line = Content.assemble(
            (f"Frozen at {units.clock(snapshot.now_ms)} UTC. ", "bold $warning") if frozen else "",
            "Updated: ",
            Content(", ").join(ages),
        )
        if not line.is_same(self._drawn):
            self._drawn = line
            self.update(line, layout=False)

    def _age(self, source: Source, freshness: Freshness, now_ms: int, snapshot: Snapshot) -> Content:
        if freshness.read_at_ms is None:
            waiting = snapshot.link.state is LinkState.CONNECTING and not freshness.error
            text = f"{source.value} {'not yet' if waiting else 'never'}"
        else:
            text = f"{source.value} {units.rough_span((now_ms - freshness.read_at_ms) / 1000)} ago"
        if not freshness.is_stale(now_ms) and not freshness.error:
            return Content.styled(text, "$foreground-muted")
        if freshness.is_stale(now_ms) and freshness.read_at_ms is not None:
            text = f"{self._monitor.symbols.healths[Health.WARNING]} {text}, stale"
        if freshness.error and snapshot.link.state is not LinkState.LOST:  # else the banner says why
            text += f" ({safe_text(freshness.error, 60)})"
        return Content.styled(text, tone_style(health_tone(Health.WARNING)))


def link_banner(snapshot: Snapshot, context: MonitorContext) -> Content:
    """Return the banner that is shown while the core does not answer."""
    link = snapshot.link
    lost_for = f" for {units.age(link.since_ms, max(context.now_ms(), snapshot.now_ms))}" if link.since_ms else ""
    sign = context.symbols.healths[Health.DOWN]
    reason = safe_text(link.reason, 200) if link.reason else "it does not answer"
    seen = any(freshness.read_at_ms is not None for freshness in snapshot.freshness.values())
    values = "These are the last known values" if seen else "Nothing was read yet"
    return Content(f" {sign} The core has been unreachable{lost_for}: {reason}. {values}. Retrying. ")


# The keys of the screen that is looked at, in one line; a click on one presses it.


class _Key(NamedTuple):
    key: str
    shown: str
    description: str
    tooltip: str
    is_enabled: bool

    @property
    def text(self) -> str:
        return f" {self.shown} {self.description} "


class KeyBar(Static):
    """Shows the keys of the open screen, and redraws only when they change.

    Textual's Footer is not used because it leaks: in Textual 8.2 it creates a widget for each key at every change of
    focus, and `data_bind` keeps the old ones alive.
    """

    ALLOW_SELECT = False
    DEFAULT_CSS: ClassVar[str] = """
    KeyBar {
        dock: bottom;
        height: 1;
        text-wrap: nowrap;
        color: $footer-foreground;
        background: $footer-background;
    }
    """

    def __init__(self) -> None:
        super().__init__()
        self._keys: tuple[_Key, ...] = ()

    @property
    def text(self) -> str:
        """What is drawn, however wide."""
        return "".join(key.text for key in self._keys)

    def on_mount(self) -> None:
        """Follow the keys of the screen."""
        self.screen.bindings_updated_signal.subscribe(self, self._bindings_changed)

    def on_unmount(self) -> None:
        """Stop following the screen's keys."""
        self.screen.bindings_updated_signal.unsubscribe(self)

    def _bindings_changed(self, screen: Screen[object]) -> None:
        if not (self.is_attached and screen is self.screen and self.app.app_focus):
            return
        keys: dict[str, _Key] = {}
        for active in screen.active_bindings.values():
            binding = active.binding
            if binding.show and binding.action not in keys:
                shown = self.app.get_key_display(binding)
                tooltip = active.tooltip or binding.description
                keys[binding.action] = _Key(binding.key, shown, binding.description, tooltip, active.enabled)
        if self._keys != (now := tuple(keys.values())):
            self._keys = now
            self.update(Content("").join(map(_drawn, now)), layout=False)

    def on_mouse_down(self, event: MouseDown) -> None:
        """As if the key was pressed."""
        key = self._key_at(event.x)
        if key is not None and key.is_enabled:
            self.app.simulate_key(key.key)
        elif key is not None:
            self.app.bell()

    def on_mouse_move(self, event: MouseMove) -> None:
        """What the key does, in more words."""
        key = self._key_at(event.x)
        tooltip = None if key is None else key.tooltip
        if tooltip != self.tooltip:
            self.tooltip = tooltip

    def _key_at(self, x: int) -> _Key | None:
        for key in self._keys:
            x -= Content(key.text).cell_length
            if x < 0:
                return key
        return None


def _drawn(key: _Key) -> Content:
    dim = "" if key.is_enabled else "dim "
    return Content.assemble(
        (f" {key.shown} ", f"{dim}bold $footer-key-foreground on $footer-key-background"),
        (f"{key.description} ", f"{dim}$footer-description-foreground on $footer-description-background"),
    )
