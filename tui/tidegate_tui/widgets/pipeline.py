"""Draws the pipeline on the overview: a box for each hop, and arrows between them."""

from typing import ClassVar, Final

from textual import events
from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import Horizontal
from textual.content import Content
from textual.message import Message
from textual.widgets import Static

from tidegate_admin import units
from tidegate_admin.observe.state.model import Health, Hop, Snapshot, Source
from tidegate_tui.loading import Unread, unread_of_present
from tidegate_tui.symbols import Symbols, health_tone, tone_style
from tidegate_tui.text import fitted, safe_text
from tidegate_tui.widgets.panels import stretched

STATIONS: Final = ("devices", "edges", "bridges", "core", "groups")
_LABELS: Final = ("MQTT", "uplink", "produce", "fetch")
"""The labels of the arrows, which name what carries events from one hop to the next."""
_ROOMY_WIDTH: Final = 110
"""From this width on there is room for what the arrows carry."""
PULSE_MS: Final = 250
"""How long the pulse on an arrow stays in a cell."""
_COUNTED: Final = {"devices": "connected", "edges": "online", "bridges": "up", "core": "nodes", "groups": "healthy"}
_WAITING: Final = {"edges": "buffered", "groups": "behind", "bridges": "in flight"}
_SOURCES: Final = {
    "devices": Source.EDGES,
    "edges": Source.EDGES,
    "bridges": Source.BRIDGES,
    "core": Source.CLUSTER,
    "groups": Source.GROUPS,
}


class HopBox(Static, can_focus=True):
    """Shows one hop. Enter or a click opens the screen for that hop."""

    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("enter", "open", "Open", key_display="Enter", tooltip="Open the screen for this hop"),
        Binding("left,h", "app.focus_previous", "Previous", show=False),
        Binding("right,l", "app.focus_next", "Next", show=False),
    ]

    class Opened(Message):
        """Posted when the user opens the hop."""

        def __init__(self, station: str) -> None:
            super().__init__()
            self.station = station

    def __init__(self, station: str, symbols: Symbols) -> None:
        super().__init__(id=f"hop-{station}", classes="hop")
        self._station = station
        self._symbols = symbols
        self._hop: Hop | None = None
        self._unread: Unread | None = None
        self.border_title = station.capitalize()

    def show(self, hop: Hop, unread: Unread | None = None) -> None:
        """Draw it."""
        if (hop, unread) != (self._hop, self._unread):
            self._hop, self._unread = hop, unread
            for health in Health:
                self.set_class(health is hop.health, f"-{health.value}")
            self._draw()

    def on_resize(self) -> None:
        """Sparklines are as wide as the box."""
        self._draw()

    def _draw(self) -> None:
        hop, width = self._hop, self.content_size.width
        if hop is None or width <= 0:
            return
        if hop.count == 0:
            word = self._unread.word if self._unread else "none seen"
            self.update(
                Content.styled(f"{self._symbols.healths[Health.UNKNOWN]} {word}", "$foreground-muted"), layout=False
            )
            return
        tone = tone_style(health_tone(hop.health))
        upper, lower = self._symbols.area(
            stretched(hop.history, width), width, 2, top=1.1 * max(hop.history, default=0.0)
        )
        lines = [
            Content.styled(self._symbols.health(hop.health), tone),
            Content(_counted(hop, width)),
            Content.styled(units.rate(hop.rate_per_s), "bold"),
            Content.styled(upper, "$accent"),
            Content.styled(lower, "$accent 60%"),
            self._waiting(hop),
        ]
        self.update(Content("\n").join(line.truncate(width, ellipsis=True) for line in lines), layout=False)

    def _waiting(self, hop: Hop) -> Content:
        if hop.buffered_events:
            word = _WAITING.get(hop.name, "waiting")
            style = "bold $warning" if hop.health in (Health.WARNING, Health.DOWN) else ""
            count = units.count(hop.buffered_events)
            return Content.styled(self._first_that_fits(f"{count} {word}", f"{count} queued", count), style)
        note = safe_text(hop.note, 60)
        return Content.styled(self._first_that_fits(note, note.replace("in flight", "sent")), "$foreground-muted")

    def _first_that_fits(self, *texts: str) -> str:
        return next((text for text in texts if len(text) <= self.content_size.width), texts[-1])

    def action_open(self) -> None:
        """Post `Opened`."""
        self.post_message(self.Opened(self._station))

    def on_click(self, event: events.Click) -> None:
        """As Enter."""
        event.stop()
        self.action_open()


