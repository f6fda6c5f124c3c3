"""Stores the delivered events that an edge keeps, so that it can resend them if the core loses them (ADR 0054).

They stay where they are, in `runs_N` and the head, from `first_delivered` to below `first_kept`. Events that were
dropped or refused are taken out of their runs, so every row in that range was acknowledged. `kept_limits` deletes them.

Version 0.3.0 must be able to open the log. It counts every event from `first_kept` on as backlog, so an event that
leaves the backlog before an earlier one moves to `runs_N_aside`. It also counts every event in a stream's row of the
head, so the kept events of the head are in a row of their own, with the number `-N`. That version reads the row as a
state of the stream, and then replaces that state with the row `N`.
"""

import sqlite3
from contextlib import closing
from functools import lru_cache
from typing import Final

from crc32c import crc32c

from tidegate_edge.event_log.event import NO_ROWS, Rows
from tidegate_edge.event_log.state import StreamState, stored_meta
from tidegate_edge.event_log.storage import runs, schema
from tidegate_edge.event_log.storage.packing import pack_again, pack_run, unpack_runs
from tidegate_wire.identifiers import EventSequence

_NO_STATE: Final = '{"next":0,"events":0,"kept":0}'
_HEAD_ROW_BYTES: Final = len(_NO_STATE) + 50
"""What the row of kept events takes of the head's page, in addition to the stream's name and the events."""


def marks_key(stream: StreamState) -> str:
    """The key of the stream's `delivery_marks` in `meta`."""
    return f"delivery_marks {stream.name}"


def load(connection: sqlite3.Connection, stream: StreamState) -> None:
    """Complete the state of a stream whose head and `stored_last` are loaded."""
    if schema.has_table(connection, _aside(stream)):
        stream.aside_last = _aside_last(connection, stream)
        stream.stored_last = max(stream.stored_last, stream.aside_last)
    if stream.stored_last < stream.kept_from and stream.first_in_head >= stream.first_kept:
        stream.kept_events = 0  # all were in the head, which an older version has rewritten for another stream
    marks = stored_meta(connection, marks_key(stream))
    stream.confirmed_ms = next((ms for ms, end in marks if not end), 0)
    stream.delivery_marks = tuple((ms, end) for ms, end in marks if stream.first_delivered < end <= stream.first_kept)


def head_rows(stream: StreamState, state_row: tuple[int, str, str, int]) -> list[tuple[object, ...]]:
    """Return the stream's rows for the table `head`."""
    name, backlog = stream.name, stream.backlog_head
    rows: list[tuple[object, ...]] = [(*state_row, pack_run(name, backlog) if backlog else b"")]
    if count := len(stream.head) - len(backlog):
        rows.append((-stream.queue, name, _NO_STATE, _no_state_crc(name), pack_run(name, stream.head[:count])))
    return rows


def head_bytes(stream: StreamState) -> int:
    """What the stream's events take of the head's page."""
    has_kept = stream.first_in_head < stream.first_kept
    return stream.head.size_bytes + (len(stream.name) + _HEAD_ROW_BYTES if has_kept else 0)


def read(
    connection: sqlite3.Connection,
    stream: StreamState,
    first: int,
    last: int,
    *,
    rows_max: int = runs.UNLIMITED,
    bytes_max: int = runs.UNLIMITED,
) -> Rows:
    """The oldest kept events from `first` to `last`. The limits are as in `runs.read`.

    Raises:
        sqlite3.Error: the database can't be read, or is damaged.
    """
    if not stream.kept_events:
        return NO_ROWS
    first, end = max(first, stream.first_delivered), min(last, stream.first_kept - 1)
    rows = runs.read(connection, stream, first, end, rows_max=rows_max, bytes_max=bytes_max, with_kept=True)
    if stream.aside_last < first:
        return rows
    if rows and (len(rows) >= rows_max or rows.size_bytes >= bytes_max):
        last = rows.sequences[-1]
    parts, count, size_bytes = [], 0, 0
    select = f"SELECT last_sequence, run FROM {_aside(stream)} WHERE last_sequence >= ? ORDER BY 1"
    with closing(connection.execute(select, (first,))) as cursor:
        for run_last, run in cursor:
            parts.append(part := unpack_runs(stream.name, run).between(first, last))
            count, size_bytes = count + len(part), size_bytes + part.size_bytes
            if run_last >= last or count >= rows_max or size_bytes >= bytes_max:
                last = min(last, run_last)
                break
    rows = Rows.joined([rows, *parts])
    return rows.pick(sorted(range(len(rows)), key=rows.sequences.__getitem__)).between(first, last)[:rows_max]


def put_aside(connection: sqlite3.Connection, stream: StreamState, rows: Rows, now_ms: int) -> None:
    """Store acknowledged events that were taken out of the middle of the backlog."""
    schema.create_runs(connection, _aside(stream))
    packed = [(last, stream.name, events, now_ms, data) for last, events, data in pack_again(stream.name, rows)]
    connection.executemany(f"INSERT INTO {_aside(stream)} VALUES (?,?,?,?,?)", packed)
    stream.aside_last = max(stream.aside_last, rows.sequences[-1])


