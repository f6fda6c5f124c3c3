"""Decides what a sink without the setting `stream` copies into its tables."""

from typing import Final

from tidegate_sinks.postgres.database import Database, fetch, transaction
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.tables.schema import Schema

# The column is missing from the tables of an earlier version.
_READ: Final = "SELECT (to_jsonb(s) ->> 'copies_all_streams')::boolean FROM {state} AS s"
_MARK_IF_NEW: Final = """
    UPDATE {state} SET copies_all_streams = true
    WHERE NOT EXISTS (SELECT FROM {offsets}) AND NOT EXISTS (SELECT FROM {events})
"""


async def copies_all_streams(settings: PostgresSettings) -> bool:
    """Whether no sink has used the tables, or a sink without the setting was the first. The answer is stored.

    Raises:
        TidegateError: the database does not answer, or refuses the sink.
    """
    database, schema = Database(settings), Schema(settings.table)
    try:
        async with database.connection() as connection, transaction(connection):
            if not await schema.is_current(connection):
                return False
            if await fetch(connection, schema.statement(_READ)) == [(False,)]:
                await connection.execute(schema.statement(_MARK_IF_NEW))
            return await fetch(connection, schema.statement(_READ)) == [(True,)]
    finally:
        await database.close()
