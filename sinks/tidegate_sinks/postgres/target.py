"""Writes each event into PostgreSQL exactly once.

One transaction holds a batch's rows, their values, the gaps and the partitions' next offsets, so a crash never
separates them. The transaction first locks the offsets and drops the events before them, so it is harmless when the
former owner of a partition still writes. Offsets mean nothing on another cluster. There, the unique index on the
event's id keeps duplicates out.

A batch with too many values takes several transactions, as `BatchLimit` decides. A row that the table refuses is set
aside if `Refusals` finds that it is to blame.

If a user's trigger may change or drop rows, the values come from the rows that the table holds. `Upkeep` reads the same
rows, so it finds the same values and does not add them again.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import chain, islice, tee
from typing import Final, TypeVar

import psycopg
import structlog
from psycopg import errors

from tidegate import Event, StreamPartition
from tidegate.errors import RefusedError
from tidegate.mappings import TopicMappings
from tidegate.sink_report import SinkNotice
from tidegate.values import Problem
from tidegate_sinks.postgres.batch_limit import BatchLimit
from tidegate_sinks.postgres.completeness import withdraw_times
from tidegate_sinks.postgres.database import (
    Connection,
    Database,
    TimedOutError,
    about_a_row,
    fetch,
    is_row_error,
    reason_of,
    transaction,
)
from tidegate_sinks.postgres.gaps import gaps_before_start, store_gaps
from tidegate_sinks.postgres.holes import FORGET_SEEN, source_key, was_seen_last
from tidegate_sinks.postgres.last_values import UPDATE_LAST, store_last
from tidegate_sinks.postgres.lease import COUNT_FOR_RELOAD
from tidegate_sinks.postgres.marker import Marker, TableLostError
from tidegate_sinks.postgres.problems import current_notices, record_problem
from tidegate_sinks.postgres.refusals import Refusals
from tidegate_sinks.postgres.repair import READ_OFFSETS
from tidegate_sinks.postgres.rows import COPY_HEADER, COPY_TRAILER, RowEncoder, as_arrays
from tidegate_sinks.postgres.schema import Schema
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.stored_event import STORED_COLUMNS, StoredEvent, as_stored, in_ms
from tidegate_sinks.postgres.upkeep import RESTART_SCAN, SERIES_LOCK
from tidegate_sinks.postgres.value_writer import ValueWriter
from tidegate_sinks.target import (
    Batch,
    Counts,
    NothingAcceptedError,
    OffsetsRewoundError,
    Source,
    StartOffset,
    TargetUnavailableError,
    global_host,
)

_CHUNK_BYTES: Final = 128 * 1024
"""Rows are sent in chunks, so that the server inserts one chunk while the sink encodes the next."""

_STATEMENT_BYTES: Final = 8 * 1024 * 1024
"""A statement takes rows up to about this size, because decoded Sparkplug B can be far larger than its payload."""

IDLE_CHECK_INTERVAL_S: Final = 5.0
"""While no event comes, the sink checks this often that the database still has what it wrote."""

_COPY_TO_EVENTS: Final = "COPY {events} ({columns}) FROM STDIN (FORMAT binary)"
_ADVANCE_OFFSETS: Final = """
    INSERT INTO {offsets} AS old (stream, cluster_id, stream_id, partition, next_offset)
    SELECT * FROM unnest($1::text[], $2::text[], $3::text[], $4::integer[], $5::bigint[]) ORDER BY 1, 4
    ON CONFLICT (stream, cluster_id, stream_id, partition)
    DO UPDATE SET next_offset = greatest(old.next_offset, excluded.next_offset)
    RETURNING stream, partition, next_offset
"""
_REWIND: Final = """
    UPDATE {offsets} SET next_offset = $5::bigint
    WHERE (stream, cluster_id, stream_id, partition) = ($1::text, $2::text, $3::text, $4::integer)
