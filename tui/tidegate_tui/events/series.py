"""Collects the values of a sensor over time in a fixed number of slots, however many events arrive.

Each value counts at its own time. A mapping decides whether the values are measurements, a state or a counter.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import zip_longest
from typing import Final, NamedTuple

from tidegate.latest import Arrival
from tidegate_tui.events import sparkplug
from tidegate_tui.events.counter_steps import CounterSteps
from tidegate_tui.events.fields import read_history
from tidegate_tui.events.sensors import FUTURE_MS_MAX, SensorKey
from tidegate_values.counters import Step, counter_of
from tidegate_values.event import Event
from tidegate_values.holding import MEASUREMENT_MS, field_hold_ms
from tidegate_values.mapping_fields import Kind
from tidegate_values.payloads import Value
from tidegate_values.quality import Past, judge
from tidegate_values.sensors import Sensors
from tidegate_values.sensors.doubts import Mix
from tidegate_values.sensors.sender import ANY_TOPIC

SLOTS_MAX: Final = 600
"""Slots of time that are kept; a wide terminal draws about 400."""
SLOT_WIDTHS_MS: Final = (100, 200, 1_000)
"""The widths that slots take as the series grows.

At the last width the oldest slots are dropped, which keeps ten minutes.
"""
_WORDS_A_SLOT_MAX: Final = 32
"""More states than a terminal has rows for. It bounds the memory for a field whose every value differs."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Point:
    """Holds the lowest, highest and last number within one slot of time, for drawing."""

    time_ms: int
    lowest: float
    highest: float
    last: float


class Period(NamedTuple):
    """A time in which a state held."""

    word: str
    from_ms: int
    to_ms: int


@dataclass(frozen=True, slots=True)
class Track:
    """What a plot draws of one sensor: a line through points, or the periods of a state."""

    kind: Kind = "measurement"
    points: Sequence[Point] = ()
    """The measurements, or a counter's increase since its first point."""
    periods: Sequence[Period] = ()
    uncounted: int = 0
    """How many steps of a counter are unexplained. The line leaves them out, so it is no figure then."""
    is_mixed: bool = False
    """Whether the values may be from several sensors. Then the track has only the readings, and no figures."""


@dataclass(slots=True)
class _Slot:
    """Sums up the values within one slot of time."""

    last_ms: int
    numbers: tuple[float, float, float] | None = None
    """The lowest, the highest and the last."""
    word: str | None = None
    """The last state. It is None after a value that is not good."""
    words: dict[str, int] = field(default_factory=dict)
    """When each state was first seen, so that a short one is drawn too."""
    hold_ms: float = 0.0
    """How long the last state holds at most."""
    increase: float = 0.0
    uncounted: int = 0
    """The settled steps of a counter."""

    def merge(self, other: _Slot) -> None:
        is_later = other.last_ms >= self.last_ms
        if self.numbers and other.numbers:
            (low, high, last), (other_low, other_high, other_last) = self.numbers, other.numbers
            self.numbers = min(low, other_low), max(high, other_high), other_last if is_later else last
        else:
            self.numbers = self.numbers or other.numbers
        if is_later:
            self.last_ms, self.word, self.hold_ms = other.last_ms, other.word, other.hold_ms
        for word, time_ms in other.words.items():
            if word in self.words or len(self.words) < _WORDS_A_SLOT_MAX:
                self.words[word] = min(time_ms, self.words.get(word, time_ms))
        self.increase += other.increase
        self.uncounted += other.uncounted


