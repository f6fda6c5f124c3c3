"""Converts event logs of format 1, which had one row for each event.

`migrate` gives the log today's tables in one small transaction, and renames each stream's old table to `format1_N`.
Releases up to 0.6.0 stopped there, and read those tables until they had drained. `convert` then moves their rows into
runs. A row gives the same record as before, so a batch that was in flight is sent again unchanged.

Each step of `convert` deletes some rows and stores them as runs in one transaction, which reuses the freed pages. The
newest rows go first. After every step, the remaining rows are therefore the stream's oldest events, as 0.6.0 expects.
So a power cut or a rollback may come at any time, and the next start continues.

A run stores each event's headers, so the log grows by about 50 bytes for each small event.
"""

import json
import math
import re
import sqlite3
from collections.abc import Iterable, Sequence
from contextlib import closing
from itertools import batched
from pathlib import Path
from typing import Any, Final

import structlog
from crc32c import crc32c

from tidegate_edge.errors import EventLogNeedsRoom
from tidegate_edge.event_log.batches import BATCH_FIELDS, RecordedBatch
from tidegate_edge.event_log.event import Damage, Event, EventEncoder, Rows
from tidegate_edge.event_log.state import LogLimits, LogState, StreamState
from tidegate_edge.event_log.storage import runs, schema
from tidegate_edge.event_log.storage.space import Reserve, free_bytes
from tidegate_wire.identifiers import EventSequence
from tidegate_wire.uplink.event import LOSS_STREAM

_MIB: Final = 1024 * 1024
_STEP_BYTES_MAX: Final = _MIB
_FREE_BYTES_MIN: Final = _MIB // 2
"""A step takes an eighth of the free space, so its write-ahead log fits. With less than this, none begins."""

_OLD_ROW_BYTES: Final = 24
_NEW_ROW_BYTES: Final = 80
"""What an event takes besides its fields: at least in a row of format 1, and at most in a run, plus the edge's id."""
_SMALL_BYTES: Final = 1_000
"""Larger rows leave so much of their pages unused that their runs take no more space."""
_FIELD_BYTES: Final = "length(payload) + length(CAST(device || topic || coalesce(headers, '') AS BLOB))"
_STORED_SIZE: Final = re.compile(r',"(bytes|size)": *-?\d+')

log = structlog.get_logger()


def migrate(connection: sqlite3.Connection, edge: str) -> None:
    """Give the log today's tables within the caller's transaction. Each stream's rows wait in `format1_N`."""
    schema.create(connection, edge, is_new_site=False)
    connection.execute("DROP VIEW IF EXISTS all_events")
    for queue, (name,) in enumerate(connection.execute("SELECT name FROM streams").fetchall(), start=1):
        connection.execute(f'ALTER TABLE "stream_{name}" RENAME TO format1_{queue}')
        (last,) = connection.execute(f"SELECT max(sequence) FROM format1_{queue}").fetchone()
        stream = load_stream(connection, queue, name, last or 0)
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
    except (ValueError, TypeError, AttributeError) as error:
        raise Damage(f"a row of format 1 is not a valid event: {error}") from error


def count(connection: sqlite3.Connection, edge: str, table: str, first: int = 0) -> int:
    """Count a table's rows from `first` on. They have no checksum, so this checks that each can be converted.

    Raises:
        Damage: a row is not a valid event.
    """
    rows, encoder = connection.execute(f'SELECT * FROM "{table}" WHERE sequence >= ?', (first,)), EventEncoder(edge)
    return sum(len(encode(encoder, some)) for some in batched(rows, 16, strict=False))


def unconverted(connection: sqlite3.Connection, state: LogState) -> dict[str, StreamState]:
    """Return the tables `format1_N` that are left, each with its stream."""
    tables = {f"format1_{stream.queue}": stream for stream in state.streams.values()}
    return {table: stream for table, stream in tables.items() if schema.has_table(connection, table)}


