"""Encodes the values of events as rows of the binary COPY format. It does no I/O."""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Iterable, Mapping
from typing import Final

from tidegate import Event
from tidegate.event import origin_and_position
from tidegate.sensors.history import doubted_text
from tidegate.sensors.sender import Sender
from tidegate.values import PayloadValues, Problem, Value, read_values
from tidegate.values.clocks import Clocks
from tidegate.values.model import Source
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
SENT_COLUMNS: Final = VALUE_COLUMNS | {"sent_by": "text", "sent_as": "text"}
"""With the client id and the source under which a value was published, where its series has others."""
TEXT_CHARS_MAX: Final = 1_000
NAMES_CHARS_MAX: Final = 2_600
"""No series has a longer name."""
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

    __slots__ = (
        "event",
        "id",
        "key",
        "name",
        "origin",
        "other_units",
        "points",
        "repeats",
        "rows",
        "sender",
        "source",
        "unit",
    )

    def __init__(self, origin: Origin, source: str, name: str, unit: str | None, sender: Sender) -> None:
        self.sender = sender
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

    def rows_with_sender(self) -> list[bytes]:
        """Return the rows with `SENT_COLUMNS`."""
        sender, start = self.sender, len(SENT_COLUMNS).to_bytes(2)
        is_own = (sender.device, sender.source) == (self.origin[2], self.source)
        end = (
            NULL + NULL
            if is_own
            else text_field(sender.device[:NAMES_CHARS_MAX]) + text_field(sender.source[:NAMES_CHARS_MAX])
        )
        return [start + row[len(start) :] + end for row in self.rows]


class Sent:
    """The events and series of one sender in one stream."""

    __slots__ = ("doubts", "events", "fields", "origin", "sender", "source")

    def __init__(self, origin: Origin, sender: Sender, source: Source) -> None:
        self.origin = origin
        self.sender = sender
        self.source = source
        self.events: list[Event] = []
        self.doubts: dict[int, str] = {}
        """By the `id()` of the event."""
        self.fields: dict[str, Series] = {}

    def give_to(self, device: str, source: str) -> None:
        """Name the series after the sensor that the sender is."""
        origin = self.origin[0], self.origin[1], device, self.origin[3]
        for first in self.fields.values() if (origin, source) != (self.origin, self.sender.source) else ():
            for one in (first, *(first.other_units or {}).values()):
                one.origin, one.source, one.key = origin, source, hash((origin, source, one.name, one.unit))


class ValueEncoder:
    """Encodes the values of one statement.

    `known` has the id of a series as the first element under its key. The rows of those series are collected in
    `ready`. Any other series keeps its rows, until it is admitted.
    """

    def __init__(self, known: Mapping[int, tuple[int, int]], clocks: Clocks, *, separates_sources: bool) -> None:
        self.events: list[Event] = []
        self.series: list[Series] = []
        self.ready: list[bytes] = []
        self.sparkplug_keys: list[bytes] = []
        """A row with the time and id of each Sparkplug B event."""
        self.remarkable: list[tuple[Event, tuple[Problem, ...], bool]] = []
        """The events with problems or a mapping, each with its problems and whether it is mapped."""
        self.sent: dict[tuple[Origin, Sender], Sent] = {}
        self.count = 0
        self._known, self._clocks = known, clocks
        self._by_event: dict[tuple[object, ...], Sent] = {}
        self._separates_sources = separates_sources

    def add(self, events: Iterable[Event], count_min: int) -> bool:  # noqa: PLR0912 # hot loop
        """Take events from an iterator until there are `count_min` more values. Return False if it ended before."""
        count_end = self.count + count_min
        for event in events:
            self.events.append(event)
            read, (origin, position) = read_values(event), origin_and_position(event)
            receive_ms, sequence = position or (event.receive_time_ms, event.sequence)
            is_mapped = read.is_mapped
            device = read.values[0].device if is_mapped and read.values else None
            key = origin, read.source_fields[0], device, is_mapped and id(event.mappings)
            sent = self._by_event.get(key) or self._add_sender(key, event, read, device)
            sent.events.append(event)
            fields, receive_field, (edge, _, _, topic) = sent.fields, time_field(receive_ms), sent.origin
            good_end = receive_field + NULL + NULL
            receive_ms = _clamped(event.event_time_ms if receive_ms is None else receive_ms)
            event_id = _key(event, edge, receive_ms, sequence)
            if topic.startswith("spBv1.0/"):
                self.sparkplug_keys.append(b"\0\2" + time_field(event.event_time_ms) + text_field(event.id))
            for value in read.values:
                name, number, time_ms, quality, raw, unit, metric = value
                if (number is None and quality == "good" and (metric is None or not isinstance(raw, str))) or (
                    metric is not None and metric.is_transient
                ):
                    continue
                if is_mapped and value.device != device:
                    device = value.device
                    key = (*key[:2], device, key[3])
                    sent = self._by_event.get(key) or self._add_sender(key, event, read, device)
                    sent.events.append(event)
                    fields = sent.fields
                unit = unit or (ANY_UNIT if number is None else None)
                if (series := fields.get(name)) is None:
                    series = fields[name] = self._add_series(
                        Series(sent.origin, sent.sender.source, name, unit, sent.sender)
                    )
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
            if is_mapped or read.problems or read.doubt or read.lag_ms:
                self._remark(event, read, sent)
            if self.count >= count_end:
                return True
        return False

    def _remark(self, event: Event, read: PayloadValues, sent: Sent) -> None:
        clock = self._clocks.note(event, read) if read.lag_ms else None
        if read.is_mapped or read.problems or clock:
            self.remarkable.append((event, (*read.problems, clock) if clock else read.problems, read.is_mapped))
        if doubt := doubted_text(sent.sender, event, read):
            sent.doubts[id(event)] = doubt

    def _add_sender(self, key: tuple[object, ...], event: Event, read: PayloadValues, device: str | None) -> Sent:
        """Several keys may lead to one sender, such as a named sensor and its replacement."""
        sender = Sender.of(event, read, device)
        origin = sender.edge, event.stream, (declared := sender.under(event.mappings)).device, sender.topic
        if not self._separates_sources:
            declared = declared._replace(source="", source_id="")
        sent = self._by_event[key] = self.sent.setdefault(
            (origin, declared), Sent(origin, declared, read.source_fields)
        )
        return sent

    def _with_unit(self, first: Series, unit: str | None, event: Event) -> Series:
        others = first.other_units = first.other_units or {}
        if unit not in others:
            others[unit] = self._add_series(Series(first.origin, first.source, first.name, unit, first.sender))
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
    return _key(event, event.edge, received_ms(event), event.sequence)


def _key(event: Event, edge: str, receive_ms: int, sequence: int | None) -> int:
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
