"""Encodes events as rows of PostgreSQL's binary COPY format. No text of an event ever becomes part of a statement."""

from __future__ import annotations

import re
import struct
from collections.abc import Iterable
from typing import Final

from tidegate import Event
from tidegate_sinks.values import SEQUENCE_MAX, TIME_MS_MAX, is_historical, json_of, storable_sequence, storable_time_ms

COLUMNS: Final = {
    "edge": "text",
    "stream": "text",
    "device": "text",
    "topic": "text",
    "id": "text",
    "sequence": "bigint",
    "event_time": "timestamp with time zone",
    "receive_time": "timestamp with time zone",
    "payload": "bytea",
    "json": "jsonb",
}
"""Names and types, in the order of an encoded row."""

COPY_HEADER: Final = b"PGCOPY\n\xff\r\n\0" + bytes(8)
COPY_TRAILER: Final = b"\xff\xff"

_NULL: Final = b"\xff\xff\xff\xff"
_ROW_START: Final = struct.pack("!h", len(COLUMNS))
_POSTGRES_EPOCH_US: Final = 946_684_800_000_000
_BACKSLASH: Final = ord("\\")
_JSONB_VERSION: Final = 1
_ESCAPED_NUL: Final = re.compile(rb"(?<!\\)(?:\\\\)*+\\u0000")
"""Valid JSON that jsonb can't store."""

_length = struct.Struct("!i").pack
_length_and_bigint = struct.Struct("!iq").pack
_three_bigints_and_length = struct.Struct("!iqiqiqi").pack
_length_and_version = struct.Struct("!ib").pack

SeriesKey = tuple[str, str, str, str]
"""Edge, stream, device and topic."""


class RowEncoder:
    """Encodes the events of one batch, in one or more calls."""

    def __init__(self, *, with_json: bool = True) -> None:
        self.last_rows: dict[SeriesKey, bytes] = {}
        """The last row of each edge, stream, device and topic."""
        self._with_json = with_json
        self._series: dict[SeriesKey, tuple[bytes, bytes]] = {}  # the first four columns, and the start of the ids

    def encode(self, events: Iterable[Event]) -> list[bytes]:
        """The row of each event."""
        rows: list[bytes] = []
        for event in events:
            key = (event.edge, event.stream, event.device, event.topic)
            beginning, id_start = self._series.get(key) or self._add_series(key)
            sequence, event_ms, receive_ms = event.sequence, event.event_time_ms, event.receive_time_ms
            payload = event.payload
            if (
                id_start
                and sequence
                and receive_ms
                and sequence <= SEQUENCE_MAX
                and 0 <= event_ms <= TIME_MS_MAX >= receive_ms
            ):
                event_id = b"%b%d/%d" % (id_start, sequence, receive_ms)  # `event.id` would parse the headers again
                event_us, receive_us = event_ms * 1000 - _POSTGRES_EPOCH_US, receive_ms * 1000 - _POSTGRES_EPOCH_US
                numbers = _three_bigints_and_length(8, sequence, 8, event_us, 8, receive_us, len(payload))
            else:  # the general and slower form of the same
                event_id = _encoded(event.id)
                numbers = _bigint(storable_sequence(event)) + _time(event_ms) + _time(receive_ms)
                numbers += _length(len(payload))
            json = json_of(event) if self._with_json else None
            if json is None or (_BACKSLASH in json and _ESCAPED_NUL.search(json)):
                json_start, json = _NULL, b""
            else:
                json_start = _length_and_version(len(json) + 1, _JSONB_VERSION)
            row = b"".join((beginning, _length(len(event_id)), event_id, numbers, payload, json_start, json))
            rows.append(row)
            if event.sparkplug_context is None or b'"historical":' not in json or not is_historical(event):
                self.last_rows[key] = row
        return rows

    def _add_series(self, key: SeriesKey) -> tuple[bytes, bytes]:
        edge, stream = key[:2]
        beginning = _ROW_START + b"".join(_length(len(text)) + text for text in map(_encoded, key))
        series = self._series[key] = beginning, _encoded(f"{edge}/{stream}/") if edge else b""
        return series


def _encoded(text: str) -> bytes:
    """A text column can't hold NUL, so it is escaped in the way that the SDK escapes bytes that are not UTF-8."""
    return text.replace("\0", "\\x00").encode()


def _time(time_ms: int | None) -> bytes:
    time_ms = storable_time_ms(time_ms)
    return _bigint(None if time_ms is None else time_ms * 1000 - _POSTGRES_EPOCH_US)


def _bigint(number: int | None) -> bytes:
    return _NULL if number is None else _length_and_bigint(8, number)
