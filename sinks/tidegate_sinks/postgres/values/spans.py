"""Stores the spans of the hours that have ended, so that queries are fast and the figures outlast the values.

The module `holding` explains spans. The caller holds the upkeep's lock, so only one connection stores spans or breaks.
"""

from __future__ import annotations

from typing import Final

from tidegate_sinks.postgres.database import Connection
from tidegate_sinks.postgres.tables.definitions import VIEWS
from tidegate_sinks.postgres.tables.holding import (
    ANY_EDGE,
    HOLD_MS_MAX,
    HOUR_MS,
    SPAN_COLUMNS,
    ms,
    sibling_ids,
    spans_of,
)
from tidegate_sinks.postgres.tables.schema import Schema

PAGE_HOURS: Final = 1_000
_PAGE_VALUES: Final = 200_000
_PAGE_RANGES: Final = 10

WHERE_WHOLE: Final = "'2101-01-01 00:00Z'"
"""A range of changes with this last hour leaves out the hours that have lost values, so that they keep their means."""

READ_ACTIVITY: Final = """
    SELECT (SELECT coalesce(sum(next_offset), 0) FROM {offsets}),
        concat_ws(' ', count(*), count(source), max(to_time), (SELECT count(*) FROM {rejected})) FROM {losses}
"""
"""A number that grows with each event, and a text that changes with nearly every change of the gaps."""

IS_SUMMARIZED: Final = """(event_time > now() OR NOT EXISTS (
        SELECT FROM {changes} AS c WHERE c.due IN ('-infinity', date_trunc('hour', event_time, 'UTC'))
        AND c.series = {values}.series
    ))"""
"""Whether retention may delete a row of the table of values."""


def _merged(periods: str) -> str:
    """A query that merges the overlapping rows of one with the columns stream, edge, from_ms and to_ms."""
    return f"""
        SELECT stream, edge, min(from_ms) AS from_ms, max(to_ms) AS to_ms FROM (
            SELECT *, count(*) FILTER (WHERE is_first) OVER (PARTITION BY stream, edge ORDER BY from_ms) AS number
            FROM (
                SELECT *, from_ms > max(to_ms) OVER (
                    PARTITION BY stream, edge ORDER BY from_ms ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING
                ) AS is_first FROM ({periods}) AS periods
            ) AS marked
        ) AS numbered GROUP BY stream, edge, number"""


