"""Encodes the values of a message as rows of the binary COPY format. It does no I/O.

The module `tables/shapes.py` explains those rows.
"""

import struct
from collections.abc import Collection, Iterable, Iterator
from itertools import batched, groupby
from operator import attrgetter
from typing import Final, NamedTuple

from tidegate import Event
from tidegate_sinks.postgres.rows import NULL, POSTGRES_EPOCH_US, EncodedArray, Fields, array_of
from tidegate_sinks.postgres.senders import Series
from tidegate_sinks.postgres.tables.shapes import NUMBER_COLUMNS, ROW_COLUMNS, ROW_VALUES_MAX

SENT_COLUMNS: Final = {
    "series": "bigint",
    "event_time": "timestamptz",
    "id": "bigint",
    "receive_time": "timestamptz",
    "value": "float8",
    "bad_quality": "text",
    "text": "text",
    "sent_by": "text",
    "sent_as": "text",
}
"""Those of one value. The last two have the client id and the source that sent it, where its series has others."""

_WIDTH: Final = len(ROW_COLUMNS.split(", "))
_NO_REMARK: Final = NULL, NULL
_NO_REMARKS: Final = 4 * NULL
_key = struct.Struct("!hiqiqiq").pack
_bigint = struct.Struct("!iq").pack


class Part(NamedTuple):
    """The series of one row."""

    shape: int
    members: tuple[Series, ...]


class Form:
    """How the messages of one sender with one list of series are stored."""

    __slots__ = ("listed", "parts")

    def __init__(self, members: Iterable[Series]) -> None:
        """The parts get their shapes from the database. A series that a limit has kept out is in none."""
        admitted = sorted({one.id: one for one in members if one.id}.values(), key=attrgetter("sender_fields", "id"))
        self.parts = [
            Part(0, some)
            for _, same in groupby(admitted, attrgetter("sender_fields"))
            for some in batched(same, ROW_VALUES_MAX, strict=False)
        ]
        self.listed = "", 0
        """A stamp of the table of changes, and an hour that was listed for these series under that stamp."""


class Message:
    """The values that a sender has in one event for one time, as encoded fields. No name repeats in it."""

    __slots__ = ("event", "forms", "id", "numbers", "receive_field", "receive_ms", "remarks", "time_ms")

    def __init__(
        self, forms: dict[tuple[Series, ...], Form], event: Event, time_ms: int, stamp: tuple[int, int, bytes]
    ) -> None:
        self.forms = forms
        """Those that the writer keeps for its sender."""
        self.event, self.time_ms = event, time_ms
        self.id, self.receive_ms, self.receive_field = stamp
        self.numbers: dict[Series, bytes] = {}
        self.remarks: dict[Series, tuple[bytes, bytes]] = {}
        """The quality and the text of the values that have either."""

    def row(self, shape: int, members: tuple[Series, ...]) -> bytes:
        """The row of one part, with `ROW_COLUMNS`."""
        numbers, remarks = list(map(self.numbers.__getitem__, members)), _NO_REMARKS
        if (spare := NUMBER_COLUMNS - len(numbers)) >= 0:
            numbers.append(NULL * (spare + 1))
        else:
            numbers[NUMBER_COLUMNS:] = [_array_field("float8", numbers[NUMBER_COLUMNS:])]
        if self.remarks:
            columns = zip(*(self.remarks.get(one, _NO_REMARK) for one in members), strict=True)
            remarks = b"".join(
                first + (_array_field("text", more) if set(more) - {NULL} else NULL) for first, *more in columns
            )
        key = _key(_WIDTH, 8, shape, 8, self.time_ms * 1000 - POSTGRES_EPOCH_US, 8, self.id)
        return b"".join([key, self.receive_field, *numbers, remarks, *members[0].sender_fields])

    def values(self) -> Iterator[Fields]:
        """Yield the `SENT_COLUMNS` of each value whose series the table has."""
        stamp = _bigint(8, self.time_ms * 1000 - POSTGRES_EPOCH_US), _bigint(8, self.id), self.receive_field
        for one, number in self.numbers.items():
            if one.id:
                yield _bigint(8, one.id), *stamp, number, *self.remarks.get(one, _NO_REMARK), *one.sender_fields


def field_arrays(rows: Collection[Fields]) -> list[EncodedArray]:
    """Values with `SENT_COLUMNS` as one array for each column."""
    return [array_of(kind, [row[at] for row in rows]) for at, kind in enumerate(SENT_COLUMNS.values())]


def _array_field(kind: str, elements: list[bytes]) -> bytes:
    content = array_of(kind, elements).content
    return len(content).to_bytes(4) + content
