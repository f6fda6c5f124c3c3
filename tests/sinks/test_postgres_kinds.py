"""The views of states, against a model that looks at each minute by itself, and what they share with counters."""

import json
import os
import random
from collections import Counter
from dataclasses import replace

import psycopg
import pytest

from tests.sinks.feed import DAY, DAY_S, HOUR, HOUR_S, HOURLY, START_S, Feed, delete_values, remap, set_complete
from tests.sinks.postgres_rig import keep_up, opened, timescale, write_as_released
from tests.sinks.readings import Reading, add_gap, event_of
from tests.sinks.rig import batch_of
from tests.support.commits import V0_3_0, V0_4_0, V0_5_0
from tests.support.counters import RATE
from tests.support.postgres import PASSWORD, query, row_count
from tidegate_sinks.postgres.settings import TABLE_NAME_BYTES_MAX
from tidegate_sinks.postgres.tables.kind_definitions import KIND_VIEWS
from tidegate_values.mappings import TopicMapping, TopicMappings

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres")]

SEEDS = int(os.environ.get("TIDEGATE_SUMMARY_SEEDS", "3"))
STATE, COUNTER = {"name": "n", "kind": "state"}, {"name": "n", "kind": "counter", **RATE}
PERIODS = f"""
    SELECT word, extract(epoch FROM from_time)::bigint - {START_S}, extract(epoch FROM to_time)::bigint - {START_S}
    FROM readings_state_periods ORDER BY 2, 3
"""


def first(reading):
    return reading[0]


async def test_sparkplug_births_and_data_are_one_sensor_and_a_death_ends_a_state(dsn):
    kinds = {"tank-c": COUNTER, "tank-s": STATE}
    sent = [(0, 1, "DBIRTH"), (600, 3, "DDATA"), (1200, None, ""), (1800, 7, "DBIRTH"), (2400, 7, "DDATA")]
    events = [
        replace(
            event_of(len(sent) * at + n, Reading(START_S + time_s, number, device, kind=kind)),
            mappings=TopicMappings([TopicMapping.parse({"topic": "#", "fields": [kinds[device] | {"name": "*"}]})]),
        )
        for at, device in enumerate(kinds)
        for n, (time_s, number, kind) in enumerate(sent)
    ]
    async with opened(dsn) as target:
        await target.write(batch_of(events))
    await keep_up(dsn)
    set_complete(dsn, HOUR_S)
    for _ in ("from values", "from marks"):
        assert query(dsn, "SELECT topic, increase, unit FROM readings_daily_counters") == [
            ("spBv1.0/g/DDATA/n/t", 6, "cm")
        ]
        assert query(dsn, PERIODS) == [("1", 0, 600), ("3", 600, 1200), ("7", 1800, 3600)]
        assert query(dsn, "SELECT word FROM readings_current_states") == [("7",)]
        await delete_values(dsn)


# --- states


def modelled_minutes(readings, gaps, complete_s):
    """The word that holds in each minute, by the minute's start."""
    minutes, readings = {}, sorted(readings, key=first)
    for (time_s, word), (next_s, _) in zip(readings, [*readings[1:], (complete_s, None)], strict=True):
        for start_s in range(time_s, next_s if word != "error" else 0, 60):
            if not any(from_s < start_s + 60 and to_s > time_s for from_s, to_s in gaps):
                minutes[start_s] = word
    return minutes


