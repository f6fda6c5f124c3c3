"""Writes event logs of format 1."""

import json
import sqlite3
from contextlib import closing

from tests.edge.support import EDGE
from tidegate_edge.event_log.opening import FILE_NAME
from tidegate_edge.event_log.storage import format1

SCHEMA = f"""
PRAGMA page_size = 4096; PRAGMA auto_vacuum = INCREMENTAL; PRAGMA journal_mode = WAL; BEGIN;
PRAGMA application_id = {0x54474C31}; PRAGMA user_version = 1;
CREATE TABLE meta (key TEXT PRIMARY KEY, value) WITHOUT ROWID;
CREATE TABLE streams (name TEXT PRIMARY KEY, next_sequence INTEGER NOT NULL, events INTEGER NOT NULL) WITHOUT ROWID;
CREATE TABLE batches (number INTEGER PRIMARY KEY, cut, stream, partition, device_partitions, first_sequence,
  last_sequence, producer_id, producer_epoch, base_sequence, record_count, size_bytes, crc);
CREATE TABLE refused_batches (number INTEGER PRIMARY KEY AUTOINCREMENT, time_ms, stream, partition, first_sequence,
  last_sequence, record_count, reason, record_batch);
CREATE TABLE "stream_events" (sequence INTEGER PRIMARY KEY, device TEXT NOT NULL, topic TEXT NOT NULL,
  event_time_ms INTEGER NOT NULL, receive_time_ms INTEGER NOT NULL, payload BLOB NOT NULL, packet_id INTEGER NOT NULL,
  headers TEXT);
CREATE VIEW all_events AS SELECT 'events' AS stream, * FROM "stream_events";
INSERT INTO meta VALUES ('edge', '{EDGE}'), ('lost_events', 0), ('producer_id', 7), ('producer_epoch', 0);
"""


def write_format1(directory, events, *, first=1, cuts=()):
    """`events` have the sequences from `first` on; `cuts` are ranges in flight for producer 7, in partition 0."""
    directory.mkdir(exist_ok=True)
    with closing(sqlite3.connect(directory / FILE_NAME)) as connection, connection:
        connection.executescript(SCHEMA)
        connection.execute("INSERT INTO streams VALUES ('events', ?, 0)", (first,))
        rows = [(n, *one[1:7], one.headers and json.dumps(one.headers)) for n, one in enumerate(events, first)]
        connection.executemany("INSERT INTO stream_events VALUES (?, ?, ?, ?, ?, ?, ?, ?)", rows)
        for number, (start, last) in enumerate(cuts, 1):
            values = (number, number, start, last, start - first, last - start + 1)
            connection.execute("INSERT INTO batches VALUES (?, ?, 'events', 0, 0, ?, ?, 7, 0, ?, ?, 100, 1)", values)


def migrate_only(directory):
    """Give the log today's tables without converting its rows, as a power cut may leave it."""
    with closing(sqlite3.connect(directory / FILE_NAME)) as connection, connection:
        connection.execute("BEGIN")
        format1.migrate(connection, EDGE)
