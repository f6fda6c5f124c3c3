"""Inserts events whose time a user's trigger changes, inside the caller's transaction.

PostgreSQL chooses a row's partition before the trigger runs, and refuses the row if it then belongs in another one. It
accepts the same row if it is inserted straight into that other partition.
"""

from collections.abc import Sequence
from typing import Any, Final

from psycopg import errors, sql

from tidegate_sinks.postgres.database import Connection
from tidegate_sinks.postgres.rows import as_arrays

_INSERT: Final = "INSERT INTO {events}"
_READ_PARTITIONS: Final = """
    SELECT relid::text FROM pg_partition_tree({events_name}) WHERE isleaf ORDER BY relid::oid DESC
"""


async def insert_anywhere(connection: Connection, template: str, rows: Sequence[bytes]) -> list[tuple[Any, ...]]:
    """Run a statement that begins with `INSERT INTO {events}`, and return its rows."""
    rest = connection.schema.statement(template.strip().removeprefix(_INSERT))

    async def insert(table: str, some: Sequence[bytes]) -> list[tuple[Any, ...]] | None:
        try:
            async with connection.transaction():
                cursor = await connection.execute(sql.SQL(f"INSERT INTO {table}") + rest, as_arrays(some))
        except (errors.FeatureNotSupported, errors.CheckViolation) as error:
            if error.diag.source_function not in {"ExecBRInsertTriggers", "ExecPartitionCheckEmitError"}:
                raise
            return None
        except errors.InsufficientPrivilege:
            if table == connection.schema.quoted("events"):
                raise
            return None  # row-level security closes the partitions themselves
        return await cursor.fetchall() if cursor.description else []

    tables = [connection.schema.quoted("events")]
    if (returned := await insert(tables[0], rows)) is not None:
        return returned
    tables += [name for (name,) in await connection.fetch(_READ_PARTITIONS)]
    returned = []
    for row in rows:
        for table in tables:
            if (stored := await insert(table, [row])) is not None:
                returned += stored
                break
        else:
            raise errors.CheckViolation("a trigger moves the row to another partition, which does not accept it")
        tables.sort(key=table.__ne__)  # the next row most likely goes there too
    return returned