def clear_aside(connection: sqlite3.Connection, stream: StreamState, before: int = runs.UNLIMITED) -> None:
    """Delete the runs that were put aside and end before a sequence."""
    if stream.aside_last:
        connection.execute(f"DELETE FROM {_aside(stream)} WHERE last_sequence < ?", (before,))
        stream.aside_last = _aside_last(connection, stream)


def rewind(connection: sqlite3.Connection, stream: StreamState, first: int, kept_event_bytes: int) -> int:
    """See `Transaction.rewind`. It reads no run, unless the kept sequences have a gap or the stream's size counts."""
    end, table = stream.first_kept, f"runs_{stream.queue}"
    first = min(max(first, stream.first_delivered), end)
    if stream.stored_bytes is None and not stream.aside_last and stream.kept_events == end - stream.first_delivered:
        count = end - first
    else:
        count, size_bytes = _measure(connection, table, first, end)
        count += len(stream.head.between(first, end - 1))
        if stream.aside_last >= first:
            aside_count, aside_bytes = _measure(connection, _aside(stream), first, runs.UNLIMITED)
            count, size_bytes = count + aside_count, size_bytes + aside_bytes
            where = f"FROM {_aside(stream)} WHERE last_sequence >= ?"
            connection.execute(f"INSERT INTO {table} SELECT * {where}", (first,))
            connection.execute(f"DELETE {where}", (first,))
            stream.aside_last = _aside_last(connection, stream)
        if stream.stored_bytes is not None:
            stream.stored_bytes += size_bytes
    backlog_bytes = stream.events * stream.event_bytes + count * kept_event_bytes
    stream.kept_events -= count
    stream.events += count
    stream.event_bytes = backlog_bytes // max(1, stream.events)
    stream.first_unbatched = stream.weighed_from = EventSequence(first)
    return count


def forget(connection: sqlite3.Connection, stream: StreamState, before: int, bytes_max: int) -> int:
    """Stop keeping the oldest events before a sequence, up to about `bytes_max`, and return their bytes.

    `Transaction.free` must precede this, and deletes the runs afterwards.
    """
    first, size_bytes = stream.first_delivered, 0
    # Those after the backlog's first event go last, and only when all are to go.
    is_aside_only = first >= stream.first_kept and before == runs.UNLIMITED
    end = before if is_aside_only else min(before, stream.first_kept)
    if end <= first:
        return 0
    tables = [] if is_aside_only else [f"runs_{stream.queue}"]
    if stream.aside_last:
        tables.append(_aside(stream))
    if not tables:
        stream.kept_events = 0
        return 0
    each = (f"SELECT last_sequence, length(run) FROM {table} WHERE last_sequence BETWEEN ?1 AND ?2" for table in tables)
    sizes = f"{' UNION ALL '.join(each)} ORDER BY 1"
    # One statement for many runs, because each row that Python fetches releases the GIL (ADR 0008).
    taken = f"WITH taken(last, size) AS ({sizes} LIMIT ?3) SELECT max(last), total(size) FROM taken"
    following, runs_max = first, 1
    while True:
        last, more_bytes = connection.execute(taken, (following, end - 1, runs_max)).fetchone()
        if last is None:
            break
        following, size_bytes = last + 1, size_bytes + int(more_bytes)
        if size_bytes >= bytes_max:
            end = following
            break
        runs_max = max(1, min(2 * runs_max, (bytes_max - size_bytes) * runs_max // int(more_bytes)))
    if end == stream.first_kept > stream.aside_last:
        stream.kept_events = 0
    else:
        stream.kept_events -= sum(_measure(connection, table, first, end)[0] for table in tables)
        stream.kept_events -= 0 if is_aside_only else len(stream.head.between(first, end - 1))
    clear_aside(connection, stream, end)
    stream.kept_from = min(end, stream.first_kept)
    return size_bytes


def _aside(stream: StreamState) -> str:
    return f"runs_{stream.queue}_aside"


def _aside_last(connection: sqlite3.Connection, stream: StreamState) -> int:
    return connection.execute(f"SELECT max(last_sequence) FROM {_aside(stream)}").fetchone()[0] or 0


def _measure(connection: sqlite3.Connection, table: str, first: int, end: int) -> tuple[int, int]:
    """Count a table's events from `first` to before `end`, and the bytes of the runs that end there."""
    count, size_bytes = connection.execute(
        "SELECT total(max(0, min(last_sequence + 1, :end) - max(last_sequence + 1 - events, :first))),"
        f" total(length(run) * (last_sequence < :end)) FROM {table} WHERE last_sequence BETWEEN :first"
        f" AND coalesce((SELECT min(last_sequence) FROM {table} WHERE last_sequence >= :end), :end)",
        {"first": first, "end": end},
    ).fetchone()
    return int(count), int(size_bytes)


@lru_cache(schema.STREAMS_MAX + 1)
def _no_state_crc(name: str) -> int:
    return crc32c(f"{name}{_NO_STATE}".encode())
