"""Stores the broker's state in the event log's file, as notes and tables.

Each table that a transaction touches costs the SD card a page write. So changes are first appended as notes, which
share the events' page. The notes are folded into the tables from time to time and at each start. Short-lived state,
such as a message that its subscriber has acknowledged, never reaches the tables.
"""

import io
import pickle
import sqlite3
import zlib
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from itertools import chain
from pathlib import Path
from typing import Final, NoReturn

import structlog

from tidegate_broker.connections.retransmissions import merge_rows
from tidegate_broker.storage import journal
from tidegate_broker.storage.journal import Changes, Row
from tidegate_edge.devices import withheld
from tidegate_edge.event_log.storage.database import read_only
from tidegate_edge.event_log.storage.schema import has_table
from tidegate_edge.event_log.transaction import committed_notes

TABLES: Final = {
    **journal.TABLES,
    "devices": ("device", "last_event_time_ms"),
    "applied_settings": ("device", "version, error"),
    withheld.TABLE: withheld.COLUMNS,
}
_SHAPES: Final = {
    table: ((key.count(",") + 2, columns.count(",") + 1), (key.count(",") + 2, 0))
    for table, (key, columns) in TABLES.items()
}
"""The lengths of key and row of a change that sets a row, and of one that removes it."""
_SELECT_WINDOW: Final = "SELECT * FROM repeats WHERE device = ?"
_ROWS_PER_STATEMENT: Final = 256
"""Rows are written in bulk, because sqlite3 waits for the GIL after each statement."""

_DEFLATED: Final = b"z"
_DEFLATED_BYTES_MAX: Final = 512
"""Notes up to this size are compressed. They are mostly names and framing, and decide how many events share a page."""
_DICTIONARY: Final = b"\x80\x04\x95\0\0\0\0\0\0\0]\x94\x8c\x07repeats\x94\x8c\x94\x86\x94(\0\0\x94t\x94\x86\x94a."
"""The compression dictionary. It is part of the stored format, so it must not change."""

log = structlog.get_logger()


def encode_note(changes: list[tuple[Row, Row | None]]) -> bytes:
    """Encode a note with pickle's protocol 4, using plain values only.

    Pickle stores a payload once, however many sessions have queued it.
    """
    note = pickle.dumps(changes, protocol=4)
    if len(note) > _DEFLATED_BYTES_MAX:
        return note
    deflater = zlib.compressobj(wbits=-10, memLevel=1, zdict=_DICTIONARY)
    return _DEFLATED + deflater.compress(note) + deflater.flush()


def decode_note(note: bytes) -> list[tuple[Row, Row | None]]:
    """Decode what `encode_note` wrote.

    Raises:
        Exception: the bytes are not a note. The type of the exception varies.
    """
    if note.startswith(_DEFLATED):
        note = zlib.decompressobj(wbits=-10, zdict=_DICTIONARY).decompress(note[1:])
    changes: list[tuple[Row, Row | None]] = _PlainUnpickler(io.BytesIO(note)).load()
    shapes = {(key[0], len(key), len(row or ())) for key, row in changes}
    if any((key_length, row_length) not in _SHAPES[table] for table, key_length, row_length in shapes):
        raise ValueError("a change does not fit its table")
    return changes


class _PlainUnpickler(pickle.Unpickler):
    def find_class(self, module_name: str, global_name: str, /) -> NoReturn:
        raise pickle.UnpicklingError(f"a note names {module_name}.{global_name}")


def fold_in_memory(later: Sequence[bytes], connection: sqlite3.Connection) -> dict[str, list[Row]]:
    """What `read_tables` would give after a fold of the stored notes and the `later` ones."""
    with closing(sqlite3.connect(":memory:")) as copy, connection:
        connection.execute("BEGIN")
        for table, statement in connection.execute("SELECT name, sql FROM sqlite_master").fetchall():
            if table in (*TABLES, "repeat_windows", "repeat_journal"):
                copy.execute(statement)
                rows = connection.execute(f"SELECT * FROM {table}")
                copy.executemany(f"INSERT INTO {table} VALUES ({','.join('?' * len(rows.description))})", rows)
        fold(copy, [*committed_notes(connection), *later])
        return read_tables(copy)


