"""Reads and migrates event logs of format 1, which had one row for each event.

The migration copies no events. It is one small transaction regardless of the backlog, so it is quick, atomic, and needs
almost no space. Each stream's table stays as `format1_N` and holds the stream's oldest events until they have drained.
Its rows produce the same records as before.
"""

import json
import sqlite3
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from itertools import accumulate, pairwise
from typing import Any, Final

from tidegate_edge.event_log.batches import BATCH_FIELDS, RecordedBatch
from tidegate_edge.event_log.event import NO_ROWS, Damage, Event, EventEncoder, Rows
from tidegate_edge.event_log.state import StreamState
from tidegate_edge.event_log.storage import schema
from tidegate_wire.identifiers import EventSequence

_SIZES: Final = (
    "SELECT json_group_array(size) FROM (SELECT length(payload) + length(topic) + coalesce(length(headers), 0) + 64"
    " AS size FROM format1_{} WHERE sequence BETWEEN ? AND ? ORDER BY sequence LIMIT ?)"
)
_ROWS: Final = (
    "SELECT CAST(json_group_array(json_array(sequence, device, topic, event_time_ms, receive_time_ms, length(payload),"
    " packet_id, headers)) AS BLOB), CAST(group_concat(payload, '') AS BLOB)"
    " FROM (SELECT * FROM format1_{} WHERE sequence BETWEEN ? AND ? ORDER BY sequence LIMIT ?)"
)
_PAYLOAD: Final = 5


def migrate(connection: sqlite3.Connection, edge: str) -> None:
    """Migrate the log to the current format, within the caller's transaction."""
    schema.create(connection, edge, is_new_site=False)
    connection.execute("DROP VIEW IF EXISTS all_events")
    for queue, (name,) in enumerate(connection.execute("SELECT name FROM streams").fetchall(), start=1):
        connection.execute(f'ALTER TABLE "stream_{name}" RENAME TO format1_{queue}')
        stream = load_stream(connection, queue, name, last_sequence(connection, queue))
        (first,) = connection.execute(
            f"SELECT min(sequence) FROM format1_{queue} WHERE sequence >= ?", (stream.first_unbatched,)
        ).fetchone()
        stream.first_unbatched = first or stream.next_sequence
        schema.create_queue(connection, stream.row())
    connection.execute("DROP TABLE streams")
    connection.execute("DROP TABLE batches")


def load_stream(connection: sqlite3.Connection, queue: int, name: str, last: int) -> StreamState:
    """Return the state of a stream whose newest row is `last`.

    Its `first_unbatched` may precede the first unbatched row.
    """
    counted, events = connection.execute("SELECT next_sequence, events FROM streams WHERE name = ?", (name,)).fetchone()
    since = max(0, last + 1 - counted)  # the counts are as of the last time that rows left
    rows = connection.execute(f"SELECT {', '.join(BATCH_FIELDS)} FROM batches WHERE stream = ? ORDER BY 1", (name,))
    batches = tuple(RecordedBatch.of(name, row) for row in rows)
    first_unbatched = EventSequence(max((batch.last_sequence for batch in batches), default=0) + 1)
    return StreamState(queue, name, counted + since, first_unbatched, events + since, batches)


def last_sequence(connection: sqlite3.Connection, queue: int) -> int:
    """Return the sequence of the newest row, or 0 if there is no row or no table."""
    if not schema.has_table(connection, f"format1_{queue}"):
        return 0
    return connection.execute(f"SELECT max(sequence) FROM format1_{queue}").fetchone()[0] or 0


def count(connection: sqlite3.Connection, queue: int, first: int) -> int:
    """Count the rows from `first` on that look like events. They have no checksum."""
    (rows,) = connection.execute(
        f"SELECT count(*) FROM format1_{queue} WHERE sequence >= ? AND json_valid(coalesce(headers, '[]'))"
        " AND typeof(device) = 'text' AND typeof(topic) = 'text' AND typeof(payload) = 'blob'"
        " AND typeof(event_time_ms) = 'integer' AND typeof(packet_id) = 'integer'",
        (first,),
    ).fetchone()
    return int(rows)


def read(
    connection: sqlite3.Connection, edge: str, queue: int, first: int, last: int, *, rows_max: int, bytes_max: int
) -> Rows:
    """Read the oldest rows from `first` to `last`, up to `bytes_max`. It takes two SQL steps (ADR 0008)."""
    (sizes,) = connection.execute(_SIZES.format(queue), (first, last, rows_max)).fetchone()
    rows_max = min(rows_max, bisect_left(list(accumulate(json.loads(sizes))), bytes_max) + 1)
    text, payloads = connection.execute(_ROWS.format(queue), (first, last, rows_max)).fetchone()
    rows = json.loads(text.decode(errors="replace"))
    if not rows:
        return NO_ROWS
    offsets = list(accumulate((row[_PAYLOAD] for row in rows), initial=0))
    for row, (start, end) in zip(rows, pairwise(offsets), strict=True):
        row[_PAYLOAD] = (payloads or b"")[start:end]
    return encode(EventEncoder(edge), rows)


def encode(encoder: EventEncoder, rows: Iterable[Sequence[Any]]) -> Rows:
    """Convert rows with the columns `schema.EVENT_COLUMNS` to the current format.

    Raises:
        Damage: a row is not a valid event.
    """
    try:
        events = {
            sequence: Event(
                "",
                device,
                topic,
                int(time_ms),
                received_ms,
                payload,
                packet_id & 0xFFFF,
                headers and json.loads(headers),
            )
            for sequence, device, topic, time_ms, received_ms, payload, packet_id, headers in rows
        }
        return encoder.encode(events, list(events.values()))
    except (ValueError, TypeError) as error:
        raise Damage(f"a row of format 1 is not a valid event: {error}") from error


def stored_bytes(connection: sqlite3.Connection, queue: int, first: int, last: int) -> int:
    """Estimate the size of the rows from `first` to `last`."""
    sql = f"SELECT total(length(payload) + length(topic)) FROM format1_{queue} WHERE sequence BETWEEN ? AND ?"
    return int(connection.execute(sql, (first, last)).fetchone()[0])


def remove(connection: sqlite3.Connection, queue: int, first: int, last: int, but: Sequence[int]) -> int:
    """Delete rows; returns how many there were."""
    return connection.execute(
        f"DELETE FROM format1_{queue} WHERE sequence BETWEEN ? AND ?"
        " AND sequence NOT IN (SELECT value FROM json_each(?))",
        (first, last, json.dumps(but)),
    ).rowcount
