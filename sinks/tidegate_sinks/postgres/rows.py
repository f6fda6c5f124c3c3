"""Encodes events as rows of PostgreSQL's binary COPY format. No text of an event ever becomes part of a statement."""

import re
import struct
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from json import dumps
from typing import Final

from psycopg.postgres import types

from tidegate import Event
from tidegate_sinks.values import SEQUENCE_MAX, TIME_MS_MAX, json_of, storable_sequence, storable_time_ms
from tidegate_values.event import origin_and_position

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

_NAMES_MAX: Final = 100_000
_NAMES_BYTES_MAX: Final = 500
"""An encoder remembers the names of so many senders, unless they are longer than this."""
_ROW_START: Final = struct.pack("!h", len(COLUMNS))
_BACKSLASH: Final = ord("\\")
_JSONB_VERSION: Final = 1
_ESCAPED_NUL: Final = re.compile(rb"(?<!\\)(?:\\\\)*+\\u0000")
"""Valid JSON that jsonb can't store."""
_LARGE_EXPONENT: Final = re.compile(rb"[eE][-+]?([0-9]{3,})")
_SHAPE: Final = bytes.maketrans(b"E+-123456789", b"e00000000000")
"""With this table, a large exponent is ruled out faster than with the pattern."""
_STRING: Final = re.compile(rb'"(?:[^"\\]++|\\.)*+"')
_EXPONENT_DIGITS_MAX: Final = 1024 * 1024
"""PostgreSQL prints numbers without exponents. It can't print a row of over 1 GB, so pg_dump would fail on it."""

_length = struct.Struct("!i").pack
_length_at = struct.Struct("!i").unpack_from
_array_header = struct.Struct("!iiIii").pack
_bare_bigint = struct.Struct("!q").pack
_length_and_bigint = struct.Struct("!iq").pack
_length_and_version = struct.Struct("!ib").pack

Fields = tuple[bytes, ...]
"""The encoded fields of an event's row, in the order of `COLUMNS`. An array's elements have the same format."""
Headers = tuple[tuple[object, ...], tuple[int, int] | None]
"""The result of `origin_and_position`."""


@dataclass(frozen=True, slots=True)
class EncodedArray:
    """A statement's parameter that is already in PostgreSQL's binary format for arrays."""

    content: bytes


def array_of(kind: str, fields: Collection[bytes]) -> EncodedArray:
    """Encoded fields as an array. It has one dimension, and allows nulls."""
    return EncodedArray(_array_header(1, 1, types[kind].oid, len(fields), 1) + b"".join(fields))


def bigint_array(numbers: Iterable[int]) -> EncodedArray:
    """Numbers as an array. For a list, psycopg would take five times as long."""
    parts = [b"", *map(_bare_bigint, numbers)]
    return EncodedArray(_array_header(1, 0, types["bigint"].oid, len(parts) - 1, 1) + _length(8).join(parts))


def as_arrays(rows: Sequence[bytes], kinds: Mapping[str, str] = COLUMNS) -> list[EncodedArray]:
    """Encoded rows as one array for each column."""
    columns: list[list[bytes]] = [[] for _ in kinds]
    for row in rows:
        start = len(_ROW_START)
        for column in columns:
            end = start + 4 + max(_length_at(row, start)[0], 0)
            column.append(row[start:end])
            start = end
    return list(map(array_of, kinds.values(), columns, strict=True))


def event_arrays(rows: Iterable[Fields]) -> list[EncodedArray]:
    """The fields of one or more events as one array for each column."""
    return list(map(array_of, COLUMNS.values(), zip(*rows, strict=True), strict=True))


def as_lists(rows: Iterable[Sequence[object]]) -> list[object]:
    """Rows of texts, numbers, booleans and nulls as one parameter for each column. The statement casts it to an array.

    JSON without an escape has the same elements as an array's literal. For a list, psycopg takes ten times as long.
    """
    return [
        list(column) if "\\" in (text := dumps(column, ensure_ascii=False)) else f"{{{text[1:-1]}}}"
        for column in zip(*rows, strict=True)
    ]


def unnest_of(kinds: Mapping[str, str]) -> str:
    """The SQL for the rows that a statement gets from `as_arrays`."""
    arrays = ", ".join(f"${number}::{kind}[]" for number, kind in enumerate(kinds.values(), 1))
    return f"unnest({arrays}) AS given ({', '.join(kinds)})"


