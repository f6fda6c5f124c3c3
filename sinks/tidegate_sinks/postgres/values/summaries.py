"""Computes summaries anew, and forgets those of deleted series, inside the caller's transaction."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Final

from tidegate_sinks.postgres.database import Connection
from tidegate_sinks.postgres.senders import REPEATS_END, Series
from tidegate_sinks.postgres.tables.counters import Extent, is_counter
from tidegate_sinks.postgres.tables.holding import sibling_ids
from tidegate_sinks.postgres.tables.hourly import store_summaries
from tidegate_sinks.postgres.tables.packs import has_no_values
from tidegate_sinks.postgres.tables.weighted import queue
from tidegate_sinks.postgres.values.changes import GIVEN_HOURS, Hours, hour_arrays, open_hours

OF_SERIES: Final = (
    "changes",
    "hours",
    "spans",
    "unweighted",
    "kinds",
    "increases",
    "uncounted",
    "holds",
    "numeric",
    "mixes",
    "histories",
    "places",
)
"""The tables whose rows go with their series. The triggers of the earlier ones add rows to the later ones."""

_IS_GIVEN: Final = f"series = ANY($1::bigint[]) AND (series, hour) IN (SELECT * FROM {GIVEN_HOURS})"
# The values of these series have also ended those of the sensor's other series.
_CLEAR_SPANS: Final = f"""
    WITH cleared AS (DELETE FROM {{spans}} WHERE {_IS_GIVEN} RETURNING series, hour)
    INSERT INTO {{changes}}
    SELECT hour, unnest({sibling_ids("s")}), hour, hour FROM cleared JOIN {{series}} AS s ON s.id = cleared.series
    UNION SELECT hour, series, hour, hour FROM {GIVEN_HOURS} ON CONFLICT DO NOTHING
"""
_CLEAR_HOURS: Final = f"DELETE FROM {{hours}} WHERE {_IS_GIVEN}"
_STORE_HOURS: Final = store_summaries(f"SELECT * FROM {GIVEN_HOURS}")
_QUEUE_COUNTERS: Final = f"""
    INSERT INTO {{uncounted}} SELECT series, hour, {Extent.HOUR} FROM {GIVEN_HOURS} WHERE {is_counter("given.series")}
    ON CONFLICT DO NOTHING
"""
_MARK_PARALLEL: Final = f"""
    WITH marked AS (
        UPDATE {{series}} SET is_parallel = true WHERE id IN (
            SELECT id FROM {{series}} WHERE id = ANY($1::bigint[]) AND NOT is_parallel FOR UPDATE SKIP LOCKED
        ) RETURNING id
    ){queue("SELECT id, timestamptz '-infinity', timestamptz 'infinity' FROM marked")}
"""
IS_EMPTY: Final = f"{has_no_values('s.id')} AND (SELECT true FROM {{hours}} WHERE series = s.id LIMIT 1) IS NULL"
"""Whether the series `s` has neither values nor summaries."""
_DELETE_SERIES: Final = f"""
    DELETE FROM {{series}} AS s WHERE id = ANY($1::bigint[]) AND {IS_EMPTY}
    AND (SELECT true FROM {{marks}} WHERE series = s.id LIMIT 1) IS NULL RETURNING id
"""


async def mark_parallel(connection: Connection, all_series: Sequence[Series]) -> None:
    """Note the series that measure beside another unit of their field, so that neither ends the other's values."""
    if parallel := set(_parallel_series(all_series)):
        await connection.run(_MARK_PARALLEL, list(parallel))


async def rebuild_hours(connection: Connection, hours: Hours) -> None:
    """Compute summaries again from the values that the table has now. Their spans follow when they are closed."""
    await open_hours(connection, hours)
    for template in (_CLEAR_SPANS, _CLEAR_HOURS, _STORE_HOURS, _QUEUE_COUNTERS) if hours else ():
        await connection.run(template, *hour_arrays(hours))


async def delete_empty_series(connection: Connection, series_ids: list[int]) -> None:
    """Delete those of the series that have neither values nor summaries."""
    deleted = await connection.fetch(_DELETE_SERIES, series_ids)
    await forget(connection, [row[0] for row in deleted])


async def forget(connection: Connection, series_ids: list[int]) -> None:
    """Delete the summaries of series that are deleted."""
    for table in OF_SERIES if series_ids else ():
        await connection.run(f"DELETE FROM {{{table}}} WHERE series = ANY($1::bigint[])", series_ids)


def _parallel_series(all_series: Sequence[Series]) -> Iterator[int]:
    """Yield the series of a name for which one event has several units at the same time."""
    by_name = defaultdict(list)
    for series in all_series:
        if series.unit is not None:
            by_name[series.origin, series.source, series.name].append(series)
    for same_name in by_name.values():
        if len(same_name) > 1:
            points = sorted((*point[:2], series.id) for series in same_name for point in series.points)
            for (time_ms, value_id, one), (next_ms, next_id, other) in pairwise(points):
                if time_ms == next_ms and next_id - value_id < REPEATS_END and one != other:
                    yield from (one, other)
