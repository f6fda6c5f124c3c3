"""The views of states and counters, against the rule in Python and a model that looks at each minute by itself."""

import json
import os
import random
from collections import Counter, defaultdict
from dataclasses import replace
from datetime import UTC, datetime
from itertools import groupby

import psycopg
import pytest

from tests.sinks.postgres_rig import expire, keep_up, message, opened, replay, timescale, write_as_released
from tests.sinks.readings import Reading, add_gap, event_of
from tests.sinks.rig import batch_of
from tests.support.commits import V0_3_0, V0_4_0, V0_5_0
from tests.support.counters import BITS_16, CASES, RATE, M, meaning_of
from tests.support.postgres import PASSWORD, query, row_count
from tidegate_sinks.postgres.remapping.remap import replace_values
from tidegate_sinks.postgres.remapping.remap_scans import Selection
from tidegate_sinks.postgres.settings import TABLE_NAME_BYTES_MAX, PostgresSettings
from tidegate_sinks.postgres.tables.kind_definitions import KIND_VIEWS
from tidegate_values.counters import NEAR_HOURS, increases
from tidegate_values.mappings import TopicMapping, TopicMappings

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres")]

HOUR_S, DAY_S = 3600, 86_400
START_S = 1_700_006_400
SEEDS = int(os.environ.get("TIDEGATE_SUMMARY_SEEDS", "3"))
STATE, COUNTER = {"name": "n", "kind": "state"}, {"name": "n", "kind": "counter"}
HOUR = f"(extract(epoch FROM hour)::bigint - {START_S}) / {HOUR_S}"
DAY = f"day - (to_timestamp({START_S}) AT TIME ZONE 'UTC')::date"
PERIODS = f"""
    SELECT word, extract(epoch FROM from_time)::bigint - {START_S}, extract(epoch FROM to_time)::bigint - {START_S}
    FROM readings_state_periods ORDER BY 2, 3
"""
HOURLY = f"SELECT {HOUR}, increase FROM readings_hourly_counters ORDER BY 1"


class Feed:
    """Writes the field `n`, at times in seconds from the start of a day."""

    def __init__(self, target, *fields):
        self.target, self.fields, self.events = target, fields, []

    def event(self, time_s, sent, topic="t", **fields):
        mapping = {"fields": self.fields} if self.fields else None
        one = message(len(self.events), {"n": sent}, mapping, topic=topic, time_ms=1000 * (START_S + time_s), **fields)
        self.events.append(replace(one, headers=[*one.headers[:3], ("received", b"%d" % one.event_time_ms)]))
        return self.events[-1]

    async def write(self, readings):
        await self.target.write(batch_of([self.event(*reading) for reading in readings]))


def set_complete(dsn, time_s):
    query(dsn, "DELETE FROM readings_complete")
    query(dsn, "INSERT INTO readings_complete VALUES ('plant-7', '{events}', to_timestamp(%s))", START_S + time_s)


def since(time_s):
    return datetime.fromtimestamp(START_S + time_s, UTC).isoformat()


async def remap(dsn, *fields):
    mappings = TopicMappings([TopicMapping.parse({"topic": "#", "fields": fields})] if fields else [])
    settings = PostgresSettings(core=["127.0.0.1:1"], dsn=dsn)
    return await replace_values(settings, mappings, Selection(), is_dry_run=False, show=lambda *_: None)


async def delete_values(dsn, **settings):
    await expire(dsn, values_retention_days=1, **settings)
    assert row_count(dsn, "readings_values") == 0


# --- counters


