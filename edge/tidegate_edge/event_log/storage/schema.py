"""Defines the event log's tables, the views for reading them by hand, and the connection setup.

A commit writes every page that it touches. So everything that a small commit changes is on one page, the table `head`:
the state of recently active streams, their newest events, and the broker's newest notes. What outgrows that page moves
to `queues`, `runs_N` and `notes`. Delivered events that are kept move a full page at a time. See
docs/development/edge-formats.md.
"""

import sqlite3
from typing import Final

from tidegate_edge.event_log.batches import BATCH_FIELDS
from tidegate_edge.event_log.storage.packing import BURST_HEADER, KIND_AT, RUN_HEADER

APPLICATION_ID: Final = 0x54474C31
"""`TGL1` in the file's header, which distinguishes an event log from other SQLite files."""

SCHEMA_VERSION: Final = 4

PAGE_BYTES: Final = 2048
"""With its header in the write-ahead log, a page of this size touches 1.5 blocks of the disk; one of 4096 touches 2."""

STREAMS_MAX: Final = 64
"""The most streams of one edge. It is far below SQLite's limit of 500 terms for the view over all streams."""

_CLOSED_MARK: Final = "/* closed by default */"
"""Part of the view `streams`. At its start, every version rewrites the views that differ from its own. So the mark is
missing exactly if a version up to 0.6.0 has opened the log last, which no row in a table could show after a rollback.
"""

_TABLES: Final = """
CREATE TABLE IF NOT EXISTS meta (key TEXT PRIMARY KEY, value) WITHOUT ROWID;

CREATE TABLE queues (          -- the events of queue N are in runs_N
  id     INTEGER PRIMARY KEY,
  stream TEXT NOT NULL,
  state  TEXT NOT NULL,        -- JSON; that in head is newer
  crc    INTEGER NOT NULL,     -- of stream and state
  class  TEXT NOT NULL DEFAULT ''
);

CREATE TABLE head (            -- never more than one page
  queue  INTEGER PRIMARY KEY,  -- 0: data has notes; -N: kept events of queue N
  stream TEXT,
  state  TEXT,
  crc    INTEGER,
  data   BLOB NOT NULL         -- a run, or empty
);

CREATE TABLE notes (number INTEGER PRIMARY KEY, crc INTEGER NOT NULL, data BLOB NOT NULL);

CREATE TABLE IF NOT EXISTS refused_batches (  -- what the core would not take; the oldest goes first
  number         INTEGER PRIMARY KEY AUTOINCREMENT,
  time_ms        INTEGER NOT NULL,
  stream         TEXT NOT NULL,
  partition      INTEGER NOT NULL,
  first_sequence INTEGER NOT NULL,
  last_sequence  INTEGER NOT NULL,
  record_count   INTEGER NOT NULL,
  reason         TEXT NOT NULL,
  record_batch   BLOB NOT NULL
)
"""

EVENT_COLUMNS: Final = "sequence, device, topic, event_time_ms, receive_time_ms, payload, packet_id, headers"


def configure(connection: sqlite3.Connection) -> None:
    """Set up the writer's connection. `auto_vacuum` and `page_size` only take effect on a file without tables."""
    if connection.execute("PRAGMA page_count").fetchone() == (0,):
        connection.execute(f"PRAGMA page_size = {PAGE_BYTES}")
        connection.execute("PRAGMA auto_vacuum = INCREMENTAL")  # freed pages can be given back a few at a time
    for pragma in (
        "journal_mode = WAL",
        "synchronous = FULL",  # NORMAL lost acknowledged rows in 20 of 20 power cuts, FULL in none of 80
        "wal_autocheckpoint = 0",  # SQLite ignores errors of automatic checkpoints; committer.py makes its own
        "cache_size = -8192",  # holds the pages that a batch frees; spilling them would need room on a full disk
        "temp_store = MEMORY",
        "secure_delete = OFF",  # some builds zero what is freed, which would write every event a third time
    ):
        connection.execute(f"PRAGMA {pragma}").fetchall()


def create(connection: sqlite3.Connection, edge: str, *, is_new_site: bool = True) -> None:
    """Make the tables, within the caller's transaction. A log that is migrated or salvaged is not a new site's."""
    for statement in _TABLES.split(";\n"):
        connection.execute(statement)
    connection.execute(f"PRAGMA application_id = {APPLICATION_ID}")
    connection.execute(f"PRAGMA user_version = {SCHEMA_VERSION}")
    connection.execute("INSERT OR IGNORE INTO meta VALUES ('edge', ?), ('lost_events', 0)", (edge,))
    if is_new_site:
        connection.execute("INSERT INTO meta VALUES ('small_defaults', 1), ('short_pauses', 1)")