def _counted(hop: Hop, width: int) -> str:
    if hop.name == "devices" and hop.health is Health.UNKNOWN:
        text = f"{units.count(hop.count)} unknown"
    elif hop.name == "core" and hop.count == hop.count_ok:
        text = units.number_of(hop.count, "nodes")
    elif hop.count == hop.count_ok:
        text = f"{units.count(hop.count)} {_COUNTED.get(hop.name, '')}"
    else:
        text = f"{units.count(hop.count_ok)} of {units.count(hop.count)} {_COUNTED.get(hop.name, '')}"
    if len(text) > width:
        text = text.rpartition(" ")[0]
    return text if len(text) <= width else text.replace(" of ", "/").replace(",", "")


class HopArrow(Static):
    """Connects two hops. It names the protocol, and pulses while events flow."""

    def __init__(self, label: str, symbols: Symbols) -> None:
        super().__init__(classes="hop-arrow")
        self._label = label
        self._symbols = symbols
        self._shown: tuple[Hop, Hop, int] | None = None

    def on_resize(self, event: events.Resize) -> None:
        """It is as long as there is room."""
        del event
        if self._shown is not None:
            self.show(*self._shown)

    def show(self, source: Hop, target: Hop, now_ms: int) -> None:
        """Draw the arrow. It is broken if either end is down, and does not pulse if no events flow."""
        self._shown = source, target, now_ms
        width = self.content_size.width
        if width < 3:
            return
        symbols = self._symbols
        shaft = width - 1
        if Health.DOWN in (source.health, target.health):
            down = symbols.healths[Health.DOWN]
            arrow = Content.styled(symbols.arrow_broken * shaft + down, tone_style(health_tone(Health.DOWN)))
        elif target.rate_per_s < 0.05 or Health.UNKNOWN in (source.health, target.health):
            arrow = Content.styled(symbols.arrow_line * shaft + symbols.arrow_head, "$foreground-muted")
        else:
            at = now_ms // PULSE_MS % shaft
            arrow = Content.assemble(
                (symbols.arrow_line * at, "$primary"),
                (symbols.arrow_pulse, "bold $accent"),
                (symbols.arrow_line * (shaft - at - 1), "$primary"),
                (symbols.arrow_head, "$accent"),
            )
        label = fitted(self._label.center(width).rstrip(), width) if len(self._label) <= width else ""
        self.update(Content("\n").join([Content.styled(label, "$foreground-muted"), arrow]), layout=False)


class PipelineDiagram(Horizontal):
    """Shows all hops, from devices to consumer groups."""

    def __init__(self, symbols: Symbols) -> None:
        super().__init__(id="way")
        self._symbols = symbols

    def compose(self) -> ComposeResult:
        """Box, arrow, box, ..."""
        for number, station in enumerate(STATIONS):
            if number:
                yield HopArrow(_LABELS[number - 1], self._symbols)
            yield HopBox(station, self._symbols)

    def show(self, snapshot: Snapshot) -> None:
        """Draw the hops; one that the feed does not know yet is drawn as unknown."""
        known = {hop.name: hop for hop in snapshot.hops}
        hops = [
            known.get(name) or Hop(name=name, health=Health.UNKNOWN, count=0, count_ok=0, rate_per_s=0.0)
            for name in STATIONS
        ]
        for box, hop in zip(self.query(HopBox), hops, strict=True):
            box.show(hop, unread_of_present(snapshot, _SOURCES[hop.name]))
        for number, arrow in enumerate(self.query(HopArrow)):
            arrow.show(hops[number], hops[number + 1], snapshot.now_ms)

    def on_resize(self, event: events.Resize) -> None:
        """Wide arrows only where there is room."""
        self.set_class(event.size.width >= _ROOMY_WIDTH, "-roomy")
