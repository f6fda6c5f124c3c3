"""The stored increases of counters, against the algorithm when it gets all readings at once."""

import asyncio
import os
import random
import time
from collections import defaultdict
from datetime import datetime
from itertools import groupby, pairwise
from operator import itemgetter

import psycopg
import pytest

from tests.sinks.feed import (
    DAILY,
    DAY,
    DAY_S,
    HOUR,
    HOUR_S,
    HOURLY,
    START_S,
    Feed,
    count,
    delete_values,
    remap,
    set_complete,
    since,
)
from tests.sinks.postgres_rig import expire, insert_raw, keep_up, opened, replay
from tests.support.counters import BITS_16, CASES, RATE, M, meaning_of
from tests.support.postgres import query, row_count
from tidegate_sinks.postgres.erasing.erase import erase, preview
from tidegate_sinks.postgres.erasing.scope import Scope
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.values import increases
from tidegate_values.counters import add_up, counter_of, steps_of
from tidegate_values.mappings import TopicMapping

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres")]

SEEDS = int(os.environ.get("TIDEGATE_SUMMARY_SEEDS", "3"))
COUNTER = {"name": "n", "kind": "counter", **RATE}
FINAL = f"SELECT {HOUR}, increase, final FROM readings_hourly_counters ORDER BY 1"


