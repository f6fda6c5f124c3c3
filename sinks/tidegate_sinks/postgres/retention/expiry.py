"""Applies the retention to the events or the values, by dropping partitions where it can.

An expired partition may hold a few rows that were received late. They move to the partition that takes over its range.
Rows are deleted instead if there are many such rows, if the partition is too wide to wait for, or if somebody follows
the deletes.

`DETACH CONCURRENTLY` is no use here. Until the last older transaction has ended, it would hide the late rows, and make
inserts into the partition's range fail.
"""

import asyncio
import math
from datetime import UTC, datetime
from typing import Final

import structlog
from psycopg import errors

from tidegate_sinks.postgres.database import Connection, transaction
from tidegate_sinks.postgres.partitions.catalog import read_table
from tidegate_sinks.postgres.partitions.layout import DAY_S, Partition
from tidegate_sinks.postgres.partitions.lockers import outwait_lockers
from tidegate_sinks.postgres.partitions.partitioner import rebuild
from tidegate_sinks.postgres.retention.expiry_plan import ExpiryPlan, Observers, plan_drop, plan_expiry
from tidegate_sinks.postgres.retention.rows import delete_rows, is_held
from tidegate_sinks.postgres.tables.marker import CHOOSE_ANOTHER
from tidegate_sinks.postgres.tables.partition_functions import (
    IS_NOT_DUE,
    IS_NOT_SUMMARIZED,
    is_replicated,
    reacts_to_deletes,
)
from tidegate_sinks.postgres.turns import turn

_READ_OBSERVERS: Final = f"""
    SELECT {is_replicated("$1::oid")}, {reacts_to_deletes("$1::oid")}, row_security_active($1::oid)
"""
_KEEPS_MORE: Final = f"""
    SELECT 1 FROM (
        SELECT sum(pg_column_size(r.*)) OVER (ROWS UNBOUNDED PRECEDING) AS bytes FROM TABLE AS r
        WHERE event_time >= to_timestamp($2::float8 * {DAY_S}) AND event_time < to_timestamp($3::float8 * {DAY_S})
        AND (IS_KEPT)
    ) AS kept WHERE bytes > $4::bigint LIMIT 1
"""
_IS_KEPT: Final = {"events": IS_NOT_DUE, "values": f"{IS_NOT_DUE} OR {IS_NOT_SUMMARIZED}"}
_ATTEMPTS: Final = 3

_log = structlog.get_logger()


class Expiry:
    """The retention of one relation. Its methods run outside any transaction."""

    def __init__(self, relation: str) -> None:
        self._relation = relation
        self._is_locked = False
        self._logged_reason: str | None = None

    async def drop_partitions(self, connection: Connection, retention_days: float, now_s: float) -> None:
        """Drop the partitions that have expired by the Unix time `now_s`, the oldest first."""
        plan = await self._plan(connection, retention_days, now_s)
        self._is_locked = False
        for partition in plan.dropped:
            try:
                await self._drop_patiently(connection, partition, plan.drop_cutoff)
            except errors.DependentObjectsStillExist as error:
                if (reason := error.diag.message_detail) != self._logged_reason:
                    self._logged_reason = reason
                    _log.warning("sink_partition_kept", reason=reason, hint="its expired rows are deleted instead")

    async def _drop_patiently(self, connection: Connection, partition: Partition, cutoff: datetime | None) -> None:
        for attempts_left in reversed(range(_ATTEMPTS)):
            try:
                await self._drop(connection, partition, cutoff)
            except errors.LockNotAvailable, errors.DeadlockDetected:
                if not attempts_left:
                    self._is_locked = True
                    raise
                await asyncio.sleep(1)
            else:
                return

    async def delete_rows(self, connection: Connection, retention_days: float, now_s: float) -> None:
        """Delete the rows that have expired by the Unix time `now_s`, and that will not go with their partition."""
        plan = await self._plan(connection, retention_days, now_s)
        await delete_rows(connection, self._relation, plan.cutoff_s, plan.deleted_end_s)

    async def _plan(self, connection: Connection, retention_days: float, now_s: float) -> ExpiryPlan:
        async with transaction(connection):
            table = await read_table(connection, self._relation)
            (observers,) = await connection.fetch(_READ_OBSERVERS, table.oid)
        return plan_expiry(
            table, Observers(*observers), retention_days=retention_days, now_s=now_s, is_locked=self._is_locked
        )

    async def _drop(self, connection: Connection, partition: Partition, cutoff: datetime | None) -> None:
        relation = self._relation
        async with transaction(connection):
            table = await read_table(connection, relation)
        if (drop := plan_drop(table, partition)) is None:
            return
        await outwait_lockers(connection, table, drop.replaced)
        async with turn(connection, is_long=True, takes_bytes=None):
            keeps_more = await self._keeps_more(connection, partition, cutoff, drop.kept_bytes_max)
            self._is_locked = keeps_more and math.isfinite(partition.first_day)  # its late rows may expire soon
            if keeps_more:
                return
            if await is_held(connection, relation):
                return
            if not await rebuild(connection, table, drop.replaced, bounds=drop.bounds, cutoff=cutoff):
                return
            if relation == "events":
                await connection.run(CHOOSE_ANOTHER)
        if partition.size_bytes:
            end = datetime.fromtimestamp(max(partition.end_day, 0) * DAY_S, UTC)
            _log.info("sink_partition_dropped", table=connection.schema.quoted(relation), up_to=f"{end:%F}")

    async def _keeps_more(
        self,
        connection: Connection,
        partition: Partition,
        cutoff: datetime | None,
        bytes_max: int | None,
    ) -> bool:
        if bytes_max is None:
            return False
        template = _KEEPS_MORE.replace("TABLE", f"{{{self._relation}}}")
        template = template.replace("IS_KEPT", f"$1::timestamptz IS NULL OR {_IS_KEPT[self._relation]}")
        parameters = cutoff, partition.first_day, partition.end_day, bytes_max
        return bool(await connection.fetch(template, *parameters))
