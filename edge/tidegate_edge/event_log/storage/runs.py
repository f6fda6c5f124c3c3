"""Reads, inserts and removes a stream's events on disk, with as few SQL steps as possible (ADR 0008).

From oldest to newest, events are in `runs_N` and in the head, of which `StreamState` has a copy. Events before
`first_kept` have left the backlog. Those from `first_delivered` on are kept (see `kept`), and the others count as
removed, even if their run has not been deleted yet.
"""

import sqlite3
from collections.abc import Sequence
from typing import Final

from tidegate_edge.event_log.event import NO_ROWS, RUN_BYTES, Damage, Rows
from tidegate_edge.event_log.state import StreamState
from tidegate_edge.event_log.storage.database import Statement
from tidegate_edge.event_log.storage.packing import Run, check_run, pack_again, unpack_runs

UNLIMITED: Final = 2**62

_INSERT_RUNS_MAX: Final = 16

# The query follows run after run until it has enough bytes, not counting headers. SQLite joins them without the GIL.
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
    stream: StreamState,
    first: int,
    last: int,
    *,
    rows_max: int = UNLIMITED,
    bytes_max: int = UNLIMITED,
    with_kept: bool = False,
) -> Rows:
    """The oldest events from `first` to `last`: at most `rows_max`, and no further run once there are `bytes_max`.

    Raises:
        sqlite3.Error: the database can't be read, or is damaged.
    """
    rows = NO_ROWS
    first = max(first, stream.first_delivered if with_kept else stream.first_kept)
    stored_last = min(last, stream.first_in_head - 1)
    while first <= stored_last:
        requested = {"first": first, "last": stored_last, "events": rows_max - len(rows), "size": bytes_max}
        (data,) = connection.execute(_READ.format(stream.queue), requested).fetchone()
        more = unpack_runs(stream.name, data or b"", bytes_max + RUN_BYTES).between(first, stored_last)
        rows += more
        bytes_max -= more.size_bytes
        if rows and (len(rows) >= rows_max or bytes_max <= 0):
            return rows[:rows_max]
        first = (more.sequences[-1] if more else stored_last) + 1
    return (rows + stream.head.between(first, last))[:rows_max]


def inserting(stream: StreamState, runs: Sequence[Run], now_ms: int) -> list[Statement]:
    """The statements that store runs whose sequences no other run has. Adds the runs to the stream's size."""
    if stream.stored_bytes is not None:
        stream.stored_bytes += sum([len(run.data) for run in runs if run.last_sequence >= stream.weighed_from])
    statements: list[Statement] = []
    for start in range(0, len(runs), _INSERT_RUNS_MAX):
        values: list[object] = []
        for last, events, data in runs[start : start + _INSERT_RUNS_MAX]:
            values += (last, stream.name, events, now_ms, data)
        marks = ",".join(["(?,?,?,?,?)"] * (len(values) // 5))
        statements.append((f"INSERT INTO runs_{stream.queue} VALUES {marks}", values))
    return statements


def put_back(connection: sqlite3.Connection, stream: StreamState, rows: Rows, stored_ms: int) -> None:
    """Store events that were read earlier, and whose sequences no run has."""
    for statement in inserting(stream, pack_again(stream.name, rows), stored_ms):
        connection.execute(*statement)


def remove(connection: sqlite3.Connection, stream: StreamState, first: int, last: int, but: Rows) -> int:
    """Take the events from `first` to `last` out, none of which is in the head; returns how many went."""
    table = f"runs_{stream.queue}"
    at_or_after = f"(SELECT min(last_sequence) FROM {table} WHERE last_sequence >= ?)"
    ends = connection.execute(
        f"SELECT last_sequence, stored_ms, run FROM {table} WHERE last_sequence IN ({at_or_after}, {at_or_after})",
        (first, last),
    ).fetchall()
    if not ends:
        return 0
    span = (first, max(last, *(end for end, _, _ in ends)))
    where = f"FROM {table} WHERE last_sequence BETWEEN ? AND ?"
    sums = f"SELECT sum(events), sum(length(run) * (last_sequence >= ?)) {where}"
    events, size_bytes = connection.execute(sums, (stream.weighed_from, *span)).fetchone()
    count = int(events)
    if stream.stored_bytes is not None:
        stream.stored_bytes -= size_bytes
    connection.execute(f"DELETE {where}", span)
    for _, stored_ms, run in ends:
        rows = unpack_runs(stream.name, run)
        outside = rows.between(0, first - 1) + rows.between(last + 1, UNLIMITED)
        put_back(connection, stream, outside, stored_ms)
        count -= len(outside)
    put_back(connection, stream, but, ends[-1][1])
    return count - len(but)


def stored_bytes(connection: sqlite3.Connection, stream: StreamState, first: int, last: int = UNLIMITED) -> int:
    """The size of the runs that end from `first` to `last`. Looks at each of them."""
    (size_bytes,) = connection.execute(
        f"SELECT total(length(run)) FROM runs_{stream.queue} WHERE last_sequence BETWEEN ? AND ?", (first, last)
    ).fetchone()
    return int(size_bytes)


def sweeping(stream: StreamState) -> Statement:
    """Return the statement that deletes the runs that are entirely below `first_delivered`."""
    return f"DELETE FROM runs_{stream.queue} WHERE last_sequence < ?", (stream.first_delivered,)


def verify(connection: sqlite3.Connection, stream: StreamState) -> int:
    """Read all of a stream's runs, and return how many events of the backlog they and the head have.

    Raises:
        sqlite3.DatabaseError: one is damaged.
    """
    count, kept = len(stream.backlog_head), stream.first_kept
    for last, events, run in connection.execute(f"SELECT last_sequence, events, run FROM runs_{stream.queue}"):
        first, found, _ = check_run(stream.name, run)
        if (first + found - 1, found) != (last, events):
            raise Damage(f"the run of {stream.name} from sequence {first} is out of order")
        count += max(0, last + 1 - max(first, kept))
    return count
