"""A stream's events on disk: reads, inserts and removes them, in few steps of few statements (ADR 0008).

From the oldest to the newest they lie in `format1_N` (`format1`), in `runs_N`, and in the head, of which `StreamState`
has a copy. Those below `first_kept` are gone, whether or not their run was deleted yet.
"""

from __future__ import annotations

import sqlite3
from typing import Final

from tidegate_edge.event_log import format1
from tidegate_edge.event_log.event import NO_ROWS, Damage, Rows, check_run, pack_run, unpack_runs
from tidegate_edge.event_log.state import StreamState

UNLIMITED: Final = 2**62

_INSERT_RUNS_MAX: Final = 16

# From run to run until there is enough, their headers aside. SQLite joins them, without the interpreter lock.
_READ: Final = """
WITH RECURSIVE taken(last, events, size) AS (
  SELECT :first - 1, 0, 0 UNION ALL
  SELECT last_sequence, taken.events + min(r.events, last_sequence - last),
    size + (length(run) - 20) * min(r.events, last_sequence - last) / r.events
  FROM taken, runs_{0} r WHERE last < :last AND taken.events < :events AND size < :size
    AND last_sequence = (SELECT min(last_sequence) FROM runs_{0} WHERE last_sequence > last) AND last_sequence > last
)
SELECT CAST(group_concat(run, '') AS BLOB) FROM (
  SELECT run FROM runs_{0} WHERE last_sequence BETWEEN :first AND (SELECT max(last) FROM taken) ORDER BY last_sequence
)
"""


def read(
    connection: sqlite3.Connection,
    edge: str,
    stream: StreamState,
    first: int,
    last: int,
    *,
    rows_max: int = UNLIMITED,
    bytes_max: int = UNLIMITED,
) -> Rows:
    """The oldest events from `first` to `last`: at most `rows_max`, and no further run once there are `bytes_max`.

    Raises:
        sqlite3.Error: the database can't be read, or is damaged.
    """
    rows = NO_ROWS
    first = max(first, stream.first_kept)
    stored_last = min(last, stream.first_in_head - 1)
    while first <= stored_last:
        if first <= stream.format1_last:
            end = min(stored_last, stream.format1_last)
            more = format1.read(connection, edge, stream.queue, first, end, rows_max=rows_max, bytes_max=bytes_max)
        else:
            end = stored_last
            wanted = {"first": first, "last": end, "events": rows_max - len(rows), "size": bytes_max}
            (data,) = connection.execute(_READ.format(stream.queue), wanted).fetchone()
            more = unpack_runs(stream.name, data or b"").between(first, end)
        rows += more
        bytes_max -= more.size_bytes
        if rows and (len(rows) >= rows_max or bytes_max <= 0):
            return rows[:rows_max]
        first = (more.sequences[-1] if more else end) + 1
    return (rows + stream.head.between(first, last))[:rows_max]


def insert(connection: sqlite3.Connection, stream: StreamState, rows: Rows, now_ms: int) -> None:
    """Store events whose sequences no run has."""
    runs = [(run.sequences[-1], stream.name, len(run), now_ms, pack_run(stream.name, run)) for run in rows.runs()]
    for start in range(0, len(runs), _INSERT_RUNS_MAX):
        some = runs[start : start + _INSERT_RUNS_MAX]
        marks = ",".join(["(?,?,?,?,?)"] * len(some))
        connection.execute(f"INSERT INTO runs_{stream.queue} VALUES {marks}", [value for run in some for value in run])


def remove(connection: sqlite3.Connection, stream: StreamState, first: int, last: int, but: Rows) -> int:
    """Take the events from `first` to `last` out, none of which is in the head; returns how many went."""
    table = f"runs_{stream.queue}"
    count = format1.remove(connection, stream.queue, first, last, but.sequences) if first <= stream.format1_last else 0
    at_or_after = f"(SELECT min(last_sequence) FROM {table} WHERE last_sequence >= ?)"
    ends = connection.execute(
        f"SELECT last_sequence, stored_ms, run FROM {table} WHERE last_sequence IN ({at_or_after}, {at_or_after})",
        (first, last),
    ).fetchall()
    if not ends:
        return count
    span = (first, max(last, *(end for end, _, _ in ends)))
    where = f"FROM {table} WHERE last_sequence BETWEEN ? AND ?"
    count += int(connection.execute(f"SELECT sum(events) {where}", span).fetchone()[0])
    connection.execute(f"DELETE {where}", span)
    for _, stored_ms, run in ends:
        rows = unpack_runs(stream.name, run)
        outside = rows.between(0, first - 1) + rows.between(last + 1, UNLIMITED)
        insert(connection, stream, outside, stored_ms)
        count -= len(outside)
    but = but.between(stream.format1_last + 1, UNLIMITED)
    insert(connection, stream, but, ends[-1][1])
    return count - len(but)


def sweep(connection: sqlite3.Connection, stream: StreamState) -> None:
    """Delete the runs that lie wholly below `first_kept`."""
    if stream.swept < stream.format1_last:
        format1.remove(connection, stream.queue, 0, stream.first_kept - 1)
    connection.execute(f"DELETE FROM runs_{stream.queue} WHERE last_sequence < ?", (stream.first_kept,))


def verify(connection: sqlite3.Connection, stream: StreamState) -> None:
    """Read all of a stream's runs.

    Raises:
        sqlite3.DatabaseError: one is damaged or missing.
    """
    count, kept = len(stream.head), stream.first_kept
    if stream.format1_last:
        count += format1.count(connection, stream.queue, kept)
    for last, events, run in connection.execute(f"SELECT last_sequence, events, run FROM runs_{stream.queue}"):
        first, found, _ = check_run(stream.name, run)
        if (first + found - 1, found) != (last, events):
            raise Damage(f"the run of {stream.name} from {first} is out of its place")
        count += max(0, last + 1 - max(first, kept))
    if count != stream.events:
        raise Damage(f"{stream.name} has {count} of its {stream.events} events")
