"""Writes each event into PostgreSQL exactly once.

One transaction holds a batch's rows, their values, the gaps and the partitions' next offsets, so a crash never
separates them. The transaction first locks the offsets and drops the events before them, so it is harmless when the
former owner of a partition still writes. Offsets mean nothing on another cluster. There, the unique index on the
event's id keeps duplicates out.

A batch with too many values takes several transactions, as `BatchLimit` decides. A row that the table refuses is set
aside if `Refusals` finds that it is to blame.

The sink and the server work at the same time. While the server inserts a transaction's events, the sink encodes their
values. It then reads and parses the events of the next transaction. Those are only a forecast: the next call decides
what is written, so a failure, a rebalance or a rewind merely wastes the work.
"""

import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from itertools import filterfalse
from typing import Final

import psycopg
import structlog
from psycopg import errors

from tidegate import Event, StreamPartition
from tidegate.checkpoint import Checkpoint
from tidegate.errors import TidegateError
from tidegate.sink_report import TABLES_WAIT, SinkNotice
from tidegate_runtime.tasks import spawn
from tidegate_sinks.postgres.database import (
    Connection,
    Database,
    TimedOutError,
    about_a_row,
    is_row_error,
    reason_of,
    transaction,
)
from tidegate_sinks.postgres.erasing.ledger import STAMP, Ledger
from tidegate_sinks.postgres.erasing.site_names import forget_last_events
from tidegate_sinks.postgres.lease import COUNT_FOR_RELOAD
from tidegate_sinks.postgres.losses.completeness import withdraw_times
from tidegate_sinks.postgres.losses.gaps import gaps_before_start, store_gaps
from tidegate_sinks.postgres.losses.holes import note_sequences
from tidegate_sinks.postgres.parsed_events import ParsedEvents
from tidegate_sinks.postgres.partitions.partitioner import Partitioner
from tidegate_sinks.postgres.retention.enforcement import Retention
from tidegate_sinks.postgres.rows import RowEncoder, as_arrays
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.stored_event import STORED_COLUMNS, StoredEvent
from tidegate_sinks.postgres.tables.creation import are_current
from tidegate_sinks.postgres.tables.locks import SERIES_LOCK
from tidegate_sinks.postgres.tables.marker import TableLostError, add_state, is_table_lost
from tidegate_sinks.postgres.tables.upgrade import TablesNotReadyError, Upgrade
from tidegate_sinks.postgres.upkeep import RESTART_SCAN
from tidegate_sinks.postgres.values.packing import Packing
from tidegate_sinks.postgres.values.problems import current_notices
from tidegate_sinks.postgres.writing.batch_limit import BatchLimit
from tidegate_sinks.postgres.writing.event_writer import EventWriter
from tidegate_sinks.postgres.writing.offsets import (
    advance_offsets,
    read_checkpoint,
    read_reloaded_offset,
    rewind_offset,
    stored_offsets,
)
from tidegate_sinks.postgres.writing.refusals import Refusals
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
from tidegate_values.mappings import TopicMappings

IDLE_CHECK_INTERVAL_S: Final = 5.0
"""While no event comes, the sink checks this often that the database still has what it wrote."""

_INSERT_REJECTED: Final = """
    INSERT INTO {rejected} ({columns}, reason) SELECT *, $11::text FROM {given_rows} ON CONFLICT DO NOTHING
"""
_BEGIN: Final = f"SELECT pg_advisory_xact_lock_shared({SERIES_LOCK}), {STAMP}"
_ERASURE_LOST: Final = "the database has gone back to before an erase"
_UPGRADE_WAITS: Final = "upgrade"
"""The kind of notice of a sink that stores events in earlier tables."""
_MEANWHILE: Final = "Until then, the sink stores events, derives no values, and deletes nothing."
_LIST_REJECTED: Final = "SELECT id FROM {rejected} ORDER BY receive_time, sequence"
_TAKE_REJECTED: Final = f"DELETE FROM {{rejected}} WHERE id = $1::text RETURNING {STORED_COLUMNS}"
_UPDATE_REASON: Final = "UPDATE {rejected} SET reason = $2::text WHERE id = $1::text"


