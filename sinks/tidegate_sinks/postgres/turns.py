"""Divides the work beside the writing of events into short transactions."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from tidegate_sinks.postgres.database import Connection, transaction
from tidegate_sinks.postgres.room import room_for
from tidegate_sinks.postgres.tables.hourly import AS_UPKEEP
from tidegate_sinks.postgres.tables.locks import SERIES_LOCK, UPKEEP_LOCK

PAGE_SERIES: Final = 100
TAKE_ALL_TURNS: Final = f"""
    SELECT pg_advisory_xact_lock({UPKEEP_LOCK}); SELECT pg_advisory_xact_lock({SERIES_LOCK}); {AS_UPKEEP}
"""
"""Begins a transaction that no sink's writing or upkeep overlaps."""

_READ_SENDERS: Final = "SELECT array_agg(id) FROM {series} GROUP BY edge, stream, device, topic, source"


@asynccontextmanager
async def turn(connection: Connection, *, is_long: bool = False, takes_bytes: float | None = 0) -> AsyncIterator[None]:
    """A transaction that no other sink's upkeep overlaps. Whoever queues after it for a lock waits only briefly.

    It begins only if the disk has room. `room_for` explains `takes_bytes`, and what it raises.
    """
    async with room_for(connection, takes_bytes), transaction(connection, is_long=is_long):
        await connection.run(f"SELECT pg_advisory_xact_lock({UPKEEP_LOCK})")
        await connection.execute(f"SET LOCAL lock_timeout = '2s'; {AS_UPKEEP}")
        yield


async def series_pages(connection: Connection) -> AsyncIterator[list[int]]:
    """Yield the ids of all series, a few at a time, outside any transaction. Those that share rows come together."""
    async with transaction(connection):
        senders = await connection.fetch(_READ_SENDERS)
    page: list[int] = []
    for number, (members,) in enumerate(senders, 1):
        page += members
        if len(page) >= PAGE_SERIES or number == len(senders):
            yield page
            page = []