class SensorSeries:
    """Keeps a summary of one sensor's values in each slot of time.

    Args:
        key: The sensor.
        slot_widths_ms: The widths that the slots take in turn as the series grows. Each divides the next.
        kind: What a mapping declares the sensor's field to be.
    """

    def __init__(
        self, key: SensorKey, slot_widths_ms: Sequence[int] = SLOT_WIDTHS_MS, *, kind: Kind = "measurement"
    ) -> None:
        self.key, self.kind = key, kind
        self.values = 0
        """Values that were taken in."""
        self.too_old = 0
        """Values from before the time that is kept."""
        self._slots: dict[int, _Slot] = {}
        self._widths_ms = list(slot_widths_ms)
        self._oldest: int | None = None
        self._newest: int | None = None
        self.identities = Sensors()
        self._mixes: Sequence[Mix] = ()
        self._past: Past = None
        self._steps = CounterSteps()

    def __len__(self) -> int:
        return len(self._slots)

    def add(self, event: Event) -> None:
        """Record this sensor's values in an event."""
        for time_ms, value in self.readings_in(event):
            self.add_reading(time_ms, value)

    def readings_in(self, event: Event) -> Iterator[tuple[int, Value]]:
        """Yield this sensor's values in an event, each with its own time.

        A value without one has the time at which the edge received it, corrected by the known error of that clock.
        """
        key = self.key
        if event.edge != key.edge or key.topic not in (ANY_TOPIC, sparkplug.sensor_topic(event)):
            return
        found = read_history(event)
        for value in found.values:
            if value.name == key.field and SensorKey.of(event, found, value)._replace(unit=key.unit) == key:
                sensor = self.identities.identify(event, found, value.device, value.time_ms)
                self._mixes = self.identities.mixes_of(sensor, key.field)
                judged, self._past = judge(value, self._past)
                if (value.unit or "") == key.unit:
                    yield Arrival.of(event).time_ms if value.time_ms == event.receive_time_ms else value.time_ms, judged

    def add_reading(self, time_ms: int, value: Value) -> None:
        """Take a value in. One without a number counts only for a state."""
        number = value.number
        if self.kind == "state":
            numbers, word = None if number is None else (number, number, number), value.word
            hold_ms = field_hold_ms(value.meaning) or MEASUREMENT_MS
            self._put(_Slot(time_ms, numbers, word, {} if word is None else {word: time_ms}, hold_ms))
        elif number is not None and self.kind == "counter" and value.meaning is not None:
            if not self._steps.accepts(time_ms):
                self.too_old += 1
            elif self.add_value(time_ms, number):
                self._count(self._steps.add((time_ms, number, counter_of(value.meaning))), self._slots)
        elif number is not None:
            self.add_value(time_ms, number)

    def add_value(self, time_ms: int, value: float) -> bool:
        """Take a number in. Return whether it is recent enough to be kept."""
        return self._put(_Slot(time_ms, (value, value, value)))

    def points(self, begin_ms: int | None = None) -> list[Point]:
        """Return the numbers from a time on, oldest first."""
        return [
            Point(time_ms=index * self._widths_ms[0], lowest=numbers[0], highest=numbers[1], last=numbers[2])
            for index, slot in self._kept(begin_ms)
            if (numbers := slot.numbers)
        ]

    def track(self, begin_ms: int | None = None, known_to_ms: int = 0) -> Track:
        """Return what to draw from a time on. The last state is known to hold up to `known_to_ms`."""
        times_ms = [slot.last_ms for _, slot in self._kept(begin_ms)] if self._mixes else []
        if times_ms and any(one.is_in(times_ms[0] - self._widths_ms[0], times_ms[-1]) for one in self._mixes):
            return Track(points=self.points(begin_ms), is_mixed=True)
        if self.kind == "state":
            return Track("state", periods=list(self._periods(begin_ms, known_to_ms)))
        return self._increase(begin_ms) if self.kind == "counter" else Track(points=self.points(begin_ms))

    def _periods(self, begin_ms: int | None, known_to_ms: int) -> Iterator[Period]:
        slots = [slot for _, slot in self._kept(None)]
        for slot, following in zip_longest(slots, slots[1:]):
            periods = [Period(word, time_ms, time_ms) for word, time_ms in slot.words.items() if word != slot.word]
            if slot.word is not None:
                end_ms = known_to_ms if following is None else min([following.last_ms, *following.words.values()])
                end_ms = max(slot.last_ms, int(min(end_ms, slot.last_ms + slot.hold_ms)))
                periods.append(Period(slot.word, slot.words.get(slot.word, slot.last_ms), end_ms))
            yield from (period for period in periods if begin_ms is None or period.to_ms >= begin_ms)

    def _increase(self, begin_ms: int | None) -> Track:
        kept = self._kept(begin_ms)
        counted = {index: _Slot(0, increase=slot.increase, uncounted=slot.uncounted) for index, slot in kept}
        self._count(self._steps.unsettled(), counted)
        total, points = 0.0, []
        for index, slot in counted.items():
            total += slot.increase
            points.append(Point(time_ms=index * self._widths_ms[0], lowest=total, highest=total, last=total))
        return Track("counter", points, uncounted=sum(slot.uncounted for slot in counted.values()))

    def _count(self, steps: Sequence[Step], slots: dict[int, _Slot]) -> None:
        """Add each step of a counter to the slot in which it ends."""
        for time_ms, increase, outcome, _ in steps:
            if (slot := slots.get(time_ms // self._widths_ms[0])) is not None:
                slot.increase += increase or 0
                slot.uncounted += outcome == "unexplained"

    def _put(self, new: _Slot) -> bool:
        index = new.last_ms // self._widths_ms[0]
        if self._newest is not None and index <= self._newest - SLOTS_MAX:
            self.too_old += 1
            return False
        self.values += 1
        if (slot := self._slots.setdefault(index, new)) is not new:
            slot.merge(new)
            return True
        self._newest = index if self._newest is None else max(self._newest, index)
        self._oldest = index if self._oldest is None else min(self._oldest, index)
        self._fit()
        return True

    def _kept(self, begin_ms: int | None) -> list[tuple[int, _Slot]]:
        """Return the slots from a time on, oldest first."""
        if self._newest is None:
            return []
        beyond = self._newest - SLOTS_MAX
        return [
            (index, slot)
            for index, slot in sorted(self._slots.items())
            if index > beyond and (begin_ms is None or slot.last_ms >= begin_ms)
        ]

    def _fit(self) -> None:
        """Widen the slots while that helps, and then drop the oldest, many at a time."""
        assert self._newest is not None
        assert self._oldest is not None
        while len(self._widths_ms) > 1 and self._oldest <= self._newest - SLOTS_MAX:
            self._widen()
        if len(self._slots) > 2 * SLOTS_MAX:
            self._slots = dict(self._kept(None))
            self._oldest = min(self._slots)

    def _widen(self) -> None:
        factor = self._widths_ms[1] // self._widths_ms[0]
        merged: dict[int, _Slot] = {}
        for index, slot in sorted(self._slots.items()):
            if (into := merged.setdefault(index // factor, slot)) is not slot:
                into.merge(slot)
        self._slots = merged
        del self._widths_ms[0]
        self._oldest, self._newest = min(merged), max(merged)


class RangeSeries:
    """Collects several sensors over one time range that ends at the present.

    Args:
        keys: The sensors.
        range_ms: The length of the range.
        kinds: What a mapping declares each of the sensors to be. By default they are measurements.
    """

    def __init__(self, keys: Sequence[SensorKey], range_ms: int, kinds: Sequence[Kind] = ()) -> None:
        self.range_ms = range_ms
        widths_ms = (max(1, range_ms // SLOTS_MAX),)
        self.series = [
            SensorSeries(key, widths_ms, kind=kinds[at] if kinds else "measurement") for at, key in enumerate(keys)
        ]
        self.read_to_ms: int | None = None
        """When the last event that was read had arrived, from any sensor. It shows the progress of a long read."""
        self.from_the_future = 0
        self.from_before = 0
        """How many readings arrived within the range, and were left out because they are dated after or before it."""
        self._edges = {key.edge for key in keys}

    def add(self, events: Sequence[Event], now_ms: int) -> None:
        """Record the readings of the chosen sensors that fall into the range."""
        for event in events:
            if event.edge in self._edges:
                self._add(event, now_ms)
        if events:
            self.read_to_ms = Arrival.of(events[-1]).time_ms

    def _add(self, event: Event, now_ms: int) -> None:
        begin_ms = now_ms - self.range_ms
        for series in self.series:
            for time_ms, value in series.readings_in(event):
                if time_ms > now_ms + FUTURE_MS_MAX:
                    self.from_the_future += 1
                elif time_ms >= begin_ms:
                    series.add_reading(time_ms, value)
                elif Arrival.of(event).time_ms >= begin_ms:
                    self.from_before += 1

    def points(self, now_ms: int) -> list[list[Point]]:
        """Return the numbers of each sensor that are still within the range."""
        return [series.points(now_ms - self.range_ms) for series in self.series]
