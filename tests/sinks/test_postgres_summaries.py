"""Time-weighted means and current values on PostgreSQL, against a model that looks at each five minutes by itself."""

import asyncio
import json
import os
import random
import time
from contextlib import aclosing
from dataclasses import replace
from pathlib import Path

import psycopg
import pytest

from tests.sinks.postgres_rig import expire, keep_up, opened, replay
from tests.sinks.readings import Feed, Reading, add_gap, event_of
from tests.sinks.rig import DEADLINE_S, SOURCES, batch_of, event
from tests.support.postgres import query, row_count
from tests.support.waiting import wait_until
from tidegate import StreamPartition
from tidegate_sinks.postgres import upkeep
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.values import spans
from tidegate_sinks.target import Batch

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres")]

STEP_S, HOUR_S, DAY_S = 300, 3600, 86_400
START_S = 1_700_006_400
SEEDS = int(os.environ.get("TIDEGATE_SUMMARY_SEEDS", "2"))
WEIGHTED = """
    SELECT device, unit, extract(epoch FROM hour)::bigint, first_value, last_value, time_weighted_mean, covered_s
    FROM readings_hourly
"""


def set_complete(dsn, time_s):
    query(dsn, "DELETE FROM readings_complete")
    query(dsn, "INSERT INTO readings_complete VALUES ('plant-7', '{events}', to_timestamp(%s))", time_s)


def hours(dsn):
    """Each hour's first value, last value, time-weighted mean and coverage."""
    return [row[3:] for row in query(dsn, f"{WEIGHTED} ORDER BY hour, unit")]


def modelled_steps(readings, gaps, complete_s):
    """The reading that holds in each step, by device and start. `readings` are in the order of their sequences."""
    steps = {}
    for device in {reading.device for reading in readings}:
        own = sorted((one for one in readings if one.device == device), key=lambda one: (one.time_s, one.received_s))
        for start_s in range(own[0].time_s, own[-1].time_s + 2 * DAY_S, STEP_S):
            last, end_s = [one for one in own if one.time_s <= start_s][-1], start_s + STEP_S
            if (
                last.number is not None
                and end_s <= last.time_s + (DAY_S if device == "tank" else 2 * HOUR_S)  # a tank sends Sparkplug B
                and (end_s <= own[-1].time_s or end_s <= complete_s)
                and not any(from_s < end_s and to_s > last.time_s for from_s, to_s in gaps)
            ):
                steps[device, start_s] = last
    return steps


