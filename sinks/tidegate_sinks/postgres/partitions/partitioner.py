"""Converts plain tables, and cuts the partitions that the next rows need.

Rows never depend on it: while it fails, they go to a wider partition, or to the plain table.
"""

import time
from collections.abc import Collection, Sequence
from datetime import datetime
from typing import Final

import psycopg
import structlog

from tidegate import Event
from tidegate_sinks.postgres.database import Connection, can_continue, reason_of, transaction
from tidegate_sinks.postgres.partitions.catalog import IS_GIVEN_HYPERTABLE, date_of, read_bytes_by_day, read_table
from tidegate_sinks.postgres.partitions.layout import (
    DAY_S,
    SMALL_BYTES,
    Partition,
    Table,
    around_rows,
    cuts,
    days_ahead,
    width_days,
)
from tidegate_sinks.postgres.partitions.lockers import outwait_lockers
from tidegate_sinks.postgres.room import room_for
from tidegate_sinks.postgres.senders import received_ms
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.tables.conversion_functions import FENCE
from tidegate_sinks.postgres.tables.partition_functions import MOVED_BYTES_MAX
from tidegate_sinks.postgres.turns import turn

_DAY_MS: Final = 1000 * DAY_S
_REMEMBERED_DAYS_MAX: Final = 10_000
_RETRY_DELAY_S: Final = 10.0

_LOCK: Final = "SELECT pg_advisory_xact_lock(hashtext('tidegate sink: partitions'), hashtext($1::text))"
# In a plain table, new rows reuse the space of deleted ones. In a first partition they don't, and only its owner can
# compact it. So the disk would need room for twice the retention.
_CONVERT: Final = """
    SELECT CASE WHEN $2::boolean AND NOT pg_has_role(relowner, 'USAGE')
        THEN 'it is large and has a retention, and only its owner could compact it' ELSE {convert}(oid) END
    FROM pg_class WHERE oid = $1::oid
"""
_IS_VALIDATION_NEXT: Final = f"""
    SELECT 1 FROM pg_constraint WHERE conrelid = $1::oid AND conname = '{FENCE}' AND NOT convalidated
"""
_ANALYZE: Final = "SELECT {analyze}($1::oid)"
_SHARE_RIGHTS: Final = "SELECT {share}($1::oid)"
_REBUILD: Final = "SELECT {rebuild}($1::oid, $2::oid[]::regclass[], $3::date[], $4::timestamptz)"
_NARROW_CHUNKS: Final = f"""
    SELECT format('SELECT %s.set_chunk_time_interval(%L, interval %L)', extnamespace::regnamespace, $1::regclass, width)
    FROM timescaledb_information.dimensions, pg_extension, make_interval(days => $2::integer) AS width
    WHERE {IS_GIVEN_HYPERTABLE} AND extname = 'timescaledb' AND time_interval > width
    AND pg_has_role((SELECT relowner FROM pg_class WHERE oid = $1), 'USAGE')
"""

_log = structlog.get_logger()


def retention_days_of(settings: PostgresSettings) -> dict[str, float | None]:
    """The relations that are partitioned, with their retention."""
    return {"events": settings.events_retention_days, "values": settings.values_retention_days}


async def rebuild(
    connection: Connection,
    table: Table,
    replaced: Sequence[Partition],
    *,
    bounds: Sequence[float],
    cutoff: datetime | None = None,
) -> bool:
    """Replace partitions, without the rows that have expired by the cutoff. Return False if nothing was changed."""
    oids, dates = [one.oid for one in replaced if one.oid], list(map(date_of, bounds))
    return await connection.fetch(_REBUILD, table.oid, oids, dates, cutoff) == [(True,)]


