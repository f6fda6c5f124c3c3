"""The PostgreSQL sink's values and hourly summaries: replays, retention, limits, and the upgrade of earlier tables."""

import asyncio
import time
from dataclasses import replace

import pytest

from tests.sinks.postgres_rig import (
    DAY_MS,
    HOUR_MS,
    create_earlier_tables,
    expire,
    insert_raw,
    keep_up,
    opened,
    reading,
    replay,
    timescale,
)
from tests.sinks.rig import NOT_JSONB, SOURCES, batch_of, event, hostile_events
from tests.sinks.sparkplug_events import data
from tests.support.postgres import query, row_count
from tidegate import StreamPartition
from tidegate_sinks.postgres import upkeep
from tidegate_sinks.postgres.values.value_writer import ValueWriter
from tidegate_sinks.target import Batch
from tidegate_wire.sparkplug.codec import encode
from tidegate_wire.sparkplug.message import Metric

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres")]

NOW_MS = round(time.time() * 1000) // HOUR_MS * HOUR_MS
HOURLY = "SELECT count, minimum, maximum, mean FROM readings_hourly ORDER BY hour, field"


async def test_a_late_backlog_corrects_its_hour_which_is_final_once_the_edge_is_complete(dsn):
    hour_ms = NOW_MS - 7 * DAY_MS
    async with opened(dsn) as target:
        await target.write(batch_of([reading(0, 10, hour_ms + 9), reading(1, 7, hour_ms + HOUR_MS)]))
        await target.write(batch_of([reading(2, 30, hour_ms + 5), reading(3, "-1", hour_ms + 9, NOW_MS)]))
    assert query(dsn, HOURLY) == [(3, -1, 30, 13), (1, 7, 7, 7)]
    final = "SELECT final FROM readings_hourly ORDER BY hour"
    assert query(dsn, final) == [(False,), (False,)]
    query(dsn, "INSERT INTO readings_complete VALUES ('plant-7', '{}', to_timestamp(%s))", hour_ms / 1000 + 7199)
    assert query(dsn, final) == [(True,), (False,)]


async def test_extreme_numbers_fail_neither_a_write_nor_a_query(dsn):
    payloads = [b'{"big": 1.7e308, "small": 5e-324, "nan": NaN}', b'{"big": 1.7e308, "small": 0, "nan": 1e999}']
    async with opened(dsn) as target:
        await target.write(batch_of([event(0, payloads[0]), event(1, payloads[1])]))
        await target.write(batch_of([event(2, payloads[1])]))
    assert query(dsn, HOURLY) == [(3, 0, 0, 0)]
    assert query(dsn, "SELECT avg(value), count(*) FILTER (WHERE field = 'big') FROM readings_fields") == [(0, 3)]


async def test_a_sparkplug_metric_has_one_summary_for_its_births_and_data(dsn):
    birth = event(0, encode([Metric("level", "Int16", 10, alias=1, unit="cm")]), topic="spBv1.0/g/DBIRTH/n/tank")
    twice = data(1, Metric(None, "Int16", 20, alias=1), Metric(None, "Int16", 60, alias=1))
    async with opened(dsn) as target:
        await target.write(batch_of([birth, twice]))
    assert query(dsn, "SELECT topic, field, count, mean, unit FROM readings_hourly") == [
        ("spBv1.0/g/DDATA/n/tank", "tank/level", 3, 30, "cm")
    ]


