"""Reads the time from which a retention counts, and finds the rows that it deletes. The caller opens a transaction."""

from typing import Final

from psycopg import errors

from tidegate_sinks.postgres.database import Connection
from tidegate_sinks.postgres.partitions.catalog import read_table
from tidegate_sinks.postgres.partitions.layout import Partition
from tidegate_sinks.postgres.retention.guard import Clock
from tidegate_sinks.postgres.retention.rows import CUTOFF, EVENT_IS_DUE, FAR_FUTURE, HOUR_IS_DUE
from tidegate_sinks.postgres.tables.hourly import summary_of
from tidegate_sinks.postgres.tables.packs import unpacked
from tidegate_sinks.postgres.tables.schema import Schema

COUNT_TIMEOUT_MS: Final = 10_000
"""A count that takes longer is replaced with the planner's estimate."""

# No index has the receive time. The last values have the newest one whatever the devices' clocks say, and the events
# just before now have it if a site's clock is ahead. A time in the far future is left out, because one site with a
# wrong clock would otherwise agree with any clock of the server.
_READ_CLOCK: Final = """
    SELECT date_part('epoch', now()), date_part('epoch', max(received)), (
        SELECT date_part('epoch', percentile_disc(0.5) WITHIN GROUP (ORDER BY receive_time))
        FROM (SELECT receive_time FROM {last} LIMIT 1000) AS sample
    ) FROM (
        SELECT coalesce(receive_time, event_time) FROM {last} UNION ALL (
            SELECT coalesce(receive_time, event_time) FROM {events} WHERE event_time <= now()
            ORDER BY event_time DESC LIMIT 100
        )
    ) AS newest (received) WHERE received < now() + interval '1 day'
"""
_RANGES: Final = (f"TIME < {CUTOFF}", f"TIME >= {CUTOFF} AND {FAR_FUTURE}")
_TABLES: Final = {
    "events": ("{events}", "event_time", EVENT_IS_DUE),
    "values": ("{values}", "event_time", EVENT_IS_DUE),
    "hourly": ("{hours}", "hour", HOUR_IS_DUE),
}
_OLD_PACKS: Final = f"(SELECT * FROM {{packed}} WHERE series = s.id AND hour < {CUTOFF} ORDER BY hour)"
_PACKED_VALUES: Final = f"""({unpacked(_OLD_PACKS, "event_time, receive_time")}) AS v
    WHERE {EVENT_IS_DUE.replace("RANGE", f"event_time < {CUTOFF}")}"""
_IN_PACKS: Final = {
    # The packs are read in order, so the first value that is found is in the oldest hour.
    "TIME": f"SELECT date_trunc('hour', event_time, 'UTC') FROM {_PACKED_VALUES} LIMIT 1",
    "count(*)": f"SELECT count(*) FROM {_PACKED_VALUES}",
}
# The view shows a listed hour, so a retention has to ask before it deletes that hour's summary too.
_LISTED_HOURS: Final = f"""(
        SELECT hour, summary.last_received FROM (
            SELECT DISTINCT due AS hour FROM {{changes}} WHERE series = s.id AND due > '-infinity'
            AND NOT EXISTS (SELECT FROM {{hours}} WHERE series = s.id AND hour = due)
        ) AS listed, LATERAL ({summary_of("s.id", "listed.hour")}) AS summary
    ) AS unstored"""
_SIZES: Final = """
    SELECT coalesce(avg((SELECT count(*) FROM {places} WHERE shape = sample.shape)), 0)::float8,
        (SELECT coalesce(avg(cardinality(offsets)), 0)::float8 FROM (TABLE {packed} LIMIT 1000) AS packs)
    FROM (TABLE {values} LIMIT 1000) AS sample
"""


async def read_clock(connection: Connection) -> Clock:
    """Return the database's time, and the receive times in the tables."""
    return Clock(*(await connection.fetch(_READ_CLOCK))[0])


async def oldest_expired_s(connection: Connection, kind: str, cutoff_s: float) -> float | None:
    """Return the time of the oldest row that has expired by a cutoff, or None if there is no such row."""
    for times in _RANGES:
        template = _gathered(connection.schema, kind, times, "date_part('epoch', min(found))", "TIME")
        ((oldest_s,),) = await connection.fetch(template, cutoff_s)
        if oldest_s is not None:
            return float(oldest_s)
    return None


async def read_partitions(connection: Connection, kind: str) -> list[Partition]:
    """Return the partitions that a kind of rows may wait for."""
    return [] if kind == "hourly" else (await read_table(connection, kind)).partitions


async def count_expired(connection: Connection, kind: str, cutoff_s: float) -> str:
    """Return how many rows have expired by a cutoff, as text such as `1,587` or `about 2,000,000`."""
    past, future = (
        _gathered(connection.schema, kind, times, "coalesce(sum(found), 0)::bigint", "count(*)") for times in _RANGES
    )
    try:
        async with connection.transaction(force_rollback=True):
            await connection.execute(f"SET LOCAL statement_timeout = {COUNT_TIMEOUT_MS}")
            ((count,),) = await connection.fetch(f"SELECT ({past}) + ({future})", cutoff_s)
    except errors.QueryCanceled:
        table, column, _ = _TABLES[kind]
        count = await _estimate(connection, f"{table} WHERE {column} < {CUTOFF}", cutoff_s)
        if kind == "values":
            ((row_size, pack_size),) = await connection.fetch(_SIZES)
            count = row_size * count + pack_size * await _estimate(
                connection, f"{{packed}} WHERE hour < {CUTOFF}", cutoff_s
            )
        estimate = float(format(count, ".2g"))
        return f"about {estimate:,.0f}"
    return f"{count:,}"


async def _estimate(connection: Connection, rows: str, cutoff_s: float) -> float:
    (((explained,),),) = await connection.fetch(f"EXPLAIN (FORMAT JSON) SELECT FROM {rows}", cutoff_s)
    return float(explained["Plan"]["Plan Rows"])


def _gathered(schema: Schema, kind: str, times: str, total: str, each: str) -> str:
    """A query over the expired rows in a range of times. Values and summaries are read by series, as their key is."""
    table, column, is_due = _TABLES[kind]
    is_due, order = is_due.replace("RANGE", times), "ORDER BY 1 LIMIT 1" if each == "TIME" else ""
    if kind == "events":
        source = f"(SELECT {each} AS found FROM {table} WHERE {is_due} {order})"
    else:
        key, keys = ("shape", "(SELECT shape AS id FROM {places})") if kind == "values" else ("series", "{series}")
        parts = [f"SELECT {each} AS found FROM {table} WHERE {is_due} AND {key} = s.id {order}"]
        if kind == "values" and schema.is_packed and times == _RANGES[0]:
            parts.append(_IN_PACKS[each])
        elif kind == "hourly":
            parts.append(f"SELECT {each} FROM {_LISTED_HOURS} WHERE {is_due} {order}")
        source = f"{keys} AS s, LATERAL ({' UNION ALL '.join(f'({part})' for part in parts)})"
    return f"SELECT {total} FROM {source} AS expired".replace("TIME", column)
