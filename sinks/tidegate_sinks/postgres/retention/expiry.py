"""Applies the retention to the events or the values, by dropping partitions where it can.

An expired partition may hold a few rows that were received late. They move to the partition that takes over its range.
Rows are deleted instead if there are many such rows, if the partition is too wide to wait for, or if somebody follows
the deletes.
"""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime, timedelta
from typing import Final

import structlog
from psycopg import errors

from tidegate_sinks.postgres.database import Connection, fetch, transaction
from tidegate_sinks.postgres.partitions.catalog import DAY_S, Table, read_table
from tidegate_sinks.postgres.partitions.layout import SMALL_BYTES, Partition, kept_whole_from
from tidegate_sinks.postgres.partitions.partitioner import rebuild
from tidegate_sinks.postgres.retention.rows import delete_rows, is_held
from tidegate_sinks.postgres.tables.marker import CHOOSE_ANOTHER
from tidegate_sinks.postgres.tables.partition_functions import (
    IS_NOT_DUE,
    IS_NOT_SUMMARIZED,
    is_replicated,
    reacts_to_deletes,
)
from tidegate_sinks.postgres.tables.schema import Schema
from tidegate_sinks.postgres.turns import turn

_NEEDS_DELETES: Final = f"""
    SELECT {is_replicated("$1::oid")} OR {reacts_to_deletes("$1::oid")} OR row_security_active($1::oid)
"""
_KEEPS_MUCH: Final = f"""
    SELECT 1 FROM (
        SELECT sum(pg_column_size(r.*)) OVER (ROWS UNBOUNDED PRECEDING) AS bytes FROM TABLE AS r
        WHERE event_time >= to_timestamp($2::float8 * {DAY_S}) AND event_time < to_timestamp($3::float8 * {DAY_S})
        AND (IS_KEPT)
    ) AS kept WHERE bytes > $4::bigint LIMIT 1
"""
_IS_KEPT: Final = {"events": IS_NOT_DUE, "values": f"{IS_NOT_DUE} OR {IS_NOT_SUMMARIZED}"}
_ATTEMPTS: Final = 3
_OVERDUE_DAYS: Final = 0.25
"""If a dump or a query keeps a partition from being dropped, its rows are deleted once it is this much overdue."""

_log = structlog.get_logger()


class Expiry:
    """The retention of one relation. Its methods run outside any transaction."""

    def __init__(self, relation: str) -> None:
        self._relation = relation
        self._is_locked = False
        self._logged_reason: str | None = None

    async def drop_partitions(
        self, connection: Connection, schema: Schema, retention_days: float, now_s: float
    ) -> None:
        """Drop the partitions that have expired by the Unix time `now_s`, the oldest first."""
        table, drops_rows = await self._read(connection, schema)
        if schema.version < 5:
            return
        self._is_locked = False
        cutoff_day = now_s / DAY_S - retention_days
        cutoff = datetime.fromtimestamp(0, UTC) + timedelta(cutoff_day) if drops_rows else None
        for partition in (one for one in table.partitions if one.end_day <= cutoff_day):
            try:
                await self._drop_patiently(connection, schema, partition, cutoff)
            except errors.DependentObjectsStillExist as error:
                if (reason := error.diag.message_detail) != self._logged_reason:
                    self._logged_reason = reason
                    _log.warning("sink_partition_kept", reason=reason, hint="its expired rows are deleted instead")

    async def _drop_patiently(
        self, connection: Connection, schema: Schema, partition: Partition, cutoff: datetime | None
    ) -> None:
        for attempts_left in reversed(range(_ATTEMPTS)):
            try:
                await self._drop(connection, schema, partition, cutoff)
            except (errors.LockNotAvailable, errors.DeadlockDetected):
                if not attempts_left:
                    self._is_locked = True
                    raise
                await asyncio.sleep(1)
            else:
                return

    async def delete_rows(self, connection: Connection, schema: Schema, retention_days: float, now_s: float) -> None:
        """Delete the rows that have expired by the Unix time `now_s`, and that will not go with their partition."""
        table, drops_rows = await self._read(connection, schema)
        cutoff_s = now_s - retention_days * DAY_S
        overdue_day = cutoff_s / DAY_S - (min(_OVERDUE_DAYS, retention_days / 8) if self._is_locked else 0)
        end_day = kept_whole_from(table.partitions if drops_rows else (), overdue_day, retention_days)
        await delete_rows(connection, schema, self._relation, cutoff_s, end_day * DAY_S)

    async def _read(self, connection: Connection, schema: Schema) -> tuple[Table, bool]:
        """Return the table, and whether a partition that still has rows may be dropped."""
        async with transaction(connection):
            table = await read_table(connection, schema, self._relation)
            ((needs_deletes,),) = await fetch(connection, schema.statement(_NEEDS_DELETES), table.oid)
        return table, schema.version > 4 and not needs_deletes

    async def _drop(
        self, connection: Connection, schema: Schema, partition: Partition, cutoff: datetime | None
    ) -> None:
        relation = self._relation
        async with turn(connection, schema, is_long=True):
            table, replaced, bounds = await read_table(connection, schema, relation), [partition], []
            if table.kind == "partitioned":
                before = [one for one in table.partitions if one.end_day == partition.first_day]
                replaced = [*(one for one in before if one.size_bytes <= SMALL_BYTES), partition]
                bounds = [replaced[0].first_day, partition.end_day]
                if partition.size_bytes <= SMALL_BYTES:
                    if len(replaced) == 1:
                        return  # it is what earlier drops have left
                elif await self._keeps_much(connection, schema, partition, cutoff):
                    return
            if await is_held(connection, schema, relation):
                return
            if not await rebuild(connection, schema, table, replaced, bounds=bounds, cutoff=cutoff):
                return
            if relation == "events":
                await connection.execute(schema.statement(CHOOSE_ANOTHER))
        if partition.size_bytes:
            end = datetime.fromtimestamp(max(partition.end_day, 0) * DAY_S, UTC)
            _log.info("sink_partition_dropped", table=schema.quoted(relation), up_to=f"{end:%F}")

    async def _keeps_much(
        self, connection: Connection, schema: Schema, partition: Partition, cutoff: datetime | None
    ) -> bool:
        template = _KEEPS_MUCH.replace("TABLE", f"{{{self._relation}}}")
        template = template.replace("IS_KEPT", f"$1::timestamptz IS NULL OR {_IS_KEPT[self._relation]}")
        parameters = cutoff, partition.first_day, partition.end_day, SMALL_BYTES // 2
        return bool(await fetch(connection, schema.statement(template), *parameters))