def has_small_defaults(connection: sqlite3.Connection) -> bool:
    """Whether the site began with the default limits that fit 512 MB, or has not begun yet."""
    return _began_with(connection, "small_defaults")


def has_short_pauses(connection: sqlite3.Connection) -> bool:
    """Whether the site began with commit pauses that depend on its disk, or has not begun yet."""
    return _began_with(connection, "short_pauses")


def was_open_by_default(connection: sqlite3.Connection) -> bool:
    """Whether the version that opened the log last admitted every client at a site without accounts."""
    found = connection.execute("SELECT sql FROM sqlite_master WHERE name = 'streams'").fetchall()
    return any(_CLOSED_MARK not in sql for (sql,) in found)


def _began_with(connection: sqlite3.Connection, key: str) -> bool:
    if not has_table(connection, "meta"):
        return True
    return bool(connection.execute("SELECT 1 FROM meta WHERE key = ?", (key,)).fetchall())


def create_queue(connection: sqlite3.Connection, row: tuple[int, str, str, int]) -> None:
    """Create a stream's tables. `row` is `StreamState.row`."""
    connection.execute("INSERT INTO queues (id, stream, state, crc) VALUES (?, ?, ?, ?)", row)
    create_runs(connection, f"runs_{row[0]}")


def create_runs(connection: sqlite3.Connection, table: str) -> None:
    """Create a table of runs, unless it exists."""
    connection.execute(
        f"CREATE TABLE IF NOT EXISTS {table} (last_sequence INTEGER PRIMARY KEY, stream TEXT NOT NULL,"
        " events INTEGER NOT NULL, stored_ms INTEGER NOT NULL, run BLOB NOT NULL)"
    )


def has_table(connection: sqlite3.Connection, name: str) -> bool:
    """Whether a table with this name exists."""
    return bool(connection.execute("SELECT 1 FROM sqlite_master WHERE type = 'table' AND name = ?", (name,)).fetchall())


def used_bytes(connection: sqlite3.Connection, page_bytes: int) -> tuple[int, int]:
    """Bytes of the database in pages that are in use, and in free ones."""
    pages, free = connection.execute("SELECT * FROM pragma_page_count, pragma_freelist_count").fetchone()
    return (pages - free) * page_bytes, free * page_bytes


# Views: plain SQL, so that any sqlite3 shell reads them. The edge itself never does. ----------------------------------


def create_views(connection: sqlite3.Connection) -> None:
    """Update the views to match the queues. Nothing is written if they already do."""
    known = dict(connection.execute("SELECT name, sql FROM sqlite_master WHERE type = 'view'"))
    for name, select in _views(connection).items():
        statement = f'CREATE VIEW "{name}" AS {select}'
        if known.get(name) != statement:
            connection.execute(f'DROP VIEW IF EXISTS "{name}"')
            connection.execute(statement)


def _views(connection: sqlite3.Connection) -> dict[str, str]:
    queues = dict(connection.execute("SELECT id, stream FROM queues"))
    runs = []
    for queue, name in queues.items():
        kept = f"(SELECT first_sequence FROM streams WHERE name = '{name}')"
        runs.append(
            f"SELECT stream, {kept} AS kept, last_sequence - events + 1 AS first, events, run FROM runs_{queue}"
        )
    runs.append(
        f"SELECT stream, 0, {_number('data', '4', 8)}, {_number('data', '12', 4)}, data FROM head"
        " WHERE queue > 0 AND length(data) > 0"
    )
    # The LIMIT keeps SQLite from reading a run anew for each of its events.
    each = (
        f"FROM (SELECT *, substr(run, {KIND_AT + 1}, 1) >= x'80' AS is_burst"
        f" FROM ({' UNION ALL '.join(runs)}) LIMIT -1)"
        " CROSS JOIN json_each('[' || replace(hex(zeroblob(events - 1)), '00', '0,') || '0]') WHERE first + key >= kept"
    )
    states = "(SELECT q.stream, coalesce(h.state, q.state) AS state FROM queues q LEFT JOIN head h ON queue = id)"
    batch = [f"json_extract(value, '$[{at}]') AS {name}" for at, name in enumerate(BATCH_FIELDS)]
    batch.insert(2, "stream")
    return {
        "streams": f"SELECT {_CLOSED_MARK} stream AS name, json_extract(state, '$.next') AS next_sequence,"
        f" json_extract(state, '$.events') AS events, json_extract(state, '$.kept') AS first_sequence FROM {states}"
        " ORDER BY name",
        "batches": f"SELECT {', '.join(batch)} FROM {states}, json_each(state, '$.batches')",
        "records": f"SELECT stream, first + key AS sequence, is_burst, {_record_columns()} {each}",
        "all_events": f"SELECT stream, sequence, {_event_columns()} FROM records",
        **{
            f"stream_{name}": f"SELECT {EVENT_COLUMNS} FROM all_events WHERE stream = '{name}'"
            for name in queues.values()
        },
    }


