"""Of the sinks in one group, only one maintains the complete times."""

import asyncio
from functools import partial

import pytest

from tests.sinks.rig import DEADLINE_S, create_stream
from tests.support.postgres import query
from tests.support.waiting import until, wait_until
from tidegate_runtime.tasks import cancel_and_wait
from tidegate_sinks.postgres import service
from tidegate_sinks.postgres.losses.completeness import CompleteTable
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.writing.target import PostgresTarget
from tidegate_wire.uplink.status_report import StatusReport

HOUR_S = 1_700_002_800


@pytest.mark.slow
@pytest.mark.peer("postgres")
async def test_one_of_two_sinks_follows_the_reports_and_the_other_takes_over(core, dsn, monkeypatch):
    monkeypatch.setattr("tidegate_runtime.tls.identity._files_in_use", {})
    monkeypatch.setattr("tidegate_sinks.postgres.losses.completeness.INTERVAL_S", 0.1)
    producer = create_stream(create_stream(core, "tidegate.losses"), "tidegate.edges").producer()
    settings = PostgresSettings(core=[core.address], dsn=dsn, stream=[core.new_stream(2)], session_timeout_ms=3000)
    tables = {}

    def new_table(*arguments):
        return tables.setdefault(asyncio.current_task(), CompleteTable(*arguments))

    def following():
        return [sink for sink, table in tables.items() if table._tracker is not None]

    monkeypatch.setattr(service, "CompleteTable", new_table)
    targets = [PostgresTarget(settings) for _ in range(2)]
    sinks = [asyncio.create_task(service._copy(settings, target)) for target in targets]
    try:
        await until(lambda: all(len(one.partitions) == 1 for one in targets), "each sink has a partition")
        for hour in (1, 2):
            time_ms = 1000 * (HOUR_S + 3600 * hour)
            status = StatusReport(edge="shared", online=False, time_ms=time_ms, complete_ms=time_ms)
            producer.produce("tidegate.edges", status.encode(), "shared", partition=0)
            assert producer.flush(DEADLINE_S) == 0
            stored = "SELECT 1 FROM readings_complete WHERE edge = 'shared' AND complete_up_to = to_timestamp(%s)"
            await asyncio.to_thread(wait_until, partial(query, dsn, stored, time_ms / 1000), DEADLINE_S, "the time")
            await until(lambda: len(following()) == 1, "only one sink follows the reports")
            await cancel_and_wait(following())
    finally:
        await cancel_and_wait(sinks)
