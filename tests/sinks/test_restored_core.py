"""A sink skips none of the events that reuse its offsets in a rolled-back core, and PostgreSQL stores each one once."""

import asyncio
from dataclasses import replace

import pytest

from tests.sdk.snapshots import BuiltInSnapshots
from tests.sinks.parquet_rig import select
from tests.sinks.postgres_rig import keep_up, opened, sequences
from tests.sinks.rig import batch_of, create_stream, event
from tests.sinks.rollback_checks import assert_values_once, check_running_sinks, in_files, produce
from tests.support.postgres import query
from tidegate_sinks.parquet.settings import ParquetSettings
from tidegate_sinks.parquet.target import ParquetTarget
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.writing.target import PostgresTarget
from tidegate_sinks.runner import Runner

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres"), pytest.mark.timeout(400)]


@pytest.mark.parametrize("ran_before", [True, pytest.param(False, marks=pytest.mark.long)])
async def test_stopped_sinks_continue_where_the_snapshot_ends(tmp_path, dsn, ran_before):
    folder = tmp_path / "archive"

    async def copy():
        common = {"core": [core.address], "stream": ["events"], "until_end": True}
        postgres, parquet = PostgresSettings(dsn=dsn, **common), ParquetSettings(to=str(folder), **common)
        runners = (
            Runner("postgres", postgres, PostgresTarget(postgres)),
            Runner("parquet", parquet, ParquetTarget(parquet)),
        )
        await asyncio.gather(*(runner.run() for runner in runners))

    with BuiltInSnapshots(tmp_path) as snapshots:
        produce(core := create_stream(snapshots.core, "events"), range(1, 4))
        if ran_before:
            await copy()
        snapshots.take()
        produce(core, range(4, 9))
        await copy()
        assert len(select(folder)) == 8
        snapshots.roll_back()
        # After a first run, only the group can tell, because the last event is at its old offset again.
        produce(core, range(9, 11), range(6, 9), range(4, 6)) if ran_before else produce(
            core, range(9, 11), range(4, 9)
        )
        await copy()
    assert sequences(dsn) == sorted(in_files(folder)) == [*range(1, 11)]
    assert len(select(folder)) == (15 if ran_before else 18)
    assert_values_once(dsn, 10)
    assert query(dsn, "SELECT sequence FROM readings_last") == [(10,)]
    assert query(dsn, "SELECT * FROM readings_gaps") == []


@pytest.mark.long
@pytest.mark.peer("mosquitto")
def test_running_sinks_follow_a_rollback_and_a_recreated_stream(tmp_path, dsn):
    with BuiltInSnapshots(tmp_path) as snapshots:
        check_running_sinks(snapshots, tmp_path, dsn)


@pytest.mark.parametrize("deleted", [["readings"], ["readings", "readings_values"]])
async def test_a_resend_after_retention_counts_nothing_twice_and_sets_no_last_value_back(dsn, deleted):
    old = [event(offset, b"%d" % offset, time_ms=1_700_000_000_000 + offset) for offset in range(4)]
    live = event(4, b"4", time_ms=1_700_000_000_004)
    async with opened(dsn) as target:
        await target.write(batch_of(old))
        await keep_up(dsn)  # retention deletes only the values of closed hours
        for table in deleted:
            query(dsn, f"DELETE FROM {table} WHERE event_time < to_timestamp(1700000000.003)")
        await target.write(batch_of([live, *(replace(one, offset=5 + one.offset) for one in old[:3])]))
    assert query(dsn, "SELECT payload FROM readings_last") == [(b"4",)]
    assert query(dsn, "SELECT count, mean FROM readings_hourly") == [(5, 2)]
    await keep_up(dsn)
    assert query(dsn, "SELECT count, sum FROM readings_hours") == [(5, 10)]
    assert query(dsn, "SELECT count(*), count(DISTINCT value) FROM readings_values") == [(5, 5)]
