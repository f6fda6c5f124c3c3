"""Draws values over time with text characters: numbers as lines of braille dots or marks, and states as bands."""

import math
from collections import defaultdict
from collections.abc import Sequence
from itertools import groupby, pairwise
from typing import Final, NamedTuple

from rich.cells import cell_len

from tidegate_admin import units
from tidegate_tui.events.fields import value_text
from tidegate_tui.events.series import Period, Point, Track
from tidegate_tui.text import Line, Piece, TextRole, fitted, safe_text

LINE_ROLES: Final = (TextRole.NUMBER, TextRole.KEY, TextRole.BAD, TextRole.WORD, TextRole.PLAIN, TextRole.GOOD)
"""The colours of a plot's lines, and so their highest number. Each line also ends in its number."""
GAP_SLOTS: Final = 3.0
"""Points that are further apart than this many usual distances are not joined, because nothing was measured there."""

_BRAILLE_BASE: Final = 0x2800
_BRAILLE_DOTS: Final = ((0x01, 0x08), (0x02, 0x10), (0x04, 0x20), (0x40, 0x80))
"""The bit of each dot in a cell: by row from the top, then by column."""
_DATED_FROM_MS: Final = 12 * 3_600_000
"""A time axis that spans this much shows dates."""
_VALUE_MAX: Final = 1e300
"""Larger values are drawn at this height, so that the distance between two values stays finite."""


