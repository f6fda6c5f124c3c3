"""No job of the PostgreSQL sink reads much more than ten times as much for ten times the sensors."""

import pytest

from tests.sinks.growth import SHAPES, run_jobs
from tests.sinks.postgres_rig import message, opened
from tests.sinks.rig import DEADLINE_S, batch_of
from tests.support.postgres import Postgres, query, row_count
from tests.support.waiting import wait_until
from tidegate_sinks.postgres.erasing.erase import erase, preview
from tidegate_sinks.postgres.erasing.scope import Scope
from tidegate_sinks.postgres.settings import PostgresSettings

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres")]

OTHER_BACKENDS = "pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"
ROWS_READ = """
    SELECT (SELECT sum(seq_tup_read) FROM pg_stat_user_tables) + (SELECT sum(idx_tup_read) FROM pg_stat_user_indexes)
"""
PAGES_READ = "SELECT sum(heap_blks_hit + heap_blks_read + idx_blks_hit + idx_blks_read) FROM pg_statio_user_tables"


@pytest.fixture(scope="module")
def postgres():
    with Postgres("--autovacuum=off") as server:
        yield server


async def reads_of_jobs(dsn, shape, count, has_statistics):
    """A backend reports its counts when it exits."""
    reads, totals = {}, {}
    async for job in run_jobs(dsn, shape, count, batch_events=100, has_statistics=has_statistics):
        wait_until(lambda: row_count(dsn, OTHER_BACKENDS) == 0, DEADLINE_S, "the job's connections are closed")
        for unit, statement in (("rows", ROWS_READ), ("pages", PAGES_READ)):
            ((total,),) = query(dsn, statement)
            if job:
                reads[job, unit] = int(total - totals[unit])
            totals[unit] = total
    return reads


@pytest.mark.parametrize(
    ("shape", "has_statistics"), [*((shape, True) for shape in SHAPES), ("topics of a hub", False)]
)
async def test_ten_times_the_sensors_take_at_most_twenty_times_the_reads(postgres, shape, has_statistics):
    few, many = [await reads_of_jobs(postgres.new_database(), shape, n, has_statistics) for n in (100, 1_000)]
    # An index that has outgrown one level, or that replaces the scan of a tiny table, adds some reads for each sensor.
    assert {key: (few[key], many[key]) for key in few if many[key] > 20 * few[key] + 1_000} == {}


async def test_a_count_that_is_used_again_keeps_the_limit_and_notices_an_erase(dsn):
    def sensor(number):
        return message(number, {"c": 1.5}, device=f"d{number}", topic=f"t/{number}")

    settings, scope = PostgresSettings(core=["127.0.0.1:1"], dsn=dsn), Scope("plant-7", "d0")
    async with opened(dsn, edge_series_max=1_000) as target:
        await target.write(batch_of([sensor(number) for number in range(998)]))
        for number in range(998, 1_002):
            await target.write(batch_of([sensor(number)]))
        assert row_count(dsn, "readings_series") == 1_000
        await erase(settings, scope, await preview(settings, scope), lambda *_: None)
        await target.write(batch_of([sensor(1_002), sensor(1_003)]))
    assert query(dsn, "SELECT device FROM readings_series WHERE device ~ 'd1...'") == [("d1002",)]
