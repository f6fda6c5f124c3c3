"""The PostgreSQL sink draining a stream, beside a bare COPY of all the rows that it writes. Then a dashboard's queries,
beside a narrow table made by hand, and again with ten times the history.

100 sensors at four sites each send four numbers a minute. TIDEGATE_BENCH_SINK_EVENTS sets the length of the history.
"""

from __future__ import annotations

import json
import os
import time
from pathlib import Path
from typing import NamedTuple

import psutil
import psycopg
from tests.sdk.streams import Core
from tests.sinks.rig import running_core, sink
from tests.support.postgres import Postgres, postgres_programs, query, row_count

from bench.report import Measurement, Skipped, medians, ratio

EVENTS = int(os.environ.get("TIDEGATE_BENCH_SINK_EVENTS", "3000000"))
FIRST_EVENTS = EVENTS // 10
SENSORS = 100
SITES = 4
ROUNDS = 5
QUERY_ROUNDS = 25
START_S = 1_700_006_400  # midnight in UTC
TABLES = ("readings", "readings_values", "readings_series", "readings_hours", "readings_last")

LIMIT = """\
The sink decodes events and encodes rows while the server inserts, so its ratio depends on a free core for each. It also
checks each value for a duplicate and updates the hourly summaries, which the bare COPY gets ready-made.
"""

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


class _Took(NamedTuple):
    wall_s: float
    server_cpu_s: float
    sink_cpu_s: float = 0.0


def run(directory: Path) -> list[Measurement]:
    if postgres_programs() is None:
        raise Skipped("PostgreSQL is not installed")
    with Postgres() as postgres, running_core(directory) as core:
        stream = core.new_stream()
        _produce(core, stream, range(FIRST_EVENTS))
        rates = []
        for _ in range(ROUNDS):
            dsn = postgres.new_database()
            rates.append(_rate_rows(_drain(core, stream, dsn, directory, FIRST_EVENTS), _copy(dsn)))
        short = _query_times_ms(dsn)
        _produce(core, stream, range(FIRST_EVENTS, EVENTS))
        _drain(core, stream, dsn, directory, EVENTS)
        long = _query_times_ms(dsn)
    rows = medians(rates)
    for name in QUERIES:
        rows += medians([_query_rows(name, *now, then[0]) for now, then in zip(long[name], short[name], strict=True)])
    return rows


def _rate_rows(ours: _Took, bare: _Took) -> list[Measurement]:
    note = f"{FIRST_EVENTS:,} events"
    rows = [
        Measurement(subject="tidegate sink postgres", value=FIRST_EVENTS / ours.wall_s, unit="events/s", note=note),
        Measurement(subject="bare binary COPY of all its rows", value=FIRST_EVENTS / bare.wall_s, unit="events/s"),
        ratio("sink / COPY", bare.wall_s, ours.wall_s, "the aim is at least 0.5"),
    ]
    cpu_s = {"the sink": ours.sink_cpu_s, "PostgreSQL for the sink": ours.server_cpu_s}
    for name, seconds in (cpu_s | {"PostgreSQL for the bare COPY": bare.server_cpu_s}).items():
        rows.append(Measurement(subject=f"CPU time of {name}", value=1e6 * seconds / FIRST_EVENTS, unit="us/event"))
    return rows


def _query_rows(name: str, ours_ms: float, narrow_ms: float, short_ms: float) -> list[Measurement]:
    return [
        Measurement(subject=name, value=ours_ms, unit="ms", note=f"{_PERIOD_S // 3600} hours out of {EVENTS:,} events"),
        Measurement(subject=f"{name} from a narrow table", value=narrow_ms, unit="ms"),
        ratio(f"{name} / narrow table", ours_ms, narrow_ms, "the aim is at most 3"),
        ratio(f"{name} / a tenth of the history", ours_ms, short_ms, "the aim is about 1"),
    ]


def _produce(core: Core, stream: str, numbers: range) -> None:
    producer = core.producer()
    for number in numbers:
        minute, sensor = divmod(number, SENSORS)
        device, time_ms = f"sensor-{sensor}", 1000 * (START_S + 60 * minute) + sensor
        fields = {"celsius": 20 + number % 97 / 10, "humidity": number % 61, "battery": 3.61, "rssi": -70}
        headers = {"edge": f"plant-{sensor % SITES}", "topic": f"sensors/{device}"}
        headers |= {"sequence": str(number // SITES + 1), "received": str(time_ms)}
        producer.produce(stream, json.dumps(fields), device, timestamp=time_ms, headers=headers)
        if number % 50_000 == 0:
            assert producer.flush(60) == 0
    assert producer.flush(60) == 0


def _drain(core: Core, stream: str, dsn: str, directory: Path, events: int) -> _Took:
    """Timed from the assignment of the partitions to the last commit."""
    with sink("postgres", core, stream, directory, "--dsn", dsn) as process:
        process.wait_ready()
        with psycopg.connect(dsn, autocommit=True) as connection:

            def wait_for(offsets: int) -> float:
                statement = "SELECT coalesce(sum(next_offset), -1) FROM readings_offsets"
                while connection.execute(statement).fetchall()[0][0] < offsets:
                    assert process.running(), process.output()
                    time.sleep(0.04)
                return time.perf_counter()

            began_s, server_s, sink_s = wait_for(0), _server_cpu_s(connection), _cpu_s(process.pid)
            ended_s = wait_for(events)
            took = _Took(ended_s - began_s, _server_cpu_s(connection) - server_s, _cpu_s(process.pid) - sink_s)
        assert process.terminate() == 0
    assert (row_count(dsn), row_count(dsn, "readings_values")) == (events, 4 * events)
    return took


def _copy(dsn: str) -> _Took:
    """The time to copy the rows of the sink's tables, already encoded, into tables with the same indexes."""
    took_s = cpu_s = 0.0
    with psycopg.connect(dsn, autocommit=True) as connection, connection.cursor() as cursor:
        for table in TABLES:
            with cursor.copy(f"COPY {table} TO STDOUT (FORMAT binary)") as copy:
                content = b"".join(map(bytes, copy))
            cursor.execute(f"CREATE TABLE bare (LIKE {table} INCLUDING ALL)")
            began_s, began_cpu_s = time.perf_counter(), _cpu_s(connection.info.backend_pid)
            with cursor.copy("COPY bare FROM STDIN (FORMAT binary)") as copy:
                copy.write(content)
            took_s += time.perf_counter() - began_s
            cpu_s += _cpu_s(connection.info.backend_pid) - began_cpu_s
            cursor.execute("DROP TABLE bare")
    return _Took(took_s, cpu_s)


def _cpu_s(pid: int) -> float:
    return sum(psutil.Process(pid).cpu_times()[:2])


def _server_cpu_s(connection: psycopg.Connection) -> float:
    """The CPU time of the server's processes for all other connections to this database."""
    others = """
        SELECT pid FROM pg_stat_activity
        WHERE datname = current_database() AND backend_type = 'client backend' AND pid <> pg_backend_pid()
    """
    return sum(_cpu_s(pid) for (pid,) in connection.execute(others))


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