# The sink's role may read the tables, but needs no right on the view.
_GAPS: Final = VIEWS["gaps"].split(" AS\n", 1)[1]
# A gap without an end only says that losses can't be known. One without a start ends every value that could reach it.
_KNOWN_GAPS: Final = f"""
    SELECT stream, coalesce(edge, {ANY_EDGE}) AS edge,
        least(coalesce({ms("from_time")}, {ms("to_time")} - {HOLD_MS_MAX}), {ms("to_time")}) AS from_ms,
        {ms("to_time")} AS to_ms
    FROM ({_GAPS}) AS gaps WHERE to_time IS NOT NULL AND octet_length(concat(stream, edge)) < 2000
"""
# If a gap has only grown or shrunk at its end, the hours before that keep their spans.
_CHANGED_HOURS: Final = f"""
    SELECT stream, edge,
        floor(CASE WHEN old_ms + new_ms IS NULL THEN from_ms ELSE least(old_ms, new_ms) END / {HOUR_MS}) * {HOUR_MS}
            AS from_ms,
        (floor(greatest(old_ms, new_ms) / {HOUR_MS}) + 1) * {HOUR_MS} AS to_ms
    FROM differences
"""
_COPY_GAPS: Final = f"""
    WITH differences AS (
        SELECT stream, edge, from_ms, old.to_ms AS old_ms, new.to_ms AS new_ms
        FROM ({_merged(_KNOWN_GAPS)}) AS new FULL JOIN {{breaks}} AS old USING (stream, edge, from_ms)
        WHERE new.to_ms IS DISTINCT FROM old.to_ms
    ), removed AS (
        DELETE FROM {{breaks}} WHERE (stream, edge, to_ms) IN (
            SELECT stream, edge, old_ms FROM differences EXCEPT SELECT stream, edge, new_ms FROM differences
        )
    ), added AS (
        INSERT INTO {{breaks}} SELECT stream, edge, from_ms, new_ms FROM differences WHERE new_ms IS NOT NULL
        ON CONFLICT (stream, edge, to_ms) DO UPDATE SET from_ms = excluded.from_ms
    )
    INSERT INTO {{changes}} SELECT '-infinity', s.id, first_hour, max(last_hour) FROM (
        SELECT stream, edge, to_timestamp(from_ms / 1000) AS first_hour,
            to_timestamp((to_ms - {HOUR_MS}) / 1000) AS last_hour
        FROM ({_merged(_CHANGED_HOURS)}) AS merged WHERE EXISTS (SELECT FROM {{spans}})
    ) AS changed, LATERAL (
        SELECT id FROM {{series}} WHERE stream = changed.stream AND edge = changed.edge
        UNION ALL SELECT id FROM {{series}} WHERE stream = changed.stream AND changed.edge = {ANY_EDGE}
    ) AS s
    WHERE (SELECT true FROM {{spans}} WHERE series = s.id AND hour BETWEEN first_hour AND last_hour LIMIT 1)
    GROUP BY 2, 3 ON CONFLICT DO NOTHING
"""
# The recursion skips from hour to hour in the values. It finds the hours that have no good value.
_SPLIT_RANGES: Final = f"""
    WITH RECURSIVE ranges AS (
        DELETE FROM {{changes}} WHERE due = '-infinity' AND series = ANY(ARRAY(
            SELECT series FROM {{changes}} WHERE due = '-infinity' ORDER BY series LIMIT {_PAGE_RANGES}
        )) RETURNING series, first_hour, last_hour
    ), found (series, hour, next_hour, last_hour) AS (
        SELECT series, NULL::timestamptz, first_hour, last_hour FROM ranges
        UNION ALL
        SELECT series, next.hour, next.hour + interval '1 hour', last_hour FROM found, LATERAL (
            SELECT date_trunc('hour', event_time, 'UTC') AS hour FROM {{values}} AS v
            WHERE v.series = found.series AND event_time >= next_hour ORDER BY event_time LIMIT 1
        ) AS next WHERE next.hour <= last_hour
    )
    INSERT INTO {{changes}} SELECT hour, series, hour, hour FROM (
        SELECT series, hour FROM found WHERE hour IS NOT NULL AND (last_hour <> {WHERE_WHOLE} OR NOT EXISTS (
            SELECT FROM {{spans}} AS s WHERE (s.series, s.hour) = (found.series, found.hour) AND area IS NOT NULL
            AND start_ms < (
                SELECT {ms("min(event_time)")} FROM {{values}} WHERE series = found.series AND event_time >= found.hour
            )
        ))
        UNION SELECT series, hour FROM ranges AS r, LATERAL (
            SELECT hour FROM {{hours}} WHERE series = r.series AND hour BETWEEN first_hour AND last_hour
            UNION ALL SELECT hour FROM {{spans}} WHERE series = r.series AND hour BETWEEN first_hour AND last_hour
        ) AS summarized WHERE last_hour <> {WHERE_WHOLE}
    ) AS hours ON CONFLICT DO NOTHING
"""
_HAS_RANGES: Final = "SELECT FROM {changes} WHERE due = '-infinity' LIMIT 1"
# An hour is due when every transaction has ended that began within it.
_DUE: Final = "due > '-infinity' AND due <= now() - interval '66 minutes'"
_HAS_DUE: Final = f"SELECT FROM {{changes}} WHERE {_DUE} LIMIT 1"
# One statement has one snapshot, so it removes exactly the changes whose values it reads.
_STORE_SPANS: Final = f"""
    WITH page AS (
        SELECT due, series, sum(count) OVER (ORDER BY due, series) - count AS earlier_values
        FROM (SELECT DISTINCT due, series FROM {{changes}} WHERE {_DUE} ORDER BY 1, 2 LIMIT $1::integer) AS c,
            coalesce((SELECT count FROM {{hours}} AS h WHERE (h.series, h.hour) = (c.series, c.due)), 0) AS count
    ), taken AS (
        DELETE FROM {{changes}} WHERE due BETWEEN (SELECT min(due) FROM page) AND (SELECT max(due) FROM page)
        AND (due, series) IN (SELECT due, series FROM page WHERE earlier_values < {_PAGE_VALUES}) RETURNING due, series
    ), stored AS (
        INSERT INTO {{spans}} (hour, series, {SPAN_COLUMNS})
        SELECT DISTINCT ON (due, span.series) due, span.* FROM (
            SELECT DISTINCT due, edge, stream, {sibling_ids("s")} AS ids
            FROM (SELECT DISTINCT * FROM taken) AS t,
                LATERAL (SELECT * FROM {{series}} WHERE id = t.series LIMIT 1) AS s
        ) AS sensor, LATERAL ({spans_of("sensor", "sensor.due")} OFFSET 0) AS span
        ON CONFLICT (series, hour) DO UPDATE
        SET ({SPAN_COLUMNS}) = ({", ".join(f"excluded.{name}" for name in SPAN_COLUMNS.split(", "))})
    )
    SELECT FROM page HAVING count(*) = $1 OR max(earlier_values) >= {_PAGE_VALUES}
"""


async def copy_gaps(connection: Connection, schema: Schema) -> None:
    """Make the breaks match the view of gaps, and list the stored hours that this changes."""
    await connection.execute(schema.statement(_COPY_GAPS))


async def catch_up(connection: Connection, schema: Schema) -> bool:
    """Store a bounded number of spans, and return whether more are due. Call `copy_gaps` first."""

    async def count(template: str, *parameters: object) -> int:
        return (await connection.execute(schema.statement(template), parameters)).rowcount

    if await count(_HAS_DUE) and await count(_STORE_SPANS, PAGE_HOURS):
        return True
    if has_ranges := bool(await count(_HAS_RANGES)):
        await count(_SPLIT_RANGES)
    return has_ranges
