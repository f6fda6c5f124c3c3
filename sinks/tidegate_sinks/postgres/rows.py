"""Encodes events as rows of PostgreSQL's binary COPY format. No text of an event ever becomes part of a statement."""

from __future__ import annotations

import math
import re
import struct
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from psycopg.postgres import types

from tidegate import Event
from tidegate_sinks.values import SEQUENCE_MAX, TIME_MS_MAX, json_of, storable_sequence, storable_time_ms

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

NULL: Final = b"\xff\xff\xff\xff"
POSTGRES_EPOCH_US: Final = 946_684_800_000_000

_ROW_START: Final = struct.pack("!h", len(COLUMNS))
_BACKSLASH: Final = ord("\\")
_JSONB_VERSION: Final = 1
_ESCAPED_NUL: Final = re.compile(rb"(?<!\\)(?:\\\\)*+\\u0000")
"""Valid JSON that jsonb can't store."""
_LARGE_EXPONENT: Final = re.compile(rb"[eE][-+]?([0-9]{3,})")
_STRING: Final = re.compile(rb'"(?:[^"\\]++|\\.)*+"')
_EXPONENT_DIGITS_MAX: Final = 1024 * 1024
"""PostgreSQL prints numbers without exponents. It can't print a row of over 1 GB, so pg_dump would fail on it."""

_length = struct.Struct("!i").pack
_length_at = struct.Struct("!i").unpack_from
_array_header = struct.Struct("!iiIii").pack
_length_and_bigint = struct.Struct("!iq").pack
_three_bigints_and_length = struct.Struct("!iqiqiqi").pack
_length_and_version = struct.Struct("!ib").pack

SeriesKey = tuple[str, str, str, str]
"""Edge, stream, device and topic."""


@dataclass(frozen=True, slots=True)
class EncodedArray:
    """A statement's parameter that is already in PostgreSQL's binary format for arrays."""

    content: bytes


def as_arrays(rows: Sequence[bytes], kinds: Mapping[str, str] = COLUMNS) -> list[EncodedArray]:
    """Encoded rows as one array for each column. An array's elements have the same format as a row's fields."""
    # One dimension, which allows nulls.
    columns = [[_array_header(1, 1, types[kind].oid, len(rows), 1)] for kind in kinds.values()]
    for row in rows:
        start = len(_ROW_START)
        for column in columns:
            end = start + 4 + max(_length_at(row, start)[0], 0)
            column.append(row[start:end])
            start = end
    return [EncodedArray(b"".join(column)) for column in columns]


def as_lists(rows: Iterable[Sequence[object]]) -> list[list[object]]:
    """One or more rows as one list for each column."""
    return list(map(list, zip(*rows, strict=True)))


def unnest_of(kinds: Mapping[str, str]) -> str:
    """The SQL for the rows that a statement gets from `as_arrays`."""
    arrays = ", ".join(f"${number}::{kind}[]" for number, kind in enumerate(kinds.values(), 1))
    return f"unnest({arrays}) AS given ({', '.join(kinds)})"


class RowEncoder:
    """Encodes the events of one statement, in one or more calls."""

    def __init__(self, *, with_json: bool = True) -> None:
        self.size_bytes = 0
        """The size of all rows so far."""
        self.groups: list[list[Event]] = []
        """The events so far, with one list for each edge, stream, device and topic."""
        self._with_json = with_json
        self._series: dict[SeriesKey, tuple[bytes, bytes, list[Event]]] = {}  # four columns, and the start of the ids

    def encode(self, events: Iterable[Event], bytes_max: float = math.inf) -> list[bytes]:
        """The row of each event. It takes no more events from an iterator once the rows have `bytes_max`."""
        rows: list[bytes] = []
        size_bytes = 0
        for event in events:
            key = (event.edge, event.stream, event.device, event.topic)
            beginning, id_start, group = self._series.get(key) or self._add_series(key)
            group.append(event)
            sequence, event_ms, receive_ms = event.sequence, event.event_time_ms, event.receive_time_ms
            payload = event.payload
            if (
                id_start
                and event.__class__ is Event  # a `StoredEvent` has its own id
                and sequence
                and receive_ms
                and sequence <= SEQUENCE_MAX
                and 0 <= event_ms <= TIME_MS_MAX >= receive_ms
            ):
                event_id = b"%b%d/%d" % (id_start, sequence, receive_ms)  # `event.id` would parse the headers again
                event_us, receive_us = event_ms * 1000 - POSTGRES_EPOCH_US, receive_ms * 1000 - POSTGRES_EPOCH_US
                numbers = _three_bigints_and_length(8, sequence, 8, event_us, 8, receive_us, len(payload))
            else:  # the general and slower form of the same
                event_id = encoded(event.id)
                numbers = _bigint(storable_sequence(event)) + time_field(event_ms) + time_field(receive_ms)
                numbers += _length(len(payload))
            json = json_of(event) if self._with_json else None
            if (
                json is None
                or (_BACKSLASH in json and _ESCAPED_NUL.search(json))
                or (_LARGE_EXPONENT.search(json) and _exponent_digits(json) > _EXPONENT_DIGITS_MAX)
            ):
                json_start, json = NULL, b""
            else:
                json_start = _length_and_version(len(json) + 1, _JSONB_VERSION)
            row = b"".join((beginning, _length(len(event_id)), event_id, numbers, payload, json_start, json))
            rows.append(row)
            size_bytes += len(row)
            if size_bytes >= bytes_max:
                break
        self.size_bytes += size_bytes
        return rows

    def _add_series(self, key: SeriesKey) -> tuple[bytes, bytes, list[Event]]:
        edge, stream = key[:2]
        beginning = _ROW_START + b"".join(map(text_field, key))
        self.groups.append([])
        series = self._series[key] = beginning, encoded(f"{edge}/{stream}/") if edge else b"", self.groups[-1]
        return series


def _exponent_digits(json: bytes) -> float:
    """About how many digits the numbers of valid JSON gain when they are written without exponents."""
    return sum(map(float, _LARGE_EXPONENT.findall(_STRING.sub(b"", json))))


def encoded(text: str) -> bytes:
    """A text column can't hold NUL, so it is escaped in the way that the SDK escapes bytes that are not UTF-8."""
    return text.replace("\0", "\\x00").encode(errors="backslashreplace")


def storable_text(text: str) -> str:
    """The text as a column holds it."""
    return encoded(text).decode()


def text_field(text: str | None) -> bytes:
    """A text as a field of a row."""
    content = b"" if text is None else encoded(text)
    return NULL if text is None else _length(len(content)) + content


def time_field(time_ms: int | None) -> bytes:
    """A time as a field of a row."""
    time_ms = storable_time_ms(time_ms)
    return _bigint(None if time_ms is None else time_ms * 1000 - POSTGRES_EPOCH_US)


def _bigint(number: int | None) -> bytes:
    return NULL if number is None else _length_and_bigint(8, number)