def assert_states_as_modelled(dsn, readings, gaps, complete_s):
    minutes, periods = modelled_minutes(readings, gaps, complete_s), []
    for start_s, word in sorted(minutes.items()):
        is_continued = periods and periods[-1][::2] == (word, start_s)
        periods.append((word, periods.pop()[1] if is_continued else start_s, start_s + 60))
    assert [row for row in query(dsn, PERIODS) if row[1] < row[2]] == periods
    for view, period, length_s in (("hourly", HOUR, HOUR_S), ("daily", DAY, DAY_S)):
        expected = Counter((start_s // length_s, word) for start_s, word in minutes.items())
        found = query(dsn, f"SELECT {period}, word, duration_s / 60, final FROM readings_{view}_states ORDER BY 1, 2")
        assert found == [(*key, n, (key[0] + 1) * length_s <= complete_s) for key, n in sorted(expected.items())]
    newest = sorted(readings, key=first)[-1][1]
    current = query(dsn, "SELECT word, quality FROM readings_current_states")
    assert current == [(None, "bad") if newest == "error" else (newest, "good")]


@pytest.mark.parametrize("seed", range(SEEDS))
async def test_any_order_of_words_gaps_and_upkeep_gives_the_states_of_the_model(dsn, seed):
    chance, readings, gaps, partitioned = random.Random(seed), [], [], {"partition_tables": seed % 3 == 2}

    def any_time_s():
        return chance.choice((0, 0, 0, 22, 60)) * HOUR_S + 60 * chance.randrange(200)

    async with opened(dsn, **partitioned) as target:
        feed = Feed(target, STATE | {"error_codes": ["error"]})
        for _ in range(10):
            words = chance.choices(("ON", "OFF", "TRIPPED", "error"), (2, 1, 20, 1), k=chance.randint(1, 60))
            readings += (batch := [(any_time_s(), word) for word in words])
            await feed.write(batch)
            set_complete(dsn, complete_s := any_time_s() + chance.choice((0, 3 * DAY_S)))
            if chance.random() < 0.4:
                gaps.append((from_s := any_time_s(), from_s + chance.choice((0, 60, 300, 4500))))
                add_gap(dsn, *(START_S + time_s for time_s in gaps[-1]))
                await keep_up(dsn, **partitioned)
            assert_states_as_modelled(dsn, readings, gaps, complete_s)
    await delete_values(dsn, **partitioned)
    assert_states_as_modelled(dsn, readings, gaps, complete_s)
    assert row_count(dsn, "readings_marks") < len(readings)


async def test_a_state_keeps_its_number_in_the_other_views_and_a_word_ends_it(dsn):
    current = "SELECT value, quality FROM readings_current"
    async with opened(dsn) as target:
        feed = Feed(target, STATE)
        await feed.write([(0, "ON")])
        assert query(dsn, current) == query(dsn, "SELECT value, quality FROM readings_fields") == [(1, "good")]
        await feed.write([(600, "TRIPPED")])
    set_complete(dsn, HOUR_S)
    assert query(dsn, current) == []
    assert query(dsn, "SELECT time_weighted_mean, covered_s FROM readings_hourly") == [(1, 600)]
    assert query(dsn, "SELECT word, final FROM readings_state_periods ORDER BY 1") == [("ON", True), ("TRIPPED", False)]


async def test_a_remap_gives_stored_states_their_words_once(dsn):
    async with opened(dsn) as target:
        await Feed(target).write([(0, "ON"), (600, "TRIPPED"), (4000, "OFF")])
    await keep_up(dsn)
    await remap(dsn, STATE)
    assert query(dsn, PERIODS) == [("ON", 0, 600), ("TRIPPED", 600, 4000), ("OFF", 4000, 4000)]
    counts = await remap(dsn, STATE)
    assert (counts.values_unchanged, counts.values_added) == (3, 0)
    await remap(dsn)
    assert (query(dsn, PERIODS), query(dsn, "SELECT max(text) FROM readings_values")) == ([], [(None,)])


async def test_words_outlast_their_events_a_remap_and_a_longer_hourly_retention(dsn):
    async with opened(dsn) as target:
        await Feed(target, STATE).write([(0, "IDLE"), (600, "TRIPPED"), (900, "IDLE")])
    await delete_values(dsn, hourly_retention_days=99_999)
    query(
        dsn, "DELETE FROM readings WHERE payload LIKE '%%TRIPPED%%' OR sequence = (SELECT min(sequence) FROM readings)"
    )
    assert (await remap(dsn, STATE)).summaries_kept == 1
    await delete_values(dsn)
    assert query(dsn, PERIODS) == [("IDLE", 0, 600), ("TRIPPED", 600, 900), ("IDLE", 900, 900)]
    await delete_values(dsn, hourly_retention_days=1)
    assert [row_count(dsn, f"readings_{table}") for table in ("marks", "kinds", "series")] == [0, 0, 0]


async def test_a_replacement_on_another_topic_ends_the_state_of_a_named_sensor(dsn):
    async with opened(dsn) as target:
        await Feed(target, STATE).write([(0, "RUN", "old"), (600, "IDLE", "new")])
    query(dsn, "UPDATE readings_series SET is_named = true")
    set_complete(dsn, HOUR_S)
    for _ in ("from values", "from marks"):
        assert query(dsn, PERIODS) == [("RUN", 0, 600), ("IDLE", 600, 3600)]
        assert query(dsn, "SELECT topic, word FROM readings_current_states") == [("new", "IDLE")]
        await delete_values(dsn)


# --- upgrades, rights and cost


@pytest.mark.parametrize("release", [V0_3_0, V0_4_0, V0_5_0], ids=lambda one: one.name)
async def test_released_tables_are_upgraded_and_their_readers_continue(dsn, release):
    feed, reader = Feed(None), f"reader_{release.commit}"
    write_as_released(release.python_path(), dsn, [feed.event(600 * n, n) for n in range(3)])
    query(dsn, f"CREATE ROLE {reader} LOGIN PASSWORD '{PASSWORD}'; GRANT SELECT ON readings_fields TO {reader}")
    async with opened(dsn) as feed.target:
        feed.fields = [COUNTER]
        await feed.write([(1800, 3), (2400, 9)])
    await delete_values(dsn)
    reading = dsn.replace("tidegate:", f"{reader}:")
    assert query(reading, HOURLY) == [(0, 9)]
    assert [row_count(reading, f"readings_{view}") for view in KIND_VIEWS] == [0, 0, 0, 0, 1, 1]


@pytest.mark.timeout(900)
async def test_the_figures_outlast_the_chunks_of_timescaledb():
    with timescale() as dsn:
        async with opened(dsn, partition_tables=True) as target:
            feed = Feed(target, COUNTER)
            await feed.write([(60 * n, 9000 + n, "meter") for n in range(90)])
            feed.fields = [STATE]
            await feed.write([(60 * n, "RUN" if n < 70 else "IDLE", "pump") for n in range(90)])
        await keep_up(dsn, partition_tables=True)
        for _ in ("from values", "from marks"):
            assert query(dsn, HOURLY) == [(0, 59), (1, 30)]
            assert query(dsn, PERIODS) == [("RUN", 0, 4200), ("IDLE", 4200, 5340)]
            await delete_values(dsn, partition_tables=True)
        assert query(dsn, "SELECT FROM timescaledb_information.chunks WHERE hypertable_name = 'readings_values'") == []


async def test_the_longest_table_name_leaves_each_view_a_name_of_its_own(dsn):
    async with opened(dsn, table := "x" * TABLE_NAME_BYTES_MAX) as target:
        await Feed(target, COUNTER).write([(0, 1), (60, 2)])
    await keep_up(dsn, table=table)
    assert [row_count(dsn, f"{table}_{view}") for view in KIND_VIEWS] == [0, 0, 0, 0, 1, 1]


async def test_a_table_of_another_role_cannot_use_the_trigger_function(dsn):
    async with opened(dsn):
        query(dsn, "CREATE TABLE own (series bigint, hour timestamptz)")
    query(dsn, "CREATE TRIGGER t AFTER DELETE ON own REFERENCING OLD TABLE changed EXECUTE FUNCTION readings_marking()")
    with pytest.raises(psycopg.errors.InsufficientPrivilege):
        query(dsn, "DELETE FROM own")


async def test_one_day_costs_a_few_pages_of_a_long_history_and_no_view_is_compiled(dsn):
    async with opened(dsn) as target:
        feed = Feed(target, COUNTER)
        await feed.write([(60 * n, n, "meter") for n in range(20_000)])
        feed.fields = [STATE]
        await feed.write([(60 * n, "RUN" if n % 500 else "IDLE", "pump") for n in range(20_000)])
        feed.fields = []
        await feed.write([(60 * n, n, "other") for n in range(100)])
    await keep_up(dsn)
    assert row_count(dsn, "readings_marks") < 1_800
    query(dsn, "ANALYZE")
    for view in KIND_VIEWS:
        assert "JIT" not in str(query(dsn, f"EXPLAIN SELECT * FROM readings_{view}")), view
    for view in ("daily_counters", "daily_states"):
        statement = f"SELECT * FROM readings_{view} WHERE edge = 'plant-7' AND field = 'n' AND day = '2023-11-20'"
        (((explained,),),) = query(dsn, f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {statement}")
        assert explained["Plan"]["Actual Rows"], json.dumps(explained)
        assert explained["Plan"]["Shared Hit Blocks"] + explained["Plan"]["Shared Read Blocks"] < 200
