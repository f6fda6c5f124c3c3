"""Encodes the values of events as rows of the binary COPY format. It does no I/O."""

from __future__ import annotations

import hashlib
import struct
from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Final

from tidegate import Event
from tidegate.values import Problem, Value, read_values
from tidegate_sinks.postgres.rows import NULL, POSTGRES_EPOCH_US, encoded, text_field, time_field
from tidegate_sinks.values import SEQUENCE_MAX, TIME_MS_MAX, TIME_MS_MIN

VALUE_COLUMNS: Final = {
    "series": "bigint",
    "event_time": "timestamptz",
    "id": "bigint",
    "value": "float8",
    "receive_time": "timestamptz",
    "bad_quality": "text",
    "text": "text",
}
TEXT_CHARS_MAX: Final = 1_000
ANY_UNIT: Final = "\0"
"""Stands for the unit of values that have neither a number nor a unit. Any series of their field may hold them."""
REPEATS_END: Final = 2**16
"""A value's id is its event's key, plus the number of earlier values that have its name. That is less than this."""

_ID_MASK: Final = 2**63 - 1
GOLDEN_RATIO: Final = 0x9E37_79B9_7F4A_7C15
"""An odd multiplier that spreads neighbouring numbers over 64 bits."""

_start_with_number = struct.Struct("!hiqiqiqid").pack
_start_without_number = struct.Struct("!hiqiqiq").pack
_start_of_row = struct.Struct("!hiq").pack

Point = tuple[int, int, float, int]
"""What a summary needs of a good value: its id, its time in ms, its number, and its receive time in ms."""

Origin = tuple[str, str, str, str]
"""Edge, stream, device and topic."""


class Series:
    """The values that were encoded for one field of one source, in one unit."""

    __slots__ = ("event", "id", "key", "name", "origin", "other_units", "points", "repeats", "rows", "source", "unit")

    def __init__(self, origin: Origin, source: str, name: str, unit: str | None) -> None:
        self.origin = origin
        self.source = source
        self.name = name
        self.unit = unit
        self.key = hash((origin, source, name, unit))
        """It stands for the series within this process."""
        self.id = 0
        """The id in the rows. `SeriesCatalog` finds the right one."""
        self.rows: list[bytes] = []
        self.points: list[Point] = []
        self.event: Event | None = None
        self.repeats = 0
        """How many earlier values `event` has with this name. Only the first series of a name counts them."""
        self.other_units: dict[str | None, Series] | None = None

    @property
    def plain_id(self) -> int:
        """The id of the first series of this field, whatever its source and unit. Tables 2 had no other."""
        return digest(*self.origin, self.name)

    @property
    def own_id(self) -> int:
        """The id of this series if another one has `plain_id`."""
        return digest(*self.origin, self.name, self.source, "" if self.unit is None else f"[{self.unit}]")

    def move_to(self, series_id: int) -> None:
        """Change the id, also in the rows."""
        if series_id != self.id:
            self.id, start = series_id, _start_of_row(len(VALUE_COLUMNS), 8, series_id)
            self.rows = [start + row[len(start) :] for row in self.rows]