_WHOLE: Final = "shift = 0"


def _record_columns() -> str:
    """Return the SQL for the columns of event number `key` in `run`. For a burst, `body` is only the payload."""

    def of_burst(place: str) -> str:
        return _number("run", f"{BURST_HEADER.size} + 2 * ({place})", 2)

    def of_records(offset: str, size_bytes: int) -> str:
        return _number("run", f"{RUN_HEADER.size} + {offset}", size_bytes)

    def between(start: str, end: str) -> str:
        return f"substr(run, {start} + 1, {end} - {start})"

    return _by_kind(
        body=(
            between(of_burst("key"), of_burst("key + 1")),
            between(of_records("4 * key", 4), of_records("4 * key + 4", 4)),
        ),
        event_time_ms=(_number("run", f"{BURST_HEADER.size - 8}", 8), of_records("4 + 4 * events + 8 * key", 8)),
        packet_id=(of_burst("events + 1 + key"), of_records("4 + 12 * events + 2 * key", 2)),
        names=(f"CAST(substr(run, {of_burst('events')} + 1) AS TEXT)", "NULL"),
        topic_number=(of_burst("2 * events + 1 + key"), "NULL"),
    )


def _event_columns() -> str:
    """Return the SQL for the `EVENT_COLUMNS` after the sequence, for a row of `records`."""
    pairs = f"SELECT json_array(name, CAST(field AS TEXT)) AS pair FROM f WHERE n > 11 AND n % 2 AND {_WHOLE}"
    return _by_kind(
        device=("json_extract(names, '$[1]')", f"CAST({_field(1)} AS TEXT)"),
        topic=("json_extract(names, '$[2][' || topic_number || ']')", f"CAST({_field(7)} AS TEXT)"),
        event_time_ms=("event_time_ms", "event_time_ms"),
        receive_time_ms=("event_time_ms", f"CAST({_field(11)} AS INTEGER)"),
        payload=("body", _field(2)),
        packet_id=("packet_id", "packet_id"),
        headers=("NULL", f"({_fields('length(rest)')} SELECT '[' || group_concat(pair) || ']' FROM ({pairs}))"),
    )


def _by_kind(**columns: tuple[str, str]) -> str:
    """Return SQL that chooses between the expression for a burst and the one for records."""
    return ", ".join(
        f"{one if one == other else f'CASE WHEN is_burst THEN {one} ELSE {other} END'} AS {name}"
        for name, (one, other) in columns.items()
    )


def _number(blob: str, offset: str, size_bytes: int) -> str:
    """SQL for the big-endian number at an offset."""
    digits = 2 * size_bytes
    terms = "|".join(f"(instr(d,substr(h,{at},1))<<{4 * (digits - at)})" for at in range(1, digits + 1))
    return f"(SELECT {terms} FROM (SELECT '123456789ABCDEF' d, hex(substr({blob}, {offset} + 1, {size_bytes})) h))"


def _fields(goes_on: str) -> str:
    """Return SQL that parses `body`, one varint byte at a time.

    Field 1 is the key, field 2 the value, and field 3 the header count, which has no bytes after it. The headers' names
    and values follow.
    """
    varint = f"(size + (({_number('rest', '0', 1)} & 127) << shift))"
    ends, more = "(rest < x'80')", "(rest >= x'80')"
    length = f"{ends} * (n != 2) * {varint} / 2"
    return (
        "WITH RECURSIVE f(n, name, field, rest, size, shift) AS (SELECT 0, NULL, NULL, body, 0, 0 UNION ALL"
        f" SELECT n + {ends}, CASE WHEN {_WHOLE} THEN CAST(field AS TEXT) ELSE name END, substr(rest, 2, {length}),"
        f" substr(rest, 2 + {length}), {more} * {varint}, {more} * (shift + 7) FROM f WHERE {goes_on})"
    )


def _field(number: int) -> str:
    return f"({_fields(f'n < {number}')} SELECT field FROM f WHERE n = {number})"
