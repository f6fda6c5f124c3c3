"""The PostgreSQL sink draining a stream of flat JSON, beside a bare COPY of all the rows that it writes.

100 sensors at four sites each send four numbers a minute. The stream has a tenth of TIDEGATE_BENCH_SINK_EVENTS.
The tables already have an event for each day of the three years before.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import psutil
import psycopg
from tests.sdk.streams import Core
from tests.sinks.rig import running_core, sink
from tests.support.postgres import Postgres, postgres_programs, query, row_count

from bench.report import Measurement, Skipped, ratio

EVENTS = int(os.environ.get("TIDEGATE_BENCH_SINK_EVENTS", "3000000"))
FIRST_EVENTS = EVENTS // 10
SENSORS = 100
SITES = 4
RUNS = 5
EARLIER_DAYS = 1096
START_S = 1_700_006_400  # midnight in UTC

LIMIT = """\
The sink decodes events and encodes rows while the server inserts, so its ratio depends on a free core for each. It also
checks each value for a duplicate and updates the hourly summaries, which the bare COPY gets ready-made.
"""


class _Took(NamedTuple):
    wall_s: float
    server_cpu_s: float
    sink_cpu_s: float = 0.0


def run(directory: Path) -> list[Measurement]:
    with core_and_database(directory) as (core, postgres):
        stream, dsn = core.new_stream(), postgres.new_database()
        store_earlier_years(core, stream, dsn, directory)
        produce(core, stream, range(FIRST_EVENTS))
        drained = _drain(core, stream, dsn, directory, EARLIER_DAYS + FIRST_EVENTS)
        return _rate_rows(drained, _deferred_cpu_s(core, stream, dsn, directory), _copy(dsn))


@contextmanager
def core_and_database(directory: Path) -> Iterator[tuple[Core, Postgres]]:
    if postgres_programs() is None:
        raise Skipped("PostgreSQL is not installed")
    with Postgres() as postgres, running_core(directory) as core:
        yield core, postgres


def copy_all(core: Core, stream: str, dsn: str, directory: Path) -> None:
    with sink("postgres", core, stream, directory, "--dsn", dsn, "--until-end") as process:
        assert process.wait(3600) == 0, process.output()


def store_earlier_years(core: Core, stream: str, dsn: str, directory: Path) -> None:
    producer = core.producer()
    for day in range(EARLIER_DAYS):
        time_ms = 1000 * (START_S - 86_400 * (EARLIER_DAYS - day))
        headers = {"edge": "pilot", "topic": "sensors/first", "sequence": str(day + 1), "received": str(time_ms)}
        producer.produce(stream, json.dumps(flat_reading(day)), "first", timestamp=time_ms, headers=headers)
    assert producer.flush(60) == 0
    copy_all(core, stream, dsn, directory)


def tables_of(dsn: str) -> list[tuple[str, str]]:
    """The tables and partitions that hold the sink's rows, each with the name of its table."""
    names = "relname, coalesce(pg_partition_root(oid)::text, relname)"
    return query(dsn, f"SELECT {names} FROM pg_class WHERE relkind = 'r' AND relname LIKE 'readings%'")


def _rate_rows(ours: _Took, deferred_s: float, bare: _Took) -> list[Measurement]:
    note = f"{FIRST_EVENTS:,} events"
    rows = [
        Measurement(subject="tidegate sink postgres", value=FIRST_EVENTS / ours.wall_s, unit="events/s", note=note),
        Measurement(subject="bare binary COPY of all its rows", value=FIRST_EVENTS / bare.wall_s, unit="events/s"),
        ratio("sink / COPY", bare.wall_s, ours.wall_s, "the aim is at least 0.5"),
    ]
    cpu_s = {"the sink": ours.sink_cpu_s, "PostgreSQL for the sink": ours.server_cpu_s}
    cpu_s["both together"] = ours.sink_cpu_s + ours.server_cpu_s
    cpu_s["PostgreSQL for deferred work"] = deferred_s
    cpu_s["all three together"] = cpu_s["both together"] + deferred_s
    for name, seconds in (cpu_s | {"PostgreSQL for the bare COPY": bare.server_cpu_s}).items():
        rows.append(Measurement(subject=f"CPU time of {name}", value=1e6 * seconds / FIRST_EVENTS, unit="us/event"))
    return rows