class ValueEncoder:
    """Encodes the values of one statement.

    `known` has the id of a series as the first element under its key. The rows of those series are collected in
    `ready`. Any other series keeps its rows, until it is admitted.
    """

    def __init__(self, known: Mapping[int, tuple[int, int]], *, separates_sources: bool) -> None:
        self.events: list[Event] = []
        self.series: list[Series] = []
        self.ready: list[bytes] = []
        self.sparkplug_keys: list[bytes] = []
        """A row with the time and id of each Sparkplug B event."""
        self.remarkable: list[tuple[Event, tuple[Problem, ...], bool]] = []
        """The events with problems or a mapping, each with its problems and whether it is mapped."""
        self.doubts: defaultdict[tuple[Origin, str], list[tuple[Event, str]]] = defaultdict(list)
        """The events with a doubt, by origin and source."""
        self.count = 0
        self._known = known
        self._separates_sources = separates_sources
        self._fields: defaultdict[tuple[Origin, str], dict[str, Series]] = defaultdict(dict)

    def add(self, events: Iterable[Event], count_min: int) -> bool:  # noqa: C901, PLR0912 # hot loop
        """Take events from an iterator until there are `count_min` more values. Return False if it ended before."""
        count_end = self.count + count_min
        for event in events:
            self.events.append(event)
            read, receive_ms = read_values(event), event.receive_time_ms
            origin, is_mapped = (event.edge, event.stream, event.device, event.topic), read.is_mapped
            source = read.source if self._separates_sources else ""
            fields, receive_field = self._fields[origin, source], time_field(receive_ms)
            good_end = receive_field + NULL + NULL
            receive_ms = _clamped(event.event_time_ms if receive_ms is None else receive_ms)
            event_id = _key(event, origin[0], receive_ms)
            if origin[3].startswith("spBv1.0/"):
                self.sparkplug_keys.append(b"\0\2" + time_field(event.event_time_ms) + text_field(event.id))
            for value in read.values:
                name, number, time_ms, quality, raw, unit, metric = value
                if (number is None and quality == "good" and (metric is None or not isinstance(raw, str))) or (
                    metric is not None and metric.is_transient
                ):
                    continue
                if is_mapped and (device := value.device or event.device) != origin[2]:
                    origin = (origin[0], origin[1], device, origin[3])
                    fields = self._fields[origin, source]
                unit = unit or (ANY_UNIT if number is None else None)
                if (series := fields.get(name)) is None:
                    series = fields[name] = self._add_series(Series(origin, source, name, unit))
                if series.event is event:
                    series.repeats += 1
                    value_id = (event_id + series.repeats) & _ID_MASK
                else:
                    series.event, series.repeats, value_id = event, 0, event_id
                if unit != series.unit:
                    series = self._with_unit(series, unit, event)
                time_us = time_ms * 1000 - POSTGRES_EPOCH_US
                if number is None:
                    start = _start_without_number(7, 8, series.id, 8, time_us, 8, value_id)
                    series.rows.append(start + NULL + receive_field + _quality_and_text(value))
                else:
                    series.rows.append(
                        _start_with_number(7, 8, series.id, 8, time_us, 8, value_id, 8, number) + good_end
                    )
                    series.points.append((value_id, time_ms, number, receive_ms))
                self.count += 1
            if is_mapped or read.problems:
                self.remarkable.append((event, read.problems, is_mapped))
            if read.doubt:
                self.doubts[origin, source].append((event, read.doubt))
            if self.count >= count_end:
                return True
        return False

    def _with_unit(self, first: Series, unit: str | None, event: Event) -> Series:
        others = first.other_units = first.other_units or {}
        if unit not in others:
            others[unit] = self._add_series(Series(first.origin, first.source, first.name, unit))
        others[unit].event = event
        return others[unit]

    def _add_series(self, series: Series) -> Series:
        if known := self._known.get(series.key):
            series.id, series.rows = known[0], self.ready
        self.series.append(series)
        return series


def received_ms(event: Event) -> int:
    """When the edge received an event. A record that no edge wrote has only its own time."""
    receive_ms = event.receive_time_ms
    return _clamped(event.event_time_ms if receive_ms is None else receive_ms)


def event_key(event: Event) -> int:
    """The number that stands for an event in the ids of its values. Another edge or stream may have the same one."""
    return _key(event, event.edge, received_ms(event))


def _key(event: Event, edge: str, receive_ms: int) -> int:
    sequence = event.sequence
    if sequence is not None and sequence <= SEQUENCE_MAX and edge:  # faster than a digest of the same
        return (receive_ms * GOLDEN_RATIO + sequence) * GOLDEN_RATIO & _ID_MASK
    return digest(event.id)


def _quality_and_text(value: Value) -> bytes:
    if value.quality == "good":
        return NULL + text_field(str(value.raw)[:TEXT_CHARS_MAX])
    return text_field(value.quality) + NULL


def _clamped(time_ms: int) -> int:
    return time_ms if TIME_MS_MIN <= time_ms <= TIME_MS_MAX else min(max(time_ms, TIME_MS_MIN), TIME_MS_MAX)


def digest(*texts: str) -> int:
    """Ids are stored, so neither this function nor the computation of an event's key may ever change."""
    return int.from_bytes(hashlib.blake2b(b"\0".join(map(encoded, texts)), digest_size=8).digest()) & _ID_MASK
