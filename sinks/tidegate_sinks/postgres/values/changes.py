"""Lists the hours that a writer changes, inside its transaction. The module `hourly` explains that list."""

from collections.abc import Collection, Sequence
from typing import Final

from tidegate_sinks.postgres.database import Connection
from tidegate_sinks.postgres.rows import EncodedArray, bigint_array
from tidegate_sinks.postgres.tables.hourly import RECEIVED, SUMMARY_COLUMNS, TOTALS, added
from tidegate_sinks.postgres.tables.locks import HOURS_LOCK
from tidegate_sinks.postgres.tables.packs import unpack
from tidegate_sinks.postgres.tables.stamps import stamp_of

type Hours = Collection[tuple[int, int]]
"""Distinct pairs of a series' id and an hour, which counts from 1970."""

HOUR_NUMBER: Final = "floor(extract(epoch FROM event_time) / 3600)::bigint"
GIVEN_HOURS: Final = """(
        SELECT series, to_timestamp(number * 3600) AS hour FROM unnest($1::bigint[], $2::bigint[]) AS g (series, number)
    ) AS given"""
"""The rows that a statement gets from `hour_arrays`."""

# An hour is closed only when every transaction has ended that began within it. So its writers need no lock until then.
_SHARE_LOCK: Final = f"""
    SELECT pg_advisory_xact_lock_shared({HOURS_LOCK})
    WHERE to_timestamp($1::bigint * 3600) <= clock_timestamp() - interval '1 hour'
"""
# The sort puts all lookups before the first insert. Otherwise each could read a table that was planned as empty.
_LIST: Final = f"""
    INSERT INTO {{changes}} SELECT hour, series, hour, hour FROM {GIVEN_HOURS}
    WHERE (SELECT true FROM {{changes}} WHERE due = given.hour AND series = given.series LIMIT 1) IS NULL
    ORDER BY 1, 2 ON CONFLICT DO NOTHING
"""
QUEUE_UNCOUNTED: Final = """
    INSERT INTO {uncounted} SELECT series, to_timestamp(time_ms / 1000), extent
    FROM unnest($1::bigint[], $2::float8[], $3::integer[]) AS given (series, time_ms, extent) ON CONFLICT DO NOTHING
"""
"""Queues hours of counters. Each row has a series, a time in ms and an `Extent`."""
UNPACK: Final = unpack(f"SELECT * FROM {GIVEN_HOURS}")
COUNT_RETRIED: Final = f"""
    UPDATE {{hours}} AS old SET ({SUMMARY_COLUMNS}) = (SELECT {added("old", "new")}) FROM (
        SELECT series, hour, {TOTALS} FROM inserted JOIN {{hours}} USING (series)
        WHERE hour = date_trunc('hour', event_time, 'UTC') AND value IS NOT NULL AND {RECEIVED} <= last_received
        GROUP BY 1, 2
    ) AS new WHERE (old.series, old.hour) = (new.series, new.hour)
"""
"""Adds the `inserted` values of events that were set aside. A stored summary would take them for a replay."""


async def share_hours(connection: Connection, first_hour: int) -> str:
    """Keep the hours from this one on from being closed. Then return the stamp of the table of changes."""
    await connection.run(_SHARE_LOCK, first_hour)
    return str((await connection.fetch(stamp_of("changes")))[0][0])


async def open_hours(connection: Connection, hours: Hours) -> None:
    """Unpack the hours, and keep them from being closed until the transaction ends."""
    if hours:
        await connection.run(_SHARE_LOCK, min(hour for _, hour in hours))
        if connection.schema.is_packed:
            await connection.run(UNPACK, *hour_arrays(hours))


async def list_hours(connection: Connection, hours: Hours) -> None:
    """Note that open hours have new values."""
    if hours:
        await connection.run(_LIST, *hour_arrays(hours))


def hour_arrays(hours: Hours) -> Sequence[EncodedArray]:
    """The parameters for `GIVEN_HOURS`."""
    return [bigint_array([pair[column] for pair in hours]) for column in (0, 1)]
