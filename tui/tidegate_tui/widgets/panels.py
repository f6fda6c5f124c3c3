"""Draws the panels of the overview and the detail screens: facts, rate charts, backlogs and the worst edges."""

import heapq
from collections.abc import Iterable
from operator import attrgetter
from typing import Final, NamedTuple

from rich.cells import cell_len
from textual.content import Content
from textual.widgets import Static

from tidegate_admin import units
from tidegate_admin.observe.state.model import EdgeView, Snapshot, Source, worst_edges
from tidegate_tui.events.plot import curve
from tidegate_tui.loading import unread_of_present
from tidegate_tui.symbols import Symbols, Tone, health_tone, tone_style
from tidegate_tui.text import fitted, safe_text
from tidegate_tui.widgets.rows import GAP, Column, PlacedColumn, place_columns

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
_EDGES_LISTED_MAX: Final = 20
_EDGE_COLUMNS: Final = (
    Column(name="edge", title="Site", width=11, grows=1),
    Column(name="state", title="State", width=12),
    Column(name="backlog_events", title="Backlog", width=9, right=True),
    Column(name="complete_up_to_ms", title="Complete up to", width=16, right=True, rank=1),
)
"""The width from which the list of worst edges has room for its last column."""
_FULL_BAR_EVENTS_MIN: Final = 1_000
"""The fewest events that fill a bar, so that events in flight never do."""


