"""The panels of the overview and of closer looks: facts, charts, and the way of an event."""

from __future__ import annotations

from collections.abc import Iterable
from typing import ClassVar, Final, NamedTuple

from textual import events
from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import Horizontal
from textual.content import Content
from textual.message import Message
from textual.widgets import Static

from tidegate_tui import units
from tidegate_tui.model import Health, Hop, Picture
from tidegate_tui.signs import Signs, Tone, health_tone, tone_style
from tidegate_tui.text import fitted, safe_text

# A list of names and values.


def facts(pairs: Iterable[tuple[str, str, Tone]]) -> Content:
    """A line for each: its name, muted, and its value."""
    listed = list(pairs)
    width = max((len(name) for name, _, _ in listed), default=0)
    return Content("\n").join(
        Content.assemble((name.rjust(width), "$foreground-muted"), "  ", (value, tone_style(tone)))
        for name, value, tone in listed
    )


# Panels of the overview: the rate into the core as an area, and where events wait as bars.

_SCALE_WIDTH: Final = 8
"""Cells for the numbers beside a chart."""
_NAME_WIDTH: Final = 18
_BAR_WIDTH_MIN: Final = 3
_FULL_BAR_EVENTS_MIN: Final = 1_000
"""What is merely on its way must not fill a bar."""
_FADE_PERCENT: Final = 75
"""How much fainter the bottom of a chart is than its top."""


