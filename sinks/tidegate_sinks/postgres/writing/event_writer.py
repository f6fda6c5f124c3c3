"""Inserts events with their values, and updates the last values, inside the caller's transaction.

If a user's trigger may change or drop rows, the values come from the rows that the table holds. `Upkeep` reads the same
rows, so it finds the same values and does not add them again.
"""

import time
from collections.abc import Sequence
from dataclasses import replace
from itertools import filterfalse
from typing import Final

import psycopg
import structlog

from tidegate import Event
from tidegate_sinks.postgres.database import (
    Connection,
    about_a_row,
    can_continue,
    transaction,
)
from tidegate_sinks.postgres.erasing.ledger import Ledger
from tidegate_sinks.postgres.parsed_events import ParsedEvents
from tidegate_sinks.postgres.partitions.rerouting import insert_anywhere
from tidegate_sinks.postgres.rows import Fields, RowEncoder, as_arrays, event_arrays, rows_of
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.stored_event import STORED_COLUMNS, as_stored, in_ms
from tidegate_sinks.postgres.tables.locks import SERIES_LOCK
from tidegate_sinks.postgres.tables.marker import move_marker
from tidegate_sinks.postgres.values.deferral import defer
from tidegate_sinks.postgres.values.problems import record_problem
from tidegate_sinks.postgres.values.value_writer import ValueWriter
from tidegate_sinks.postgres.writing.batch_limit import BatchLimit
from tidegate_sinks.postgres.writing.last_values import UPDATE_LAST, store_last
from tidegate_values.payloads import Problem, why_withheld

_COPY_TO_EVENTS: Final = "COPY {events} ({columns}) FROM STDIN (FORMAT binary)"
_INSERT: Final = "INSERT INTO {events} ({columns}) SELECT * FROM {given_rows}"
# The LIMIT makes it a lookup. For a join, the planner counts every partition for each row, and then reads them all.
_STORED_ROW: Final = "SELECT * FROM {events} AS e WHERE e.event_time = given.event_time AND e.id = given.id LIMIT 1"
# Triggers and constraints run before ON CONFLICT, and could refuse a row that the table already has.
_INSERT_MISSING: Final = f"""
    {_INSERT} WHERE (SELECT true FROM ({_STORED_ROW}) AS stored) IS NULL
    ON CONFLICT (event_time, id) DO NOTHING
"""
_INSERT_NEW: Final = f"{_INSERT_MISSING} RETURNING id"
_INSERT_AND_READ: Final = f"{_INSERT_MISSING} RETURNING {STORED_COLUMNS}"
_READ_ROWS: Final = f"""
    SELECT {STORED_COLUMNS} FROM (
        SELECT stored.* FROM (SELECT DISTINCT event_time, id FROM {{given_rows}}) AS given,
            LATERAL ({_STORED_ROW}) AS stored
    ) AS found
"""
_READ_NEWEST: Final = f"""
    SELECT coalesce((SELECT {in_ms("max(receive_time)")} FROM {{last}} WHERE receive_time <= now()), 0)
    WHERE EXISTS (SELECT FROM {{series}})
"""
_FORGET_REJECTED: Final = "DELETE FROM {rejected} WHERE id = ANY($1::text[])"
# The bits 7 mean BEFORE INSERT FOR EACH ROW. TimescaleDB's own trigger changes no row.
_MAY_CHANGE_ROWS: Final = """
    EXISTS (
        SELECT FROM pg_trigger
        WHERE tgrelid = {events_name}::regclass AND tgtype & 7 = 7 AND tgname <> 'ts_insert_blocker'
    )
"""
_FORBIDS_COPY: Final = "row_security_active({events_name}::regclass)"
_BEGIN_WRITING: Final = f"""
    SELECT {_MAY_CHANGE_ROWS}, {_FORBIDS_COPY},
        set_config('tidegate.writes_values', 'on', true), pg_advisory_xact_lock_shared({SERIES_LOCK})
"""

_TOO_HEAVY: Final = "The database did not store the values of an event in time, so they are only in the raw event."

_log = structlog.get_logger()


