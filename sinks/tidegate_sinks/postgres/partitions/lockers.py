"""Finds the long transactions that would keep a table or a partition from changing. It takes no lock on the tables.

Every query queues after a request for an exclusive lock. So the sink makes none that it would not get at once.
"""

import asyncio
from collections.abc import Sequence
from typing import Final

from psycopg import errors

from tidegate_sinks.postgres.database import Connection, transaction
from tidegate_sinks.postgres.partitions.layout import Partition, Table
from tidegate_sinks.postgres.tables.locks import SERIES_LOCK

_PAUSES_S: Final = (0.02, 0.04, 0.08, 0.16, 0.2)

# Two kinds of transactions make way when asked: the autovacuum of a partition, and the sinks' own writers.
_READ_LOCKERS: Final = f"""
    WITH held AS (
        SELECT * FROM pg_locks
        WHERE granted AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
    )
    SELECT virtualtransaction FROM held
    WHERE relation = $1::oid OR relation = ANY($2::oid[]) AND mode <> 'ShareUpdateExclusiveLock'
    UNION SELECT virtualtransaction FROM pg_locks JOIN pg_stat_activity USING (pid)
    WHERE $3::boolean AND datname = current_database() AND backend_xmin IS NOT NULL AND usesysid IS NOT NULL
    AND pid <> pg_backend_pid()
    EXCEPT SELECT virtualtransaction FROM held
    WHERE locktype = 'advisory' AND (classid::integer, objid::integer) = ({SERIES_LOCK})
"""


async def outwait_lockers(connection: Connection, table: Table, replaced: Sequence[Partition] = ()) -> None:
    """Wait until the transactions that now use a table have ended. Call this outside any transaction.

    Raises:
        LockNotAvailable: one of them is still open after half a second.
    """
    parent, oids = None if table.kind == "hypertable" else table.oid, [one.oid for one in replaced if one.oid]
    if await _outlasts(connection, parent, oids, any_snapshot=False):
        raise errors.LockNotAvailable("a long query or an open transaction is using the table")


async def has_long_transaction(connection: Connection, oid: int) -> bool:
    """Whether a transaction that uses a table, or has a snapshot of the database, is still open after half a second."""
    return await _outlasts(connection, None, [oid], any_snapshot=True)


async def is_in_long_use(connection: Connection, oids: list[int]) -> bool:
    """Whether a transaction that uses one of these relations is still open after half a second."""
    return await _outlasts(connection, None, oids, any_snapshot=False)


async def _outlasts(connection: Connection, parent: int | None, oids: list[int], *, any_snapshot: bool) -> bool:
    async def read() -> set[object]:
        async with transaction(connection):
            return set(await connection.fetch(_READ_LOCKERS, parent, oids, any_snapshot))

    lockers = await read()
    for pause_s in _PAUSES_S:
        if lockers:
            await asyncio.sleep(pause_s)
            lockers &= await read()
    return bool(lockers)
