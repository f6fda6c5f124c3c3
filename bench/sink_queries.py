"""A dashboard's queries on the PostgreSQL sink's views, beside a narrow table made by hand, and again with ten times
the history.

The events are those of `sink`. TIDEGATE_BENCH_SINK_EVENTS sets the length of the history.
"""

from __future__ import annotations

import time
from pathlib import Path

import psycopg
from tests.support.postgres import query

from bench.report import Measurement, medians, ratio
from bench.sink import EVENTS, FIRST_EVENTS, SENSORS, START_S, copy_all, core_and_database, produce, store_earlier_years

QUERY_ROUNDS = 25

# Both histories contain this period: the first day, or in a short run as much of it as the shorter history has.
_PERIOD_S = min(86_400, max(FIRST_EVENTS // SENSORS // 60, 1) * 3600)
_IN_PERIOD = f"BETWEEN to_timestamp({START_S}) AND to_timestamp({START_S + _PERIOD_S - 1})"
_SENSOR = "edge = 'plant-1' AND device = 'sensor-5' AND field = 'celsius'"
_NARROW = "narrow JOIN narrow_series ON id = series"
QUERIES = {
    "one sensor's day": (
        f"SELECT event_time, value FROM readings_fields WHERE {_SENSOR} AND event_time {_IN_PERIOD} ORDER BY 1",
        f"SELECT time, value FROM {_NARROW} WHERE {_SENSOR} AND time {_IN_PERIOD} ORDER BY 1",
    ),
    "a site's hourly means": (
        f"""SELECT hour, device, mean FROM readings_hourly
        WHERE edge = 'plant-1' AND field = 'celsius' AND hour {_IN_PERIOD} ORDER BY 1, 2""",
        f"""SELECT date_trunc('hour', time, 'UTC'), device, avg(value) FROM {_NARROW}
        WHERE edge = 'plant-1' AND field = 'celsius' AND time {_IN_PERIOD} GROUP BY 1, 2 ORDER BY 1, 2""",
    ),
}
"""The query on the sink's view, and the one with the same answer on the narrow table."""

_MAKE_NARROW = """
    DROP TABLE IF EXISTS narrow, narrow_series;
    CREATE TABLE narrow_series AS
    SELECT row_number() OVER ()::integer AS id, id AS theirs, edge, device, field FROM readings_series;
    CREATE TABLE narrow AS SELECT event_time AS time, s.id AS series, value
    FROM readings_values JOIN narrow_series AS s ON theirs = series ORDER BY 1, 2;
    CREATE INDEX ON narrow (series, time) INCLUDE (value);
    CREATE INDEX ON narrow_series (edge, device, field)
"""


def run(directory: Path) -> list[Measurement]:
    with core_and_database(directory) as (core, postgres):
        stream, dsn = core.new_stream(), postgres.new_database()
        store_earlier_years(core, stream, dsn, directory)
        produce(core, stream, range(FIRST_EVENTS))
        copy_all(core, stream, dsn, directory)
        short = _query_times_ms(dsn)
        produce(core, stream, range(FIRST_EVENTS, EVENTS))
        copy_all(core, stream, dsn, directory)
        long = _query_times_ms(dsn)
    rows = []
    for name in QUERIES:
        rows += medians([_query_rows(name, *now, then[0]) for now, then in zip(long[name], short[name], strict=True)])
    return rows


def _query_rows(name: str, ours_ms: float, narrow_ms: float, short_ms: float) -> list[Measurement]:
    return [
        Measurement(subject=name, value=ours_ms, unit="ms", note=f"{_PERIOD_S // 3600} hours out of {EVENTS:,} events"),
        Measurement(subject=f"{name} from a narrow table", value=narrow_ms, unit="ms"),
        ratio(f"{name} / narrow table", ours_ms, narrow_ms, "the aim is at most 3"),
        ratio(f"{name} / a tenth of the history", ours_ms, short_ms, "the aim is about 1"),
    ]


def _query_times_ms(dsn: str) -> dict[str, list[list[float]]]:
    """For each query and round, the time on the sink's views and on the narrow table, including its planning."""
    query(dsn, _MAKE_NARROW)
    query(dsn, "VACUUM ANALYZE")
    with psycopg.connect(dsn, autocommit=True, prepare_threshold=None) as connection:

        def time_ms(statement: str) -> float:
            began_s = time.perf_counter()
            connection.execute(statement)
            return 1000 * (time.perf_counter() - began_s)

        times_ms = {}
        for name, statements in QUERIES.items():
            ours, narrow = ([(*row[:-1], round(row[-1], 6)) for row in query(dsn, one)] for one in statements)
            assert ours == narrow != []
            times_ms[name] = [[time_ms(one) for one in statements] for _ in range(QUERY_ROUNDS)]
    return times_ms
