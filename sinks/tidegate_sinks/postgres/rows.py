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


def encode_rows(events: Iterable[Event], *, with_json: bool = True) -> tuple[list[bytes], dict[SeriesKey, bytes]]:
    """The row of each event, and the last of those rows for each edge, stream, device and topic."""
    rows: list[bytes] = []
    last_rows: dict[SeriesKey, bytes] = {}
    beginnings: dict[SeriesKey, bytes] = {}
    for event in events:
        key = (event.edge, event.stream, event.device, event.topic)
        beginning = beginnings.get(key)
        if beginning is None:
            beginning = beginnings[key] = _ROW_START + b"".join(map(_text, key))
        event_id, payload = event.id.replace("\0", "\\x00").encode(), event.payload
        sequence, event_ms, receive_ms = event.sequence, event.event_time_ms, event.receive_time_ms
        if sequence and receive_ms and sequence <= SEQUENCE_MAX and 0 <= event_ms <= TIME_MS_MAX >= receive_ms:
            event_us, receive_us = event_ms * 1000 - _POSTGRES_EPOCH_US, receive_ms * 1000 - _POSTGRES_EPOCH_US
            numbers = _three_bigints_and_length(8, sequence, 8, event_us, 8, receive_us, len(payload))
        else:  # the general form of the same, which takes three times as long
            numbers = _bigint(storable_sequence(event)) + _time(event_ms) + _time(receive_ms) + _length(len(payload))
        json = json_of(event) if with_json else None
        if json is None or (_BACKSLASH in json and _ESCAPED_NUL.search(json)):
            json_start, json = _NULL, b""
        else:
            json_start = _length_and_version(len(json) + 1, _JSONB_VERSION)
        row = b"".join((beginning, _length(len(event_id)), event_id, numbers, payload, json_start, json))
        rows.append(row)
        if event.sparkplug_context is None or b'"historical":' not in json or not is_historical(event):
            last_rows[key] = row
    return rows, last_rows


def _text(text: str) -> bytes:
    """A text column can't hold NUL, so it is escaped in the way that the SDK escapes bytes that are not UTF-8."""
    encoded = text.replace("\0", "\\x00").encode()
    return _length(len(encoded)) + encoded


def _time(time_ms: int | None) -> bytes:
    time_ms = storable_time_ms(time_ms)
    return _bigint(None if time_ms is None else time_ms * 1000 - _POSTGRES_EPOCH_US)


def _bigint(number: int | None) -> bytes:
    return _NULL if number is None else _length_and_bigint(8, number)