"""
_FIND_ROW: Final = "SELECT 1 FROM {given_rows} JOIN {events} USING (event_time, id)"
_INSERT: Final = "INSERT INTO {events} ({columns}) SELECT * FROM {given_rows}"
# Triggers and constraints run before ON CONFLICT, and could refuse a row that the table already has.
_INSERT_MISSING: Final = f"""
    {_INSERT} WHERE NOT EXISTS (SELECT FROM {{events}} AS e WHERE e.event_time = given.event_time AND e.id = given.id)
    ON CONFLICT (event_time, id) DO NOTHING
"""
_INSERT_NEW: Final = f"{_INSERT_MISSING} RETURNING id"
_INSERT_AND_READ: Final = f"{_INSERT_MISSING} RETURNING {STORED_COLUMNS}"
_READ_ROWS: Final = f"""
    SELECT {STORED_COLUMNS} FROM {{events}} WHERE (event_time, id) IN (SELECT event_time, id FROM {{given_rows}})
"""
_INSERT_REJECTED: Final = """
    INSERT INTO {rejected} ({columns}, reason) SELECT *, $11::text FROM {given_rows} ON CONFLICT DO NOTHING
"""
_READ_NEWEST: Final = f"""
    SELECT coalesce((SELECT {in_ms("max(receive_time)")} FROM {{last}} WHERE receive_time <= now()), 0)
    WHERE EXISTS (SELECT FROM {{series}})
