"""Stores the delivered events that an edge keeps, so that it can resend them if the core loses them (ADR 0054).

They stay where they are, in `runs_N` and the head, from `first_delivered` to below `first_kept`. Events that were
dropped or refused are taken out of their runs, so every row in that range was acknowledged. `kept_limits` deletes them.

Version 0.3.0 must be able to open the log. It counts every event from `first_kept` on as backlog, so an event that
leaves the backlog before an earlier one is not kept. It also counts every event in a stream's row of the head, so the
kept events of the head are in a row of their own, with the number `-N`. That version reads the row as a state of the
stream, and then replaces that state with the row `N`.
"""

from __future__ import annotations

import sqlite3
from functools import lru_cache
from typing import Final

from crc32c import crc32c

from tidegate_edge.event_log import runs, schema
from tidegate_edge.event_log.event import Rows
from tidegate_edge.event_log.packing import pack_run
from tidegate_edge.event_log.state import StreamState, stored_meta
from tidegate_wire.identifiers import EventSequence

_NO_STATE: Final = '{"next":0,"events":0,"kept":0}'
_HEAD_ROW_BYTES: Final = len(_NO_STATE) + 50
"""What the row of kept events takes of the head's page, in addition to the stream's name and the events."""


def marks_key(stream: StreamState) -> str:
    """The key of the stream's `delivery_marks` in `meta`."""
    return f"delivery_marks {stream.name}"


def load(connection: sqlite3.Connection, stream: StreamState) -> None:
    """Complete the state of a stream whose head and `stored_last` are loaded."""
    if stream.stored_last < stream.kept_from and stream.first_in_head >= stream.first_kept:
        stream.kept_events = 0  # all were in the head, which an older version has rewritten for another stream
    marks = stored_meta(connection, marks_key(stream))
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
    edge: str,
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
    last = min(last, stream.first_kept - 1)
    return runs.read(connection, edge, stream, first, last, rows_max=rows_max, bytes_max=bytes_max, with_kept=True)


def rewind(connection: sqlite3.Connection, stream: StreamState, first: int, kept_event_bytes: int) -> int:
    """See `Transaction.rewind`. It reads no run, unless the kept sequences have a gap or the stream's size counts."""
    end = stream.first_kept
    first = min(max(first, stream.first_delivered), end)
    if stream.stored_bytes is None and stream.kept_events == end - stream.first_delivered:
        count = end - first
    else:
        count, size_bytes = _measure(connection, stream, first, end)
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
    first, end, size_bytes = stream.first_delivered, min(before, stream.first_kept), 0
    if end <= first:
        return 0
    sizes = f"SELECT last_sequence, length(run) FROM runs_{stream.queue} WHERE last_sequence BETWEEN ? AND ? ORDER BY 1"
    # One statement for many runs, because each row that Python fetches releases the GIL (ADR 0008).
    taken = f"WITH taken(last, size) AS ({sizes} LIMIT ?) SELECT max(last), total(size) FROM taken"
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
    stream.kept_events -= (
        stream.kept_events if end == stream.first_kept else _measure(connection, stream, first, end)[0]
    )
    stream.kept_from = end
    return size_bytes


def _measure(connection: sqlite3.Connection, stream: StreamState, first: int, end: int) -> tuple[int, int]:
    """Count the events from `first` to before `end`, and the bytes of the runs that end there."""
    table = f"runs_{stream.queue}"
    count, size_bytes = connection.execute(
        "SELECT total(max(0, min(last_sequence + 1, :end) - max(last_sequence + 1 - events, :first))),"
        f" total(length(run) * (last_sequence < :end)) FROM {table} WHERE last_sequence BETWEEN :first"
        f" AND coalesce((SELECT min(last_sequence) FROM {table} WHERE last_sequence >= :end), :end)",
        {"first": first, "end": end},
    ).fetchone()
    return int(count) + len(stream.head.between(first, end - 1)), int(size_bytes)


@lru_cache(schema.STREAMS_MAX + 1)
def _no_state_crc(name: str) -> int:
    return crc32c(f"{name}{_NO_STATE}".encode())