def plot_lines(
    tracks: Sequence[Track],
    width: int,
    height: int,
    *,
    ascii_only: bool,
    span_ms: tuple[int, int] | None = None,
    own_scales: bool = False,
) -> list[Line]:
    """Draw a plot in at most `height` rows of `width` cells: the lines, a band for each state, and the times.

    Args:
        tracks: What to draw of each sensor, oldest first.
        width: The cells that are available.
        height: The rows that are available.
        ascii_only: Whether to draw without braille and blocks.
        span_ms: The first and last time of the axis. By default the axis fits the tracks.
        own_scales: Whether each line fills the height, for values of different units.
    """
    points = [point for track in tracks for point in track.points]
    times_ms = [point.time_ms for point in points]
    times_ms += [time_ms for track in tracks for period in track.periods for time_ms in period[1:]]
    if not times_ms:
        return [(Piece("There are no values to plot yet.", TextRole.NOTE),)]
    if width < 20 or height < 3:
        return []
    bands = _bands(tracks, max(0, min((height - 1) // 2, height - 3)) if points else height - 1, width // 4)
    rows = height - 1 - len(bands) if points else 0
    shared = _bounds(points) if points else (0.0, 1.0)
    labels = [] if not points else ["max", *[""] * (rows - 2), "min"] if own_scales else _labels(*shared, rows)
    label_width = max(map(cell_len, (*labels, *(band.label for band in bands))))
    columns = max(1, width - label_width - 2)
    begin_ms, end_ms = span_ms or (min(times_ms), max(times_ms))
    canvas = _Canvas(columns, rows, ascii_only=ascii_only, is_numbered=len(tracks) > 1)
    for index, track in enumerate(tracks):
        if track.points:
            canvas.draw(index, track.points, (begin_ms, end_ms), _bounds(track.points) if own_scales else shared)
    axis, side = ("|", "|") if ascii_only else ("┤", "│")
    labelled = [
        *((label, TextRole.NOTE, row) for label, row in zip(labels, canvas.rows(), strict=True)),
        *((band.label, band.role, band.row(columns, begin_ms, end_ms, ascii_only=ascii_only)) for band in bands),
    ]
    drawn: list[Line] = [
        (
            Piece(fitted(label, label_width, right=True), role),
            Piece(f" {axis if label else side}", TextRole.MUTED),
            *row,
        )
        for label, role, row in labelled
    ]
    layout = "%b %d %H:%M" if end_ms - begin_ms >= _DATED_FROM_MS else "%H:%M:%S"
    begin, end = units.utc(begin_ms, layout), f"{units.utc(end_ms, layout)} UTC"
    drawn.append((Piece(" " * (label_width + 2) + begin + end.rjust(max(1, columns - len(begin))), TextRole.NOTE),))
    return drawn


def summary(track: Track, unit: str = "") -> str:
    """Return the figures of a track for its legend, or an empty text if it has no values. It is safe to draw."""
    if track.is_mixed:
        return "no figures, because it seems to mix several sensors"
    if track.periods:
        return f"state, last {value_text(track.periods[-1].word)}"
    if not track.points:
        return ""
    last = f"{value_text(track.points[-1].last)} {safe_text(unit)}".rstrip()
    if track.kind == "counter":
        unknown = f"unknown: max_rate does not explain {units.number_of(track.uncounted, 'steps')}"
        return f"counter, increase {unknown if track.uncounted else last}"
    low, high = min(point.lowest for point in track.points), max(point.highest for point in track.points)
    return f"last {last}, min {value_text(low)}, max {value_text(high)}"


class _Band(NamedTuple):
    """One row of a plot, which is filled wherever a state held."""

    label: str
    role: TextRole
    periods: Sequence[Period]

    def row(self, columns: int, begin_ms: int, end_ms: int, *, ascii_only: bool) -> Line:
        cells = [" "] * columns
        for period in self.periods:
            first, last = (
                min(columns - 1, max(0, (time_ms - begin_ms) * columns // max(1, end_ms - begin_ms)))
                for time_ms in (period.from_ms, max(period.from_ms, period.to_ms - 1))
            )
            cells[first : last + 1] = ("#" if ascii_only else "▆") * (last + 1 - first)
        return (Piece("".join(cells), self.role),)


def _bands(tracks: Sequence[Track], rows_max: int, label_width_max: int) -> list[_Band]:
    """Return a band for each word of each state. The words that have no room share the last band."""
    bands = []
    for index, track in enumerate(tracks):
        by_word: defaultdict[str, list[Period]] = defaultdict(list)
        for period in track.periods:
            by_word[period.word].append(period)
        number = f"{index + 1} " if len(tracks) > 1 else ""
        bands += [_Band(number + safe_text(word), LINE_ROLES[index], by_word[word]) for word in sorted(by_word)]
    if 0 < rows_max < len(bands):
        rest = bands[rows_max - 1 :]
        others = [period for band in rest for period in band.periods]
        bands[rows_max - 1 :] = [_Band(f"({len(rest)} more)", TextRole.MUTED, others)]
    return [
        band._replace(label=fitted(band.label, min(label_width_max, cell_len(band.label)), ellipsis="~"))
        for band in bands[:rows_max]
    ]


def curve(values: Sequence[float], top: float, columns: int, rows: int, *, ascii_only: bool) -> list[str]:
    """Draw evenly spaced values between 0 and `top` as one line without axes."""
    canvas = _Canvas(columns, rows, ascii_only=ascii_only, is_numbered=False)
    points = [Point(time_ms=index, lowest=value, highest=value, last=value) for index, value in enumerate(values)]
    canvas.draw(0, points, (0, len(points) - 1), (0.0, top))
    return ["".join(piece.text for piece in row) for row in canvas.rows()]


def _bounds(points: Sequence[Point]) -> tuple[float, float]:
    low, high = _finite(min(point.lowest for point in points)), _finite(max(point.highest for point in points))
    margin = (abs(low) * 0.05 or 1.0) if low == high else 0.0
    return low - margin, high + margin


def _finite(value: float) -> float:
    return max(-_VALUE_MAX, min(_VALUE_MAX, value))


def _labels(low: float, high: float, rows: int) -> list[str]:
    """Return the values that stand beside the first, the middle and the last row."""
    digits = max(0, min(6, 2 - math.floor(math.log10(high - low))))
    labels = [""] * rows
    labels[0], labels[-1] = _label(high, digits), _label(low, digits)
    if rows >= 7:
        labels[rows // 2] = _label(high - (high - low) * (rows // 2) / (rows - 1), digits)
    return labels


def _label(value: float, digits: int) -> str:
    return f"{value:.4g}" if abs(value) >= 1e7 else f"{value:,.{digits}f}"


class _Canvas:
    """Holds the dots of a plot. A braille cell has two by four dots, and an ASCII cell has one."""

    def __init__(self, columns: int, rows: int, *, ascii_only: bool, is_numbered: bool) -> None:
        self._ascii_only = ascii_only
        self._is_numbered = is_numbered
        self._across, self._down = (1, 1) if ascii_only else (2, 4)
        self._columns, self._rows = columns, rows
        self._dots: dict[tuple[int, int], tuple[int, int]] = {}
        """By row and column: the cell's dots, and the line that drew there last."""
        self._line_ends: dict[tuple[int, int], int] = {}

    def draw(self, line: int, points: Sequence[Point], span_ms: tuple[int, int], bounds: tuple[float, float]) -> None:
        """Draw one line, with the range between the lowest and highest value of each point."""
        (begin_ms, end_ms), (low, high) = span_ms, bounds
        x_max, y_max = self._columns * self._across - 1, self._rows * self._down - 1

        def y_of(value: float) -> int:
            return min(y_max, max(0, round((high - _finite(value)) / (high - low) * y_max)))

        gap_ms = _usual_distance_ms(points) * GAP_SLOTS
        x = y = 0
        before_ms: int | None = None
        for point in points:
            before = x, y
            x, y = min(x_max, max(0, (point.time_ms - begin_ms) * x_max // max(1, end_ms - begin_ms))), y_of(point.last)
            for between in range(y_of(point.highest), y_of(point.lowest) + 1):
                self._dot(line, x, between)
            if before_ms is not None and point.time_ms - before_ms <= gap_ms:
                self._join(line, before, (x, y))
            before_ms = point.time_ms
        if self._is_numbered:
            cell = y // self._down, x // self._across
            while cell in self._line_ends:  # two lines end in one cell
                cell = cell[0], cell[1] - 1
            self._line_ends[cell] = line

    def rows(self) -> list[Line]:
        """Return the rows from the top, in the colours of the lines."""
        return [
            tuple(
                Piece("".join(char for char, _ in run), LINE_ROLES[line])
                for line, run in groupby((self._cell(row, x) for x in range(self._columns)), key=lambda cell: cell[1])
            )
            for row in range(self._rows)
        ]

    def _cell(self, row: int, column: int) -> tuple[str, int]:
        if (ending := self._line_ends.get((row, column))) is not None:
            return str(ending + 1), ending
        dots, line = self._dots.get((row, column), (0, 0))
        if not dots:
            return " ", 0
        if self._ascii_only:
            return str(line + 1) if self._is_numbered else "*", line
        return chr(_BRAILLE_BASE + dots), line

    def _dot(self, line: int, x: int, y: int) -> None:
        cell = y // self._down, x // self._across
        dots, _ = self._dots.get(cell, (0, 0))
        self._dots[cell] = dots | _BRAILLE_DOTS[y % self._down][x % self._across], line

    def _join(self, line: int, start: tuple[int, int], end: tuple[int, int]) -> None:
        across, down = end[0] - start[0], end[1] - start[1]
        steps = max(abs(across), abs(down))
        for step in range(1, steps):
            self._dot(line, start[0] + round(across * step / steps), start[1] + round(down * step / steps))


def _usual_distance_ms(points: Sequence[Point]) -> float:
    distances = sorted(later.time_ms - earlier.time_ms for earlier, later in pairwise(points))
    return distances[len(distances) * 3 // 4] if distances else 1.0
