"""Converts the values of earlier tables, which have a row each, into one row for each message.

The views read both kinds of row, so nothing waits for this. The upgrade queues each sender with its series. A
transaction merges the next values of the senders that are furthest behind, and stores how far they have come. So the
oldest pages of the table are freed first, new rows reuse them, and a crash loses nothing.
"""

import time
from typing import Final

import structlog

from tidegate_sinks.postgres.database import Connection, transaction
from tidegate_sinks.postgres.partitions.catalog import IS_GIVEN_HYPERTABLE, read_table
from tidegate_sinks.postgres.room import step_rows
from tidegate_sinks.postgres.tables.shapes import ALL_COLUMNS, BY_KEY, gathered
from tidegate_sinks.postgres.turns import turn

PAGE_VALUES: Final = 20_000
_PAGE_SERIES: Final = 400

# The view that has the counters' figures of tables 6 and 7 reads only rows of one value.
_CAN_MERGE: Final = "SELECT FROM {unmerged} WHERE to_regclass({former_name}) IS NULL LIMIT 1"
# Changing a compressed chunk would expand it.
_SKIP_COMPRESSED: Final = f"""
    UPDATE {{unmerged}} SET event_time = range_end FROM (
        SELECT max(range_end) AS range_end FROM timescaledb_information.chunks
        WHERE {IS_GIVEN_HYPERTABLE} AND is_compressed
    ) AS compressed WHERE event_time < range_end
"""
_IS_LATER: Final = "r.event_time >= due.event_time AND (r.event_time, r.id) > (due.event_time, due.id)"
_MERGE: Final = f"""
    WITH due AS (
        SELECT *, sum(cardinality(members)) OVER () AS total FROM (
            SELECT *, sum(cardinality(members)) OVER (ORDER BY event_time, series) - cardinality(members) AS earlier
            FROM (SELECT * FROM {{unmerged}} ORDER BY event_time, series LIMIT {_PAGE_SERIES}) AS oldest
        ) AS sized WHERE earlier < {_PAGE_SERIES}
    ), page AS MATERIALIZED (
        SELECT * FROM due LEFT JOIN LATERAL (
            SELECT one.* FROM unnest(members) AS member, LATERAL (
                SELECT r.event_time, r.id FROM {{values}} AS r WHERE shape = member AND {_IS_LATER}
                ORDER BY 1, 2 OFFSET $1::integer / total LIMIT 1
            ) AS one ORDER BY 1, 2 LIMIT 1
        ) AS ending (end_time, end_id) ON true
    ), advanced AS (
        UPDATE {{unmerged}} AS u SET (event_time, id) = (end_time, end_id) FROM page
        WHERE u.series = page.series AND end_time IS NOT NULL
    ), finished AS (
        DELETE FROM {{unmerged}} AS u USING page WHERE u.series = page.series AND end_time IS NULL
    ), gone ({ALL_COLUMNS}) AS (
        DELETE FROM {{values}} AS r USING (
            SELECT unnest(members) AS member, event_time, id, coalesce(end_time, 'infinity') AS end_time,
                coalesce(end_id, 0) AS end_id FROM page
        ) AS due WHERE shape = member AND {_IS_LATER} AND r.event_time <= end_time
        AND (r.event_time, r.id) <= (end_time, end_id)
        RETURNING shape, r.event_time, r.id, receive_time, value, bad_quality, text, sent_by, sent_as
    ), {gathered("gone")}
    SELECT to_json(min(end_time)) #>> '{{{{}}}}' FROM page HAVING count(*) > 0
"""

_log = structlog.get_logger()


async def merge_values(connection: Connection, duration_s: float) -> bool:
    """Merge for about this long, outside any transaction. Return whether more can be merged."""
    async with transaction(connection):
        if not await connection.fetch(_CAN_MERGE):
            return False
        table = await read_table(connection, "values")
    end_s, reached = time.monotonic() + duration_s, None
    while time.monotonic() < end_s:
        values = min(PAGE_VALUES, await step_rows(connection))
        async with turn(connection):
            if table.kind == "hypertable":
                await connection.run(_SKIP_COMPRESSED, table.oid)
            await connection.run(BY_KEY)
            if not (found := await connection.fetch(_MERGE, values)):
                _log.info("sink_values_converted")
                return False
        reached = found[0][0] or reached
    _log.info("sink_converting_values", reached_event_time=reached)
    return True