class HistoryChart(Static):
    """Draws a rate over time as a line. `value_s` is the time between two values, if it is known."""

    def __init__(self, title: str, symbols: Symbols, *, value_s: float | None = None) -> None:
        super().__init__(classes="panel")
        self._symbols = symbols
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
            words = "No events in this period." if self._history else "Not measured yet."
            self.update(Content.styled(words, "$foreground-muted"), layout=False)
            return
        top = max(self._history) * 1.15
        marks = {0: units.rate(top), rows // 2: units.rate(top * (rows - rows // 2) / rows)} if rows >= 4 else {}
        lines: list[Content] = []
        for number, dots in enumerate(curve(self._history, top, columns, rows, ascii_only=self._symbols.ascii_only)):
            scale = fitted(marks.get(number, units.rate(top) if number == 0 else ""), _SCALE_WIDTH, right=True)
            lines.append(Content.assemble((scale, "$foreground-muted"), " ", (dots, "$accent")))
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
    """Describes an edge with a backlog, or a consumer group with lag."""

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
    """Lists the largest backlogs and consumer lags as bars."""

    def __init__(self, symbols: Symbols) -> None:
        super().__init__(classes="panel")
        self._symbols = symbols
        self._waiting: list[Waiting] | None = None
        self._empty = ""
        self.border_title = "Backlog and lag"

    def show(self, snapshot: Snapshot) -> None:
        """Draw the places."""
        waiting = _backlogs(snapshot)
        unread = unread_of_present(snapshot, Source.EDGES, Source.GROUPS)
        empty = unread.title("backlog and lag") if unread else "No backlog and no consumer lag."
        if (waiting, empty) != (self._waiting, self._empty):
            self._waiting, self._empty = waiting, empty
            self._draw()

    def on_resize(self) -> None:
        """Show as many entries as there are lines."""
        self._draw()

    def _draw(self) -> None:
        width, height = self.content_size
        if width < 20 or height < 1 or self._waiting is None:
            return
        if not self._waiting:
            self.update(Content.styled(self._empty, "$foreground-muted"), layout=False)
            return
        shown = self._waiting[: height if len(self._waiting) <= height else height - 1]
        most = max(_FULL_BAR_EVENTS_MIN, *(backlog.events for backlog in self._waiting))
        counts = max(len(units.count(backlog.events)) for backlog in shown)
        since = max(len(backlog.since) for backlog in shown)
        room = width - counts - since - 3  # three blanks between
        names = max(1, min(max(_NAME_WIDTH, *(cell_len(backlog.name) for backlog in shown)), room - _BAR_WIDTH_MIN))
        widths = _Widths(names, max(_BAR_WIDTH_MIN, room - names), counts, since)
        lines = [self._line(backlog, most, widths) for backlog in shown]
        if len(shown) < len(self._waiting):
            rest = self._waiting[len(shown) :]
            events = units.number_of(sum(backlog.events for backlog in rest), "events")
            lines.append(
                Content.styled(f"and {events} in {units.number_of(len(rest), 'more places')}", "$foreground-muted")
            )
        self.update(Content("\n").join(lines), layout=False)

    def _line(self, backlog: Waiting, most: int, widths: _Widths) -> Content:
        return Content.assemble(
            fitted(backlog.name, widths.name, keep_end=True, ellipsis=self._symbols.ellipsis),
            " ",
            (self._symbols.bar(backlog.events / most, widths.bar), "$warning" if backlog.warns else "$primary"),
            " ",
            (units.count(backlog.events).rjust(widths.number), "bold"),
            " ",
            (backlog.since.rjust(widths.since), "$foreground-muted"),
        )


def _backlogs(snapshot: Snapshot) -> list[Waiting]:
    """Return the fullest edges and the lagging groups. All other edges together count as one place."""
    holding = [edge for edge in snapshot.edges if edge.held_events]
    fullest = heapq.nlargest(_EDGES_LISTED_MAX, holding, key=attrgetter("held_events"))
    backlogs = [
        Waiting(
            f"site {safe_text(edge.name, 40)}",
            edge.held_events,
            units.age(edge.held_since_ms, snapshot.now_ms) if edge.held_since_ms is not None else "",
            edge.offline or edge.held_events > _FULL_BAR_EVENTS_MIN,
        )
        for edge in fullest
    ]
    if others := len(holding) - len(fullest):
        events = sum(edge.held_events for edge in holding) - sum(backlog.events for backlog in backlogs)
        backlogs.append(Waiting(units.number_of(others, "other sites"), events, "", False))
    backlogs += [
        Waiting(
            f"group {safe_text(group.name, 40)}",
            group.lag_events,
            units.span(group.lag_s) if group.lag_s is not None else "",
            False,
        )
        for group in snapshot.groups
        if group.lag_events
    ]
    return sorted(backlogs, key=lambda backlog: (-backlog.events, backlog.name))


class WorstEdgesPanel(Static):
    """Lists the ten edges that need attention most, or as many of them as fit."""

    def __init__(self, symbols: Symbols) -> None:
        super().__init__(classes="panel")
        self._symbols = symbols
        self._snapshot: Snapshot | None = None
        self._drawn = Content("")
        self.edges: list[EdgeView] = []
        """The worst edges, the worst first."""
        self.border_title = "Sites, worst first"

    def show(self, snapshot: Snapshot) -> None:
        """Draw the worst edges of this snapshot."""
        self._snapshot, self.edges = snapshot, worst_edges(snapshot.edges)
        self._draw()

    def on_resize(self) -> None:
        """Fit the list to the new size."""
        self._draw()

    def _draw(self) -> None:
        snapshot, (width, height) = self._snapshot, self.content_size
        if snapshot is None or width < 20 or height < 2:
            return
        rows = [[(column.title, "$foreground-muted") for column in _EDGE_COLUMNS]]
        for edge in self.edges[: height - 1]:
            about = "" if edge.estimated_backlog_events is None else "~"
            complete = units.clock(snapshot.complete_up_to_ms.get(edge.name), snapshot.now_ms)
            state = f"{self._symbols.healths[edge.health]} {edge.status_word}"
            rows.append(
                [
                    (safe_text(edge.name), "bold"),
                    (state, tone_style(health_tone(edge.health))),
                    (about + units.count(edge.held_events), ""),
                    (complete, "$foreground-muted"),
                ]
            )
        contents = [max(cell_len(text) for text, _ in column) for column in zip(*rows, strict=True)]
        placed = place_columns(_EDGE_COLUMNS, width, contents)
        drawn = Content("\n").join(
            Content(" " * GAP).join(self._cell(*row[one.column], one) for one in placed) for row in rows
        )
        if not drawn.is_same(self._drawn):
            self._drawn = drawn
            self.update(drawn, layout=False)

    def _cell(self, text: str, style: str, placed: PlacedColumn) -> Content:
        right, ellipsis = _EDGE_COLUMNS[placed.column].right, self._symbols.ellipsis
        return Content.styled(fitted(text, placed.width, right=right, keep_end=True, ellipsis=ellipsis), style)