async def test_each_fault_gives_the_same_steps_wherever_an_hour_ends(dsn):
    expected = {}
    async with opened(dsn) as target:
        feed = Feed(target)
        for case in CASES:
            feed.fields = [COUNTER | case.settings]
            for first in range(len(case.sent)):
                topic, times_s = (
                    f"{case.name}/{first}",
                    [HOUR_S + (n - first) * case.step_s for n in range(len(case.sent))],
                )
                await feed.write([(time_s, sent, topic) for time_s, sent in zip(times_s, case.sent, strict=True)])
                for hour, steps in groupby(zip(times_s[1:], case.increases, strict=True), lambda one: one[0] // HOUR_S):
                    expected[topic, hour] = summed([step for _, step in steps], has_rate="max_rate" in case.settings)
                expected.setdefault((topic, times_s[0] // HOUR_S), (None, 0))
    for _ in ("from values", "from marks"):
        assert counted(dsn, "hourly", HOUR) == expected
        await delete_values(dsn)


def summed(steps, *, has_rate):
    """A period's increase, and the number of its steps without one."""
    known = [step for step in steps if step is not None]
    is_known = known and (has_rate or len(known) == len(steps))
    return pytest.approx(sum(known)) if is_known else None, len(steps) - len(known)


def counted(dsn, view, period):
    rows = query(dsn, f"SELECT topic, {period}, increase, left_out + unexplained FROM readings_{view}_counters")
    assert len({row[:2] for row in rows}) == len(rows)
    return {row[:2]: row[2:] for row in rows}


def faulty_meter(chance, count):
    time_s, total, sent = 0, chance.randrange(2**16), 0
    for _ in range(count):
        time_s += chance.choices((0, 1, 60, 200, 5000, 100_000), (2, 2, 50, 50, 3, 1))[0]
        total = (total + chance.choices((0, 1, 12, 40, 9000), (30, 10, 40, 20, 2))[0]) % 2**16
        total = chance.choices((total, 0, 7, chance.randrange(2**16), 65_530), (100, 1, 1, 1, 2))[0]
        sent = chance.choices((total, sent, 0, total // 10, total * 10, total - 1, "error"), (100, 8, 2, 1, 1, 1, 1))[0]
        yield time_s, sent


@pytest.mark.parametrize("seed", range(SEEDS))
async def test_sql_and_python_agree_on_faulty_meters_in_any_order_of_batches(dsn, seed):
    chance, partitioned = random.Random(seed), {"partition_tables": seed % 3 == 2}
    meters = {"plain": {}, "wraps": BITS_16, "rate": RATE, "all": BITS_16 | {"max_rate": "90/h", "scale": 0.1}}
    batches = []
    for topic in meters:
        readings = [(*reading, topic) for reading in faulty_meter(chance, 400)]
        late = [readings.pop(chance.randrange(len(readings))) for _ in range(30)]
        batches += [late, *(readings[at : at + 95] for at in range(0, len(readings), 95))]
    chance.shuffle(batches)
    written = defaultdict(list)

    def assert_agreement():
        for view, period, length_s in (("hourly", HOUR, HOUR_S), ("daily", DAY, DAY_S)):
            expected = {}
            for topic, readings in written.items():
                meaning, good = meaning_of(meters[topic]), [one for one in readings if one[1] != "error"]
                samples = [(1000 * one[0], meaning.converted(one[1]), meaning) for one in sorted(good, key=first)]
                steps = zip([one[0] // 1000 // length_s for one in samples], samples, increases(samples), strict=True)
                for number, group in groupby(steps, first):
                    found = [step for _, sample, step in group if sample is not samples[0]]
                    expected[topic, number] = summed(found, has_rate="max_rate" in meters[topic])
            assert counted(dsn, view, period) == expected

    async with opened(dsn, **partitioned) as target:
        feed = Feed(target)
        for batch in batches:
            feed.fields = [COUNTER | meters[topic := batch[0][2]]]
            written[topic] += batch
            await feed.write(batch)
            if chance.random() < 0.3:
                await keep_up(dsn, **partitioned)
            if chance.random() < 0.4:
                assert_agreement()
        await delete_values(dsn, **partitioned)
        assert_agreement()
        assert row_count(dsn, "readings_marks") < 0.9 * len(feed.events)
        await replay(target, feed.events[::2])
        await replay(target, feed.events)
        await delete_values(dsn, **partitioned)
        assert_agreement()


def first(reading):
    return reading[0]


async def test_a_glitch_across_midnight_leaves_both_days_without_a_number(dsn):
    async with opened(dsn) as target:
        feed = Feed(target, COUNTER)
        for topic, glitch in (("high", 900), ("low", -900)):
            sent = [M + n + glitch * (50 <= n < 150) for n in range(200)]
            await feed.write([(DAY_S + 60 * (n - 100), number, topic) for n, number in enumerate(sent)])
    for _ in ("from values", "from marks"):
        assert counted(dsn, "daily", DAY) == {(topic, day): (None, 1) for topic in ("high", "low") for day in (0, 1)}
        await delete_values(dsn)
    assert row_count(dsn, "readings_marks") < 50


async def test_a_late_reading_corrects_hours_whose_values_were_deleted(dsn):
    async with opened(dsn) as target:
        feed = Feed(target, COUNTER | RATE)
        await feed.write([(60 * minute, 5000 + minute) for minute in (*range(40), *range(130, 180))])
        await delete_values(dsn)
        assert (query(dsn, HOURLY), row_count(dsn, "readings_marks")) == ([(0, 39), (2, 140)], 8)
        await feed.write([(60 * minute, 5000 + minute) for minute in range(40, 130)])
        for _ in ("from values", "from marks"):
            assert query(dsn, HOURLY) == [(0, 59), (1, 60), (2, 60)]
            await delete_values(dsn)


async def test_a_period_is_final_when_nothing_that_it_depends_on_can_arrive(dsn):
    final = "SELECT topic, final FROM readings_hourly_counters WHERE hour = to_timestamp(%s) ORDER BY 1"
    async with opened(dsn) as target:
        feed = Feed(target, COUNTER | RATE)
        await feed.write([(0, 1, "rate"), (600, 2, "rate")])
        feed.fields = [COUNTER]
        await feed.write([(0, 1, "idle"), (600, 1, "idle"), (0, 1, "rose"), (600, 2, "rose")])
        set_complete(dsn, HOUR_S - 1)
        assert query(dsn, final, START_S) == [("idle", False), ("rate", False), ("rose", False)]
        set_complete(dsn, HOUR_S)
        assert query(dsn, final, START_S) == [("idle", True), ("rate", True), ("rose", False)]
        await feed.write([(2 * HOUR_S, 3, "rose")])
    set_complete(dsn, (NEAR_HOURS + 1) * HOUR_S - 1)
    assert query(dsn, final, START_S) == [("idle", True), ("rate", True), ("rose", False)]
    set_complete(dsn, (NEAR_HOURS + 1) * HOUR_S)
    assert query(dsn, final, START_S) == [("idle", True), ("rate", True), ("rose", True)]
    query(dsn, "INSERT INTO readings_rejected SELECT *, 'refused' FROM readings ORDER BY event_time LIMIT 1")
    assert query(dsn, final, START_S) == [("idle", False), ("rate", False), ("rose", False)]


async def test_a_kind_is_declared_corrected_dated_and_removed_for_stored_values(dsn):
    flags = f"SELECT {HOUR}, increase, rollovers, resets, left_out FROM readings_hourly_counters ORDER BY 1"
    async with opened(dsn) as target:
        await Feed(target).write([(600 * n, (65_000 + 100 * n) % 2**16) for n in range(18)])
    await keep_up(dsn)
    assert query(dsn, flags) == []
    for fields, expected in (
        ([COUNTER], [(0, 500, 0, 0, 0), (1, 564, 0, 1, 0), (2, 600, 0, 0, 0)]),
        ([COUNTER | BITS_16], [(0, 500, 0, 0, 0), (1, 600, 1, 0, 0), (2, 600, 0, 0, 0)]),
        ([COUNTER | {"max_rate": "9/h"}], [(0, None, 0, 0, 5), (1, None, 0, 0, 6), (2, None, 0, 0, 6)]),
        ([COUNTER | {"since": since(5400)}], [(1, 200, 0, 0, 0), (2, 600, 0, 0, 0)]),
        ([COUNTER | {"since": since(7200)}], [(2, 500, 0, 0, 0)]),
        ([COUNTER, {"name": "n", "kind": "measurement", "since": since(1800)}], [(0, 200, 0, 0, 0)]),
        (
            [COUNTER | BITS_16, {"name": "n", "scale": 2, "since": since(7200)}],
            [(0, 500, 0, 0, 0), (1, 600, 1, 0, 0), (2, 1000, 0, 0, 1)],
        ),
        ([], []),
    ):
        await remap(dsn, *fields)
        assert query(dsn, flags) == expected
        await keep_up(dsn)
        assert query(dsn, flags) == expected


async def test_declaring_a_kind_summarizes_the_remaining_values_and_keeps_the_means_of_deleted_ones(dsn):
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
    assert query(dsn, HOURLY) == [(2, 2), (3, 3), (4, 1)]


async def test_sparkplug_births_and_data_are_one_sensor_and_a_death_ends_a_state(dsn):
    kinds = {"tank-c": "counter", "tank-s": "state"}
    sent = [(0, 1, "DBIRTH"), (600, 3, "DDATA"), (1200, None, ""), (1800, 7, "DBIRTH"), (2400, 7, "DDATA")]
    events = [
        replace(
            event_of(len(sent) * at + n, Reading(START_S + time_s, number, device, kind=kind)),
            mappings=TopicMappings(
                [TopicMapping.parse({"topic": "#", "fields": [{"name": "*", "kind": kinds[device]}]})]
            ),
        )
        for at, device in enumerate(kinds)
        for n, (time_s, number, kind) in enumerate(sent)
    ]
    async with opened(dsn) as target:
        await target.write(batch_of(events))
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
        for _ in ("from values", "from marks"):
            assert query(dsn, HOURLY) == [(0, 59), (1, 30)]
            assert query(dsn, PERIODS) == [("RUN", 0, 4200), ("IDLE", 4200, 5340)]
            await delete_values(dsn, partition_tables=True)
        assert query(dsn, "SELECT FROM timescaledb_information.chunks WHERE hypertable_name = 'readings_values'") == []


async def test_the_longest_table_name_leaves_each_view_a_name_of_its_own(dsn):
    async with opened(dsn, table := "x" * TABLE_NAME_BYTES_MAX) as target:
        await Feed(target, COUNTER).write([(0, 1), (60, 2)])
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
    assert row_count(dsn, "readings_marks") < 3_200
    query(dsn, "ANALYZE")
    for view in KIND_VIEWS:
        assert "JIT" not in str(query(dsn, f"EXPLAIN SELECT * FROM readings_{view}")), view
    for view in ("daily_counters", "daily_states"):
        statement = f"SELECT * FROM readings_{view} WHERE edge = 'plant-7' AND field = 'n' AND day = '2023-11-20'"
        (((explained,),),) = query(dsn, f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {statement}")
        assert explained["Plan"]["Actual Rows"], json.dumps(explained)
        assert explained["Plan"]["Shared Hit Blocks"] + explained["Plan"]["Shared Read Blocks"] < 200