def flat_reading(number: int) -> dict[str, float]:
    return {"celsius": 20 + number % 97 / 10, "humidity": number % 61, "battery": 3.61, "rssi": -70}


def produce(
    core: Core,
    stream: str,
    numbers: range,
    reading: Callable[[int], dict[str, float]] = flat_reading,
    period_s: int = 60,
) -> None:
    producer = core.producer()
    for number in numbers:
        period, sensor = divmod(number, SENSORS)
        device, time_ms = f"sensor-{sensor}", 1000 * (START_S + period_s * period) + sensor
        headers = {"edge": f"plant-{sensor % SITES}", "topic": f"sensors/{device}"}
        headers |= {"sequence": str(number // SITES + 1), "received": str(time_ms)}
        producer.produce(stream, json.dumps(reading(number)), device, timestamp=time_ms, headers=headers)
        if number % 50_000 == 0:
            assert producer.flush(60) == 0
    assert producer.flush(60) == 0


def _drain(core: Core, stream: str, dsn: str, directory: Path, events: int) -> _Took:
    """Timed from the assignment of the partitions to the last commit."""
    with sink("postgres", core, stream, directory, "--dsn", dsn, name="timed") as process:
        process.wait_ready()
        with psycopg.connect(dsn, autocommit=True) as connection:

            def wait_for(offsets: int) -> float:
                statement = "SELECT coalesce(sum(next_offset), -1) FROM readings_offsets"
                while connection.execute(statement).fetchall()[0][0] < offsets:
                    assert process.running(), process.output()
                    time.sleep(0.04)
                return time.perf_counter()

            while "sink_assigned" not in process.output():
                assert process.running(), process.output()
                time.sleep(0.04)
            began_s, server_s, sink_s = time.perf_counter(), _server_cpu_s(connection), _cpu_s(process.pid)
            ended_s = wait_for(events)
            took = _Took(ended_s - began_s, _server_cpu_s(connection) - server_s, _cpu_s(process.pid) - sink_s)
        assert process.terminate() == 0
    assert (row_count(dsn), row_count(dsn, "readings_values")) == (events, 4 * events)
    return took


def _deferred_cpu_s(core: Core, stream: str, dsn: str, directory: Path) -> float:
    """PostgreSQL's CPU time for what the sink does in the background after a drain, such as the time-weighted means."""
    cpu_s = {}
    with (
        sink("postgres", core, stream, directory, "--dsn", dsn, "--until-end") as process,
        psycopg.connect(dsn, autocommit=True) as connection,
    ):
        while process.running():
            for pid in _other_backends(connection):
                with suppress(psutil.NoSuchProcess):
                    cpu_s[pid] = _cpu_s(pid)
            time.sleep(0.04)
        assert process.wait(1) == 0, process.output()
    return sum(cpu_s.values())


def _copy(dsn: str) -> _Took:
    """The time to copy the rows of the sink's tables, already encoded, into tables with the same indexes."""
    took_s = cpu_s = 0.0
    with psycopg.connect(dsn, autocommit=True) as connection, connection.cursor() as cursor:
        for table, _ in tables_of(dsn):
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
    return sum(map(_cpu_s, _other_backends(connection)))


def _other_backends(connection: psycopg.Connection) -> list[int]:
    """The server's processes for all other connections to this database."""
    others = """
        SELECT pid FROM pg_stat_activity
        WHERE datname = current_database() AND backend_type = 'client backend' AND pid <> pg_backend_pid()
    """
    return [pid for (pid,) in connection.execute(others)]