class HistoryChart(Static):
    """A rate over time as a filled area.

    Args:
        title: what is said above it.
        value_s: how long one value of the history lasts, in seconds; None: it is not known.
    """

    def __init__(self, title: str, signs: Signs, *, value_s: float | None = None) -> None:
        super().__init__(classes="panel")
        self._signs = signs
        self._value_s = value_s
        self._history: tuple[float, ...] = ()
        self.border_title = title

    def show(self, history: tuple[float, ...]) -> None:
        """Draw it, if it is new."""
        if history != self._history:
            self._history = history
            self._draw()

    def on_resize(self) -> None:
        """The chart fills the panel."""
        self._draw()

    def _draw(self) -> None:
        width, height = self.content_size
        columns, rows = width - _SCALE_WIDTH - 1, height - 1
        if columns < 10 or rows < 1:
            return
        if not any(self._history):
            words = "Nothing came in this time." if self._history else "Not measured yet."
            self.update(Content.styled(words, "$foreground-muted"), layout=False)
            return
        top = max(self._history) * 1.05
        values = stretched(self._history, columns)
        marks = {0: units.rate(top), rows // 2: units.rate(top * (rows - rows // 2) / rows)} if rows >= 4 else {}
        lines: list[Content] = []
        for number, bars in enumerate(self._signs.area(values, columns, rows, top=top)):
            scale = fitted(marks.get(number, units.rate(top) if number == 0 else ""), _SCALE_WIDTH, right=True)
            strength = 100 - _FADE_PERCENT * number // rows
            lines.append(Content.assemble((scale, "$foreground-muted"), " ", (bars, f"$accent {strength}%")))
        lines.append(Content.styled(self._axis(columns), "$foreground-muted"))
        self.update(Content("\n").join(lines), layout=False)

    def _axis(self, columns: int) -> str:
        begin = "older" if self._value_s is None else f"{units.span(len(self._history) * self._value_s)} ago"
        return " " * (_SCALE_WIDTH + 1) + begin + "now".rjust(max(4, columns - len(begin)))


def stretched(values: tuple[float, ...], columns: int) -> list[float]:
    """One value for each column: means where there are more values than columns, repeats where there are fewer."""
    count = len(values)
    if not count:
        return []
    means = []
    for column in range(columns):
        begin, end = column * count // columns, max(column * count // columns + 1, (column + 1) * count // columns)
        part = values[begin:end]
        means.append(sum(part) / len(part))
    return means


class Waiting(NamedTuple):
    """A place where events wait."""

    name: str
    events: int
    since: str
    warns: bool


class _Widths(NamedTuple):
    name: int
    bar: int
    number: int
    since: int


class WaitingPanel(Static):
    """What is buffered where: edges with a backlog, then groups that are behind, the most first."""

    def __init__(self, signs: Signs) -> None:
        super().__init__(classes="panel")
        self._signs = signs
        self._waiting: list[Waiting] | None = None
        self.border_title = "Where events wait"

    def show(self, picture: Picture) -> None:
        """Draw the places."""
        waiting = _places(picture)
        if waiting != self._waiting:
            self._waiting = waiting
            self._draw()

    def on_resize(self) -> None:
        """As many places as there are lines."""
        self._draw()

    def _draw(self) -> None:
        width, height = self.content_size
        if width < 20 or height < 1 or self._waiting is None:
            return
        if not self._waiting:
            self.update(
                Content.styled("Nowhere: nothing is buffered, no group is behind.", "$foreground-muted"), layout=False
            )
            return
        shown = self._waiting[: height if len(self._waiting) <= height else height - 1]
        most = max(_FULL_BAR_EVENTS_MIN, *(place.events for place in self._waiting))
        counts = max(len(units.count(place.events)) for place in shown)
        since = max(len(place.since) for place in shown)
        room = width - counts - since - 3  # three blanks between
        names = max(1, min(_NAME_WIDTH, room - _BAR_WIDTH_MIN))
        widths = _Widths(names, max(_BAR_WIDTH_MIN, room - names), counts, since)
        lines = [self._line(place, most, widths) for place in shown]
        if len(shown) < len(self._waiting):
            rest = self._waiting[len(shown) :]
            events = units.number_of(sum(place.events for place in rest), "events")
            lines.append(
                Content.styled(f"and {events} in {units.number_of(len(rest), 'more places')}", "$foreground-muted")
            )
        self.update(Content("\n").join(lines), layout=False)

    def _line(self, place: Waiting, most: int, widths: _Widths) -> Content:
        return Content.assemble(
            fitted(place.name, widths.name, ellipsis=self._signs.ellipsis),
            " ",
            (self._signs.bar(place.events / most, widths.bar), "$warning" if place.warns else "$primary"),
            " ",
            (units.count(place.events).rjust(widths.number), "bold"),
            " ",
            (place.since.rjust(widths.since), "$foreground-muted"),
        )


def _places(picture: Picture) -> list[Waiting]:
    places = [
        Waiting(
            f"edge {safe_text(edge.name, 40)}",
            edge.held_events,
            units.age(edge.held_since_ms, picture.now_ms) if edge.held_since_ms is not None else "",
            not edge.online or edge.held_events > _FULL_BAR_EVENTS_MIN,
        )
        for edge in picture.edges
        if edge.held_events
    ]
    places += [
        Waiting(
            f"group {safe_text(group.name, 40)}",
            group.lag_events,
            units.span(group.lag_s) if group.lag_s is not None else "",
            False,
        )
        for group in picture.groups
        if group.lag_events
    ]
    return sorted(places, key=lambda place: (-place.events, place.name))


# The way of an event as a picture: a box per station, an arrow between two.

STATIONS: Final = ("devices", "edges", "bridges", "core", "groups")
_LABELS: Final = ("MQTT", "uplink", "produce", "fetch")
"""What carries events from one station to the next."""
_ROOMY_WIDTH: Final = 110
"""From this width on there is room for what the arrows carry."""
PULSE_MS: Final = 250
"""How long the pulse on an arrow stays in a cell."""
_COUNTED: Final = {"devices": "connected", "edges": "online", "bridges": "up", "core": "nodes", "groups": "well"}
_WAITING: Final = {"edges": "buffered", "groups": "behind", "bridges": "in flight"}


class HopBox(Static, can_focus=True):
    """One station; Enter or a click opens the screen about it."""

    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("enter", "open", "Open", key_display="Enter", tooltip="Open the screen about this station"),
        Binding("left,h", "app.focus_previous", "Previous", show=False),
        Binding("right,l", "app.focus_next", "Next", show=False),
    ]

    class Opened(Message):
        """A person wants to look closer."""

        def __init__(self, station: str) -> None:
            super().__init__()
            self.station = station

    def __init__(self, station: str, signs: Signs) -> None:
        super().__init__(id=f"hop-{station}", classes="hop")
        self._station = station
        self._signs = signs
        self._hop: Hop | None = None
        self.border_title = station.capitalize()

    def show(self, hop: Hop) -> None:
        """Draw it."""
        if hop != self._hop:
            self._hop = hop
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
            self.update(
                Content.styled(f"{self._signs.healths[Health.UNKNOWN]} none seen", "$foreground-muted"), layout=False
            )
            return
        tone = tone_style(health_tone(hop.health))
        upper, lower = self._signs.area(
            stretched(hop.history, width), width, 2, top=1.1 * max(hop.history, default=0.0)
        )
        lines = [
            Content.styled(self._signs.health(hop.health), tone),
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
            text = f"{units.count(hop.buffered_events)} {word}"
            if len(text) > self.content_size.width:
                text = f"{units.count(hop.buffered_events)} wait"
            return Content.styled(text, style)
        return Content.styled(safe_text(hop.note, 60) or "", "$foreground-muted")

    def action_open(self) -> None:
        """Say so."""
        self.post_message(self.Opened(self._station))

    def on_click(self, event: events.Click) -> None:
        """As Enter."""
        event.stop()
        self.action_open()


def _counted(hop: Hop, width: int) -> str:
    if hop.name == "devices" and hop.health is Health.UNKNOWN:
        text = f"{units.count(hop.count)} unheard"
    elif hop.count == hop.count_ok:
        text = f"{units.count(hop.count)} {_COUNTED.get(hop.name, '')}"
    else:
        text = f"{units.count(hop.count_ok)} of {units.count(hop.count)} {_COUNTED.get(hop.name, '')}"
    return text if len(text) <= width else text.rpartition(" ")[0]


class HopArrow(Static):
    """Between two stations: what carries the events, and a pulse that runs while they do."""

    def __init__(self, label: str, signs: Signs) -> None:
        super().__init__(classes="hop-arrow")
        self._label = label
        self._signs = signs
        self._shown: tuple[Hop, Hop, int] | None = None

    def on_resize(self, event: events.Resize) -> None:
        """It is as long as there is room."""
        del event
        if self._shown is not None:
            self.show(*self._shown)

    def show(self, source: Hop, target: Hop, now_ms: int) -> None:
        """Draw it: broken if an end is down, still if nothing runs."""
        self._shown = source, target, now_ms
        width = self.content_size.width
        if width < 3:
            return
        signs = self._signs
        shaft = width - 1
        if Health.DOWN in (source.health, target.health):
            down = signs.healths[Health.DOWN]
            arrow = Content.styled(signs.arrow_broken * shaft + down, tone_style(health_tone(Health.DOWN)))
        elif target.rate_per_s < 0.05 or Health.UNKNOWN in (source.health, target.health):
            arrow = Content.styled(signs.arrow_line * shaft + signs.arrow_head, "$foreground-muted")
        else:
            at = now_ms // PULSE_MS % shaft
            arrow = Content.assemble(
                (signs.arrow_line * at, "$primary"),
                (signs.arrow_pulse, "bold $accent"),
                (signs.arrow_line * (shaft - at - 1), "$primary"),
                (signs.arrow_head, "$accent"),
            )
        label = fitted(self._label.center(width).rstrip(), width) if len(self._label) <= width else ""
        self.update(Content("\n").join([Content.styled(label, "$foreground-muted"), arrow]), layout=False)


class WayPicture(Horizontal):
    """The whole way, device to group."""

    def __init__(self, signs: Signs) -> None:
        super().__init__(id="way")
        self._signs = signs

    def compose(self) -> ComposeResult:
        """Box, arrow, box, ..."""
        for number, station in enumerate(STATIONS):
            if number:
                yield HopArrow(_LABELS[number - 1], self._signs)
            yield HopBox(station, self._signs)

    def show(self, picture: Picture) -> None:
        """Draw the hops; one that the feed does not know yet is drawn as unknown."""
        known = {hop.name: hop for hop in picture.hops}
        hops = [
            known.get(name) or Hop(name=name, health=Health.UNKNOWN, count=0, count_ok=0, rate_per_s=0.0)
            for name in STATIONS
        ]
        for box, hop in zip(self.query(HopBox), hops, strict=True):
            box.show(hop)
        for number, arrow in enumerate(self.query(HopArrow)):
            arrow.show(hops[number], hops[number + 1], picture.now_ms)

    def on_resize(self, event: events.Resize) -> None:
        """Wide arrows only where there is room."""
        self.set_class(event.size.width >= _ROOMY_WIDTH, "-roomy")
