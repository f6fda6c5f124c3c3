"""Keeps the hourly summaries of the values, inside the caller's transaction.

A value that was deleted, by anyone, is inserted again by a replay, but not added again: its hour has then counted more
values than the table holds, and has seen a receive time that is at least as late.

The weighted means need nothing from a writer: see the module `summary_definitions`.

Hours are locked in the order of their keys, so that several sinks don't deadlock.
"""

from __future__ import annotations

import math
import struct
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime
from decimal import Decimal
from itertools import pairwise
from typing import Final

from tidegate_sinks.postgres.database import Connection, fetch
from tidegate_sinks.postgres.rows import POSTGRES_EPOCH_US, as_arrays, text_field, time_field, unnest_of
from tidegate_sinks.postgres.tables.holding import HOUR_MS, sibling_ids
from tidegate_sinks.postgres.tables.schema import Schema
from tidegate_sinks.postgres.value_rows import REPEATS_END, Point, Series

HOUR_COLUMNS: Final = {
    "series": "bigint",
    "hour": "timestamptz",
    "count": "bigint",
    "minimum": "float8",
    "maximum": "float8",
    "first_received": "timestamptz",
    "last_received": "timestamptz",
    "sum": "text",
}

_start_of_hour = struct.Struct("!hiqiqiqidid").pack

Hours = dict[tuple[int, int], list[Point]]
"""Points by the id of their series, and by their hour since 1970."""

_HOUR_KEY: Final = "series, (extract(epoch FROM hour) / 3600)::bigint"
_ADD_TO_HOURS: Final = f"""
    INSERT INTO {{hours}} AS old ({", ".join(HOUR_COLUMNS)})
    SELECT series, hour, count, minimum, maximum, first_received, last_received, sum::numeric
    FROM {unnest_of(HOUR_COLUMNS)} ORDER BY 1, 2
    ON CONFLICT (series, hour) DO UPDATE SET
        count = old.count + excluded.count, sum = old.sum + excluded.sum,
        minimum = least(old.minimum, excluded.minimum), maximum = greatest(old.maximum, excluded.maximum),
        first_received = least(old.first_received, excluded.first_received),
        last_received = greatest(old.last_received, excluded.last_received)
"""
_ADD_IF_LATER: Final = f"{_ADD_TO_HOURS} WHERE excluded.first_received > old.last_received RETURNING {_HOUR_KEY}"
_COMPARE_HOURS: Final = f"""
    SELECT {_HOUR_KEY}, (extract(epoch FROM h.last_received) * 1000)::bigint, h.count - (
        SELECT count(value) FROM {{values}} AS v
        WHERE v.series = h.series AND event_time >= h.hour AND event_time < h.hour + interval '1 hour'
    )
    FROM {unnest_of(HOUR_COLUMNS)} JOIN {{hours}} AS h USING (series, hour)
"""
_IN_RANGE: Final = (
    "series = ANY($1::bigint[]) AND TIME >= $2::timestamptz AND TIME < $3::timestamptz + interval '1 hour'"
)
# The values of these series have also ended those of the sensor's other series.
_CLEAR_SPANS: Final = f"""
    WITH cleared AS (DELETE FROM {{spans}} WHERE {_IN_RANGE.replace("TIME", "hour")} RETURNING series, hour)
    INSERT INTO {{changes}}
    SELECT hour, unnest({sibling_ids("s")}), hour, hour FROM cleared JOIN {{series}} AS s ON s.id = cleared.series
    UNION SELECT '-infinity', unnest($1), $2, $3 ON CONFLICT DO NOTHING
"""
_RESTORE_SPANS: Final = f"""
    INSERT INTO {{changes}} SELECT hour, series, hour, hour FROM {unnest_of(HOUR_COLUMNS)}
    WHERE (SELECT area FROM {{spans}} AS s WHERE (s.series, s.hour) = (given.series, given.hour)) IS NULL
    ON CONFLICT DO NOTHING
"""
_MARK_PARALLEL: Final = """
    UPDATE {series} SET is_parallel = true
    WHERE id IN (SELECT id FROM {series} WHERE id = ANY($1::bigint[]) AND NOT is_parallel FOR UPDATE SKIP LOCKED)
"""
_CLEAR_HOURS: Final = f"DELETE FROM {{hours}} WHERE {_IN_RANGE.replace('TIME', 'hour')}"
_REBUILD_HOURS: Final = f"""
    INSERT INTO {{hours}} ({", ".join(HOUR_COLUMNS)})
    SELECT series, date_trunc('hour', event_time, 'UTC'), count(*), min(value), max(value),
        min(coalesce(receive_time, event_time)), max(coalesce(receive_time, event_time)), sum(value::text::numeric)
    FROM {{values}} WHERE value IS NOT NULL AND {_IN_RANGE.replace("TIME", "event_time")} GROUP BY 1, 2 ORDER BY 1, 2
"""
# As text, because 0.3.0 stored values in years that Python can't represent.
_NAME_HOURS: Final = """
    SELECT hour, to_json('epoch'::timestamptz + hour * interval '1 hour') #>> '{{}}' FROM unnest($1::bigint[]) AS hour
"""
_DELETE_SERIES: Final = """
    DELETE FROM {series} AS s WHERE id = ANY($1::bigint[])
    AND (SELECT true FROM {values} WHERE series = s.id LIMIT 1) IS NULL
    AND (SELECT true FROM {hours} WHERE series = s.id LIMIT 1) IS NULL
"""
_HAS_NO_MARKS: Final = "AND (SELECT true FROM {marks} WHERE series = s.id LIMIT 1) IS NULL"


