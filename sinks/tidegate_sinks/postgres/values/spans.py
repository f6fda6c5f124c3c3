"""Closes the changed hours that have ended, so that queries are fast and the figures outlast the values.

Closing an hour stores its summary, its figures, its span and its marks. The modules `hourly`, `weighted`, `holding` and
`marks` explain them.
Each transaction holds the upkeep's lock, so only one connection stores spans or breaks.
"""

from collections.abc import AsyncIterator
from time import monotonic
from typing import Final

from tidegate_sinks.postgres.database import Connection
from tidegate_sinks.postgres.tables.definitions import VIEWS
from tidegate_sinks.postgres.tables.holding import (
    ANY_EDGE,
    HOUR_MS,
    SPAN_COLUMNS,
    ms,
    sibling_ids,
    spans_of,
)
from tidegate_sinks.postgres.tables.hourly import BEGIN_CLOSING, LAST_DUE
from tidegate_sinks.postgres.tables.packs import values_in_hour, values_of
from tidegate_sinks.postgres.tables.phrases import columns_of
from tidegate_sinks.postgres.tables.weighted import WEIGH_PAGE
from tidegate_sinks.postgres.turns import turn
from tidegate_sinks.postgres.values.changes import GIVEN_HOURS, hour_arrays
from tidegate_values.durations import DAY_MS

PAGE_HOURS: Final = 1_000
PAGE_VALUES: Final = 50_000
_PAGE_RANGES: Final = 10
_WEIGHING_S: Final = 20
"""After this time, a long history without stored figures gives way to the upkeep's other steps."""

WHERE_WHOLE: Final = "'2101-01-01 00:00Z'"
"""A range of changes with this last hour leaves out the hours that have lost values, so that they keep their means."""

DESCRIBE_GAPS: Final = """
    SELECT concat_ws(' ', count(*), count(source), max(to_time), (SELECT count(*) FROM {rejected})) FROM {losses}
"""
"""A text that changes with nearly every change of the gaps."""

IS_SUMMARIZED: Final = """(event_time > now() OR (
        SELECT count(coalesce((
            SELECT true FROM {changes} WHERE series = place.series
            AND due IN ('-infinity', date_trunc('hour', event_time, 'UTC')) LIMIT 1
        ), (SELECT true FROM {uncounted} WHERE series = place.series AND since <= event_time LIMIT 1)))
        FROM {places} AS place WHERE shape = {values}.shape
    ) = 0)"""
"""Whether retention may delete a row of the table of values."""


