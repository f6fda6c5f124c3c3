"""Prepares the tables for `tidegate sink postgres reload`."""

from typing import Final

from tidegate_sinks.postgres.database import Connection, transaction
from tidegate_sinks.postgres.losses.completeness import withdraw_times
from tidegate_sinks.postgres.tables.hourly import LOCK_HOURS, store_summaries
from tidegate_sinks.postgres.tables.locks import UPKEEP_LOCK
from tidegate_sinks.postgres.tables.marker import CHOOSE_ANOTHER, is_table_lost
from tidegate_sinks.postgres.tables.packs import if_packed
from tidegate_sinks.postgres.tables.shapes import samples_of
from tidegate_sinks.postgres.turns import series_pages
from tidegate_sinks.postgres.upkeep import RESTART_SCAN
from tidegate_sinks.postgres.writing.offsets import READ_OFFSETS
from tidegate_sinks.target import Source

_RECORD_DELETION: Final = """
    INSERT INTO {losses} (id, stream, to_time, cause, reason)
    SELECT DISTINCT concat_ws('/', 'deleted', stream, now()), stream, now(), 'deleted',
        'deleted: the table was dropped, emptied or replaced'
    FROM {offsets} WHERE next_offset > 0
"""
_FORGET_GAPS: Final = """
    DELETE FROM {losses} WHERE cause IN ('expired', 'unreadable', 'deleted', 'lost');
    DELETE FROM {seen};
    UPDATE {state} SET offsets_before_reload = '{{}}'
"""
_REMEMBER_OFFSETS: Final = """
    UPDATE {state} SET offsets_before_reload = offsets_before_reload || coalesce((
        SELECT jsonb_object_agg(key, greatest(next_offset, (offsets_before_reload->>key)::bigint))
        FROM {offsets}, concat_ws('/', stream, cluster_id, stream_id, partition) AS key
    ), '{{}}')
"""
_REBUILD_HOURS: Final = store_summaries(
    f"SELECT DISTINCT * FROM {samples_of('$1::bigint', columns='series, hour')} AS v"
    + if_packed(" UNION SELECT series, hour FROM {packed} WHERE series = $1")
)


Offsets = dict[tuple[Source, int], int]
"""The next offset of each partition."""


async def read_offsets(connection: Connection) -> Offsets:
    """How far the sinks have read."""
    async with transaction(connection):
        return {(Source(*row[:3]), row[3]): row[4] for row in await connection.fetch(READ_OFFSETS)}


async def rewind(connection: Connection) -> None:
    """Make every sink of the table read its streams from the start. No row is deleted."""
    async for page in series_pages(connection):  # in case the summaries were emptied, and the values were not
        for series in page:
            async with transaction(connection):
                await connection.run(f"SELECT {LOCK_HOURS}")
                await connection.run(_REBUILD_HOURS, series)
    async with transaction(connection):
        await connection.run(f"SELECT pg_advisory_xact_lock({UPKEEP_LOCK})")
        await connection.run("SELECT FROM {offsets} ORDER BY stream, partition FOR UPDATE")
        was_deleted = await connection.fetch("SELECT 1 FROM {losses} WHERE cause = 'deleted'")
        is_lost = was_deleted or await is_table_lost(connection)
        await withdraw_times(connection)
        remembering = _FORGET_GAPS if is_lost else _REMEMBER_OFFSETS
        for template in (remembering, "UPDATE {offsets} SET next_offset = 0", CHOOSE_ANOTHER, RESTART_SCAN):
            await connection.run(template)


async def accept_loss(connection: Connection) -> bool:
    """If the table has lost its rows, record that as a gap, so that the sink continues. Return whether it had."""
    async with transaction(connection):
        if is_lost := await is_table_lost(connection):
            await connection.run(_RECORD_DELETION)
            await connection.run(CHOOSE_ANOTHER)
    return is_lost