class Partitioner:
    """Works for one connection, outside any transaction."""

    def __init__(self, settings: PostgresSettings) -> None:
        self.unfinished: set[str] = set()
        """The relations whose conversion has begun."""
        self._converts = bool(settings.partition_tables)
        self._retention_days = retention_days_of(settings)
        self._staying_plain: set[int] = set()
        self._narrowed: set[int] = set()  # another cut would only move more of their rows
        self._prepared_days: set[int] = set()
        self._retry_s = 0.0
        self._logged_reason = ""

    async def prepare_for(self, connection: Connection, events: Sequence[Event]) -> None:
        """Give the days of a batch their partitions. A day counts if its events were received within a month of it."""
        new_days = {event.event_time_ms // _DAY_MS for event in events} - self._prepared_days
        if not new_days or time.monotonic() < self._retry_s:
            return
        days = {one.event_time_ms // _DAY_MS for one in events if received_ms(one) - one.event_time_ms < 31 * _DAY_MS}
        try:
            for relation in self._retention_days:
                if (table := await self._read(connection, relation)).is_empty:
                    await self._convert(connection, relation, table)
                await self._cut(connection, relation, days, is_writer=True)
        except psycopg.Error as error:
            if not can_continue(connection):
                raise
            self._retry_s = time.monotonic() + _RETRY_DELAY_S
            self._log_delay(error)
        is_full = len(self._prepared_days) > _REMEMBERED_DAYS_MAX
        self._prepared_days = new_days if is_full else self._prepared_days | new_days

    def _log_delay(self, error: psycopg.Error) -> None:
        if self._logged_reason != reason_of(error):
            self._logged_reason = reason_of(error)
            _log.info("sink_partition_delayed", reason=self._logged_reason)

    async def maintain(self, connection: Connection, relation: str) -> None:
        """Convert and analyse the table. If it gets rows, cut the partitions of the coming days."""
        async with room_for(connection, None):
            table = await self._convert(connection, relation, await self._read(connection, relation))
        if table.kind == "partitioned":
            async with turn(connection, takes_bytes=None):
                await connection.run(_SHARE_RIGHTS, table.oid)
            today = int(table.now_day)
            is_active = any(one.first_day <= today < one.end_day and one.size_bytes for one in table.partitions)
            try:
                async with room_for(connection, None):
                    await self._cut(connection, relation, days_ahead(today) if is_active else ())
            except psycopg.errors.LockNotAvailable as error:
                self._log_delay(error)
            async with transaction(connection, is_long=True):
                await connection.run(_ANALYZE, table.oid)
        elif table.kind == "hypertable" and relation == "events" and (days := self._retention_days[relation]):
            # The chunks of values stay a week wide, because one event's values may span five years.
            async with turn(connection, takes_bytes=None):
                for (command,) in await connection.fetch(_NARROW_CHUNKS, table.oid, width_days(days)):
                    await connection.execute(command)

    async def _read(self, connection: Connection, relation: str) -> Table:
        async with transaction(connection):
            return await read_table(connection, relation)

    async def _lock_and_read(self, connection: Connection, relation: str) -> Table:
        await connection.execute(_LOCK, [connection.schema.quoted(relation)])
        return await read_table(connection, relation)

    def _needs_conversion(self, table: Table) -> bool:
        """A conversion that has begun is finished under any settings, because it holds later times back."""
        begins = table.kind == "plain" and self._converts and table.oid not in self._staying_plain
        return begins or table.kind == "converting"

    async def _convert(self, connection: Connection, relation: str, table: Table) -> Table:
        """Convert the table if it needs that, and return its new state."""
        name = connection.schema.quoted(relation)
        while self._needs_conversion(table):
            if table.kind == "converting":
                self.unfinished.add(relation)
            async with transaction(connection):
                blocks_nobody = await connection.fetch(_IS_VALIDATION_NEXT, table.oid)
            if not blocks_nobody:
                await outwait_lockers(connection, table)
            # The writer waits for an empty table's conversion, so that keeps the usual time limits.
            async with transaction(connection, is_long=not table.is_empty):
                table = await self._lock_and_read(connection, relation)
                if not self._needs_conversion(table):
                    break  # another connection was faster
                is_large = table.partitions[0].size_bytes > SMALL_BYTES
                needs_owner = table.kind == "plain" and is_large and self._retention_days[relation] is not None
                ((obstacle,),) = await connection.fetch(_CONVERT, table.oid, needs_owner)
            if obstacle:
                self._staying_plain.add(table.oid)
                _log.info("sink_table_stays_plain", table=name, reason=obstacle)
            table = await self._read(connection, relation)
            if table.kind == "partitioned":
                _log.info("sink_table_partitioned", table=name)
        self.unfinished.discard(relation)
        return table

    async def _cut(
        self, connection: Connection, relation: str, days: Collection[int], *, is_writer: bool = False
    ) -> None:
        """A writer cuts only if its own days need that. It then cuts the coming days too."""
        while (table := await self._read(connection, relation)).kind == "partitioned":
            if is_writer and self._next_cut(relation, table, days):
                days, is_writer = {*days, *days_ahead(int(table.now_day))}, False
            if (cut := self._next_cut(relation, table, days)) is None:
                return
            partition, bounds = cut
            if partition.oid:  # a missing partition is only attached, which takes no exclusive lock
                await outwait_lockers(connection, table, [partition])
            async with transaction(connection):
                locked = await self._lock_and_read(connection, relation)
                if [one[:2] for one in locked.partitions] != [one[:2] for one in table.partitions]:
                    continue  # another connection was faster
                if partition.size_bytes > MOVED_BYTES_MAX:
                    bounds = around_rows(bounds, await read_bytes_by_day(connection, relation, partition))
                if len(bounds) > 2 or not partition.oid:
                    await rebuild(connection, table, [partition], bounds=bounds)
            if partition.oid:
                self._narrowed.add(partition.oid)

    def _next_cut(self, relation: str, table: Table, days: Collection[int]) -> tuple[Partition, list[float]] | None:
        for partition, bounds in cuts(table.partitions, days, int(table.now_day), self._retention_days[relation]):
            if partition.oid not in self._narrowed:
                return partition, bounds
        return None
