"""The CPU time of each job of the PostgreSQL sink with ten times the sensors, as a ratio. About 10 is linear.

Each job starts with a sink that remembers nothing, on the tables that the earlier jobs have filled. The tables'
statistics are from a time when they were nearly empty. The time is that of the sink's code and of PostgreSQL together.
"""

import asyncio
import time
from pathlib import Path

import psutil
from tests.sinks.growth import run_jobs
from tests.support.postgres import Postgres, postgres_programs, row_count
from tests.support.waiting import wait_until

from bench.report import Measurement, Skipped, ratio
from bench.sink_rig import scaled
from tidegate_runtime.gc_pacing import BATCH_OBJECTS, paced_collections

LIMIT = """\
Each job also has a fixed cost, such as connecting, so a ratio can be less than 10.
"""

_SHAPES = ("topics of a hub", "addresses on one topic", "client ids on one topic", "sites")
_SENSORS = max(scaled(500), 50)
_BATCH_EVENTS = 500
_OTHER_BACKENDS = "pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"


def run(_: Path) -> list[Measurement]:
    if postgres_programs() is None:
        raise Skipped("PostgreSQL is not installed")
    rows = []
    with Postgres("--autovacuum=off") as postgres, paced_collections(young_objects_min=BATCH_OBJECTS):
        for shape in _SHAPES:
            few, many = (asyncio.run(_time_jobs(postgres, shape, count)) for count in (_SENSORS, 10 * _SENSORS))
            for job, few_s in few.items():
                note = f"{few_s:.2f} s for {_SENSORS:,} sensors, and {many[job]:.2f} s for {10 * _SENSORS:,}"
                rows.append(ratio(f"{shape}: {job}", many[job], few_s, note))
    return rows


async def _time_jobs(postgres: Postgres, shape: str, count: int) -> dict[str, float]:
    dsn, spent_s, began_s = postgres.new_database(), {}, 0.0
    async for job in run_jobs(dsn, shape, count, batch_events=_BATCH_EVENTS, has_statistics=True):
        wait_until(lambda: row_count(dsn, _OTHER_BACKENDS) == 0, 60, "the job's connections are closed")
        server = psutil.Process(postgres.pid).cpu_times()  # it has the time of each backend that has exited
        now_s = time.process_time() + server.children_user + server.children_system
        if job:
            spent_s[job] = now_s - began_s
        began_s = now_s
    return spent_s