async def test_a_query_for_a_few_minutes_reads_a_small_part_of_the_history(dsn):
    start_ms = 1_699_000_000_000
    metrics = [(n, Metric(None, "Int16", 1, start_ms + n * 60_000, alias=1)) for n in range(1, 3001)]
    events = [replace(data(n, one, Metric("b", "Int16", 2, start_ms)), event_time_ms=n) for n, one in metrics]
    async with opened(dsn) as target:
        await target.write(batch_of(events))
    query(dsn, "VACUUM ANALYZE")
    for view, column in (("fields", "event_time"), ("metrics", "time")):
        statement = f"SELECT * FROM readings_{view} WHERE {column} > to_timestamp({start_ms // 1000} + 2995 * 60)"
        plan = query(dsn, f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {statement}")[0][0][0]["Plan"]
        assert (plan["Actual Rows"], plan["Shared Hit Blocks"] + plan["Shared Read Blocks"] < 40) == (5, True)
    assert row_count(dsn, "readings_metrics") == 6000
    await expire(dsn, events_retention_days=1, values_retention_days=1)
    assert [row_count(dsn, f"readings{name}") for name in ("", "_values", "_times")] == [0, 0, 0]


async def test_a_device_that_invents_names_meets_a_limit_and_loses_no_event(dsn):
    events = [event(offset, b'{"celsius": 1, "field-%d": 2}' % offset) for offset in range(20)]
    others = [event(offset, device=f"device-{offset}", topic=f"t/{offset}") for offset in range(20, 25)]
    async with opened(dsn, device_series_max=5, edge_series_max=8) as target:
        await target.write(batch_of(events[:10]))
        await target.write(batch_of(events[10:] + others))
    assert [row_count(dsn, f"readings{name}") for name in ("", "_series", "_fields")] == [25, 8, 20 + 4 + 3]
    async with opened(dsn) as target:
        await replay(target, events + others)
    assert query(dsn, "SELECT sum(count) FROM readings_hourly") == [(45,)]


async def test_sinks_that_share_series_and_hours_neither_deadlock_nor_lose_a_count(dsn):
    async def write(partition):
        async with opened(dsn) as target:
            for first in range(0, 200, 20):
                events = [
                    replace(
                        event(n, device=f"d{n * (-1) ** partition % 20}", sequence=1 + n + 1000 * partition),
                        partition=partition,
                    )
                    for n in range(first, first + 20)
                ]
                offsets = {StreamPartition("events", partition): first + 20}
                await target.write(Batch(events=events, sources=SOURCES, next_offsets=offsets))

    await asyncio.gather(*map(write, range(3)))
    assert query(dsn, HOURLY) == [(30, 1, 1, 1)] * 20


async def assert_retention_lets_no_replay_count_twice(dsn):
    old_ms, older_ms = NOW_MS - 20 * DAY_MS, NOW_MS - 200 * DAY_MS
    events = [
        reading(0, 1, NOW_MS - 2000 * DAY_MS),
        reading(1, 2, older_ms),
        reading(2, 4, older_ms + 1),
        reading(3, 9, NOW_MS + 9000 * DAY_MS, older_ms + 2),
        reading(4, 5, old_ms),
        reading(5, 6, 0, NOW_MS),  # a device without a clock
        reading(6, 7, NOW_MS),
    ]
    days = {"events_retention_days": 10, "values_retention_days": 100, "hourly_retention_days": 1000}

    def kept():
        counts = [row[0] for row in query(dsn, HOURLY)]
        return row_count(dsn), row_count(dsn, "readings_fields"), counts

    async with opened(dsn) as target:
        await target.write(batch_of(events))
        await keep_up(dsn, **days)
        assert kept() == (2, 3, [1, 2, 1, 1, 1])
        await replay(target, [*events, reading(7, 6, older_ms + 2, NOW_MS)])
        await keep_up(dsn, **days)
    assert kept() == (3, 4, [1, 3, 1, 1, 1])
    assert query(dsn, HOURLY)[1] == (3, 2, 6, 4)


async def test_retention_lets_no_replay_count_twice(dsn):
    await assert_retention_lets_no_replay_count_twice(dsn)


@pytest.mark.timeout(900)
async def test_retention_on_timescaledb():
    with timescale() as dsn:
        await assert_retention_lets_no_replay_count_twice(dsn)


async def test_a_retention_that_deletes_everything_is_no_lost_table_and_frees_the_series(dsn):
    async with opened(dsn) as target:
        await target.write(batch_of([event(0)]))
    await expire(dsn, events_retention_days=1, values_retention_days=1, hourly_retention_days=1)
    async with opened(dsn):
        assert [row_count(dsn, f"readings{name}") for name in ("", "_values", "_hours", "_series")] == [0] * 4


@pytest.mark.parametrize("emptied", ["readings", "readings_samples", "readings_hours", "readings_series"])
async def test_a_reload_fills_any_emptied_table_and_counts_nothing_twice(dsn, emptied):
    events = [event(offset, b"%d" % offset) for offset in range(3)]
    async with opened(dsn) as target:
        await target.write(batch_of(events))
        query(dsn, f"TRUNCATE {emptied}")
        await replay(target, events)
    assert (row_count(dsn), row_count(dsn, "readings_fields"), query(dsn, HOURLY)) == (3, 3, [(3, 0, 2, 1)])


async def test_an_event_keeps_its_values_when_another_site_has_one_with_its_sequence_number_and_receive_time(dsn):
    first = reading(0, 1, NOW_MS)
    twin = replace(first, offset=2, headers=[("edge", b"lima"), *first.headers[1:]])
    for events in ([first], [reading(1, 2, NOW_MS), twin]):  # a sink that starts searches for stored values
        async with opened(dsn) as target:
            await target.write(batch_of(events))
    found = query(dsn, "SELECT edge, value FROM readings_fields ORDER BY 1, 2")
    assert found == [("lima", 1), ("plant-7", 1), ("plant-7", 2)]


async def test_earlier_tables_are_upgraded_beside_other_writers_and_through_a_crash(postgres, dsn, monkeypatch):
    # The scan takes the events of one time in the order of their ids, so none may depend on the past of its field.
    events = [
        replace(one, device=f"{one.device}{one.offset}") for one in hostile_events() if one.payload not in NOT_JSONB
    ]
    events += [data(90, Metric(None, "Int16", -12, 2_000, alias=1))]
    events += [replace(event(91), headers=()), event(92, b"2"), event(93, b"3")]
    create_earlier_tables(dsn)
    query(dsn, "CREATE VIEW mine AS SELECT * FROM readings_fields WHERE field = 'tank/level'")
    insert_raw(dsn, events[:-2])
    monkeypatch.setattr(upkeep, "PAGE_EVENTS", 4)
    write, pages = ValueWriter.write, iter(range(3))

    async def write_and_crash(*arguments, **options):
        await write(*arguments, **options)
        if next(pages) == 2:
            raise SystemError

    async with opened(dsn) as target:
        await target.write(batch_of(events[-2:-1]))
        with monkeypatch.context() as patch, pytest.raises(SystemError):  # noqa: PT012
            patch.setattr(ValueWriter, "write", write_and_crash)
            await keep_up(dsn)
        assert query(dsn, "SELECT scan_id > '' FROM readings_state") == [(True,)]
        assert query(dsn, "SELECT value FROM mine") == [(-12,)], "the earlier view stays until the values are complete"
        await keep_up(dsn)
        insert_raw(dsn, events[-1:])
        await keep_up(dsn)
    fresh = postgres.new_database()
    async with opened(fresh) as target:
        await target.write(batch_of(events))
    await keep_up(fresh)
    for view in ("readings_values", "readings_series", "readings_hours", "readings_fields", "readings_metrics"):
        rows = f"SELECT t::text FROM {view} AS t ORDER BY 1"
        assert query(dsn, rows) == query(fresh, rows) != []
    assert query(dsn, "SELECT value FROM mine") == [(-12,)]
    assert query(
        dsn, "SELECT relreplident FROM pg_class WHERE relname IN ('readings', 'readings_rejected') ORDER BY 1"
    ) == [("f",), ("i",)]