"""
_LIST_REJECTED: Final = "SELECT id FROM {rejected} ORDER BY receive_time, sequence"
_TAKE_REJECTED: Final = f"DELETE FROM {{rejected}} WHERE id = $1::text RETURNING {STORED_COLUMNS}"
_FORGET_REJECTED: Final = "DELETE FROM {rejected} WHERE id = ANY($1::text[])"
_UPDATE_REASON: Final = "UPDATE {rejected} SET reason = $2::text WHERE id = $1::text"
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
_UPGRADE_HINT: Final = "have the tables' owner run the SQL that `tidegate sink postgres schema --writer ROLE` prints"

T = TypeVar("T")

_log = structlog.get_logger()


class PostgresTarget:
    """A `Target` for one table."""

    def __init__(self, settings: PostgresSettings) -> None:
        self.counts = Counts()
        self.partitions: set[StreamPartition] = set()
        """Those that are assigned to this sink."""
        self._settings = settings
        self._database = Database(settings)
        self._schema = Schema(settings.table)
        self._values = ValueWriter(self._schema, settings)
        self._marker = Marker(self._schema)
        self._refusals = Refusals(self._schema, self._store_one)
        self._limit = BatchLimit()
        self._unwritten: tuple[Batch, Sequence[Event]] | None = None  # a batch that failed midway, and its rest
        self._is_current = True  # otherwise the tables are those of an earlier version, and get only the events
        self._checked_s = 0.0
        self._prepared: Connection | None = None
        self._offsets: dict[StreamPartition, int] = {}  # the stored next offsets, as last seen
        self._expects_duplicates = False
        self._replayed_up_to_ms = 0  # of an event that was received by then, only the values may be left in the tables
        self._accepts_nothing = False
        self._notices: Sequence[SinkNotice] = ()

    @property
    def name(self) -> str:
        """The table, the database and the server."""
        host, port, database = self._address()
        return f"table {self._schema.table} of database {database} at {host or 'localhost'}:{port}"

    @property
    def identity(self) -> str:
        """See `Target`."""
        host, port, database = self._address()
        return f"{global_host(host)}:{port}/{database}/{self._schema.table}"

    def _address(self) -> tuple[str, str, str]:
        parameter = self._database.parameter
        return parameter("host") or parameter("hostaddr"), parameter("port"), parameter("dbname") or parameter("user")

    @property
    def rewind_hint(self) -> str:
        """See `Target`."""
        return (
            "if the core was restored from a backup, run `tidegate sink postgres reload` with the sink's options; it "
            "reads the streams from the start and adds the events that the table lacks"
        )

    async def check(self) -> str:
        """Prepare everything in a transaction that is rolled back."""
        async with self._database.connection() as connection, transaction(connection, rolls_back=True):
            created = await self._prepare(connection)
            if self._is_current and await self._marker.is_lost(connection):
                raise TableLostError(self._schema.table)
            state = "the sink will create its tables" if created else "the tables exist"
            state = state if self._is_current else f"gets no values or gaps: {_UPGRADE_HINT}"
            state += f". {self._schema.upgrade_advice}" if self._is_current and self._schema.version < 3 else ""
            return f"PostgreSQL {connection.info.server_version // 10_000} accepts the login, and {state}"

    async def open(self) -> None:
        """Create the tables."""
        async with self._database.connection() as connection:
            await self._prepare_once(connection)
            await self._check_table(connection)

    def notices(self) -> Sequence[SinkNotice]:
        """See `Target`."""
        return self._notices

    async def close(self) -> None:
        """See `Target`."""
        await self._database.close()

    async def _prepare_once(self, connection: Connection) -> None:
        if connection is not self._prepared:
            async with transaction(connection):
                created = await self._prepare(connection)
            self._prepared = connection
            if created:
                _log.info("sink_tables_created", tables=list(map(self._schema.quoted, created)))
            if not self._is_current:
                _log.warning("sink_tables_not_upgraded", reason="only raw events are stored", hint=_UPGRADE_HINT)

    async def _check_table(self, connection: Connection) -> None:
        """Raise `TableLostError` if the table has lost its rows. Nothing is called complete after that."""
        async with transaction(connection):
            if is_lost := self._is_current and await self._marker.is_lost(connection):
                await withdraw_times(connection, self._schema)
        if is_lost:
            raise TableLostError(self._schema.table)

    async def _prepare(self, connection: Connection) -> list[str]:
        """Create what is missing. Then run the statements without rows, which reveals a missing privilege now."""
        created = await self._schema.create(connection)
        statement, no_rows = self._schema.statement, as_arrays(())
        self._is_current = await self._schema.is_current(connection)
        if self._is_current:
            await self._marker.initialize(connection, is_table_new="events" in created)
            if {"series", "values", "times"} & set(created):
                await connection.execute(statement(RESTART_SCAN))
        try:
            async with connection.transaction():
                await connection.execute(statement(_INSERT_NEW), no_rows)
                await connection.execute(statement(UPDATE_LAST), no_rows)
        except psycopg.Error as error:  # a statement's trigger may refuse all for now
            about_a_row(error)
        await connection.execute(statement(_INSERT_REJECTED), [*no_rows, ""])
        await self._advance_offsets(connection, {}, {})
        return created

    async def start_offsets(
        self, partitions: Sequence[StreamPartition], sources: Mapping[str, Source]
    ) -> Mapping[StreamPartition, StartOffset]:
        """The offsets that were stored with the rows."""
        async with self._database.connection() as connection:
            await self._prepare_once(connection)
            async with transaction(connection):
                stored = await self._advance_offsets(connection, sources, dict.fromkeys(partitions, 0))
                if self._is_current and (newest := await fetch(connection, self._schema.statement(_READ_NEWEST))):
                    self._expects_duplicates, self._replayed_up_to_ms = True, newest[0][0]
        self._offsets |= stored
        self.partitions.update(partitions)
        return {partition: offset or "earliest" for partition, offset in stored.items()}

    async def has(self, event: Event, source: Source) -> bool:
        """Whether the sink has read the event. A wrong "no" only makes it read again what the table then skips."""
        row = as_arrays(RowEncoder(with_json=False).encode([event]))
        async with self._database.connection() as connection, transaction(connection):
            if self._is_current and await was_seen_last(connection, self._schema, event, source):
                return True
            return await (await connection.execute(self._schema.statement(_FIND_ROW), row)).fetchone() is not None

    async def rewind(self, offsets: Mapping[StreamPartition, int], sources: Mapping[str, Source]) -> None:
        """See `Target`."""
        async with self._database.connection() as connection, transaction(connection):
            for (stream, partition), offset in offsets.items():
                await connection.execute(self._schema.statement(_REWIND), [*sources[stream], partition, offset])
                if self._is_current:
                    key = source_key(sources[stream], partition)
                    await connection.execute(self._schema.statement(FORGET_SEEN), [key, offset])
        self._offsets |= offsets

    async def write(self, batch: Batch) -> None:
        """Store the batch, in as few transactions as its values and the rows that PostgreSQL rejects allow."""
        self.partitions = set(batch.next_offsets)
        moved = {key: offset for key, offset in batch.next_offsets.items() if offset > self._offsets.get(key, 0)}
        if time.monotonic() - self._checked_s > IDLE_CHECK_INTERVAL_S:
            async with self._database.connection() as connection:
                await self._prepare_once(connection)
                await self._check(connection, batch)
        if not moved:
            self.counts.duplicates += len(batch.events)
            return
        gaps = [*batch.gaps, *gaps_before_start(batch, self._offsets)]
        unwritten = self._unwritten[1] if self._unwritten and self._unwritten[0] is batch else batch.events
        rest = replace(batch, events=unwritten, next_offsets=moved, gaps=gaps)
        while True:
            count = self._limit.fitting(rest.events, time.monotonic())
            part, later = _first_part(rest, count), rest.events[count:]
            if await self._write_in_time(part, later):
                self._unwritten = (batch, later) if later else None
                if not later:
                    break
                rest = replace(rest, events=later)
        if self._settings.until_end:  # there may be no later check
            with suppress(TargetUnavailableError):
                async with self._database.connection() as connection:
                    await self._read_notices(connection)

    async def _read_notices(self, connection: Connection) -> None:
        async with transaction(connection):
            self._notices = await current_notices(connection, self._schema)

    async def _write_in_time(self, batch: Batch, later: Sequence[Event]) -> bool:
        """Write a batch. Return False if it timed out, and the next attempt will be a lighter one."""
        has_begun = False
        try:
            async with self._database.connection() as connection:
                await self._prepare_once(connection)
                has_begun = True
                try:
                    await self._write_or_split(connection, batch, later)
                except TableLostError:
                    await self._check_table(connection)
                    raise OffsetsRewoundError("the table is being loaded again") from None
        except TimedOutError as error:
            if not has_begun:
                raise
            self._limit.timed_out(batch.events, time.monotonic())
            if len(batch.events) > 1:
                _log.warning("sink_batch_split", events=len(batch.events), reason=str(error))
            elif self._is_current and self._limit.suspects(batch.events):
                await self._blame_values(batch.events[0])
            else:
                raise
            return False
        return True

    async def _blame_values(self, event: Event) -> None:
        """Leave the event's values out, unless one value alone times out too, as it does in a table that is locked."""
        async with self._database.connection() as connection, transaction(connection, rolls_back=True):
            await connection.execute(self._schema.statement(_BEGIN_WRITING))
            control = replace(event, payload=b"1", mappings=None, sparkplug_context=None)
            await self._values.write(connection, [control], expects_duplicates=True)
        self._limit.blame(event, time.monotonic())
        _log.warning("sink_values_left_out", id=event.id, topic=event.topic[:200], reason=_TOO_HEAVY)

    async def _check(self, connection: Connection, batch: Batch) -> None:
        """Notice a failover, a reload, an emptied table or an upgrade, also in a partition that has no new events."""
        async with transaction(connection):
            rows = await fetch(connection, self._schema.statement(READ_OFFSETS))
            if not self._is_current and await self._schema.is_current(connection):
                self._prepared = None
        await self._prepare_once(connection)
        stored = {StreamPartition(row[0], row[3]): row[4] for row in rows if row[:3] == batch.sources.get(row[0])}
        self._check_offsets({partition: stored.get(partition, 0) for partition in batch.next_offsets})
        await self._check_table(connection)
        await self._read_notices(connection)
        self._checked_s = time.monotonic()

    def _check_offsets(self, stored: Mapping[StreamPartition, int]) -> None:
        for partition, offset in stored.items():
            if offset < (earlier := self._offsets.get(partition, 0)):
                raise OffsetsRewoundError(
                    f"the database had {partition.stream}[{partition.partition}] up to offset {earlier}, "
                    f"and now has it up to {offset}"
                )

    async def _write_or_split(self, connection: Connection, batch: Batch, later: Sequence[Event]) -> None:
        """Halve a batch that fails until the row is found that PostgreSQL refuses. `later` follows the batch."""
        if self._accepts_nothing and len(batch.events) > 1:  # each row of a failed attempt is left for VACUUM
            await self._split(connection, batch, later, 1)
            return
        try:
            await self._commit(connection, batch)
        except psycopg.Error as error:
            if not is_row_error(error) and not isinstance(error, errors.OutOfMemory):  # too many chunks to lock
                raise
            if isinstance(error, errors.UniqueViolation) and not self._expects_duplicates:
                self._expects_duplicates = True
                await self._write_or_split(connection, batch, later)
            elif len(batch.events) > 1:
                await self._split(connection, batch, later, len(batch.events) // 2)
            elif batch.events and is_row_error(error):
                await self._write_refused(connection, batch, later, error)
            else:
                raise

    async def _split(self, connection: Connection, batch: Batch, later: Sequence[Event], index: int) -> None:
        second = batch.events[index:]
        await self._write_or_split(connection, _first_part(batch, index), [*second, *later])
        await self._write_or_split(connection, replace(batch, events=second), later)

    async def _write_refused(
        self, connection: Connection, batch: Batch, later: Sequence[Event], error: psycopg.Error
    ) -> None:
        """Try the batch's only event again, and set it aside if it is to blame.

        Raises:
            NothingAcceptedError: nothing shows that it is to blame.
        """
        (event,) = batch.events
        with_json = await self._refusals.is_jsonb(connection, event)
        if not with_json:
            self._expects_duplicates = True
            try:
                return await self._commit(connection, batch, with_json=False)
            except psycopg.Error as other:
                error = about_a_row(other)
        try:
            is_consistent = await self._refusals.is_to_blame(connection, event, later, error, with_json=with_json)
        except NothingAcceptedError:
            self._accepts_nothing = True
            raise
        self._expects_duplicates = True
        try:
            await self._commit(connection, batch, with_json=with_json)
        except psycopg.Error as again:
            about_a_row(again)
            if not is_consistent:
                raise TargetUnavailableError(f"the table refuses rows on and off: {reason_of(again)}") from again
            await self._commit(connection, batch, with_json=with_json, rejection=reason_of(again))
            _log.warning("sink_event_rejected", id=event.id, sqlstate=again.sqlstate)
        return None

    async def _store_one(self, connection: Connection, event: Event, with_json: bool) -> None:
        rows = RowEncoder(with_json=with_json).encode([event])
        for template in (_INSERT, UPDATE_LAST):
            await connection.execute(self._schema.statement(template), as_arrays(rows))
        if self._is_current:
            await self._write_values(connection, [event], expects_duplicates=True)

    async def _commit(
        self, connection: Connection, batch: Batch, *, with_json: bool = True, rejection: str | None = None
    ) -> None:
        """Run one transaction, and count its events after it has committed."""
        async with transaction(connection):
            before = await self._advance_offsets(connection, batch.sources, dict.fromkeys(batch.next_offsets, 0))
            self._check_offsets(before)
            offsets: Mapping[tuple[str, int], int] = dict((self._offsets | before).items())
            events = [event for event in batch.events if event.offset >= offsets[event.stream, event.partition]]
            if self._is_current:
                if await self._marker.is_lost(connection):
                    raise TableLostError(self._schema.table)
                await store_gaps(connection, self._schema, batch, before)
            if rejection is None:
                inserted = await self._insert(connection, events, with_json=with_json)
            else:
                parameters = [*as_arrays(RowEncoder(with_json=with_json).encode(events)), rejection]
                inserted = (await connection.execute(self._schema.statement(_INSERT_REJECTED), parameters)).rowcount
            stored = await self._advance_offsets(connection, batch.sources, batch.next_offsets)
            written, rejected = (inserted, 0) if rejection is None else (0, inserted)
            if events and self._schema.version > 2:
                numbers = [written, len(events) - inserted, rejected]
                await connection.execute(self._schema.statement(COUNT_FOR_RELOAD), numbers)
        self._offsets |= stored
        self._accepts_nothing = False
        self.counts.written += written
        self.counts.rejected += rejected
        self.counts.duplicates += len(batch.events) - inserted

    async def _insert(
        self, connection: Connection, events: Sequence[Event], *, with_json: bool, is_retry: bool = False
    ) -> int:
        """Insert the events and values that the tables lack, and return the number of new events."""
        reads_back = forbids_copy = had_values = False
        if self._is_current and events:
            ((reads_back, forbids_copy, *_),) = await fetch(connection, self._schema.statement(_BEGIN_WRITING))
        can_copy = not (self._expects_duplicates or reads_back or forbids_copy)  # COPY can't skip duplicates
        inserted, remaining, stored = 0, iter(events), list(events) if can_copy else []
        for first in remaining:  # each statement takes as many of the remaining events as fit
            rest = chain([first], remaining)
            if can_copy:
                inserted += await self._copy(connection, rest, with_json=with_json)
            else:
                count, held = await self._insert_new(connection, rest, with_json=with_json, reads_back=reads_back)
                inserted += count
                stored += held
        if can_copy:
            await store_last(connection, self._schema, events, with_json=with_json)
        if self._is_current and stored:
            had_values = await self._write_values(
                connection, stored, expects_duplicates=not can_copy, is_retry=is_retry
            )
            if not is_retry:
                await self._marker.move_to(connection, stored[-1])
        if not can_copy and events:
            is_old = any(0 < (event.receive_time_ms or 0) <= self._replayed_up_to_ms for event in events)
            self._expects_duplicates = had_values or inserted < len(events) or is_old
        return inserted

    async def _write_values(
        self, connection: Connection, events: Sequence[Event], *, expects_duplicates: bool, is_retry: bool = False
    ) -> bool:
        if too_heavy := self._limit.too_heavy(events, time.monotonic()):
            for event in too_heavy:
                await record_problem(connection, self._schema, self._settings, event, Problem("limit", _TOO_HEAVY))
            events = [event for event in events if not self._limit.is_too_heavy(event)]
        return await self._values.write(connection, events, expects_duplicates=expects_duplicates, is_retry=is_retry)

    async def _copy(self, connection: Connection, events: Iterator[Event], *, with_json: bool) -> int:
        encoder, count = RowEncoder(with_json=with_json), 0
        async with connection.cursor().copy(self._schema.statement(_COPY_TO_EVENTS)) as copy:
            await copy.write(COPY_HEADER)
            while encoder.size_bytes < _STATEMENT_BYTES and (rows := encoder.encode(events, _CHUNK_BYTES)):
                await copy.write(b"".join(rows))
                await asyncio.sleep(0)
                count += len(rows)
            await copy.write(COPY_TRAILER)
        return count

    async def _insert_new(
        self, connection: Connection, events: Iterator[Event], *, with_json: bool, reads_back: bool
    ) -> tuple[int, list[Event]]:
        """Insert as many events as fit in a statement. Return how many were new, and those that the table holds."""
        statement, (events, taken) = self._schema.statement, tee(events)
        rows = RowEncoder(with_json=with_json).encode(events, _STATEMENT_BYTES)
        held, arrays = list(islice(taken, len(rows))), as_arrays(rows)
        if reads_back:
            old_ids = {row[0] for row in await fetch(connection, statement(_READ_ROWS), *arrays)}
            found = await fetch(connection, statement(_INSERT_AND_READ), *arrays)
            if len(found) < len(rows):  # duplicates, and rows that a trigger has moved to a child table
                found += await fetch(connection, statement(_READ_ROWS), *arrays)
            held, new_ids = as_stored(held, found), {row[0] for row in found} - old_ids
        else:
            new_ids = {row[0] for row in await fetch(connection, statement(_INSERT_NEW), *arrays)}
        if self._is_current and new_ids:  # a replay has brought an event that was set aside before
            await connection.execute(statement(_FORGET_REJECTED), [list(new_ids)])
        for is_replay in (True, False):
            chosen = (event for event in held if (event.id in new_ids) != is_replay)
            await store_last(connection, self._schema, chosen, with_json=with_json, is_replay=is_replay)
        return len(new_ids), held

    async def _advance_offsets(
        self, connection: Connection, sources: Mapping[str, Source], offsets: Mapping[StreamPartition, int]
    ) -> dict[StreamPartition, int]:
        """Lock the stored offsets, raise them to at least `offsets`, and return them."""
        rows = [(*sources[stream], partition, offset) for (stream, partition), offset in offsets.items()]
        columns = [[row[index] for row in rows] for index in range(5)]
        cursor = await connection.execute(self._schema.statement(_ADVANCE_OFFSETS), columns)
        return {StreamPartition(stream, partition): offset for stream, partition, offset in await cursor.fetchall()}

    # --- for an operator's commands

    async def repair(self, action: Callable[[Connection, Schema], Awaitable[T]]) -> T:
        """Create what is missing, and run one of the functions of the module `repair`."""
        async with self._database.connection() as connection:
            await self._prepare_once(connection)
            if not self._is_current:
                raise RefusedError("the tables are those of an earlier version", hint=_UPGRADE_HINT)
            result = await action(connection, self._schema)
        self._expects_duplicates = True
        return result

    async def retry_rejected(self, mappings: TopicMappings | None = None) -> None:
        """Move each event that was set aside to the table, in a transaction of its own. `counts` has the outcome."""
        await self.repair(lambda connection, _: self._retry_all(connection, mappings))

    async def _retry_all(self, connection: Connection, mappings: TopicMappings | None) -> None:
        statement = self._schema.statement
        await self._check_table(connection)
        async with transaction(connection):
            ids = await fetch(connection, statement(_LIST_REJECTED))
        for (event_id,) in ids:
            self._expects_duplicates = True
            try:
                async with transaction(connection):
                    rows = await fetch(connection, statement(_TAKE_REJECTED), event_id)
                    events = [StoredEvent.of(row, mappings) for row in rows]
                    with_json = all([await self._refusals.is_jsonb(connection, event) for event in events])
                    inserted = await self._insert(connection, events, with_json=with_json, is_retry=True)
            except psycopg.Error as error:
                reason = reason_of(about_a_row(error))
                async with transaction(connection):
                    await connection.execute(statement(_UPDATE_REASON), [event_id, reason])
                self.counts.rejected += 1
            else:
                self.counts.written += inserted
                self.counts.duplicates += len(events) - inserted


def _first_part(batch: Batch, count: int) -> Batch:
    """The batch that ends after its first `count` events."""
    if count == len(batch.events):
        return batch
    events = batch.events[:count]
    offsets = {StreamPartition(event.stream, event.partition): event.offset + 1 for event in events}
    return replace(batch, events=events, next_offsets=offsets)
