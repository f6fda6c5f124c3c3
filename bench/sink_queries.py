"""A dashboard's queries on the PostgreSQL sink's views, in the default layout and with compact history, beside a narrow
table made by hand.

16 sensors at two sites each send three values once a minute for 32 days, so their rows are interleaved. The tables also
have an event for each day of the three years before. The compact history is a copy of that database, which the sink
has converted. The queries for a day are also timed when a tenth of the events is stored.
"""

import json
import statistics
import time
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path

import psycopg
from tests.sdk.streams import Core
from tests.support.postgres import Postgres, query

from bench.report import Measurement, medians, ratio
from bench.sink_rig import (
    COMPACT,
    DAY_S,
    SCALE,
    START_S,
    Sensors,
    copy_all,
    core_and_database,
    freezer_reading,
    has_compact_history,
    packed_note,
)

QUERY_ROUNDS = 25
EARLIER_DAYS = 1096
SENSORS = Sensors(count=16, sites=2, reading=freezer_reading, period_s=max(1, round(60 / SCALE)), has_jitter=True)
EVENTS = SENSORS.events_in(32 * DAY_S)

_SITE = "edge = 'plant-1' AND field = 'celsius'"
_SENSOR = f"{_SITE} AND device = 'sensor-5'"
_BY_HOUR = "compact, from readings_timeline"
_NARROW = "narrow JOIN narrow_series ON id = series"


def _queries(period: str, days: int) -> dict[str, tuple[str, str]]:
    """By name, the query on the sink's view, and the one with the same answer on the narrow table."""
    within = f"BETWEEN to_timestamp({START_S + DAY_S}) AND to_timestamp({START_S + (1 + days) * DAY_S - 1}.999)"
    return {
        f"one sensor's {period}": (
            f"SELECT event_time, value FROM readings_fields WHERE {_SENSOR} AND event_time {within} ORDER BY 1",
            f"SELECT time, value FROM {_NARROW} WHERE {_SENSOR} AND time {within} ORDER BY 1",
        ),
        f"a site's hourly means for a {period}": (
            f"SELECT hour, device, mean FROM readings_hourly WHERE {_SITE} AND hour {within} ORDER BY 1, 2",
            f"""SELECT date_trunc('hour', time, 'UTC'), device, avg(value) FROM {_NARROW}
            WHERE {_SITE} AND time {within} GROUP BY 1, 2 ORDER BY 1, 2""",
        ),
    }


DAY_QUERIES = _queries("day", 1)
QUERIES = DAY_QUERIES | _queries("month", 30)

_MAKE_NARROW = """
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
        _produce_earlier_years(core, stream)
        copy_all(core, stream, dsn, directory)
        SENSORS.produce(core, stream, range(EVENTS // 10))
        copy_all(core, stream, dsn, directory)
        query(dsn, "VACUUM ANALYZE")
        short = {name: _times_ms({"default": (dsn, ours)}) for name, (ours, _) in DAY_QUERIES.items()}
        SENSORS.produce(core, stream, range(EVENTS // 10, EVENTS))
        copy_all(core, stream, dsn, directory)
        dsns, notes = {"default": dsn}, {"default": f"out of {EVENTS:,} events"}
        if has_compact_history(directory):
            dsns["compact"] = _copy_of(postgres, dsn)
            copy_all(core, stream, dsns["compact"], directory, COMPACT)
            notes["compact"] = packed_note(dsns["compact"], 3 * (EARLIER_DAYS + EVENTS))
        query(dsn, _MAKE_NARROW)
        for one in dsns.values():
            query(one, "VACUUM ANALYZE")
        query(dsn, "CHECKPOINT")
        rows = []
        for name, (ours, narrow) in QUERIES.items():
            statements = {layout: (one, ours) for layout, one in dsns.items()} | {"narrow": (dsn, narrow)}
            if "compact" in dsns and "readings_fields" in ours:
                statements[_BY_HOUR] = dsns["compact"], _on_the_timeline(ours)
            rounds = _times_ms(statements)
            short_ms = statistics.median(one["default"] for one in short[name]) if name in short else None
            rows += medians([_rows(name, times_ms, short_ms, notes) for times_ms in rounds])
    return rows


def _on_the_timeline(statement: str) -> str:
    """The same query with a condition on the hour, which skips packs. The periods begin and end with whole hours."""
    return statement.replace("readings_fields", "readings_timeline").replace("AND event_time", "AND hour")


def _produce_earlier_years(core: Core, stream: str) -> None:
    producer = core.producer()
    for day in range(EARLIER_DAYS):
        time_ms = 1000 * (START_S - DAY_S * (EARLIER_DAYS - day))
        headers = {"edge": "pilot", "topic": "sensors/first", "sequence": str(day + 1), "received": str(time_ms)}
        payload = json.dumps(freezer_reading(day, 0, time_ms))
        producer.produce(stream, payload, "first", timestamp=time_ms, headers=headers)
    assert producer.flush(60) == 0


def _copy_of(postgres: Postgres, dsn: str) -> str:
    ((name,),) = query(dsn, "SELECT current_database()")
    query(postgres.dsn(), f"CREATE DATABASE compact TEMPLATE {name}")
    return postgres.dsn("compact")


def _rows(
    name: str, times_ms: Mapping[str, float], short_ms: float | None, notes: Mapping[str, str]
) -> list[Measurement]:
    default_ms = times_ms["default"]
    rows = [
        Measurement(subject=f"{name}: {layout}", value=time_ms, unit="ms", note=notes.get(layout, ""))
        for layout, time_ms in times_ms.items()
    ]
    rows += [
        ratio(f"{name}: {layout} / default", times_ms[layout], default_ms, "the aim is at most 1")
        for layout in ("compact", _BY_HOUR)
        if layout in times_ms
    ]
    rows.append(ratio(f"{name}: default / narrow", default_ms, times_ms["narrow"], "the aim is at most 3"))
    if short_ms is not None:
        rows.append(ratio(f"{name}: default / a tenth of the history", default_ms, short_ms, "the aim is about 1"))
    return rows


def _times_ms(statements: Mapping[str, tuple[str, str]]) -> list[dict[str, float]]:
    """Run each statement on its DSN in turns, and return each round's times, which include the planning."""
    first, *others = (query(*one) for one in statements.values())
    for answer in others:
        assert [row[:-1] for row in answer] == [row[:-1] for row in first] != []
        assert all(abs(one[-1] - other[-1]) < 1e-6 for one, other in zip(answer, first, strict=True))
    with ExitStack() as stack:
        connections = {
            name: stack.enter_context(psycopg.connect(dsn, autocommit=True, prepare_threshold=None))
            for name, (dsn, _) in statements.items()
        }

        def time_ms(name: str) -> float:
            began_s = time.perf_counter()
            connections[name].execute(statements[name][1])
            return 1000 * (time.perf_counter() - began_s)

        return [{name: time_ms(name) for name in statements} for _ in range(QUERY_ROUNDS)]
