"""Idle sites cause few writes to PostgreSQL, and their events and hours still become complete at once."""

import asyncio
from datetime import UTC, datetime

import pytest

from tests.sinks.rig import DEADLINE_S, create_stream
from tests.support.postgres import query
from tests.support.waiting import until
from tidegate_sinks.postgres import service
from tidegate_sinks.postgres.losses.pacing import Pacing, StoredTime
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_wire.uplink.status_report import StatusReport

SITES = [f"site-{number}" for number in range(500)]
HOUR_S = 1_700_002_800
# A lock changes a row's xmax, and an update changes its xmin.
VERSIONS = """SELECT edge, xmin::text, xmax::text FROM readings_complete
    UNION ALL SELECT edge, xmin::text, xmax::text FROM readings_progress"""


@pytest.mark.parametrize(("sites", "age_s_max"), [(10, 0), (100, 200), (3000, 3600)])
def test_sites_that_report_every_40_s_cause_a_bounded_number_of_writes(sites, age_s_max):
    pacing, stored, writes, names = Pacing(), {}, 0, list(map(str, range(sites)))
    for now_s in range(0, 4 * 3600, 40):
        due = pacing.due(dict.fromkeys(names, datetime.fromtimestamp(now_s, UTC)), stored, now_s)
        stored |= dict.fromkeys(due, StoredTime(now_s, has_later_events=False))
        writes += len(due)
        assert min(stored.values()).complete_s >= max(now_s - age_s_max, now_s - now_s % 3600)
    assert writes / 4 <= sites + max(sites, 1800)


def test_the_last_time_of_a_site_that_went_offline_is_stored_within_an_hour():
    pacing, stored = Pacing(), dict.fromkeys(map(str, range(10_000)), StoredTime(0, has_later_events=False))
    pacing.due(dict.fromkeys(stored, datetime.fromtimestamp(1, UTC)), stored, 0)
    last = {"7": datetime.fromtimestamp(2, UTC)}
    assert [pacing.due(last, stored, now_s) for now_s in (3599, 3600)] == [{}, last]


@pytest.mark.slow
@pytest.mark.peer("postgres")
async def test_only_the_rows_of_a_busy_site_are_written_until_the_hour_ends(core, dsn, monkeypatch):
    monkeypatch.setattr("tidegate_runtime.tls.identity._files_in_use", {})  # those of this process's earlier tests
    monkeypatch.setattr("tidegate_sinks.postgres.losses.completeness.INTERVAL_S", 0.1)
    monkeypatch.setattr("tidegate_sinks.postgres.losses.pacing.PAUSE_PER_EDGE_S", 3600)
    stream = core.new_stream(1)
    producer = create_stream(create_stream(core, "tidegate.losses"), "tidegate.edges").producer()
    settings = PostgresSettings(core=[core.address], dsn=dsn, stream=[stream])
    finite = settings.model_copy(update={"until_end": True})

    def report(sites, second):
        time_ms = 1000 * (HOUR_S + second)
        for site in sites:
            status = StatusReport(edge=site, online=False, time_ms=time_ms, complete_ms=time_ms, backlog_events=0)
            producer.produce("tidegate.edges", status.encode(), site, partition=0)
        assert producer.flush(DEADLINE_S) == 0

    async def until_complete(count, second):
        counting = "SELECT count(*) FROM readings_complete WHERE complete_up_to = to_timestamp(%s)"
        await until(
            lambda: asyncio.to_thread(query, dsn, counting, HOUR_S + second),
            "the rows are counted",
            DEADLINE_S,
            every_s=0.1,
            holds=lambda rows: rows == [(count,)] or sink.done(),
        )
        assert not sink.done(), sink.result()

    report([*SITES, "busy"], 0)
    await service.run(finite)
    sink = asyncio.create_task(service.run(settings))
    try:
        report(SITES[:1], 10)
        await until_complete(1, 10)  # the pause begins
        before = set(query(dsn, VERSIONS))
        for sequence, second in enumerate((20, 30), 1):
            time_ms = 1000 * (HOUR_S + second - 5)
            headers = {"edge": "busy", "topic": "t", "sequence": str(sequence), "received": str(time_ms)}
            producer.produce(stream, b"1", "pump", timestamp=time_ms, headers=headers)
            assert producer.flush(DEADLINE_S) == 0
            report([*SITES, "busy"], second)
            await until_complete(1, second)
        assert {row[0] for row in set(query(dsn, VERSIONS)) - before} == {"busy"}
        assert query(dsn, "SELECT count, final FROM readings_hourly") == [(2, False)]
        report([*SITES, "busy"], 3600)
        await until_complete(len(SITES) + 1, 3600)
        assert query(dsn, "SELECT count, final FROM readings_hourly") == [(2, True)]
    finally:
        sink.cancel()
        await asyncio.gather(sink, return_exceptions=True)