def held_events_in(backup: Path) -> int:
    """Return how many events a backup holds back for `interval_s_min`. They are not part of its backlog."""
    with closing(read_only(backup)) as connection:
        if not has_table(connection, withheld.TABLE):
            return 0
        return withheld.count_held(fold_in_memory((), connection)[withheld.TABLE])


def fold(connection: sqlite3.Connection, notes: Iterable[bytes]) -> None:
    """Apply the notes to the tables, and create the tables that are missing."""
    for table, (key_columns, columns) in TABLES.items():
        connection.execute(
            f"CREATE TABLE IF NOT EXISTS {table} ({key_columns}, {columns}, PRIMARY KEY ({key_columns}))"
        )
    _upgrade_repeats(connection)
    changes: Changes = {}
    windows: dict[Row, list[Row]] = {}
    for key, row in chain.from_iterable(map(_readable, notes)):
        if key[0] != "repeats":
            changes[key] = row
        elif row is None:
            windows[key] = []
        else:
            if key not in windows:
                windows[key] = [kept[1:] for kept in connection.execute(_SELECT_WINDOW, key[1:])]
            windows[key].append(row)
    changes.update((key, merge_rows(rows) if rows else None) for key, rows in windows.items())
    _write(connection, changes)


def _readable(note: bytes) -> list[tuple[Row, Row | None]]:
    """Read the notes. A corrupted note must not prevent the edge from starting, because no event depends on it."""
    try:
        return decode_note(note)
    except Exception as error:
        log.error("broker_state_damaged", reason=repr(error), hint="a session or retained message may be out of date")  # noqa: TRY400
        return []


def _write(connection: sqlite3.Connection, changes: Changes) -> None:
    statements: defaultdict[tuple[str, bool], list[Row]] = defaultdict(list)
    for key, row in changes.items():
        statements[key[0], row is None].append(key[1:] + (row or ()))
    for (table, is_removal), rows in statements.items():
        for start in range(0, len(rows), _ROWS_PER_STATEMENT):
            part = rows[start : start + _ROWS_PER_STATEMENT]
            values = "VALUES " + ",".join([f"({','.join('?' * len(part[0]))})"] * len(part))
            removal = f"DELETE FROM {table} WHERE ({TABLES[table][0]}) IN (SELECT * FROM ({values}))"
            connection.execute(
                removal if is_removal else f"REPLACE INTO {table} {values}", [*chain.from_iterable(part)]
            )


def read_tables(connection: sqlite3.Connection) -> dict[str, list[Row]]:
    """Read all rows as of the last fold. A payload, topic or name that several rows have is held in memory once."""
    shared: dict[bytes | str, bytes | str] = {}
    return {
        table: [
            tuple([shared.setdefault(value, value) if isinstance(value, bytes | str) else value for value in row])
            for row in connection.execute(f"SELECT {key}, {columns} FROM {table} ORDER BY {key}")
        ]
        for table, (key, columns) in TABLES.items()
    }


def consumed(rows: list[Row]) -> Iterator[Row]:
    """Yield the rows and remove them from the list, so that what is built from them can reuse their memory."""
    rows.reverse()
    while rows:
        yield rows.pop()


def _upgrade_repeats(connection: sqlite3.Connection) -> None:
    """Migrate the retransmission windows of a format 1 log.

    That format does not record how far a device kept publishing, so assume that it did to the end.
    """
    if not connection.execute("SELECT 1 FROM sqlite_master WHERE name = 'repeat_journal'").fetchall():
        return
    windows: defaultdict[str, bytearray] = defaultdict(bytearray)
    for device, entries in connection.execute("SELECT device, entries FROM repeat_windows").fetchall():
        windows[device] += entries
    for devices, entries in connection.execute(
        "SELECT devices, entries FROM repeat_journal ORDER BY number"
    ).fetchall():
        for number, device in enumerate(devices.split("\0")):
            windows[device] += entries[8 * number : 8 * number + 8]
    rows: Changes = {}
    for device, entries in windows.items():
        last = len(entries) // 8 - 1
        rows["repeats", device] = (0, last, last, False, 0, bytes(entries))
    _write(connection, rows)
    connection.execute("DROP TABLE repeat_windows")
    connection.execute("DROP TABLE repeat_journal")
