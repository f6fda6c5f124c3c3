"""Holds the records of both clusters, and finds those that the new cluster lacks. It does no network I/O.

The records are in a temporary SQLite database, which spills to a file when it grows. The database only stores records
and pairs them by slot. `copy_rules.py` explains slots, and makes the decisions.
"""

import pickle
import sqlite3
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from tidegate_admin.recovery.move import copy_rules
from tidegate_admin.recovery.move.copy_rules import Side, kind_of
from tidegate_wire.records import Record

_SCHEMA: Final = """
PRAGMA journal_mode = OFF;
PRAGMA cache_size = -32768;
CREATE TABLE records (stream, side, slot, digest, partition, position, is_deleted, pickled);
CREATE UNIQUE INDEX by_slot ON records (stream, side, slot);
CREATE INDEX in_order ON records (stream, side, partition, position);
"""
_PAIRED: Final = """
SELECT partition, is_deleted, digest, (
    SELECT digest FROM records INDEXED BY by_slot WHERE stream = own.stream AND side = 1 - own.side AND slot = own.slot
), pickled
FROM records AS own WHERE stream = ? AND side = ? ORDER BY partition, position
"""


class _Row(NamedTuple):
    partition: int
    is_deleted: bool
    digest: bytes
    other_digest: bytes | None
    """The digest in the same slot on the other cluster, or None if that slot is empty."""
    pickled: bytes

    def records(self) -> tuple[Record, Record | None]:
        """Return the record and, if that is an edge's will, the full report before it."""
        records: tuple[Record, Record | None] = pickle.loads(self.pickled)
        return records


class Comparison:
    """The copied streams of both clusters. Add each partition's records in the order of their offsets."""

    def __init__(self) -> None:
        self._db = sqlite3.connect("")
        self._db.executescript(_SCHEMA)

    def close(self) -> None:
        """Close the database, which deletes it."""
        self._db.close()

    def add(self, side: Side, stream: str, partition: int, records: Iterable[Record]) -> None:
        """Add records that were read from a cluster. A table keeps a slot's last record, and a log its first."""
        kind = kind_of(stream)
        assert kind is not None, stream
        insert = f"INSERT OR {'REPLACE' if kind.is_table else 'IGNORE'} INTO records VALUES (?,?,?,?,?,?,?,?)"
        for slot, digest, record in filter(None, (copy_rules.entry_of(side, stream, kind, read) for read in records)):
            before = self._report_before_will(side, stream, slot) if copy_rules.is_will(kind, record) else None
            position = (partition, record.offset, record.value is None)
            self._db.execute(insert, (stream, side, slot, digest, *position, pickle.dumps((record, before))))

    def count(self, stream: str) -> int:
        """Count the old cluster's records that matter: without duplicates, replaced values and deleted keys."""
        query = "SELECT count(*) FROM records WHERE stream = ? AND side = ? AND NOT is_deleted"
        return int(self._db.execute(query, (stream, Side.OLD)).fetchone()[0])

    def old_records(self, stream: str) -> Iterator[Record]:
        """Yield the old cluster's records in order."""
        return (row.records()[0] for row in self._rows(stream, Side.OLD))

    def only_in_new(self, stream: str) -> Iterator[Record]:
        """Yield the new cluster's records that the old one lacks. In a table, those are the keys that it lacks."""
        return (record for _, record in self._extra(stream))

    def missing(self, stream: str, now_ms: int, *, since_ms: int | None = None) -> Iterator[tuple[int, Record]]:
        """Yield what must be appended to the new cluster, with its partition. `since_ms` leaves out older records."""
        for row in self._rows(stream, Side.OLD):
            if copy_rules.is_missing(row.digest, row.other_digest, is_tombstone=row.is_deleted):
                yield from (
                    (row.partition, record) for record in copy_rules.records_to_append(*row.records(), since_ms)
                )
        if copy_rules.deletes_extra_keys(kind_of(stream)):
            for partition, record in self._extra(stream):
                yield partition, copy_rules.tombstone_for(record, now_ms)

    def _extra(self, stream: str) -> Iterator[tuple[int, Record]]:
        for row in self._rows(stream, Side.NEW):
            if copy_rules.is_extra(row.other_digest, is_tombstone=row.is_deleted):
                yield row.partition, row.records()[0]

    def _rows(self, stream: str, side: Side) -> Iterator[_Row]:
        return map(_Row._make, self._db.execute(_PAIRED, (stream, side)))

    def _report_before_will(self, side: Side, stream: str, site: bytes) -> Record | None:
        query = "SELECT pickled FROM records WHERE stream = ? AND side = ? AND slot = ?"
        last = self._db.execute(query, (stream, side, site)).fetchone()
        return None if last is None else copy_rules.report_before_will(*pickle.loads(last[0]))