def is_closed(row: str) -> str:
    """Whether the `series` and `hour` of a row have their summary, their span and their increase."""
    return f"""NOT EXISTS (SELECT FROM {{changes}} WHERE series = {row}.series AND due IN ({row}.hour, '-infinity'))
        AND NOT EXISTS (SELECT FROM {{uncounted}} WHERE series = {row}.series AND since <= {row}.hour)"""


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
# A gap without an end only says that losses can't be known. One without a start counts as a day long.
_KNOWN_GAPS: Final = f"""
    SELECT stream, coalesce(edge, {ANY_EDGE}) AS edge,
        least(coalesce({ms("from_time")}, {ms("to_time")} - {DAY_MS}), {ms("to_time")}) AS from_ms,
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
    ), periods AS (
        SELECT id, to_timestamp(from_ms / 1000) AS first_hour, to_timestamp((to_ms - {HOUR_MS}) / 1000) AS last_hour
        FROM ({_merged(_CHANGED_HOURS)}) AS changed, LATERAL (
            SELECT id FROM {{series}} WHERE stream = changed.stream AND edge = changed.edge
            UNION ALL SELECT id FROM {{series}} WHERE stream = changed.stream AND changed.edge = {ANY_EDGE}
        ) AS s WHERE EXISTS (SELECT FROM {{spans}})
    ), queued AS (INSERT INTO {{unweighted}} SELECT * FROM periods ON CONFLICT DO NOTHING)
    INSERT INTO {{changes}} SELECT '-infinity', id, first_hour, max(last_hour) FROM periods
    WHERE (SELECT true FROM {{spans}} WHERE series = id AND hour BETWEEN first_hour AND last_hour LIMIT 1)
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
            SELECT date_trunc('hour', event_time, 'UTC') AS hour
            FROM {values_of("found.series", "found.next_hour", nearest="ASC")} AS v
            WHERE v.series = found.series AND event_time >= next_hour ORDER BY event_time LIMIT 1
        ) AS next WHERE next.hour <= last_hour
    )
    INSERT INTO {{changes}} SELECT hour, series, hour, hour FROM (
        SELECT series, hour FROM found WHERE hour IS NOT NULL AND (last_hour <> {WHERE_WHOLE} OR NOT EXISTS (
            SELECT FROM {{spans}} AS s WHERE (s.series, s.hour) = (found.series, found.hour) AND area IS NOT NULL
            AND start_ms < (
                SELECT {ms("min(event_time)")} {values_in_hour("found.series", "found.hour")}
            )
        ))
        UNION SELECT series, hour FROM ranges AS r, LATERAL (
            SELECT hour FROM {{hours}} WHERE series = r.series AND hour BETWEEN first_hour AND last_hour
            UNION ALL SELECT hour FROM {{spans}} WHERE series = r.series AND hour BETWEEN first_hour AND last_hour
        ) AS summarized WHERE last_hour <> {WHERE_WHOLE}
    ) AS hours ON CONFLICT DO NOTHING
"""
_HAS_RANGES: Final = "SELECT FROM {changes} WHERE due = '-infinity' LIMIT 1"
# The recursion counts the values of one hour after the other, so it reads no more of them than fit into the page.
_NEXT_PAGE: Final = f"""
    WITH RECURSIVE page (series, due, number, total) AS (
        SELECT $1::bigint, coalesce(to_timestamp($2::bigint * 3600), '-infinity'), 0, 0::bigint
        UNION ALL
        SELECT next.series, next.due, number + 1, total + (
            SELECT count(*) {values_in_hour("next.series", "next.due")}
        ) FROM page, LATERAL (
            SELECT series, due FROM {{changes}} WHERE (due, series) > (page.due, page.series) AND due <= {LAST_DUE}
            ORDER BY due, series LIMIT 1
        ) AS next WHERE number < $3::integer AND total < {PAGE_VALUES}
    ) SELECT series, (extract(epoch FROM due) / 3600)::bigint FROM page WHERE number > 0 ORDER BY number
"""
_AFTER_RANGES: Final = 2**63 - 1, None
# The triggers run after the whole statement. So the one that stores the summaries finds the spans for their figures.
_CLOSE: Final = f"""
    WITH unlisted AS (
        DELETE FROM {{changes}} WHERE ctid = ANY(ARRAY(
            SELECT c.ctid FROM {GIVEN_HOURS},
                LATERAL (SELECT ctid FROM {{changes}} WHERE due = given.hour AND series = given.series OFFSET 0) AS c
        )) RETURNING due, series
    )
    INSERT INTO {{spans}} (hour, series, {SPAN_COLUMNS})
    SELECT DISTINCT ON (due, series) due, series, {SPAN_COLUMNS.replace("last_point", "nullif(last_point, last_good)")}
    FROM (
        SELECT DISTINCT due, edge, stream, {sibling_ids("s")} AS ids
        FROM unlisted, LATERAL (SELECT * FROM {{series}} WHERE id = unlisted.series LIMIT 1) AS s
    ) AS sensor, LATERAL ({spans_of("sensor", "sensor.due")} OFFSET 0) AS span
    ON CONFLICT (series, hour) DO UPDATE
    SET ({SPAN_COLUMNS}) = ({columns_of("excluded", SPAN_COLUMNS)})
"""
STORE_FUTURE_SUMMARIES: Final = """
    WITH listed AS (DELETE FROM {changes} WHERE due > now() + interval '23 hours' RETURNING due, series)
    INSERT INTO {changes} SELECT DISTINCT due, series, due, due FROM listed ON CONFLICT DO NOTHING
"""
"""Retention deletes values from the far future before their hours end. Those stay listed, as they have no span yet."""


async def copy_gaps(connection: Connection) -> None:
    """Make the breaks match the view of gaps, and list the stored hours that this changes."""
    await connection.run(_COPY_GAPS)


async def close_hours(connection: Connection) -> AsyncIterator[None]:
    """Pass once over the hours that are due, outside any transaction. Call `copy_gaps` first, and at each yield.

    An hour that a writer changes again waits for the next pass. Otherwise a backlog would close it after every batch.
    Then the queued periods get their figures.
    """
    has_ranges = True
    while has_ranges:
        position: tuple[int, int | None] = _AFTER_RANGES
        async with turn(connection):
            if has_ranges := bool(await connection.fetch(_HAS_RANGES)):
                await connection.run(_SPLIT_RANGES)
        while True:
            async with turn(connection):
                if not (page := await connection.fetch(_NEXT_PAGE, *position, PAGE_HOURS)):
                    break
                await connection.run(BEGIN_CLOSING)
                await connection.run(_CLOSE, *hour_arrays(page))
            position = page[-1]
            yield
    end_s = monotonic() + _WEIGHING_S
    while monotonic() < end_s:
        async with turn(connection):
            await connection.execute("SET LOCAL lock_timeout = '500ms'")  # in a deadlock, the writer must win
            if not await connection.fetch(WEIGH_PAGE):
                return
        yield
