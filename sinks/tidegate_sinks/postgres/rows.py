"""Encodes events as rows of PostgreSQL's binary COPY format. No text of an event ever becomes part of a statement."""

from __future__ import annotations

import re
import struct
from collections.abc import Iterable
from typing import Final

from tidegate import Event
from tidegate_sinks.values import json_of, storable_sequence, storable_time_ms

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
_POSTGRES_EPOCH_MS: Final = 946_684_800_000
_JSONB_VERSION: Final = 1
_ESCAPED_NUL: Final = re.compile(rb"(?<!\\)(?:\\\\)*+\\u0000")
"""Valid JSON that jsonb can't store."""

_length = struct.Struct("!i").pack
_length_and_bigint = struct.Struct("!iq").pack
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
        sequence, payload = storable_sequence(event), event.payload
        json = json_of(event) if with_json else None
        if json is not None and b"\\u0000" in json and _ESCAPED_NUL.search(json):
            json = None
        row = last_rows[key] = b"".join(
            (
                beginning,
                _text(event.id),
                _NULL if sequence is None else _length_and_bigint(8, sequence),
                _timestamp(event.event_time_ms),
                _timestamp(event.receive_time_ms),
                _length(len(payload)),
                payload,
                _NULL if json is None else _length_and_version(len(json) + 1, _JSONB_VERSION),
                json or b"",
            )
        )
        rows.append(row)
    return rows, last_rows


def _text(text: str) -> bytes:
    """A text column can't hold NUL, so it is escaped in the way that the SDK escapes bytes that are not UTF-8."""
    encoded = text.replace("\0", "\\x00").encode()
    return _length(len(encoded)) + encoded


def _timestamp(time_ms: int | None) -> bytes:
    time_ms = storable_time_ms(time_ms)
    return _NULL if time_ms is None else _length_and_bigint(8, (time_ms - _POSTGRES_EPOCH_MS) * 1000)