def rows_of(fields: Iterable[Fields]) -> list[bytes]:
    """The fields of each event as one row."""
    return [_ROW_START + b"".join(one) for one in fields]


class RowEncoder:
    """Encodes events, and remembers the names that it has encoded."""

    def __init__(self, *, with_json: bool = True) -> None:
        self._with_json = with_json
        self._names: dict[tuple[object, ...], tuple[bytes, bytes, bytes, bytes, bytes]] = {}

    def encode(self, events: Iterable[Event]) -> list[bytes]:
        """The row of each event."""
        return rows_of(self.fields(event, origin_and_position(event), False) for event in events)

    def fields(self, event: Event, headers: Headers, is_json: bool) -> Fields:
        """The fields of an event. With `is_json`, its payload is already known to be strict JSON."""
        origin, position = headers
        edge, stream, device, topic, id_start = self._names.get(origin) or self._add_names(origin, event)
        receive_ms, sequence = position or (0, 0)
        event_ms, payload = event.event_time_ms, event.payload
        if (
            id_start
            and event.__class__ is Event  # a `StoredEvent` has its own id
            and 0 < sequence <= SEQUENCE_MAX
            and 0 <= event_ms <= TIME_MS_MAX >= receive_ms
        ):
            event_id = b"%b%d/%d" % (id_start, sequence, receive_ms)  # `event.id` would parse the headers again
            number = _length_and_bigint(8, sequence)
            event_time = _length_and_bigint(8, event_ms * 1000 - POSTGRES_EPOCH_US)
            receive_time = event_time if receive_ms == event_ms else time_field(receive_ms)
        else:  # the general and slower form of the same
            event_id, number = encoded(event.id), _bigint(storable_sequence(event))
            event_time, receive_time = time_field(event_ms), time_field(event.receive_time_ms)
        json = NULL
        if self._with_json:
            json = _jsonb_field(payload if is_json and event.sparkplug_context is None else json_of(event))
        event_id, payload = _length(len(event_id)) + event_id, _length(len(payload)) + payload
        return edge, stream, device, topic, event_id, number, event_time, receive_time, payload, json

    def _add_names(self, origin: tuple[object, ...], event: Event) -> tuple[bytes, bytes, bytes, bytes, bytes]:
        """Encode the first four columns, and the start of the ids."""
        edge, stream = text_field(event.edge), text_field(event.stream)
        id_start = b"%b/%b/" % (edge[4:], stream[4:]) if len(edge) > 4 else b""
        names = edge, stream, text_field(event.device), text_field(event.topic), id_start
        if len(self._names) >= _NAMES_MAX:
            self._names.clear()
        if sum(map(len, (*names, event.client_id))) <= _NAMES_BYTES_MAX:
            self._names[origin] = names
        return names


def _jsonb_field(json: bytes | None) -> bytes:
    if (
        json is None
        or (_BACKSLASH in json and _ESCAPED_NUL.search(json))
        or (json.translate(_SHAPE).find(b"e000") >= 0 and _exponent_digits(json) > _EXPONENT_DIGITS_MAX)
    ):
        return NULL
    return _length_and_version(len(json) + 1, _JSONB_VERSION) + json


def _exponent_digits(json: bytes) -> float:
    """About how many digits the numbers of valid JSON gain when they are written without exponents."""
    return sum(map(float, _LARGE_EXPONENT.findall(_STRING.sub(b"", json))))


def encoded(text: str) -> bytes:
    """A text column can't hold NUL, so it is escaped in the way that the SDK escapes bytes that are not UTF-8."""
    return text.replace("\0", "\\x00").encode("utf-8", "backslashreplace")


def storable_text(text: str) -> str:
    """The text as a column holds it."""
    return text if text.isprintable() else encoded(text).decode()


def text_field(text: str | None) -> bytes:
    """A text as a field of a row."""
    return NULL if text is None else _length(len(content := encoded(text))) + content


def time_field(time_ms: int | None) -> bytes:
    """A time as a field of a row."""
    time_ms = storable_time_ms(time_ms)
    return NULL if time_ms is None else _length_and_bigint(8, time_ms * 1000 - POSTGRES_EPOCH_US)


def _bigint(number: int | None) -> bytes:
    return NULL if number is None else _length_and_bigint(8, number)
