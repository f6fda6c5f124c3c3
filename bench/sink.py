"""The PostgreSQL sink draining a stream, beside a bare COPY of the same rows into a table with the same index. The
sink also fetches and decodes the events, and keeps the last values and the offsets.
"""

from __future__ import annotations

import asyncio
import json
import statistics
import time
from pathlib import Path

import psycopg
from tests.sdk.streams import Core
from tests.sinks.rig import running_core, sink
from tests.support.postgres import Postgres, postgres_programs, query, row_count

from bench.report import Measurement, Skipped
from tidegate import Consumer
from tidegate_sinks.postgres.rows import COLUMNS, COPY_HEADER, COPY_TRAILER, RowEncoder

EVENTS = 100_000
DEVICES = 100
ROWS_PER_TRANSACTION = 20_000
ROUNDS = 3

LIMIT = """\
The sink spends more CPU time on an event than PostgreSQL does, and encodes rows while the server inserts. So the
ratio depends on a free core for each.
"""


def run(directory: Path) -> list[Measurement]:
    if postgres_programs() is None:
        raise Skipped("PostgreSQL is not installed")
    with Postgres() as postgres, running_core(directory) as core:
        stream = core.new_stream()
        _produce(core, stream)
        rows = asyncio.run(_encoded_rows(core, stream))
        sink_rates, copy_rates = [], []
        for _ in range(ROUNDS):
            dsn = postgres.new_database()
            sink_rates.append(_sink_rate(core, stream, dsn, directory))
            copy_rates.append(_copy_rate(dsn, rows))
    ratio = statistics.median(ours / bare for ours, bare in zip(sink_rates, copy_rates, strict=True))
    note = f"{EVENTS:,} events, median of {ROUNDS}"
    return [
        Measurement(subject="tidegate sink postgres", value=statistics.median(sink_rates), unit="rows/s", note=note),
        Measurement(subject="bare binary COPY of encoded rows", value=statistics.median(copy_rates), unit="rows/s"),
        Measurement(subject="sink / COPY", value=ratio, unit="ratio", note="the aim is at least 0.5"),
    ]


def _produce(core: Core, stream: str) -> None:
    producer = core.producer()
    for number in range(1, EVENTS + 1):
        device, time_ms = f"sensor-{number % DEVICES}", 1_700_000_000_000 + number
        payload = json.dumps(
            {"celsius": 20 + number % 97 / 10, "humidity": number % 61, "battery": 3.61, "state": "ok"}
        )
        headers = {"edge": "plant-7", "topic": f"sensors/{device}", "sequence": str(number), "received": str(time_ms)}
        producer.produce(stream, payload, device, timestamp=time_ms, headers=headers)
        if number % 50_000 == 0:
            assert producer.flush(60) == 0


async def _encoded_rows(core: Core, stream: str) -> list[bytes]:
    async with Consumer(stream, core=core.address, until_end=True) as consumer:
        return RowEncoder().encode([event async for event in consumer])


def _sink_rate(core: Core, stream: str, dsn: str, directory: Path) -> float:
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

            began_s = wait_for(0)
            rate = EVENTS / (wait_for(EVENTS) - began_s)
    assert row_count(dsn) == EVENTS
    return rate


def _copy_rate(dsn: str, rows: list[bytes]) -> float:
    query(dsn, "CREATE TABLE bare (LIKE readings INCLUDING ALL)")
    chunks = [b"".join(rows[start : start + ROWS_PER_TRANSACTION]) for start in range(0, EVENTS, ROWS_PER_TRANSACTION)]
    with psycopg.connect(dsn, autocommit=True) as connection:
        began_s = time.perf_counter()
        for chunk in chunks:
            with connection.cursor().copy(f"COPY bare ({', '.join(COLUMNS)}) FROM STDIN (FORMAT binary)") as copy:
                copy.write(COPY_HEADER + chunk + COPY_TRAILER)
        return EVENTS / (time.perf_counter() - began_s)