Reconcile = Callable[[PostgresSettings, str], Awaitable[Sequence[SinkNotice]]]
"""Compares the erasures of the tables that have this identity with the core's, and returns what needs attention."""

_log = structlog.get_logger()


class PostgresTarget:
    """A `Target` for one table."""

    def __init__(self, settings: PostgresSettings, reconcile: Reconcile | None = None) -> None:
        """`reconcile` is called whenever the database or the core may have been restored, before the next write."""
        self.counts = Counts()
        self.partitions: set[StreamPartition] = set()
        """Those that are assigned to this sink."""
        self.retention = Retention(settings)
        self.packing = Packing(settings.compact_history)
        """The upkeep applies these two."""
        self._settings = settings
        self._database = Database(settings)
        self._upgrade = Upgrade(is_partitioned=bool(settings.partition_tables))
        self._partitioner = Partitioner(settings)
        self._limit = BatchLimit()
        self._ledger = Ledger()
        self._reconcile = reconcile
        self._erase_notices: Sequence[SinkNotice] = ()
        self._awaits_erasing = False  # restored tables had to be upgraded first
        self._writer = EventWriter(settings, self._limit, self._ledger)
        self._refusals = Refusals(self._writer.store_one)
        self._unwritten: tuple[Batch, Sequence[Event]] | None = None  # a batch that failed midway, and its rest
        self._parsed = self._parsed_next = ParsedEvents()
        self._encoder = RowEncoder()
        self._checked_s = 0.0
        self._prepared: Connection | None = None
        self._offsets: dict[StreamPartition, int] = {}  # the stored next offsets, as last seen
        self._accepts_nothing = False
        self._notices: Sequence[SinkNotice] = ()

    @property
    def name(self) -> str:
        """The table, the database and the server."""
        host, port, database = self._address()
        return f"table {self._settings.table} of database {database} at {host or 'localhost'}:{port}"

    @property
    def identity(self) -> str:
        """See `Target`."""
        host, port, database = self._address()
        return f"{global_host(host)}:{port}/{database}/{self._settings.table}"

    def _address(self) -> tuple[str, str, str]:
        parameter = self._database.parameter
        return parameter("host") or parameter("hostaddr"), parameter("port"), parameter("dbname") or parameter("user")

    async def check(self) -> str:
        """Prepare everything in a transaction that is rolled back."""
        async with self._database.connection() as connection, transaction(connection, rolls_back=True):
            created = await self._prepare(connection)
            if await is_table_lost(connection):
                raise TableLostError(connection.schema.table)
            state = "the sink will create its tables" if created else "the tables exist"
            if obstacle := self._upgrade.obstacle:
                state = f"the sink will store events without their values, because {obstacle}; {obstacle.hint}"
            return f"PostgreSQL {connection.info.server_version // 10_000} accepts the login, and {state}"

    async def open(self) -> None:
        """Create the tables. Review the retention before any event is written, so that new tables need no wait."""
        async with self._database.connection() as connection:
            await self._prepare_once(connection)
            await self._check_table(connection)
        with suppress(TidegateError):  # the upkeep tries again, and logs the reason
            async with self._database.connection() as connection:
                if not self._upgrade.obstacle:
                    await self.retention.review(connection)

    def notices(self) -> Sequence[SinkNotice]:
        """See `Target`."""
        return [*self._erase_notices, *self.retention.notices(), *self.packing.notices(), *self._notices]

    async def close(self) -> None:
        """See `Target`."""
        await self._database.close()

    async def prepare(self) -> None:
        """Connect, and create or upgrade the tables, unless that is done."""
        async with self._database.connection() as connection:
            await self._prepare_once(connection)

    async def _prepare_once(self, connection: Connection) -> None:
        if connection is not self._prepared:
            try:
                async with transaction(connection):
                    created = await self._prepare(connection)
            except TablesNotReadyError as error:
                if self._settings.until_end:  # a command or a one-off run says what to do, and exits
                    raise
                self._report(TABLES_WAIT, reason := f"{error}; {error.hint}")
                raise TargetUnavailableError(reason) from error
            self._prepared = connection
            self._writer.defers_values = (obstacle := self._upgrade.obstacle) is not None
            if obstacle:
                self._report(_UPGRADE_WAITS, f"{obstacle}; {obstacle.hint}. {_MEANWHILE}")
            else:
                self._notices = [one for one in self._notices if one.kind not in {TABLES_WAIT, _UPGRADE_WAITS}]
            if created:
                _log.info("sink_tables_created", tables=list(map(connection.schema.quoted, created)))

    def _report(self, kind: str, reason: str) -> None:
        if self._notices != (notices := [SinkNotice(kind, "", "", reason)]):
            self._notices = notices
            _log.warning("sink_tables_not_upgraded", reason=reason)

    async def _check_table(self, connection: Connection) -> None:
        """Raise `TableLostError` if the table has lost its rows. Nothing is called complete after that."""
        async with transaction(connection):
            if is_lost := await is_table_lost(connection):
                await withdraw_times(connection)
        if is_lost:
            raise TableLostError(connection.schema.table)

    async def _prepare(self, connection: Connection) -> list[str]:
        """Create or upgrade the tables. Then run the statements without rows, which reveals a missing privilege."""
        created = await self._upgrade.run(connection)
        await add_state(connection, is_table_new="events" in created)
        if {"series", "values", "times"} & set(created):
            await connection.run(RESTART_SCAN)
        await self._writer.check_rights(connection)
        await connection.run(_INSERT_REJECTED, *as_arrays(()), "")
        await advance_offsets(connection, {}, {})
        return created

    async def start_offsets(
        self, partitions: Sequence[StreamPartition], sources: Mapping[str, Source]
    ) -> Mapping[StreamPartition, StartOffset]:
        """The offsets that were stored with the rows."""
        await self._reconcile_erasures()
        async with self._database.connection() as connection:
            await self._prepare_once(connection)
            async with transaction(connection):
                stored = await advance_offsets(connection, sources, dict.fromkeys(partitions, 0))
                await self._writer.expect_replay(connection)
        self._offsets |= stored
        self.partitions.update(partitions)
        return {partition: offset or "earliest" for partition, offset in stored.items()}

    async def _reconcile_erasures(self) -> None:
        """Call it whenever the database or the core may have been restored."""
        self._writer.values.forget()
        await self.prepare()
        if self._reconcile is not None:
            self._erase_notices = await self._reconcile(self._settings, self.identity)
            self._awaits_erasing = bool(self._erase_notices and self._upgrade.obstacle)
        async with self._database.connection() as connection, transaction(connection):
            await self._ledger.refresh(connection)

    async def checkpoint(self, partition: StreamPartition, source: Source, offset: int) -> Checkpoint:
        """See `Target`."""
        async with self._database.connection() as connection, transaction(connection):
            return await read_checkpoint(connection, source, partition.partition, offset)

    async def reloaded_offset(self, source: Source, partition: int) -> int:
        """See `ReloadedOffset`."""
        async with self._database.connection() as connection, transaction(connection):
            return await read_reloaded_offset(connection, source, partition)

    async def rewind(self, offsets: Mapping[StreamPartition, int], sources: Mapping[str, Source]) -> None:
        """See `Target`."""
        await self._reconcile_erasures()
        async with self._database.connection() as connection, transaction(connection):
            for (stream, partition), offset in sorted(offsets.items()):
                await rewind_offset(connection, sources[stream], partition, offset)
            await self._writer.expect_replay(connection)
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
        gaps = [*batch.gaps, *await gaps_before_start(batch, self._offsets, self._settings)]
        unwritten = self._unwritten[1] if self._unwritten and self._unwritten[0] is batch else batch.events
        rest = replace(batch, events=unwritten, next_offsets=moved, gaps=gaps)
        while True:
            if not self._parsed_next.begins(rest.events):
                self._plan_next(rest.events)
            self._parsed, self._parsed_next = self._parsed_next, ParsedEvents()
            await self._parsed.parse()
            count = len(self._parsed.events)
            part, later = _first_part(rest, count), rest.events[count:]
            parsing = spawn(self._parse_next(batch, later))
            try:
                is_written = await self._write_in_time(part, later)
            finally:
                parsing.cancel()
                self._parsed = ParsedEvents()
            if is_written:
                self._unwritten = (batch, later) if later else None
                if not later:
                    break
                rest = replace(rest, events=later)
        if self._settings.until_end:  # there may be no later check
            with suppress(TargetUnavailableError):
                async with self._database.connection() as connection:
                    await self._read_notices(connection)

    def _plan_next(self, events: Sequence[Event]) -> None:
        self._parsed_next = ParsedEvents(events[: self._limit.fitting(events, time.monotonic())], self._encoder)

    async def _parse_next(self, batch: Batch, later: Sequence[Event]) -> None:
        """The current values come first, so only one transaction's parsed values are in memory."""
        await self._parsed.all_taken.wait()
        self._plan_next(later if later or not batch.upcoming else await batch.upcoming())
        await self._parsed_next.parse()

    async def _read_notices(self, connection: Connection) -> None:
        if not self._upgrade.obstacle:
            async with transaction(connection):
                self._notices = await current_notices(connection)

    async def _write_in_time(self, batch: Batch, later: Sequence[Event]) -> bool:
        """Write a batch. Return False if it timed out, and the next attempt will be a lighter one."""
        has_begun = False
        try:
            async with self._database.connection() as connection:
                await self._prepare_once(connection)
                if not self._upgrade.obstacle:
                    await self._partitioner.prepare_for(connection, batch.events)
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
            elif self._limit.suspects(batch.events):
                async with self._database.connection() as connection:
                    await self._writer.blame_values(connection, batch.events[0])
            else:
                raise
            return False
        return True

    async def _check(self, connection: Connection, batch: Batch) -> None:
        """Notice a failover, a reload, a restore or an emptied table, also in a partition that has no new events."""
        async with transaction(connection):
            if self._upgrade.obstacle or not await are_current(connection):
                self._prepared = None
        await self._prepare_once(connection)
        if self._awaits_erasing and not self._upgrade.obstacle:
            raise OffsetsRewoundError("the upgraded tables may have readings that were erased")
        async with transaction(connection):
            stored = await stored_offsets(connection, batch.sources)
            if await self._ledger.refresh(connection):
                raise OffsetsRewoundError(_ERASURE_LOST)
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
            if isinstance(error, errors.UniqueViolation) and not self._writer.expects_duplicates:
                self._writer.expects_duplicates = True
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
            self._writer.expects_duplicates = True
            try:
                return await self._commit(connection, batch, with_json=False)
            except psycopg.Error as other:
                error = about_a_row(other)
        try:
            is_consistent = await self._refusals.is_to_blame(connection, event, later, error, with_json=with_json)
        except NothingAcceptedError:
            self._accepts_nothing = True
            raise
        self._writer.expects_duplicates = True
        try:
            await self._commit(connection, batch, with_json=with_json)
        except psycopg.Error as again:
            about_a_row(again)
            if not is_consistent:
                raise TargetUnavailableError(f"the table refuses rows on and off: {reason_of(again)}") from again
            await self._commit(connection, batch, with_json=with_json, rejection=reason_of(again))
            _log.warning("sink_event_rejected", id=event.id, sqlstate=again.sqlstate)
        return None

    async def _commit(
        self, connection: Connection, batch: Batch, *, with_json: bool = True, rejection: str | None = None
    ) -> None:
        """Run one transaction, and count its events after it has committed."""
        async with self._writing(connection):
            batch, erased = await self._begin(connection, batch)
            before = await advance_offsets(connection, batch.sources, dict.fromkeys(batch.next_offsets, 0))
            self._check_offsets(before)
            offsets: Mapping[tuple[str, int], int] = dict((self._offsets | before).items())
            events = [event for event in batch.events if event.offset >= offsets[event.stream, event.partition]]
            if await is_table_lost(connection):
                raise TableLostError(connection.schema.table)
            await store_gaps(connection, batch, before)
            if await note_sequences(connection, batch, before, self._parsed):  # retention may have left only values
                await self._writer.expect_replay(connection)
            await forget_last_events(connection, self._ledger.erasures, {one.edge for one in erased})
            if rejection is None:
                inserted = await self._writer.insert(connection, events, self._parsed, with_json=with_json)
            else:
                parameters = [*as_arrays(RowEncoder(with_json=with_json).encode(events)), rejection]
                inserted = await connection.run(_INSERT_REJECTED, *parameters)
            stored = await advance_offsets(connection, batch.sources, batch.next_offsets)
            written, rejected = (inserted, 0) if rejection is None else (0, inserted)
            if events:
                await connection.run(COUNT_FOR_RELOAD, written, len(events) - inserted, rejected)
        self._offsets |= stored
        self._accepts_nothing = False
        self.counts.written += written
        self.counts.rejected += rejected
        self.counts.duplicates += len(batch.events) - inserted

    @asynccontextmanager
    async def _writing(self, connection: Connection) -> AsyncIterator[None]:
        try:
            async with transaction(connection):
                yield
        except BaseException:
            self._writer.values.forget()
            raise

    async def _begin(self, connection: Connection, batch: Batch) -> tuple[Batch, Sequence[Event]]:
        """Let partitions change first. Return the batch in which erased events count as filtered, and those events."""
        ((_, stamp),) = await connection.fetch(_BEGIN)
        if await self._ledger.follow(connection, stamp):
            raise OffsetsRewoundError(_ERASURE_LOST)
        erasures = self._ledger.erasures
        if not erasures or not (erased := list(filter(erasures.has_event, batch.events))):
            return batch, ()
        kept = list(filterfalse(erasures.has_event, batch.events))
        return replace(batch, events=kept, filtered=[*batch.filtered, *erased]), erased

    # --- for an operator's commands

    async def repair[T](self, action: Callable[[Connection], Awaitable[T]]) -> T:
        """Create what is missing, and run one of the functions of the module `repair`."""
        async with self._database.connection() as connection:
            await self._prepare_once(connection)
            if obstacle := self._upgrade.obstacle:
                raise obstacle
            result = await action(connection)
        self._writer.expects_duplicates = True
        return result

    async def retry_rejected(self, mappings: TopicMappings | None = None) -> None:
        """Move each event that was set aside to the table, in a transaction of its own. `counts` has the outcome."""
        await self._reconcile_erasures()
        await self.repair(lambda connection: self._retry_all(connection, mappings))

    async def _retry_all(self, connection: Connection, mappings: TopicMappings | None) -> None:
        await self._check_table(connection)
        async with transaction(connection):
            ids = await connection.fetch(_LIST_REJECTED)
        for (event_id,) in ids:
            self._writer.expects_duplicates = True
            try:
                async with transaction(connection):
                    rows = await connection.fetch(_TAKE_REJECTED, event_id)
                    events = [StoredEvent.from_row(row, mappings) for row in rows]
                    with_json = all([await self._refusals.is_jsonb(connection, event) for event in events])
                    inserted = await self._writer.insert(
                        connection, events, ParsedEvents(), with_json=with_json, is_retry=True
                    )
            except psycopg.Error as error:
                reason = reason_of(about_a_row(error))
                async with transaction(connection):
                    await connection.run(_UPDATE_REASON, event_id, reason)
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
