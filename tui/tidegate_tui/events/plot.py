"""One numeric field over time: its values in a fixed number of slots, and their line in characters."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Final

from tidegate.event import Event
from tidegate_tui import units
from tidegate_tui.events.fields import field, number, parsed, split_path
from tidegate_tui.text import Ink, Line, Piece

# The values of one numeric field over time, in a fixed number of slots, however many events come.

SLOTS_MAX: Final = 600
"""Slots of time that are kept; a wide terminal draws about 400."""
SLOT_WIDTHS_MS: Final = (100, 200, 1_000)
"""Slots get wider as time goes on; at the last width the oldest go: ten minutes are seen."""


@dataclass(slots=True)
class Slot:
    """What was measured within one slot of time."""

    lowest: float
    highest: float
    last: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Point:
    """A slot, for drawing."""

    time_ms: int
    lowest: float
    highest: float
    last: float


class FieldSeries:
    """One field, of one device or of all (`device` None).

    The time is when the edge took the event in: one clock for all its devices, whose own may be anything. Records that
    no edge wrote have their timestamp.
    """

    def __init__(self, path: str, device: str | None) -> None:
        self.path = path
        self.device = device
        self.values = 0
        """Values that were taken in."""
        self.too_old = 0
        """Values from before the time that is kept."""
        self._names = split_path(path)
        self._slots: dict[int, Slot] = {}
        self._widths_ms = list(SLOT_WIDTHS_MS)
        self._oldest: int | None = None
        self._newest: int | None = None

    def __len__(self) -> int:
        return len(self._slots)

    def add(self, event: Event) -> None:
        """Take an event's value in; events of other devices, and without the field, are passed over."""
        if self.device is not None and event.device != self.device:
            return
        value = number(field(parsed(event.payload), self._names))
        if value is not None:
            received_ms = event.receive_time_ms
            self.add_value(event.event_time_ms if received_ms is None else received_ms, value)

    def add_value(self, time_ms: int, value: float) -> None:
        """Take a value in."""
        place = time_ms // self._widths_ms[0]
        if self._newest is not None and place <= self._newest - SLOTS_MAX:
            self.too_old += 1
            return
        self.values += 1
        slot = self._slots.get(place)
        if slot is not None:
            slot.lowest = min(slot.lowest, value)
            slot.highest = max(slot.highest, value)
            slot.last = value
            return
        self._slots[place] = Slot(value, value, value)
        self._newest = place if self._newest is None else max(self._newest, place)
        self._oldest = place if self._oldest is None else min(self._oldest, place)
        self._fit()

    def points(self) -> list[Point]:
        """What was measured, oldest first."""
        width_ms = self._widths_ms[0]
        return [
            Point(time_ms=place * width_ms, lowest=slot.lowest, highest=slot.highest, last=slot.last)
            for place, slot in sorted(self._kept())
        ]

    def _kept(self) -> list[tuple[int, Slot]]:
        if self._newest is None:
            return []
        beyond = self._newest - SLOTS_MAX
        return [(place, slot) for place, slot in self._slots.items() if place > beyond]

    def _fit(self) -> None:
        """Widen the slots while that helps; then forget the oldest, many at a time."""
        assert self._newest is not None
        assert self._oldest is not None
        while len(self._widths_ms) > 1 and self._oldest <= self._newest - SLOTS_MAX:
            self._widen()
        if len(self._slots) > 2 * SLOTS_MAX:
            self._slots = dict(self._kept())
            self._oldest = min(self._slots)

    def _widen(self) -> None:
        factor = self._widths_ms[1] // self._widths_ms[0]
        merged: dict[int, Slot] = {}
        for place, slot in sorted(self._slots.items()):
            into = merged.get(place // factor)
            if into is None:
                merged[place // factor] = slot
            else:
                into.lowest = min(into.lowest, slot.lowest)
                into.highest = max(into.highest, slot.highest)
                into.last = slot.last
        self._slots = merged
        del self._widths_ms[0]
        self._oldest, self._newest = min(merged), max(merged)


# A line of values over time in characters: braille dots, two across and four down in each cell, or ASCII.

_BRAILLE_BASE: Final = 0x2800
_BRAILLE_DOTS: Final = ((0x01, 0x08), (0x02, 0x10), (0x04, 0x20), (0x40, 0x80))
"""The bit of each dot: by row from the top, then by column."""
GAP_SLOTS: Final = 3.0
"""Points further apart than this many usual distances are not joined: nothing was measured between them."""


def plot_lines(points: Sequence[Point], width: int, height: int, *, ascii_only: bool) -> list[Line]:
    """The plot in `height` lines of at most `width` cells: the highest and lowest value at the left, times below."""
    if not points or width < 20 or height < 3:
        return [(Piece("no numeric value yet", Ink.NOTE),)] if not points else []
    low = min(point.lowest for point in points)
    high = max(point.highest for point in points)
    if low == high:
        margin = abs(low) * 0.05 or 1.0
        low, high = low - margin, high + margin
    rows = height - 1
    labels = _labels(low, high, rows)
    label_width = max(len(label) for label in labels)
    columns = width - label_width - 2
    canvas = (_AsciiCanvas if ascii_only else _BrailleCanvas)(columns, rows)
    _draw(canvas, points, low, high)
    axis = "|" if ascii_only else "┤"
    side = "|" if ascii_only else "│"
    lines: list[Line] = [
        (
            Piece(label.rjust(label_width), Ink.NOTE),
            Piece(f" {axis if label else side}", Ink.MUTED),
            Piece(text, Ink.NUMBER),
        )
        for label, text in zip(labels, canvas.texts(), strict=True)
    ]
    begin, end = units.clock(points[0].time_ms), units.clock(points[-1].time_ms)
    lines.append((Piece(" " * (label_width + 2) + begin + end.rjust(max(1, columns - len(begin))), Ink.NOTE),))
    return lines


def _labels(low: float, high: float, rows: int) -> list[str]:
    """Values beside the first, the middle and the last row."""
    digits = max(0, min(6, 2 - math.floor(math.log10(high - low)))) if high > low else 2
    labels = [""] * rows
    labels[0], labels[-1] = _label(high, digits), _label(low, digits)
    if rows >= 7:
        labels[rows // 2] = _label(high - (high - low) * (rows // 2) / (rows - 1), digits)
    return labels


def _label(value: float, digits: int) -> str:
    return f"{value:.4g}" if abs(value) >= 1e7 else f"{value:,.{digits}f}"


class _BrailleCanvas:
    """Dots in cells of two by four."""

    across, down = 2, 4

    def __init__(self, columns: int, rows: int) -> None:
        self.width, self.height = columns * self.across, rows * self.down
        self._cells = [[0] * columns for _ in range(rows)]

    def dot(self, x: int, y: int) -> None:
        self._cells[y >> 2][x >> 1] |= _BRAILLE_DOTS[y & 3][x & 1]

    def texts(self) -> list[str]:
        return ["".join(chr(_BRAILLE_BASE + cell) if cell else " " for cell in row) for row in self._cells]


class _AsciiCanvas:
    """One mark a cell."""

    across, down = 1, 1

    def __init__(self, columns: int, rows: int) -> None:
        self.width, self.height = columns, rows
        self._cells = [[" "] * columns for _ in range(rows)]

    def dot(self, x: int, y: int) -> None:
        self._cells[y][x] = "*"

    def texts(self) -> list[str]:
        return ["".join(row) for row in self._cells]


def _draw(canvas: _BrailleCanvas | _AsciiCanvas, points: Sequence[Point], low: float, high: float) -> None:
    begin_ms = points[0].time_ms
    span_ms = max(1, points[-1].time_ms - begin_ms)
    gap_ms = _usual_distance_ms(points) * GAP_SLOTS
    before: tuple[int, int] | None = None
    before_ms = begin_ms
    for point in points:
        x = (point.time_ms - begin_ms) * (canvas.width - 1) // span_ms
        top, bottom = _y(point.highest, low, high, canvas.height), _y(point.lowest, low, high, canvas.height)
        for y in range(top, bottom + 1):
            canvas.dot(x, y)
        here = (x, _y(point.last, low, high, canvas.height))
        if before is not None and point.time_ms - before_ms <= gap_ms:
            _join(canvas, before, here)
        before, before_ms = here, point.time_ms


def _y(value: float, low: float, high: float, height: int) -> int:
    return min(height - 1, max(0, round((high - value) / (high - low) * (height - 1))))


def _usual_distance_ms(points: Sequence[Point]) -> float:
    distances = sorted(later.time_ms - earlier.time_ms for earlier, later in pairwise(points))
    return distances[len(distances) * 3 // 4] if distances else 1.0


def _join(canvas: _BrailleCanvas | _AsciiCanvas, start: tuple[int, int], end: tuple[int, int]) -> None:
    """A straight line of dots."""
    steps = max(abs(end[0] - start[0]), abs(end[1] - start[1]))
    for step in range(1, steps):
        x = start[0] + round((end[0] - start[0]) * step / steps)
        y = start[1] + round((end[1] - start[1]) * step / steps)
        canvas.dot(x, y)
