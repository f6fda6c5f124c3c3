"""Writes each event into PostgreSQL exactly once.

One transaction holds a batch's rows, the last values and the partitions' next offsets, so a crash on either side never
separates them. The transaction first locks the offsets and drops the events before them, so it is harmless when the
former owner of a partition still writes. Offsets mean nothing on another cluster. There, the unique index on the
event's id keeps duplicates out.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final

import psycopg
import structlog
from psycopg import errors

from tidegate import Event, StreamPartition
from tidegate_sinks.postgres.database import Connection, Database, reason_of
from tidegate_sinks.postgres.rows import COPY_HEADER, COPY_TRAILER, RowEncoder, SeriesKey
from tidegate_sinks.postgres.schema import Schema
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.target import Batch, Counts, OffsetsRewoundError, Source, StartOffset, global_host

_CHUNK_EVENTS: Final = 500
"""Rows are sent in chunks, so that the server inserts one chunk while the sink encodes the next."""

_ROW_ERRORS: Final = (
    psycopg.DataError,
    errors.CheckViolation,
    errors.ForeignKeyViolation,
    errors.UniqueViolation,
    errors.RaiseException,
    errors.ProgramLimitExceeded,
    errors.StatementTooComplex,
)
"""Errors that one row's content can cause, also through a constraint, index or trigger that the user added."""

_SIZE_ERRORS: Final = (errors.OutOfMemory, errors.QueryCanceled)
"""Errors that a smaller batch may avoid: too many chunks of a hypertable to lock, or the statement timeout."""

_CREATE_STAGING: Final = "CREATE TEMPORARY TABLE tidegate_staging ({event_columns}) ON COMMIT DELETE ROWS"
_COPY_TO_STAGING: Final = "COPY pg_temp.tidegate_staging ({columns}) FROM STDIN (FORMAT binary)"
_COPY_TO_EVENTS: Final = "COPY {events} ({columns}) FROM STDIN (FORMAT binary)"
_ADVANCE_OFFSETS: Final = """
    INSERT INTO {offsets} AS old (stream, cluster_id, stream_id, partition, next_offset)
    SELECT * FROM unnest($1::text[], $2::text[], $3::text[], $4::integer[], $5::bigint[]) ORDER BY 1, 4
    ON CONFLICT (stream, cluster_id, stream_id, partition)
    DO UPDATE SET next_offset = greatest(old.next_offset, excluded.next_offset)
    RETURNING stream, partition, next_offset
"""
_INSERT_NEW: Final = """
    WITH staged AS (DELETE FROM pg_temp.tidegate_staging RETURNING {columns})
    INSERT INTO {events} ({columns}) SELECT * FROM staged ON CONFLICT (event_time, id) DO NOTHING RETURNING id
"""
_INSERT_REJECTED: Final = """
    INSERT INTO {rejected} ({columns}, reason) SELECT {columns}, $1 FROM pg_temp.tidegate_staging ON CONFLICT DO NOTHING
"""
# Within a stream the sequence decides, because an edge's clock can jump back. The receive time decides between streams,
# and for a replaced edge that starts its sequences again.
_UPDATE_LAST: Final = """
    INSERT INTO {last} AS old (key, {columns})
    SELECT DISTINCT ON (1) sha256(
        convert_to(edge, 'UTF8') || decode('00', 'hex') || convert_to(device, 'UTF8') || decode('00', 'hex')
        || convert_to(topic, 'UTF8')
    ), {columns}
    FROM pg_temp.tidegate_staging ORDER BY 1, receive_time DESC
    ON CONFLICT (key) DO UPDATE SET
        stream = excluded.stream, sequence = excluded.sequence, id = excluded.id, event_time = excluded.event_time,
        receive_time = excluded.receive_time, payload = excluded.payload, json = excluded.json
    WHERE (
        excluded.receive_time > old.receive_time OR excluded.stream = old.stream AND excluded.sequence > old.sequence
    ) IS NOT FALSE
"""

_log = structlog.get_logger()


