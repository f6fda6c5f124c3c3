"""Encodes the values of events as rows of the binary COPY format. It does no I/O."""

from __future__ import annotations

import hashlib
import struct
from collections import defaultdict
from collections.abc import Container, Iterable
from typing import Final

from tidegate import Event
from tidegate.values import Value, values_of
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

_ID_MASK: Final = 2**63 - 1
_GOLDEN_RATIO: Final = 0x9E37_79B9_7F4A_7C15
"""An odd multiplier that spreads neighbouring numbers over 64 bits."""

_start_with_number = struct.Struct("!hiqiqiqid").pack
_start_without_number = struct.Struct("!hiqiqiq").pack

Point = tuple[int, int, float, int]
"""What a summary needs of a good value: its id, its time in ms, its number, and its receive time in ms."""


class Series:
    """One field of one topic of a device, with the values that were encoded for it."""

    __slots__ = ("event", "id", "names", "points", "repeats", "rows", "unit")

    def __init__(self, names: tuple[str, ...], unit: str | None) -> None:
        self.names = names
        """Edge, stream, device, topic and field."""
        self.id = _digest(*names)
        self.unit = unit
        self.rows: list[bytes] = []
        self.points: list[Point] = []
        self.event: Event | None = None
        self.repeats = 0
        """How many earlier values `event` has for this series."""


class ValueEncoder:
    """Encodes the values of one statement.

    The rows of the series in `known` are collected in `ready`. Any other series keeps its rows, until it is admitted.
    """

    def __init__(self, known: Container[int]) -> None:
        self.series: list[Series] = []
        self.ready: list[bytes] = []
        self.sparkplug_keys: list[bytes] = []
        """A row with the time and id of each Sparkplug B event."""
        self.count = 0
        self._known = known
        self._fields: defaultdict[tuple[str, ...], dict[str, Series]] = defaultdict(dict)

    def add(self, events: Iterable[Event], count_min: int) -> bool:
        """Take events from an iterator until there are `count_min` more values. Return False if it ended before."""
        count_end = self.count + count_min
        for event in events:
            edge, sequence, receive_ms = event.edge, event.sequence, event.receive_time_ms
            names = (edge, event.stream, event.device, event.topic)
            fields, receive_field = self._fields[names], time_field(receive_ms)
            good_end = receive_field + NULL + NULL
            receive_ms = _clamped(event.event_time_ms if receive_ms is None else receive_ms)
            if edge and sequence is not None and sequence <= SEQUENCE_MAX:  # faster than a digest of the same
                event_id = (receive_ms * _GOLDEN_RATIO + sequence) * _GOLDEN_RATIO & _ID_MASK
            else:
                event_id = _digest(event.id)
            if names[3].startswith("spBv1.0/"):
                self.sparkplug_keys.append(b"\0\2" + time_field(event.event_time_ms) + text_field(event.id))
            for value in values_of(event):
                name, number, time_ms, quality, raw, unit, metric = value
                if (number is None and quality == "good" and (metric is None or not isinstance(raw, str))) or (
                    metric is not None and metric.is_transient
                ):
                    continue
                series = fields.get(name) or self._add_series(fields, names, value)
                if series.event is event:
                    series.repeats += 1
                    value_id = (event_id + series.repeats) & _ID_MASK
                else:
                    series.event, series.repeats, value_id = event, 0, event_id
                if unit is not None:
                    series.unit = unit
                time_ms = time_ms if TIME_MS_MIN <= time_ms <= TIME_MS_MAX else _clamped(time_ms)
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
            if self.count >= count_end:
                return True
        return False

    def _add_series(self, fields: dict[str, Series], names: tuple[str, ...], value: Value) -> Series:
        series = fields[value.name] = Series((*names, value.name), value.unit)
        if series.id in self._known:
            series.rows = self.ready
        self.series.append(series)
        return series


def _quality_and_text(value: Value) -> bytes:
    if value.quality == "good":
        return NULL + text_field(str(value.raw)[:TEXT_CHARS_MAX])
    return text_field(value.quality) + NULL


def _clamped(time_ms: int) -> int:
    return time_ms if TIME_MS_MIN <= time_ms <= TIME_MS_MAX else min(max(time_ms, TIME_MS_MIN), TIME_MS_MAX)


def _digest(*texts: str) -> int:
    """Ids are stored, so neither this function nor the computation of an event's id may ever change."""
    return int.from_bytes(hashlib.blake2b(b"\0".join(map(encoded, texts)), digest_size=8).digest()) & _ID_MASK
