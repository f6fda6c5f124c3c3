"""The bars around every screen: header, freshness and keys."""

from __future__ import annotations

from typing import ClassVar, NamedTuple

from textual import events
from textual.app import ComposeResult
from textual.containers import Horizontal
from textual.content import Content
from textual.events import MouseDown, MouseMove
from textual.screen import Screen
from textual.widget import Widget
from textual.widgets import Static

from tidegate_tui import units
from tidegate_tui.context import MonitorContext
from tidegate_tui.model import Freshness, Health, Link, LinkState, Picture, Source
from tidegate_tui.navigation import SCREENS, ScreenEntry
from tidegate_tui.signs import health_tone, tone_style
from tidegate_tui.text import safe_text

# Header and freshness: which cluster this is, whether the monitor still hears it, and how old each number is.

_LINK_HEALTH = {LinkState.CONNECTED: Health.OK, LinkState.CONNECTING: Health.UNKNOWN, LinkState.LOST: Health.DOWN}


class ScreenTab(Static):
    """One screen's name; a click goes there."""

    def __init__(self, place: ScreenEntry, terminal_width: int) -> None:
        self._place = place
        self._label = self._label_for(terminal_width)
        super().__init__(self._label, id=f"tab-{place.name}")

    def fit(self, terminal_width: int) -> None:
        """On a narrow terminal the key stands right before the name."""
        if (label := self._label_for(terminal_width)) != self._label:
            self._label = label
            self.update(label)

    def _label_for(self, terminal_width: int) -> Content:
        is_tight = terminal_width < sum(len(f" {place.key} {place.title}") for place in SCREENS)
        return Content.assemble((self._place.key, "bold $accent"), "" if is_tight else " ", self._place.title)

    async def on_click(self, event: events.Click) -> None:
        """Go to the screen."""
        event.stop()
        await self.app.run_action(f"app.open('{self._place.name}')")


class MonitorHeader(Widget):
    """Two lines: name, cluster and link; then the screens."""

    def __init__(self, context: MonitorContext) -> None:
        super().__init__()
        self._monitor = context
        self._name_drawn = Content("")
        self._link_drawn = Content("")

    def compose(self) -> ComposeResult:
        """Name and link, then a tab per screen."""
        with Horizontal(id="header-line"):
            yield Static(id="header-name")
            yield Static(id="header-link")
        with Horizontal(id="header-tabs"):
            for place in SCREENS:
                yield ScreenTab(place, self.app.size.width)

    def on_resize(self, event: events.Resize) -> None:
        """All tabs stay in view."""
        for tab in self.query(ScreenTab):
            tab.fit(event.size.width)

    def show(self, picture: Picture, title: str, *, frozen: bool) -> None:
        """Draw the link's state and mark the screen's own tab."""
        link = picture.link
        cluster = safe_text(link.cluster_id, 24)
        name = Content.assemble((" TIDEGATE ", "bold $background on $accent"), "  ", (cluster, "$foreground-muted"))
        line = self._link(link, frozen=frozen)
        if not name.is_same(self._name_drawn):
            self._name_drawn = name
            self.query_one("#header-name", Static).update(name)
        if not line.is_same(self._link_drawn):
            self._link_drawn = line
            self.query_one("#header-link", Static).update(line, layout=False)
        for place in SCREENS:
            self.query_one(f"#tab-{place.name}").set_class(place.title == title, "-active")

    def _link(self, link: Link, *, frozen: bool) -> Content:
        health = _LINK_HEALTH[link.state]
        sign = self._monitor.signs.healths[health]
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
    """How old each source's numbers are; what is stale says so, and why."""

    def __init__(self, context: MonitorContext, sources: tuple[Source, ...]) -> None:
        super().__init__()
        self._monitor = context
        self._sources = sources
        self._drawn = Content("")

    def show(self, picture: Picture, *, frozen: bool) -> None:
        """Draw the ages, measured against the monitor's clock, so that they grow when nothing comes any more."""
        now_ms = max(self._monitor.now_ms(), picture.now_ms)
        parts: list[Content] = []
        if frozen:
            parts.append(Content.styled(f"frozen at {units.clock(picture.now_ms)} UTC", "bold $warning"))
        parts.extend(
            self._age(source, picture.freshness.get(source, Freshness()), now_ms, picture) for source in self._sources
        )
        line = Content(f" {self._monitor.signs.dot} ").join(parts)
        if not line.is_same(self._drawn):
            self._drawn = line
            self.update(line, layout=False)

    def _age(self, source: Source, freshness: Freshness, now_ms: int, picture: Picture) -> Content:
        if freshness.read_at_ms is None:
            waiting = picture.link.state is LinkState.CONNECTING and not freshness.error
            text = f"{source.value} {'awaited' if waiting else 'never read'}"
        else:
            text = f"{source.value} {units.age(freshness.read_at_ms, now_ms)}"
        if not freshness.is_stale(now_ms) and not freshness.error:
            return Content.styled(text, "$foreground-muted")
        if freshness.is_stale(now_ms) and freshness.read_at_ms is not None:
            text = f"{self._monitor.signs.healths[Health.WARNING]} {text} old, stale"
        if freshness.error and picture.link.state is not LinkState.LOST:  # else the banner says why
            text += f" ({safe_text(freshness.error, 60)})"
        return Content.styled(text, tone_style(health_tone(Health.WARNING)))


def link_banner(picture: Picture, context: MonitorContext) -> Content:
    """What is said across the screen while the core does not answer."""
    link = picture.link
    lost_for = f" for {units.age(link.since_ms, max(context.now_ms(), picture.now_ms))}" if link.since_ms else ""
    sign = context.signs.healths[Health.DOWN]
    reason = safe_text(link.reason, 200) if link.reason else "it does not answer"
    seen = any(freshness.read_at_ms is not None for freshness in picture.freshness.values())
    values = "These are the last values" if seen else "Nothing was read yet"
    return Content(f" {sign} The core is lost{lost_for}: {reason}. {values}; trying again. ")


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
    """Drawn anew only where keys changed.

    Textual's own Footer has a widget for each key, makes all of them anew at each change of screen or focus, and keeps
    the old ones: what `data_bind` tells them is never taken back (textual 8.2).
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
        """Follow nothing any more."""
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