class EventWriter:
    """Writes events for one connection."""

    def __init__(self, settings: PostgresSettings, limit: BatchLimit, ledger: Ledger) -> None:
        self.expects_duplicates = False
        """Otherwise the faster COPY is used, and a duplicate raises `UniqueViolation`."""
        self.defers_values = False
        """The tables are earlier ones, so the events are only queued for their values."""
        self._settings = settings
        self._limit = limit
        self.values = ValueWriter(settings, ledger)
        self._replayed_up_to_ms = 0  # of an event that was received by then, only the values may be left in the tables

    async def check_rights(self, connection: Connection) -> None:
        """Run the statements without rows, which reveals a missing privilege now."""
        try:
            async with connection.transaction():
                for template in (_INSERT_NEW, UPDATE_LAST):
                    await connection.run(template, *as_arrays(()))
        except psycopg.Error as error:  # a statement's trigger may refuse all for now
            if not can_continue(connection):
                raise
            about_a_row(error)

    async def expect_replay(self, connection: Connection) -> None:
        """Check the next events for stored values, until a batch has only events that are newer than the tables."""
        if newest := await connection.fetch(_READ_NEWEST):
            self.expects_duplicates, self._replayed_up_to_ms = True, newest[0][0]

    async def insert(
        self,
        connection: Connection,
        events: Sequence[Event],
        parsed: ParsedEvents,
        *,
        with_json: bool,
        is_retry: bool = False,
    ) -> int:
        """Insert the events and values that the tables lack, and return the number of new events."""
        if not events:
            return 0
        ((reads_back, forbids_copy, *_),) = await connection.fetch(_BEGIN_WRITING)
        can_copy = not (self.expects_duplicates or reads_back or forbids_copy)  # COPY can't skip duplicates
        inserted, stored, had_values = len(events), events, False
        uncopied = parsed.fields(events, with_json=with_json)
        if not can_copy:
            inserted, stored = await self._insert_new(connection, events, uncopied, reads_back, with_json=with_json)
            uncopied = []

        async def copy_once() -> None:
            if uncopied:
                await connection.copy_rows(_COPY_TO_EVENTS, rows_of(uncopied))
                await store_last(connection, zip(events, uncopied, strict=True))
                uncopied.clear()

        if stored:
            readable = [] if self.defers_values else list(filterfalse(why_withheld, stored))
            light = await self._without_heavy(connection, readable)
            had_values = await self.values.write(
                connection, light, parsed, copy_once, expects_duplicates=not can_copy, is_retry=is_retry
            )
            await copy_once()  # unless that has run while the values were encoded
            await defer(connection, stored, takes_all=self.defers_values)
            if not is_retry:
                await move_marker(connection, stored[-1])
        if not can_copy:
            is_old = any(0 < (event.receive_time_ms or 0) <= self._replayed_up_to_ms for event in events)
            self.expects_duplicates = had_values or inserted < len(events) or is_old
        return inserted

    async def _without_heavy(self, connection: Connection, events: Sequence[Event]) -> Sequence[Event]:
        if too_heavy := self._limit.too_heavy(events, time.monotonic()):
            for event in too_heavy:
                await record_problem(connection, self._settings, event, Problem("limit", _TOO_HEAVY))
            events = [event for event in events if not self._limit.is_too_heavy(event)]
        return events

    async def _insert_new(
        self,
        connection: Connection,
        events: Sequence[Event],
        fields: list[Fields],
        reads_back: bool,
        *,
        with_json: bool,
    ) -> tuple[int, Sequence[Event]]:
        """Return how many events were new, and those that the table holds."""
        arrays = event_arrays(fields)
        if reads_back:
            old_ids = {row[0] for row in await connection.fetch(_READ_ROWS, *arrays)}
            found = await insert_anywhere(connection, _INSERT_AND_READ, rows_of(fields))
            if len(found) < len(events):  # duplicates, and rows that a trigger has moved to a child table
                found += await connection.fetch(_READ_ROWS, *arrays)
            events, new_ids = as_stored(events, found), {row[0] for row in found} - old_ids
            fields = ParsedEvents().fields(events, with_json=with_json)
        else:
            new_ids = {row[0] for row in await connection.fetch(_INSERT_NEW, *arrays)}
        if new_ids:  # a replay has brought an event that was set aside before
            await connection.run(_FORGET_REJECTED, list(new_ids))
        for is_replay in (True, False):
            some = (one for one in zip(events, fields, strict=True) if (one[0].id in new_ids) != is_replay)
            await store_last(connection, some, is_replay=is_replay)
        return len(new_ids), events

    async def store_one(self, connection: Connection, event: Event, with_json: bool) -> None:
        """Insert one event as a trial, even if the table has it."""
        rows = RowEncoder(with_json=with_json).encode([event])
        await insert_anywhere(connection, _INSERT, rows)
        await connection.run(UPDATE_LAST, *as_arrays(rows))
        light = [] if self.defers_values else await self._without_heavy(connection, [event])
        await self.values.write(connection, light, expects_duplicates=True)

    async def blame_values(self, connection: Connection, event: Event) -> None:
        """Leave the event's values out, unless one value alone times out too, as it does in a table that is locked."""
        async with transaction(connection, rolls_back=True):
            await connection.run(_BEGIN_WRITING)
            control = replace(event, payload=b"1", mappings=None, sparkplug_context=None)
            await self.values.write(connection, [control], expects_duplicates=True)
        self._limit.blame(event, time.monotonic())
        _log.warning("sink_values_left_out", id=event.id, topic=event.topic[:200], reason=_TOO_HEAVY)
