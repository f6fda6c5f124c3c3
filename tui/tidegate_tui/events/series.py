"""Collects the values of a sensor over time in a fixed number of slots, however many events arrive."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from tidegate.event import Event
from tidegate.sensors.sender import ANY_TOPIC
from tidegate_tui.events import sparkplug
from tidegate_tui.events.fields import read_payload
from tidegate_tui.events.sensors import SensorKey, reading_time_ms

SLOTS_MAX: Final = 600
"""Slots of time that are kept; a wide terminal draws about 400."""
SLOT_WIDTHS_MS: Final = (100, 200, 1_000)
"""The widths that slots take as the series grows.

At the last width the oldest slots are dropped, which keeps ten minutes.
"""


@dataclass(slots=True)
class Slot:
    """Holds the lowest, highest and last value within one slot of time."""

    lowest: float
    highest: float
    last: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Point:
    """Holds a slot together with its time, for drawing."""

    time_ms: int
    lowest: float
    highest: float
    last: float


class SensorSeries:
    """Keeps the lowest, highest and last value of one sensor in each slot of time.

    Args:
        key: The sensor.
        slot_widths_ms: The widths that the slots take in turn as the series grows. Each divides the next.
    """

    def __init__(self, key: SensorKey, slot_widths_ms: Sequence[int] = SLOT_WIDTHS_MS) -> None:
        self.key = key
        self.values = 0
        """Values that were taken in."""
        self.too_old = 0
        """Values from before the time that is kept."""
        self._slots: dict[int, Slot] = {}
        self._widths_ms = list(slot_widths_ms)
        self._oldest: int | None = None
        self._newest: int | None = None

    def __len__(self) -> int:
        return len(self._slots)

    def add(self, event: Event) -> None:
        """Record the event's value, if the event belongs to this sensor and the value is a number."""
        if (value := self.value_in(event)) is not None:
            self.add_value(reading_time_ms(event), value)

    def value_in(self, event: Event) -> float | None:
        """Return this sensor's numeric value in an event, or None if the event has none."""
        key = self.key
        if event.edge != key.edge or key.topic not in (ANY_TOPIC, sparkplug.sensor_topic(event)):
            return None
        found = read_payload(event)
        named = (value for value in found.values if value.name == key.field)
        return next((value.number for value in named if SensorKey.of(event, found, value) == key), None)

    def add_value(self, time_ms: int, value: float) -> None:
        """Take a value in."""
        index = time_ms // self._widths_ms[0]
        if self._newest is not None and index <= self._newest - SLOTS_MAX:
            self.too_old += 1
            return
        self.values += 1
        slot = self._slots.get(index)
        if slot is not None:
            slot.lowest = min(slot.lowest, value)
            slot.highest = max(slot.highest, value)
            slot.last = value
            return
        self._slots[index] = Slot(value, value, value)
        self._newest = index if self._newest is None else max(self._newest, index)
        self._oldest = index if self._oldest is None else min(self._oldest, index)
        self._fit()

    def points(self) -> list[Point]:
        """What was measured, oldest first."""
        width_ms = self._widths_ms[0]
        return [
            Point(time_ms=index * width_ms, lowest=slot.lowest, highest=slot.highest, last=slot.last)
            for index, slot in sorted(self._kept())
        ]

    def _kept(self) -> list[tuple[int, Slot]]:
        if self._newest is None:
            return []
        beyond = self._newest - SLOTS_MAX
        return [(index, slot) for index, slot in self._slots.items() if index > beyond]

    def _fit(self) -> None:
        """Widen the slots while that helps, and then drop the oldest, many at a time."""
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
        for index, slot in sorted(self._slots.items()):
            into = merged.get(index // factor)
            if into is None:
                merged[index // factor] = slot
            else:
                into.lowest = min(into.lowest, slot.lowest)
                into.highest = max(into.highest, slot.highest)
                into.last = slot.last
        self._slots = merged
        del self._widths_ms[0]
        self._oldest, self._newest = min(merged), max(merged)


FUTURE_MS_MAX: Final = 60_000
"""A reading that is dated further ahead comes from a wrong clock. It would push all other readings out of the plot."""


class RangeSeries:
    """Collects several sensors over one time range that ends at the present."""

    def __init__(self, keys: Sequence[SensorKey], range_ms: int) -> None:
        self.range_ms = range_ms
        self.series = [SensorSeries(key, (max(1, range_ms // SLOTS_MAX),)) for key in keys]
        self.read_to_ms: int | None = None
        """The time of the last event that was read, from any sensor. It shows the progress of a long read."""
        self.from_the_future = 0
        """How many readings were left out because of their date."""
        self._edges = {key.edge for key in keys}

    def add(self, events: Sequence[Event], now_ms: int) -> None:
        """Record the readings of the chosen sensors that fall into the range."""
        for event in events:
            if event.edge in self._edges:
                self._add(event, now_ms)
        if events:
            self.read_to_ms = reading_time_ms(events[-1])

    def _add(self, event: Event, now_ms: int) -> None:
        for series in self.series:
            if (value := series.value_in(event)) is None:
                continue
            time_ms = reading_time_ms(event)
            if time_ms > now_ms + FUTURE_MS_MAX:
                self.from_the_future += 1
            elif time_ms >= now_ms - self.range_ms:
                series.add_value(time_ms, value)

    def points(self, now_ms: int) -> list[list[Point]]:
        """Return the points of each sensor that are still within the range."""
        begin_ms = now_ms - self.range_ms
        return [[point for point in series.points() if point.time_ms >= begin_ms] for series in self.series]