def assert_as_the_algorithm(dsn, written, settings):
    """Both arguments have an entry for each topic."""
    for view, period, length_s in (("hourly", HOUR, HOUR_S), ("daily", DAY, DAY_S)):
        expected = []
        for topic, sent in written.items():
            meaning, good = meaning_of(settings[topic]), [one for one in sent if one[1] != "error"]
            readings = [(1000 * (START_S + one[0]), meaning.converted(one[1]), counter_of(meaning)) for one in good]
            steps = steps_of(sorted(readings, key=itemgetter(0)))
            for n, own in groupby(steps, lambda step, s=length_s: (step.time_ms // 1000 - START_S) // s):
                start_ms = 1000 * (START_S + n * length_s)
                expected.append((topic, n, *add_up(own, start_ms, start_ms + 1000 * length_s)))
        columns = f"topic, {period}, increase, rollovers, resets, left_out, unexplained"
        assert sorted(query(dsn, f"SELECT {columns} FROM readings_{view}_counters")) == sorted(expected)


async def test_each_fault_gives_the_same_steps_wherever_an_hour_ends(dsn):
    written, settings = {}, {}
    async with opened(dsn) as target:
        feed = Feed(target)
        for case in CASES:
            feed.fields = [COUNTER | case.settings]
            for first in range(len(case.sent)):
                topic = f"{case.name}/{first}"
                written[topic] = [(HOUR_S + (n - first) * case.step_s, one, topic) for n, one in enumerate(case.sent)]
                settings[topic] = RATE | case.settings
                await feed.write(written[topic])
    await count(dsn)
    assert_as_the_algorithm(dsn, written, settings)
    await delete_values(dsn)
    assert_as_the_algorithm(dsn, written, settings)


def faulty_meter(chance, length):
    time_s, total, sent = 0, chance.randrange(2**16), 0
    for _ in range(length):
        time_s += chance.choices((0, 1, 60, 200, 5000, 100_000), (2, 2, 50, 50, 3, 1))[0]
        total = (total + chance.choices((0, 1, 12, 9000), (30, 10, 60, 1))[0]) % 2**16
        total = chance.choices((total, 0, 7, chance.randrange(2**16), 65_530), (200, 1, 1, 1, 2))[0]
        sent = chance.choices((total, sent, 0, total // 10, total * 10, total - 1, "error"), (100, 8, 2, 1, 1, 1, 1))[0]
        yield time_s, sent


@pytest.mark.parametrize("seed", range(SEEDS))
async def test_faulty_meters_give_the_same_figures_in_any_batches_with_two_sinks_and_replays(dsn, seed, monkeypatch):
    chance, layout = random.Random(seed), [{}, {"compact_history": True}, {"partition_tables": True}][seed % 3]
    meters = {"rate": RATE, "wraps": BITS_16 | RATE, "scaled": BITS_16 | {"max_rate": "90/h", "scale": 1 / 7}}
    monkeypatch.setattr(increases, "PAGE_SERIES", 2)
    monkeypatch.setattr(increases, "PAGE_VALUES", chance.choice((16, 50_000)))
    mappings = [TopicMapping.parse({"topic": topic, "fields": [COUNTER | one]}) for topic, one in meters.items()]
    queues, written = [], defaultdict(list)
    for topic in meters:
        readings = [(*reading, topic) for reading in faulty_meter(chance, 180)]
        late = [readings.pop(chance.randrange(len(readings))) for _ in range(10)]
        ends = sorted({0, len(readings), *chance.sample(range(len(readings)), 8)})
        queues.append(batches := [readings[start:end] for start, end in pairwise(ends)])
        batches.insert(chance.randrange(len(batches)), late)
        batches.append(batches.pop(chance.randrange(len(batches))))
    async with opened(dsn, **layout) as target:
        feed = Feed(target)
        while queues := list(filter(None, queues)):
            batch = chance.choice(queues).pop(0)
            feed.fields = [COUNTER | meters[topic := batch[0][2]]]
            written[topic] += batch
            await feed.write(batch)
            if (luck := chance.random()) < 0.2:
                await count(dsn, duration_s=0.01)
            elif luck < 0.8:
                await (keep_up(dsn, mappings, **layout) if luck < 0.35 else asyncio.gather(count(dsn), count(dsn)))
                await count(dsn)
                assert_as_the_algorithm(dsn, written, meters)
        for events in ([], feed.events[::2], feed.events):
            if events:
                await replay(target, events)
                await count(dsn)
                assert_as_the_algorithm(dsn, written, meters)
            await delete_values(dsn, mappings=mappings, **layout)
            assert_as_the_algorithm(dsn, written, meters)
    assert row_count(dsn, "readings_marks") == row_count(dsn, "readings_uncounted") == 0


async def test_false_zeros_leave_their_hours_without_a_number_and_their_day_with_one(dsn):
    async with opened(dsn) as target:
        feed = Feed(target, COUNTER)
        for n in range(30):
            await feed.write([(600 * n, 0 if 8 <= n < 20 else M + n)])
            await count(dsn)
    assert query(dsn, HOURLY) == [(0, 5), (1, None), (2, None), (3, None), (4, 6)]
    assert query(dsn, DAILY) == [(0, 29)]


@pytest.mark.parametrize(
    ("stray", "expected"), [(None, [(0, 59), (1, 60), (2, 60)]), (150, [(0, 59), (1, 60), (2, None)])]
)
async def test_a_late_reading_corrects_an_hour_whose_values_were_deleted_unless_it_had_a_fault(dsn, stray, expected):
    async with opened(dsn) as target:
        feed = Feed(target, COUNTER)
        await feed.write([(60 * n, 0 if n == stray else M + n) for n in (*range(40), *range(130, 180))])
        await delete_values(dsn)
        assert query(dsn, HOURLY) == [(0, 39), (2, 140)]
        for minutes in (range(40, 90), range(90, 130)):
            feed.delay_s = DAY_S
            await feed.write([(60 * n, M + n) for n in minutes])
            await count(dsn)
        assert query(dsn, HOURLY) == expected
        await feed.write([(60 * 180, M + 180)])
    await delete_values(dsn)
    assert query(dsn, HOURLY) == [*expected, (3, 1)]


async def test_a_period_is_final_when_it_is_complete_and_counted_and_no_reading_waits(dsn):
    async with opened(dsn) as target:
        feed = Feed(target, COUNTER)
        await feed.write([(0, M), (600, M + 1), (3700, M + 2), (4000, 5)])
        await count(dsn)
        set_complete(dsn, HOUR_S - 1)
        assert query(dsn, FINAL) == [(0, 1, False), (1, None, False)]
        set_complete(dsn, DAY_S)
        assert query(dsn, FINAL) == [(0, 1, True), (1, None, False)]
        await feed.write([(7300, 6), (7400, 7), (7500, 8), (7600, 9)])
        await count(dsn)
        assert query(dsn, FINAL) == [(0, 1, True), (1, 6, True), (2, 4, True)]
        await feed.write([(3000, M + 2)])
        assert query(dsn, FINAL) == [(0, None, False), (1, 6, False), (2, 4, False)]
        assert query(dsn, DAILY) == [(0, None)]
    await keep_up(dsn)
    assert query(dsn, FINAL) == [(0, 2, True), (1, 5, True), (2, 4, True)]
    query(dsn, "INSERT INTO readings_rejected SELECT *, 'refused' FROM readings ORDER BY event_time LIMIT 1")
    assert [row[2] for row in query(dsn, FINAL)] == [False, False, True]


async def test_a_kind_is_declared_corrected_dated_and_removed_for_stored_values(dsn):
    flags = f"SELECT {HOUR}, increase, rollovers, unexplained FROM readings_hourly_counters ORDER BY 1"
    async with opened(dsn) as target:
        await Feed(target).write([(600 * n, (65_000 + 100 * n) % 2**16) for n in range(18)])
    await keep_up(dsn)
    assert query(dsn, flags) == []
    for fields, expected in (
        ([COUNTER], [(0, 500, 0, 0), (1, 564, 0, 0), (2, 600, 0, 0)]),
        ([COUNTER | BITS_16], [(0, 500, 0, 0), (1, 600, 1, 0), (2, 600, 0, 0)]),
        ([COUNTER | {"max_rate": "9/h"}], [(0, None, 0, 5), (1, None, 0, 6), (2, None, 0, 6)]),
        ([COUNTER | {"since": since(5400)}], [(1, 200, 0, 0), (2, 600, 0, 0)]),
        ([COUNTER | {"since": since(7200)}], [(2, 500, 0, 0)]),
        ([COUNTER, {"name": "n", "kind": "measurement", "since": since(1800)}], [(0, 200, 0, 0)]),
        (
            [COUNTER | BITS_16, {"name": "n", "scale": 0.5, "since": since(7200)}],
            [(0, 500, 0, 0), (1, 600, 1, 0), (2, None, 0, 1)],
        ),
        ([], []),
    ):
        await remap(dsn, *fields)
        assert query(dsn, flags) == expected
        await keep_up(dsn)
        assert query(dsn, flags) == expected


async def test_a_new_rate_counts_the_remaining_values_again_and_keeps_the_figures_of_deleted_ones(dsn):
    async with opened(dsn) as target:
        feed = Feed(target, COUNTER)
        await feed.write([(1200 * n, M + 100 * n) for n in range(9)])
        await keep_up(dsn)
        query(dsn, "DELETE FROM readings_values WHERE value < %s", M + 400)
        feed.fields = [COUNTER | {"max_rate": "9/h"}]
        await feed.write([(1200 * 9, M + 801)])
    await count(dsn)
    assert query(dsn, HOURLY)[:3] == [(0, 200), (1, 300), (2, None)]


async def test_hours_that_lost_values_before_the_kind_was_declared_leave_their_day_without_a_number(dsn):
    means = "SELECT time_weighted_mean FROM readings_hourly ORDER BY hour LIMIT 2"
    async with opened(dsn) as target:
        feed = Feed(target)
        await feed.write([(1200 * n, n) for n in range(12)])
        await keep_up(dsn)
        query(dsn, "DELETE FROM readings_values WHERE value < 4")
        feed.fields = [COUNTER]
        await feed.write([(1200 * 12, 12)])
    await delete_values(dsn)
    assert query(dsn, means) == [(1,), (4,)]
    assert (query(dsn, HOURLY), query(dsn, DAILY)) == ([(0, None), (1, None), (2, 3), (3, 3), (4, 1)], [(0, None)])


async def test_a_step_from_one_unit_to_another_leaves_the_period_without_a_number_in_both(dsn):
    async with opened(dsn) as target:
        feed = Feed(target, COUNTER | {"name": "n*"})
        await feed.write([(1200 * n, {"value": M + n, "unit": "m3" if n < 4 else "l"}) for n in range(9)])
    await count(dsn)
    assert query(dsn, HOURLY) == [(0, 2), (1, None), (2, 3)]
    assert query(dsn, DAILY) == [(0, None), (0, None)]


async def test_the_rows_that_a_user_inserts_are_counted(dsn):
    async with opened(dsn) as target:
        feed = Feed(target, COUNTER)
        await feed.write([(0, M), (7200, M + 9)])
    insert_raw(dsn, [event := feed.event(3600, M + 4)])
    await keep_up(dsn, event.mappings)
    assert query(dsn, HOURLY) == [(0, None), (1, 4), (2, 5)]


async def test_an_erase_leaves_the_figures_of_the_remaining_readings(dsn):
    readings = [(600 * n, 0 if n in {11, 23} else M + n, "t") for n in range(24)]
    async with opened(dsn) as target:
        await Feed(target, COUNTER).write(readings)
    await keep_up(dsn)
    settings = PostgresSettings(core=["127.0.0.1:1"], dsn=dsn)
    for start_s, end_s in ((HOUR_S, 8000), (3 * HOUR_S, DAY_S), (-DAY_S, HOUR_S)):
        scope = Scope("plant-7", None, *(datetime.fromisoformat(since(one)) for one in (start_s, end_s)))
        await erase(settings, scope, await preview(settings, scope), lambda *_: None)
        readings = [one for one in readings if not start_s <= one[0] < end_s]
        assert_as_the_algorithm(dsn, {"t": readings}, {"t": RATE})
    assert row_count(dsn, "readings_increases") == 1


async def test_an_erase_of_hours_that_are_not_closed_yet_leaves_none_of_their_figures(dsn):
    async with opened(dsn) as target:
        await Feed(target, COUNTER).write([(1800 * n, M + n) for n in range(10)])
    await count(dsn)
    settings = PostgresSettings(core=["127.0.0.1:1"], dsn=dsn)
    scope = Scope("plant-7", None, *(datetime.fromisoformat(since(one)) for one in (HOUR_S, 4 * HOUR_S)))
    await erase(settings, scope, await preview(settings, scope), lambda *_: None)
    assert query(dsn, HOURLY) == [(0, 1), (4, 8)]
    assert query(dsn, DAILY) == [(0, 9)]
    assert row_count(dsn, "readings_increases") == 2


async def test_retention_waits_for_the_counting_and_ends_the_figures_with_the_summaries(dsn, monkeypatch):
    async def fail(*_, **__):
        raise psycopg.errors.DiskFull

    async with opened(dsn) as target:
        await Feed(target, COUNTER).write([(600 * n, M + n) for n in range(12)])
    for layout in ({}, {"compact_history": True}):
        with monkeypatch.context() as patched:
            patched.setattr(increases, "_count_page", fail)
            await expire(dsn, values_retention_days=1, **layout)
        assert row_count(dsn, "readings_values") == 12
    await delete_values(dsn)
    assert query(dsn, HOURLY) == [(0, 5), (1, 6)]
    await delete_values(dsn, hourly_retention_days=1)
    assert [row_count(dsn, f"readings_{table}") for table in ("increases", "uncounted", "series")] == [0, 0, 0]


async def test_new_values_in_the_current_hour_are_read_once_also_if_they_share_their_times(dsn, monkeypatch):
    read, real = [], increases.count
    monkeypatch.setattr(increases, "count", lambda state, given: real(state, (read.append(r) or r for r in given)))
    hour_s = int(time.time()) // HOUR_S * HOUR_S - START_S
    async with opened(dsn) as target:
        feed = Feed(target, COUNTER | {"max_rate": "20/s"})
        for first in range(0, 1500, 75):
            await feed.write([(hour_s + n // 10, M + n) for n in range(first, first + 75)])
            await count(dsn)
    assert query(dsn, "SELECT increase, final FROM readings_hourly_counters") == [(1499, False)]
    assert len(read) == 1500


async def test_a_late_value_counts_only_the_hours_that_it_changes(dsn):
    versions = "SELECT hour, xmin::text FROM readings_increases"
    async with opened(dsn) as target:
        feed = Feed(target, COUNTER)
        await feed.write([(600 * n, M + n) for n in range(120) if n != 17])
        await keep_up(dsn)
        before = set(query(dsn, versions))
        await feed.write([(600 * 17, M + 17)])
    await keep_up(dsn)
    assert len(before - set(query(dsn, versions))) == 2
    assert query(dsn, HOURLY) == [(0, 5), *((n, 6) for n in range(1, 20))]


async def test_no_view_is_compiled_on_new_partitioned_tables(dsn):
    async with opened(dsn, partition_tables=True) as target:
        await Feed(target, COUNTER).write([(DAY_S * n, M + n) for n in range(3)])
    await keep_up(dsn, partition_tables=True, compact_history=True)
    for view in ("hourly", "daily"):
        assert "JIT" not in str(query(dsn, f"EXPLAIN SELECT * FROM readings_{view}_counters"))


async def test_a_table_of_another_role_cannot_use_the_trigger_function(dsn):
    async with opened(dsn):
        query(dsn, "CREATE TABLE own (series bigint, hour timestamptz)")
    query(
        dsn, "CREATE TRIGGER t AFTER DELETE ON own REFERENCING OLD TABLE changed EXECUTE FUNCTION readings_tallying()"
    )
    with pytest.raises(psycopg.errors.InsufficientPrivilege):
        query(dsn, "DELETE FROM own")