def assert_as_modelled(dsn, readings, gaps, complete_s):
    steps, expected = modelled_steps(readings, gaps, complete_s), {}
    for one in sorted(readings, key=lambda one: (one.time_s, one.received_s)):
        if one.number is not None:
            expected.setdefault((one.device, one.unit, one.time_s // HOUR_S * HOUR_S), []).append(one.number)
    for (device, unit, hour_s), numbers in expected.items():
        held = [steps.get((device, start_s)) for start_s in range(hour_s, hour_s + HOUR_S, STEP_S)]
        held = [one.number for one in held if one and one.unit == unit]
        mean = pytest.approx(sum(held) / len(held)) if held else None
        expected[device, unit, hour_s] = (numbers[0], numbers[-1], mean, STEP_S * len(held))
    assert {row[:3]: row[3:] for row in query(dsn, WEIGHTED)} == expected
    return steps


def random_reading(chance):
    time_s = START_S + chance.choice((0, 0, 0, 23, 27, 60)) * HOUR_S + chance.randrange(60) * STEP_S
    device, is_good = chance.choice(("freezer", "tank")), chance.random() > 0.15
    return Reading(
        time_s,
        chance.randrange(-80, 80) / 4 if is_good else None,
        device,
        chance.choice(("cm", "cm", "cm", "in")) if device == "freezer" else "cm",
        chance.choice(("DBIRTH", "DDATA", "DDATA")),
        time_s + chance.choice((0, 0, DAY_S)) * is_good,  # a death's time is its receive time
    )


@pytest.mark.parametrize("seed", range(SEEDS))
async def test_any_order_of_readings_gaps_and_upkeep_gives_the_figures_of_the_model(dsn, monkeypatch, seed):
    monkeypatch.setattr(spans, "PAGE_HOURS", 25)
    chance, readings, gaps, complete_s = random.Random(seed), [], [], 0
    async with opened(dsn) as target:
        feed = Feed(target)
        for _ in range(14):
            readings += (batch := [random_reading(chance) for _ in range(chance.randint(1, 16))])
            await feed.write(*batch)
            match chance.choice(("gap", "gap", "no gap", "complete", "replay", "upkeep", "nothing", "nothing")):
                case "gap":
                    from_s = random_reading(chance).time_s
                    to_s = from_s + chance.choice((0, 1, 4, 15)) * STEP_S
                    edge, stream = chance.choice(("plant-7", "plant-7", None, "plant-8")), chance.choice("eeeo")
                    add_gap(dsn, from_s, to_s, edge, "events" if stream == "e" else "other")
                    gaps += [(from_s, to_s)] if edge != "plant-8" and stream == "e" else []
                    await keep_up(dsn)
                case "no gap" if gaps:
                    gone = chance.choice(gaps)
                    gaps = [gap for gap in gaps if gap != gone]
                    delete = (
                        "DELETE FROM readings_losses WHERE (from_time, to_time) = (to_timestamp(%s), to_timestamp(%s))"
                    )
                    query(dsn, delete, *gone)
                    await keep_up(dsn)
                case "complete":
                    set_complete(dsn, complete_s := random_reading(chance).time_s + chance.choice((0, 3 * DAY_S)))
                case "replay":
                    await replay(target, feed.events)
                    set_complete(dsn, complete_s)
                case "upkeep":
                    await keep_up(dsn)
            steps = assert_as_modelled(dsn, readings, gaps, complete_s)
        held = "SELECT sum(value * s), sum(s) FROM readings_periods, date_part('epoch', held_until - event_time) AS s"
        assert query(dsn, held) == [(STEP_S * sum(one.number for one in steps.values()), STEP_S * len(steps))]
        await expire(dsn, values_retention_days=1)
        assert (row_count(dsn, "readings_values"), row_count(dsn, "readings_changes")) == (0, 0)
        assert_as_modelled(dsn, readings, gaps, complete_s)
        await replay(target, feed.events)
        set_complete(dsn, complete_s)
        await keep_up(dsn)
        assert_as_modelled(dsn, readings, gaps, complete_s)


async def test_a_late_value_in_an_hour_without_its_values_gives_no_mean_until_a_replay(dsn):
    async with opened(dsn) as target:
        feed = Feed(target)
        await feed.write(Reading(START_S, 1), Reading(START_S + 600, 2), Reading(START_S + 5400, 4))
        set_complete(dsn, START_S + 7200)
        await expire(dsn, values_retention_days=1)
        await feed.write(Reading(START_S + 1800, 8, received_s=START_S + DAY_S))
        for _ in ("computed", "stored"):
            assert hours(dsn) == [(1, 8, None, None), (4, 4, 6, 3600)]
            await expire(dsn, values_retention_days=1)
        await replay(target, feed.events)
        await keep_up(dsn)
    assert hours(dsn)[0] == (1, 8, pytest.approx((1 + 2 * 2 + 3 * 8) / 6), 3600)


async def test_a_gap_that_is_recorded_after_the_values_were_deleted_voids_only_its_own_hours(dsn):
    async with opened(dsn) as target:
        await Feed(target).write(*(Reading(START_S + 900 + 1800 * number, number) for number in range(6)))
    await expire(dsn, values_retention_days=1)
    add_gap(dsn, START_S + 1000, START_S + 3000)
    add_gap(dsn, None, None, edge=None)  # the sink may not read the loss records
    await keep_up(dsn)
    assert hours(dsn) == [(0, 1, None, None), (2, 3, pytest.approx(7 / 3), 2700), (4, 5, pytest.approx(11 / 3), 2700)]


async def test_a_gap_without_a_start_ends_the_value_before_it(dsn):
    async with opened(dsn) as target:
        await Feed(target).write(Reading(START_S, 1), Reading(START_S + 1800, 2), Reading(START_S + 2400, 3))
    add_gap(dsn, None, START_S + 1800)
    await keep_up(dsn)
    assert hours(dsn) == [(1, 3, 2, 600)]


async def test_a_running_upkeep_follows_gaps_between_its_full_rounds(dsn, monkeypatch):
    monkeypatch.setattr(upkeep, "INTERVAL_S", 0.05)
    monkeypatch.setattr(upkeep, "SLOW_INTERVAL_S", 3600)
    async with opened(dsn) as target, aclosing(upkeep.Upkeep(PostgresSettings(core=["127.0.0.1:1"], dsn=dsn))) as work:
        await Feed(target).write(Reading(START_S, 1), Reading(START_S + 1800, 2))
        await work.run_once()
        assert query(dsn, "SELECT covered_ms FROM readings_spans") == [(1_800_000,)]
        running = asyncio.create_task(work.keep_running())
        for covered_s in (1200, 900, 600):  # at most one of these gaps is in time for the first round
            add_gap(dsn, START_S + covered_s, START_S + covered_s + 100)
            await asyncio.to_thread(
                wait_until, lambda s=covered_s: hours(dsn) == [(1, 2, 1, s)], DEADLINE_S, "the view shows the gap"
            )
        running.cancel()
        await asyncio.wait([running])


async def test_no_value_holds_into_the_future(dsn):
    now_s = int(time.time())
    async with opened(dsn) as target:
        await Feed(target).write(Reading(now_s - 60, 1), Reading(now_s + 2 * HOUR_S, 2), Reading(now_s + 3 * HOUR_S, 3))
    assert hours(dsn) == [(1, 1, None, 0), (2, 2, None, 0), (3, 3, None, 0)]
    set_complete(dsn, now_s + DAY_S)
    assert query(
        dsn, "SELECT held_until - now()::timestamptz(3) < '2 ms', covered_s > 0 FROM readings_hourly ORDER BY hour"
    )[0] == (True, True)
    assert hours(dsn)[1:] == [(2, 2, None, 0), (3, 3, None, 0)]


async def test_two_sinks_and_the_upkeep_lose_no_change(dsn):
    chance = random.Random(0)
    readings = [random_reading(chance) for _ in range(200)]

    async def write(partition):
        async with opened(dsn) as target:
            events = [replace(event_of(*one), partition=partition) for one in enumerate(readings)][partition::2]
            for first in range(0, len(events), 10):
                offsets = {StreamPartition("events", partition): events[first + 9].offset + 1}
                await target.write(Batch(events=events[first : first + 10], sources=SOURCES, next_offsets=offsets))

    async with opened(dsn):
        writers = asyncio.gather(write(0), write(1))
        while not writers.done():
            await keep_up(dsn)
        await writers
    await expire(dsn, values_retention_days=1)
    assert_as_modelled(dsn, readings, [], 0)


async def test_the_current_value_is_the_newest_by_its_own_time(dsn):
    current = "SELECT topic, value, unit, quality FROM readings_current WHERE device = %s"
    async with opened(dsn) as target:
        feed = Feed(target)
        for readings, value, is_good in [
            ([Reading(START_S, number) for number in range(50)], 49, True),  # all in one millisecond
            ([Reading(START_S - 60, 1, received_s=START_S + 1)], 49, True),
            ([Reading(time.time() + DAY_S, 2)], 49, True),
            ([Reading(START_S + 60, None)], None, False),
            ([Reading(START_S + 61, 3)], 3, True),
        ]:
            await feed.write(*readings)
            assert [(*row[1:3], row[3] == "good") for row in query(dsn, current, "freezer")] == [(value, "cm", is_good)]
        for reading, value, quality in [
            (Reading(START_S + 9, 1, "tank", kind="DBIRTH", received_s=START_S), 1, "good"),
            (Reading(START_S + 10, 2, "tank", received_s=START_S + 1), 2, "good"),
            (Reading(START_S + 2, None, "tank"), None, "stale"),  # the node's clock is ahead of the edge's
            (Reading(START_S + 12, 3, "tank", kind="DBIRTH", received_s=START_S + 3), 3, "good"),
        ]:
            await feed.write(reading)
            assert query(dsn, current, "tank") == [("spBv1.0/g/DDATA/n/t", value, "cm", quality)]


async def test_the_units_that_senml_sends_under_one_name_do_not_end_each_other(dsn):
    def pack(offset):
        records = [
            {"bn": "urn:dev:1", "bt": START_S + 600 * offset, "u": "lon", "v": 24 + offset},
            {"u": "lat", "v": 60},
        ]
        return event(offset, json.dumps(records).encode(), time_ms=1000 * START_S)

    async with opened(dsn) as target:
        await target.write(batch_of([pack(0), pack(1), pack(2)]))
    assert hours(dsn) == [(60, 60, 60, 1200), (24, 26, 24.5, 1200)]
    assert query(dsn, "SELECT unit, value FROM readings_current ORDER BY 1") == [("lat", 60), ("lon", 26)]


async def test_hours_of_tables_2_are_filled_where_their_values_exist_and_a_users_insert_leaves_no_wrong_figure(dsn):
    def write_as_before(*values):
        """The values and hours of minutes since the start, with the rights that the earlier sink had."""
        rows = ", ".join(f"(to_timestamp({START_S + 60 * minute}), {number}::float8)" for minute, number in values)
        statement = f"""
            SET ROLE earlier_sink;
            WITH new AS (
                INSERT INTO readings_values (series, event_time, id, value, bad_quality)
                SELECT 1, time, 1, value, CASE WHEN value IS NULL THEN 'bad' END FROM (VALUES {rows}) AS v (time, value)
                RETURNING *
            )
            INSERT INTO readings_hours AS old
            SELECT 1, date_trunc('hour', event_time, 'UTC'), count(*), min(value), max(value), now(), now(), sum(value)
            FROM new WHERE value IS NOT NULL GROUP BY 2
            ON CONFLICT (series, hour) DO UPDATE SET count = old.count + excluded.count, last_received = now()"""
        query(dsn, statement)

    query(dsn, Path(__file__).with_name("tables_of_0_3_0.sql").read_text())
    query(dsn, "TRUNCATE readings_series, readings_values, readings_hours")
    query(
        dsn, "CREATE ROLE earlier_sink; GRANT SELECT, INSERT, UPDATE ON readings_values, readings_hours TO earlier_sink"
    )
    query(dsn, "INSERT INTO readings_series VALUES (1, 'plant-7', 'events', 'd', 't', 'f')")
    write_as_before((0, 1), (30, 1), (90, 2), (130, "NULL"), (210, 4), (240, 6), (300, 6))
    query(dsn, "DELETE FROM readings_values WHERE value = 1")
    expected = [(None, None, None, None), (2, 2, 2, 1800), (4, 4, 4, 1800), (6, 6, 6, 3600), (6, 6, None, 0)]
    async with opened(dsn):
        assert hours(dsn) == expected
    await keep_up(dsn)
    assert (hours(dsn), row_count(dsn, "readings_spans")) == (expected, 6)
    for minute, number, quality in ((225, 8, None), (285, None, "bad")):
        row = "1, to_timestamp(%s), 1, NULL, %s, %s"
        query(dsn, f"INSERT INTO readings_values VALUES ({row})", START_S + 60 * minute, number, quality)
    expected[2:4] = [(4, 8, 6, 1800), (6, 6, 6, 2700)]
    assert hours(dsn) == expected
    await expire(dsn, values_retention_days=1)
    assert (hours(dsn), row_count(dsn, "readings_values")) == (expected, 0)
    query(dsn, "UPDATE readings_hours SET last_received = hour")
    await expire(dsn, hourly_retention_days=1)
    assert row_count(dsn, "readings_spans") == 0


def pages_read(dsn, statement):
    """On a connection that has run the statement once, and so has read the catalog."""
    with psycopg.connect(dsn) as connection:
        for _ in range(2):
            plan = connection.execute(f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {statement}").fetchone()[0][0]["Plan"]
    assert plan["Actual Rows"] == 1
    return plan["Shared Hit Blocks"] + plan["Shared Read Blocks"]


@pytest.mark.parametrize("partitioned", [False, True])
async def test_a_current_value_or_a_stored_hour_costs_a_few_pages_of_a_long_history(dsn, partitioned):
    fields = json.dumps({f"f{number}": number for number in range(10)}).encode()
    async with opened(dsn, partition_tables=partitioned) as target:
        await target.write(batch_of([event(n, fields, topic=f"hub/{n}", time_ms=1000 * START_S) for n in range(200)]))
        await target.write(
            batch_of([event(n, fields, topic="hub/7", time_ms=1000 * (START_S + n)) for n in range(200, 17_000)])
        )
    await keep_up(dsn, partition_tables=partitioned)
    query(dsn, "ANALYZE")
    sensor = "edge = 'plant-7' AND device = 'd' AND topic = 'hub/7' AND field = 'f3'"
    assert query(
        dsn, "SELECT max(relpages) > 300 FROM pg_class WHERE relname ~ '^readings_samples' AND relkind = 'r'"
    ) == [(True,)]
    finding = pages_read(dsn, f"SELECT * FROM readings_series WHERE {sensor}")
    between = "substring(relid::text FROM '_([0-9]+)_to_')::date BETWEEN '2023-11-16' AND now() + interval '5 minutes'"
    # Two pages of each empty partition between the sensor's last value and now. The limit has room for three pages.
    empty = query(dsn, f"SELECT 1 FROM pg_partition_tree('readings_samples') WHERE {between}")
    finding += 2 * len(empty) - 3 if partitioned else 0
    assert pages_read(dsn, f"SELECT * FROM readings_current WHERE {sensor}") - finding <= 12
    hour = f"FROM readings_hourly WHERE {sensor} AND hour = to_timestamp({START_S})"
    assert pages_read(dsn, f"SELECT time_weighted_mean {hour}") - pages_read(dsn, f"SELECT mean {hour}") <= 60
    assert "JIT" not in str(query(dsn, "EXPLAIN SELECT * FROM readings_hourly"))
    plan = str(query(dsn, f"EXPLAIN SELECT mean {hour} AND final"))
    assert ("readings_spans" in plan, "readings_unweighted" in plan) == (False, False)
    query(dsn, "INSERT INTO readings_changes SELECT hour, series, hour, hour FROM readings_hours")
    query(dsn, "UPDATE readings_hours SET count = 2000000")  # as a stuck clock does: such an hour's values are not read
    assert pages_read(dsn, f"SELECT time_weighted_mean {hour}") - pages_read(dsn, f"SELECT mean {hour}") <= 120
