"""Keeps the hourly summaries of the values, inside the caller's transaction.

A value that was deleted, by anyone, is inserted again by a replay, but not added again: its hour has then counted more
values than the table holds, and has seen a receive time that is at least as late.

Hours are locked in the order of their keys, so that several sinks don't deadlock.
"""

from __future__ import annotations

import math
import struct
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime
from decimal import Decimal
from typing import Final

from tidegate_sinks.postgres.database import Connection, fetch
from tidegate_sinks.postgres.rows import POSTGRES_EPOCH_US, as_arrays, text_field, time_field, unnest_of
from tidegate_sinks.postgres.schema import Schema
from tidegate_sinks.postgres.value_rows import Point, Series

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
HOUR_MS: Final = 3_600_000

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
_CLEAR_HOURS: Final = f"DELETE FROM {{hours}} WHERE {_IN_RANGE.replace('TIME', 'hour')}"
_REBUILD_HOURS: Final = f"""
    INSERT INTO {{hours}} ({", ".join(HOUR_COLUMNS)})
    SELECT series, date_trunc('hour', event_time, 'UTC'), count(*), min(value), max(value),
        min(coalesce(receive_time, event_time)), max(coalesce(receive_time, event_time)), sum(value::text::numeric)
    FROM {{values}} WHERE value IS NOT NULL AND {_IN_RANGE.replace("TIME", "event_time")} GROUP BY 1, 2 ORDER BY 1, 2
"""


async def add_points(connection: Connection, schema: Schema, all_series: Sequence[Series], *, is_retry: bool) -> None:
    """Add the points that were just inserted. With `is_retry`, their events were set aside, so no hour has them."""
    hours = by_hour(all_series)
    if hours and not is_retry:
        # This also locks the hours that it does not change.
        for series, hour in await fetch(connection, schema.statement(_ADD_IF_LATER), *_hour_arrays(hours)):
            del hours[series, hour]
        compared = await fetch(connection, schema.statement(_COMPARE_HOURS), *_hour_arrays(hours)) if hours else []
        for series, hour, last_received_ms, surplus in compared:
            points = hours[series, hour]
            if surplus + len(points) > 0:  # some of the hour's values were deleted
                hours[series, hour] = [point for point in points if point[3] > last_received_ms]
    if any(hours.values()):
        await connection.execute(schema.statement(_ADD_TO_HOURS), _hour_arrays(hours))


async def rebuild(
    connection: Connection, schema: Schema, series_ids: Sequence[int], first_hour: datetime, last_hour: datetime
) -> None:
    """Compute the hours from `first_hour` to `last_hour` again, from the table of values."""
    for template in (_CLEAR_HOURS, _REBUILD_HOURS):
        await connection.execute(schema.statement(template), [list(series_ids), first_hour, last_hour])


async def catch_up(connection: Connection, schema: Schema) -> bool:  # noqa: ARG001
    """Do one bounded step of background work, and return whether more is left. `add_points` leaves none."""
    return False


async def forget(connection: Connection, schema: Schema, series_ids: Sequence[int]) -> None:
    """Delete the summaries of series that are deleted."""
    await connection.execute(
        schema.statement("DELETE FROM {hours} WHERE series = ANY($1::bigint[])"), [list(series_ids)]
    )


def by_hour(all_series: Iterable[Series]) -> Hours:
    """Group the points of the series."""
    hours: Hours = defaultdict(list)
    for series in all_series:
        for point in series.points:
            hours[series.id, point[1] // HOUR_MS].append(point)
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


def _hour_arrays(hours: Hours) -> Sequence[object]:
    return as_arrays(list(hour_rows(hours)), HOUR_COLUMNS)