class PostgresTarget:
    """A `Target` for one table."""

    def __init__(self, settings: PostgresSettings) -> None:
        self.counts = Counts()
        self._database = Database(settings)
        self._schema = Schema(settings.table)
        self._prepared: Connection | None = None
        self._offsets: dict[StreamPartition, int] = {}  # the stored next offsets, as last seen
        self._expects_duplicates = False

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
            f"if the core was restored from a backup, run DELETE FROM {self._schema.quoted('offsets')} and start the "
            "sink again; it then reads the streams from the start and adds the events that the table lacks"
        )

    async def check(self) -> str:
        """Prepare everything in a transaction that is rolled back."""
        async with self._database.connection() as connection, connection.transaction(force_rollback=True):
            created = await self._prepare(connection)
            state = "the sink will create its tables" if created else "the tables exist"
            return f"PostgreSQL {connection.info.server_version // 10_000} accepts the login, and {state}"

    async def open(self) -> None:
        """Create the tables."""
        async with self._database.connection() as connection:
            await self._prepare_once(connection)

    async def close(self) -> None:
        """See `Target`."""
        await self._database.close()

    async def _prepare_once(self, connection: Connection) -> None:
        if connection is not self._prepared:
            async with connection.transaction():
                created = await self._prepare(connection)
            self._prepared = connection
            if created:
                _log.info("sink_tables_created", tables=created)

    async def _prepare(self, connection: Connection) -> list[str]:
        """Create what is missing. Then run the statements without rows, which reveals a missing privilege now."""
        created = await self._schema.create(connection)
        statement = self._schema.statement
        await connection.execute(statement(_CREATE_STAGING))
        await connection.execute(statement(_INSERT_NEW))
        await connection.execute(statement(_UPDATE_LAST))
        await connection.execute(statement(_INSERT_REJECTED), [""])
        await self._advance_offsets(connection, {}, {})
        return created

    async def start_offsets(
        self, partitions: Sequence[StreamPartition], sources: Mapping[str, Source]
    ) -> Mapping[StreamPartition, StartOffset]:
        """The offsets that were stored with the rows."""
        async with self._database.connection() as connection:
            await self._prepare_once(connection)
            stored = await self._advance_offsets(connection, sources, dict.fromkeys(partitions, 0))
        self._offsets |= stored
        return {partition: offset or "earliest" for partition, offset in stored.items()}

    async def write(self, batch: Batch) -> None:
        """Store the batch in one transaction, unless PostgreSQL rejects one of its rows."""
        moved = {key: offset for key, offset in batch.next_offsets.items() if offset > self._offsets.get(key, 0)}
        if not moved:
            self.counts.duplicates += len(batch.events)
            return
        async with self._database.connection() as connection:
            await self._prepare_once(connection)
            await self._write_or_split(connection, replace(batch, next_offsets=moved))

    async def _write_or_split(self, connection: Connection, batch: Batch) -> None:
        """Halve a batch that fails until the row is found that PostgreSQL rejects."""
        try:
            await self._commit(connection, batch)
        except (*_ROW_ERRORS, *_SIZE_ERRORS) as error:
            if isinstance(error, errors.UniqueViolation) and not self._expects_duplicates:
                self._expects_duplicates = True
                await self._write_or_split(connection, batch)
            elif len(batch.events) > 1:
                middle = len(batch.events) // 2
                first, second = batch.events[:middle], batch.events[middle:]
                offsets = {StreamPartition(event.stream, event.partition): event.offset + 1 for event in first}
                await self._write_or_split(connection, replace(batch, events=first, next_offsets=offsets))
                await self._write_or_split(connection, replace(batch, events=second))
            elif batch.events and isinstance(error, _ROW_ERRORS):
                await self._write_rejected(connection, batch, error)
            else:
                raise

    async def _write_rejected(self, connection: Connection, batch: Batch, error: psycopg.Error) -> None:
        """Store one event without its `json`. If the table rejects that too, store it in the table of rejected rows."""
        self._expects_duplicates = True
        try:
            await self._commit(connection, batch, with_json=False)
        except _ROW_ERRORS:
            await self._commit(connection, batch, rejection=reason_of(error))
            _log.warning("sink_event_rejected", id=batch.events[0].id, sqlstate=error.sqlstate)

    async def _commit(
        self, connection: Connection, batch: Batch, *, with_json: bool = True, rejection: str | None = None
    ) -> None:
        """Run one transaction, and count its events after it has committed."""
        async with connection.transaction():
            events = await self._lock_and_filter(connection, batch)
            if rejection is None:
                inserted = await self._insert(connection, events, with_json=with_json)
            else:
                await self._copy(connection, _COPY_TO_STAGING, events, with_json=False)
                inserted = (await connection.execute(self._schema.statement(_INSERT_REJECTED), [rejection])).rowcount
            stored = await self._advance_offsets(connection, batch.sources, batch.next_offsets)
        self._offsets |= stored
        self.counts.written += inserted if rejection is None else 0
        self.counts.rejected += 0 if rejection is None else inserted
        self.counts.duplicates += len(batch.events) - inserted

    async def _lock_and_filter(self, connection: Connection, batch: Batch) -> Sequence[Event]:
        """Lock the offsets of the batch's partitions, and return the events that are not stored yet."""
        stored = self._offsets | await self._advance_offsets(
            connection, batch.sources, dict.fromkeys(batch.next_offsets, 0)
        )
        for partition, offset in self._offsets.items():
            if stored[partition] < offset:
                raise OffsetsRewoundError(
                    f"the database had {partition.stream}[{partition.partition}] up to offset {offset}, "
                    f"and now has it up to {stored[partition]}"
                )
        offsets: Mapping[tuple[str, int], int] = dict(stored.items())
        return [event for event in batch.events if event.offset >= offsets[event.stream, event.partition]]

    async def _insert(self, connection: Connection, events: Sequence[Event], *, with_json: bool) -> int:
        """Insert the events that the table lacks, update the last values, and return the number of new rows."""
        if self._expects_duplicates:  # COPY is faster, but can't skip duplicates
            await self._copy(connection, _COPY_TO_STAGING, events, with_json=with_json)
            cursor = await connection.execute(self._schema.statement(_INSERT_NEW))
            new_ids = {row[0] for row in await cursor.fetchall()}
            encoder = RowEncoder(with_json=with_json)
            encoder.encode(event for event in events if event.id in new_ids)
            last_rows = encoder.last_rows
            inserted = cursor.rowcount
            self._expects_duplicates = inserted < len(events)
        else:
            last_rows = await self._copy(connection, _COPY_TO_EVENTS, events, with_json=with_json)
            inserted = len(events)
        await self._update_last_values(connection, last_rows.values())
        return inserted

    async def _copy(
        self, connection: Connection, template: str, events: Sequence[Event], *, with_json: bool
    ) -> dict[SeriesKey, bytes]:
        """COPY the events, and return the last row of each edge, stream, device and topic."""
        encoder = RowEncoder(with_json=with_json)
        async with connection.cursor().copy(self._schema.statement(template)) as copy:
            await copy.write(COPY_HEADER)
            for start in range(0, len(events), _CHUNK_EVENTS):
                await copy.write(b"".join(encoder.encode(events[start : start + _CHUNK_EVENTS])))
                await asyncio.sleep(0)
            await copy.write(COPY_TRAILER)
        return encoder.last_rows

    async def _update_last_values(self, connection: Connection, rows: Iterable[bytes]) -> None:
        async with connection.cursor().copy(self._schema.statement(_COPY_TO_STAGING)) as copy:
            await copy.write(b"".join((COPY_HEADER, *rows, COPY_TRAILER)))
        await connection.execute(self._schema.statement(_UPDATE_LAST))

    async def _advance_offsets(
        self, connection: Connection, sources: Mapping[str, Source], offsets: Mapping[StreamPartition, int]
    ) -> dict[StreamPartition, int]:
        """Lock the stored offsets, raise them to at least `offsets`, and return them."""
        rows = [(*sources[stream], partition, offset) for (stream, partition), offset in offsets.items()]
        columns = [[row[index] for row in rows] for index in range(5)]
        cursor = await connection.execute(self._schema.statement(_ADVANCE_OFFSETS), columns)
        return {StreamPartition(stream, partition): offset for stream, partition, offset in await cursor.fetchall()}