def convert(connection: sqlite3.Connection, path: Path, edge: str, state: LogState, limits: LogLimits) -> None:
    """Move all rows of format 1 into runs. `state` is outdated afterwards.

    Raises:
        EventLogNeedsRoom: the larger log would not fit the disk, or would make the edge drop events.
        Damage: a row is not a valid event.
    """
    tables, encoder = unconverted(connection, state), EventEncoder(edge)
    Reserve(path, limits.reserve_bytes).release()
    _free_bytes(connection, path)
    _check_room(connection, path, edge, state, limits)
    log.info("event_log.converting", streams=[stream.name for stream in tables.values()])
    with connection:
        connection.execute("BEGIN IMMEDIATE")
        _forget_sizes(connection)
    for table, stream in tables.items():
        is_done = False
        while not is_done:
            if (spare_bytes := _free_bytes(connection, path)) < _FREE_BYTES_MIN:
                raise _needs_room(path, _free_up(_FREE_BYTES_MIN + _growth_bytes(connection, edge, table, stream)))
            with connection:
                connection.execute("BEGIN IMMEDIATE")
                is_done = _step(connection, encoder, table, stream, min(spare_bytes // 8, _STEP_BYTES_MAX))


def _step(connection: sqlite3.Connection, encoder: EventEncoder, table: str, stream: StreamState, size: int) -> bool:
    """Convert about `size` bytes of the newest rows. If there are none, drop the table and return True."""
    newest = []
    query = f"SELECT *, {_FIELD_BYTES} FROM {table} WHERE sequence >= ? ORDER BY sequence DESC"
    with closing(connection.execute(query, (stream.first_kept,))) as rows:
        for *row, field_bytes in rows:
            newest.append(row)
            if (size := size - (field_bytes or 0) - _NEW_ROW_BYTES) <= 0:
                break
    if not newest:
        connection.execute(f"DROP TABLE {table}")
        return True
    events = encode(encoder, reversed(newest))
    connection.execute(f"DELETE FROM {table} WHERE sequence >= ?", (events.sequences[0],))
    runs.put_back(connection, stream, events, events.event_times_ms[-1])
    return False


def _free_bytes(connection: sqlite3.Connection, path: Path) -> int:
    """Empty the write-ahead log, and return the disk's free space."""
    connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
    return free_bytes(path.parent)


def _forget_sizes(connection: sqlite3.Connection) -> None:
    """Take the size out of each stream's stored state, so that the next opening measures the stream again."""
    for table in ("queues", "head"):
        for rowid, name, text in connection.execute(f"SELECT rowid, stream, state FROM {table}").fetchall():
            if text and (new := _STORED_SIZE.sub("", text)) != text:
                crc = crc32c(f"{name}{new}".encode())
                connection.execute(f"UPDATE {table} SET state = ?, crc = ? WHERE rowid = ?", (new, crc, rowid))


def _growth_bytes(connection: sqlite3.Connection, edge: str, table: str, stream: StreamState) -> int:
    """Estimate by how much the conversion of a table makes the log grow."""
    query = f"SELECT count(*) FROM {table} WHERE sequence >= ? AND length(payload) < {_SMALL_BYTES}"
    (small,) = connection.execute(query, (stream.first_kept,)).fetchone()
    return int(small) * (_NEW_ROW_BYTES + len(edge) - _OLD_ROW_BYTES)


def _check_room(connection: sqlite3.Connection, path: Path, edge: str, state: LogState, limits: LogLimits) -> None:
    """Refuse a conversion that would fill the disk, or exceed a limit at which a stream drops its oldest events.

    An error of the estimate must not cost events. So where streams drop, it assumes that every row grows, and that
    runs leave a sixteenth of their pages unused.
    """
    remedies, growth_bytes = [], 0
    may_drop = any(limits.drops(name) for name in state.streams if name != LOSS_STREAM)
    for table, stream in unconverted(connection, state).items():
        query = f"SELECT count(*), total({_FIELD_BYTES}) FROM {table} WHERE sequence >= ?"
        rows, field_bytes = connection.execute(query, (stream.first_kept,)).fetchone()
        new_bytes = int(field_bytes) + rows * (_NEW_ROW_BYTES + len(edge))
        most_bytes = new_bytes + new_bytes // 16 - int(field_bytes) - rows * _OLD_ROW_BYTES
        growth_bytes += most_bytes if may_drop else _growth_bytes(connection, edge, table, stream)
        if rows and limits.drops(stream.name) and (own_bytes_max := limits.policy(stream.name).backlog_bytes_max):
            own_bytes = new_bytes + runs.stored_bytes(connection, stream, stream.first_kept) + stream.head.size_bytes
            if own_bytes >= own_bytes_max:
                remedies.append(f"raise backlog_bytes_max of the stream {stream.name} to {_mib(own_bytes + 1)}")
    if not growth_bytes:
        return
    if may_drop and (log_bytes := state.log_bytes + growth_bytes) >= limits.backlog_bytes_max:
        remedies.append(f"raise backlog_bytes_max to {_mib(log_bytes + 1)}")
    left_bytes = _FREE_BYTES_MIN + (limits.disk_free_bytes_min + limits.reserve_bytes if may_drop else 0)
    if (lacking_bytes := max(0, growth_bytes - state.free_bytes) + left_bytes - free_bytes(path.parent)) > 0:
        remedies.append(_free_up(lacking_bytes))
    if remedies:
        raise _needs_room(path, *remedies)


def _free_up(size_bytes: int) -> str:
    return f"free {_mib(size_bytes)} on its disk"


def _mib(size_bytes: int) -> str:
    return f"{math.ceil(size_bytes / _MIB)}MiB"


def _needs_room(path: Path, *remedies: str) -> EventLogNeedsRoom:
    return EventLogNeedsRoom(
        f"{path} has events of Tidegate 0.1.0, and lacks the room to convert them",
        outcome="no event is lost",
        hint=f"{', and '.join(remedies)}, then start the edge again; or let version 0.6.0 deliver them first",
    )