async def add_points(connection: Connection, schema: Schema, all_series: Sequence[Series], *, is_retry: bool) -> None:
    """Add the points that were just inserted. With `is_retry`, their events were set aside, so no hour has them."""
    await mark_parallel(connection, schema, all_series)
    hours = by_hour(all_series)
    if hours and not is_retry:
        # This also locks the hours that it does not change.
        for series, hour in await fetch(connection, schema.statement(_ADD_IF_LATER), *_hour_arrays(hours)):
            del hours[series, hour]
        compared = await fetch(connection, schema.statement(_COMPARE_HOURS), *_hour_arrays(hours)) if hours else []
        if compared and schema.has.spans:  # a replay may bring back the values that a span lacks
            await connection.execute(schema.statement(_RESTORE_SPANS), _hour_arrays(hours))
        for series, hour, last_received_ms, surplus in compared:
            points = hours[series, hour]
            if surplus + len(points) > 0:  # some of the hour's values were deleted
                hours[series, hour] = [point for point in points if point[3] > last_received_ms]
    if any(hours.values()):
        await connection.execute(schema.statement(_ADD_TO_HOURS), _hour_arrays(hours))


async def mark_parallel(connection: Connection, schema: Schema, all_series: Sequence[Series]) -> None:
    """Note the series that measure beside another unit of their field, so that neither ends the other's values."""
    if schema.has.spans and (parallel := set(_parallel_series(all_series))):
        await connection.execute(schema.statement(_MARK_PARALLEL), [list(parallel)])


async def rebuild(
    connection: Connection, schema: Schema, series_ids: Sequence[int], first_hour: datetime, last_hour: datetime
) -> None:
    """Compute the hours from `first_hour` to `last_hour` again, from the table of values."""
    for template in (*([_CLEAR_SPANS] if schema.has.spans else []), _CLEAR_HOURS, _REBUILD_HOURS):
        await connection.execute(schema.statement(template), [list(series_ids), first_hour, last_hour])


async def rebuild_hours(connection: Connection, schema: Schema, hours: Iterable[tuple[int, int]]) -> None:
    """Compute summaries again, given as series and hours since 1970. Series with the same hours share a call."""
    runs: list[list[int]] = []  # a series, and its first and last hour
    for series, hour in sorted(hours):
        if runs and runs[-1][0] == series and runs[-1][2] == hour - 1:
            runs[-1][2] = hour
        else:
            runs.append([series, hour, hour])
    by_range: defaultdict[tuple[int, int], list[int]] = defaultdict(list)
    for series, first, last in runs:
        by_range[first, last].append(series)
    ends = list({hour for pair in by_range for hour in pair})
    names = {row[0]: row[1] for row in await fetch(connection, schema.statement(_NAME_HOURS), ends)}
    for (first, last), ids in by_range.items():
        await rebuild(connection, schema, ids, names[first], names[last])


async def delete_empty_series(connection: Connection, schema: Schema, series_ids: list[int]) -> None:
    """Delete those of the series that have neither values nor summaries."""
    template = _DELETE_SERIES + (_HAS_NO_MARKS if schema.has.kinds else "")
    deleted = await fetch(connection, schema.statement(f"{template} RETURNING id"), series_ids)
    await forget(connection, schema, [row[0] for row in deleted])


async def forget(connection: Connection, schema: Schema, series_ids: Sequence[int]) -> None:
    """Delete the summaries of series that are deleted."""
    tables = ("{hours}", "{spans}", "{changes}") if schema.has.spans else ("{hours}",)
    for table in (*tables, "{kinds}") if schema.has.kinds else tables:
        statement = schema.statement(f"DELETE FROM {table} WHERE series = ANY($1::bigint[])")
        await connection.execute(statement, [list(series_ids)])


def by_hour(all_series: Iterable[Series]) -> Hours:
    """Group the points of the series."""
    hours: Hours = defaultdict(list)
    for series in all_series:
        last_hour, points = None, []
        for point in series.points:
            if (hour := point[1] // HOUR_MS) != last_hour:
                last_hour, points = hour, hours[series.id, hour]
            points.append(point)
    return hours


def hour_rows(hours: Hours) -> Iterator[bytes]:
    """The summary of each hour that has points."""
    for (series, hour), points in hours.items():
        if points:
            _, _, numbers, received_ms = zip(*points, strict=True)
            total = sum(numbers)
            total_text = repr(total) if math.isfinite(total) else str(sum(map(Decimal, numbers)))
            hour_us = hour * HOUR_MS * 1000 - POSTGRES_EPOCH_US
            start = _start_of_hour(8, 8, series, 8, hour_us, 8, len(numbers), 8, min(numbers), 8, max(numbers))
            yield start + time_field(min(received_ms)) + time_field(max(received_ms)) + text_field(total_text)


def _parallel_series(all_series: Iterable[Series]) -> Iterator[int]:
    """Yield the series of a name for which one event has several units at the same time."""
    by_name = defaultdict(list)
    for series in all_series:
        if series.unit is not None:
            by_name[series.origin, series.source, series.name].append(series)
    for same_name in by_name.values():
        if len(same_name) > 1:
            points = sorted((point[1], point[0], series.id) for series in same_name for point in series.points)
            for (time_ms, value_id, one), (next_ms, next_id, other) in pairwise(points):
                if time_ms == next_ms and next_id - value_id < REPEATS_END and one != other:
                    yield from (one, other)


def _hour_arrays(hours: Hours) -> Sequence[object]:
    return as_arrays(list(hour_rows(hours)), HOUR_COLUMNS)
