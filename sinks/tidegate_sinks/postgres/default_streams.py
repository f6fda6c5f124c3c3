"""Decides what a sink without the setting `stream` copies into its tables."""

from typing import Final

from tidegate_sinks.postgres.database import connected, transaction
from tidegate_sinks.postgres.settings import PostgresSettings

_READ: Final = "SELECT copies_all_streams FROM {state}"
_MARK_IF_NEW: Final = """
    UPDATE {state} SET copies_all_streams = true
    WHERE NOT EXISTS (SELECT FROM {offsets}) AND NOT EXISTS (SELECT FROM {events})
"""


async def copies_all_streams(settings: PostgresSettings) -> bool:
    """Whether no sink has used the tables, or a sink without the setting was the first. The answer is stored.

    The sink has opened its tables.

    Raises:
        TidegateError: the database does not answer, or refuses the sink.
    """
    async with connected(settings) as connection, transaction(connection):
        if await connection.fetch(_READ) == [(False,)]:
            await connection.run(_MARK_IF_NEW)
        return await connection.fetch(_READ) == [(True,)]
