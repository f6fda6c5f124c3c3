"""Holds the records of both clusters, and finds those that the new cluster lacks. It does no network I/O.

Records are compared by content, because offsets differ between clusters. So a move that is run again copies only what
is missing, and so does a move back to a cluster with an older copy. The records are in a temporary SQLite database,
which spills to a file when it grows.
"""

from __future__ import annotations

import hashlib
import json
import pickle
import re
import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import suppress
from enum import IntEnum
from typing import Final

from tidegate.alarms import ALARMS_STATE_STREAM
from tidegate_wire.internal_streams import Kind, find_internal
from tidegate_wire.records import Record
from tidegate_wire.uplink.commands import implied_id
from tidegate_wire.uplink.json_fields import UplinkMessageError, from_json


def kind_of(stream: str) -> Kind | None:
    """Return what a stream holds, or None if its records are not carried."""
    row = find_internal(stream)
    return None if row is None else row.moved_as


class Side(IntEnum):
    """One of the two clusters."""

    OLD = 0
    NEW = 1


_ALARM_POSITION: Final = re.compile(rb"(sent|sent-copy|outbox)/[^/]+")
_SCHEMA: Final = """
PRAGMA journal_mode = OFF;
PRAGMA cache_size = -32768;
CREATE TABLE records (stream, side, slot, digest, partition, position, is_deleted, record, before);
CREATE UNIQUE INDEX by_slot ON records (stream, side, slot);
CREATE INDEX in_order ON records (stream, side, partition, position);
"""
"""`slot` is the key in a table, and otherwise the digest. `before` is the full report that precedes a last will."""
_SAME_SLOT: Final = (
    "SELECT 1 FROM records INDEXED BY by_slot WHERE stream = own.stream AND side = 1 - own.side AND slot = own.slot"
)


class Comparison:
    """The carried streams of both clusters. Add each partition's records in the order of their offsets."""

    def __init__(self) -> None:
        self._db = sqlite3.connect("")
        self._db.executescript(_SCHEMA)

    def close(self) -> None:
        """Close the database, which deletes it."""
        self._db.close()

    def add(self, side: Side, stream: str, partition: int, records: Iterable[Record]) -> None:
        """Add records that were read from a cluster."""
        kind = kind_of(stream)
        assert kind is not None, stream
        for record in map(_with_id, records) if kind is Kind.COMMANDS else records:
            if (record.key if kind.is_table else record.value) is None:  # no reader uses such a record
                continue
            if (side, stream) == (Side.OLD, ALARMS_STATE_STREAM) and _ALARM_POSITION.fullmatch(record.key or b""):
                continue  # with its offset in the old cluster, a destination would get all past alarms again
            digest = _digest(kind, record)
            slot = record.key if kind.is_table else digest
            before = self._last_full_report(side, stream, record) if kind is Kind.EDGES and _is_will(record) else None
            position = (partition, record.offset, record.value is None)
            self._db.execute(
                f"INSERT OR {'REPLACE' if kind.is_table else 'IGNORE'} INTO records VALUES (?,?,?,?,?,?,?,?,?)",
                (stream, side, slot, digest, *position, pickle.dumps(record), before),
            )

    def count(self, stream: str) -> int:
        """Count the old cluster's records that matter: without duplicates, replaced values and deleted keys."""
        query = "SELECT count(*) FROM records WHERE stream = ? AND side = ? AND NOT is_deleted"
        return int(self._db.execute(query, (stream, Side.OLD)).fetchone()[0])

    def old_records(self, stream: str) -> Iterator[Record]:
        """Yield the old cluster's records in order."""
        return (record for _, record, _ in self._select(stream, Side.OLD, "1"))

    def only_in_new(self, stream: str) -> Iterator[Record]:
        """Yield the new cluster's records that the old one lacks. In a table, those are the keys that it lacks."""
        return (
            record for _, record, _ in self._select(stream, Side.NEW, f"NOT is_deleted AND NOT EXISTS ({_SAME_SLOT})")
        )

    def missing(self, stream: str, now_ms: int, *, since_ms: int | None = None) -> Iterator[tuple[int, Record]]:
        """Yield what must be appended to the new cluster, with its partition. `since_ms` leaves out older records."""
        is_absent = f"NOT EXISTS ({_SAME_SLOT} AND digest = own.digest)"
        is_needed = f"{is_absent} AND (NOT is_deleted OR EXISTS ({_SAME_SLOT}))"
        for partition, record, before in self._select(stream, Side.OLD, is_needed):
            if since_ms is None or record.timestamp_ms >= since_ms:
                yield from ((partition, one) for one in (before, record) if one is not None)
        # Compaction may have dropped a tombstone.
        if kind_of(stream) in (Kind.EDGES, Kind.MAPPINGS, Kind.DESIRED, Kind.ALARM_STATE):
            for partition, record, _ in self._select(stream, Side.NEW, f"NOT is_deleted AND NOT EXISTS ({_SAME_SLOT})"):
                yield partition, record._replace(timestamp_ms=now_ms, value=None, headers=())

    def _select(self, stream: str, side: Side, condition: str) -> Iterator[tuple[int, Record, Record | None]]:
        query = f"SELECT partition, record, before FROM records AS own WHERE stream = ? AND side = ? AND {condition}"
        for partition, record, before in self._db.execute(f"{query} ORDER BY partition, position", (stream, side)):
            yield partition, pickle.loads(record), before and pickle.loads(before)

    def _last_full_report(self, side: Side, stream: str, will: Record) -> bytes | None:
        query = "SELECT record, before FROM records WHERE stream = ? AND side = ? AND slot = ? AND NOT is_deleted"
        if (row := self._db.execute(query, (stream, side, will.key)).fetchone()) is None:
            return None
        found: bytes | None = row[1] if _is_will(pickle.loads(row[0])) else row[0]
        return found


def _digest(kind: Kind, record: Record) -> bytes:
    """A command's timestamp is part of it, because its deadline counts from there."""
    time_ms = record.timestamp_ms if kind is Kind.COMMANDS else None
    headers = () if record.value is None else tuple(record.headers)
    return hashlib.blake2b(repr((time_ms, record.key, record.value, headers)).encode(), digest_size=20).digest()


def _with_id(record: Record) -> Record:
    """Write out the id of a command that has none, because its implied id depends on its offset."""
    with suppress(UplinkMessageError):
        if "id" not in (fields := from_json(record.value or b"", "command")):
            fields["id"] = implied_id(record.offset, record.timestamp_ms)
            text = json.dumps(fields, separators=(",", ":"), ensure_ascii=False)
            return record._replace(value=text.encode(errors="backslashreplace"))  # JSON's escape for a lone surrogate
    return record


def _is_will(record: Record) -> bool:
    with suppress(UplinkMessageError):
        return from_json(record.value or b"", "status report").get("time_ms") == 0
    return False
