"""The count, minimum, maximum and sum of each hour, whoever writes it and whenever it is closed."""

import asyncio
import os
import random
import time
from collections import defaultdict
from decimal import Decimal

import psycopg
import pytest
from structlog.testing import capture_logs

from tests.sinks.postgres_rig import add_trigger, expire, keep_up, opened, reading, replay
from tests.sinks.rig import DEADLINE_S, batch_of
from tests.support.postgres import query, row_count
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres")]

HOUR_MS, DAY_MS = 3_600_000, 86_400_000
START_MS = 1_700_006_400_000
HOURLY = "SELECT extract(epoch FROM hour)::bigint * 1000, count, minimum, maximum, sum FROM readings_hourly ORDER BY 1"


def modelled(events):
    numbers = defaultdict(list)
    for one in events:
        numbers[one.event_time_ms // HOUR_MS * HOUR_MS].append(Decimal(one.payload.decode()))
    return [(hour, len(some), float(min(some)), float(max(some)), sum(some)) for hour, some in sorted(numbers.items())]


@pytest.mark.parametrize("is_packed", [False, True])
@pytest.mark.parametrize("seed", range(int(os.environ.get("TIDEGATE_SUMMARY_SEEDS", "2"))))
async def test_each_value_counts_at_once_and_only_once_through_late_data_retention_and_replays(dsn, seed, is_packed):
    chance, events, now_ms = random.Random(seed), [], round(time.time() * 1000)
    hours_ms = (START_MS, START_MS + HOUR_MS, now_ms - HOUR_MS, now_ms, now_ms + 900 * DAY_MS)
    async with opened(dsn) as target:
        for _ in range(20):
            for offset in range(first := len(events), first + chance.randint(1, 6)):
                time_ms = chance.choice(hours_ms) + chance.randrange(1000)
                events.append(reading(offset, chance.randrange(-999, 999) / 100, time_ms, START_MS + DAY_MS + offset))
            await target.write(batch_of(events[first:]))
            assert query(dsn, HOURLY) == modelled(events)
            match step := chance.choice(("close", "expire", "replay", "replay a part", "nothing")):
                case "close":
                    await keep_up(dsn, compact_history=is_packed)
                case "expire":
                    await expire(dsn, values_retention_days=10)
                case "replay" | "replay a part":
                    await replay(target, events if step == "replay" else events[1::2] + events[-1:] * (len(events) % 2))
                    query(dsn, "UPDATE readings_state SET scan_time = NULL")
            assert query(dsn, HOURLY) == modelled(events), step


async def test_a_writer_stores_no_summary_and_lists_an_hour_once(dsn):
    async with opened(dsn) as target:
        for offset in range(5):
            await target.write(batch_of([reading(offset, offset, START_MS + offset)]))
    assert (row_count(dsn, "readings_hours"), row_count(dsn, "readings_changes")) == (0, 1)
    await keep_up(dsn)
    assert query(dsn, "SELECT count, sum FROM readings_hours") == [(5, 10)]
    assert row_count(dsn, "readings_changes") == 0


async def test_an_hour_is_not_closed_while_a_writer_relies_on_its_listing(dsn):
    async with opened(dsn) as target:
        await target.write(batch_of([reading(0, 1, START_MS)]))
        late = "BEFORE UPDATE ON readings_offsets FOR EACH ROW"  # after the writer has found the hour listed
        add_trigger(dsn, "new.next_offset = 2", late, "PERFORM pg_sleep(1.5)")
        writing = asyncio.create_task(target.write(batch_of([reading(1, 2, START_MS + 1)])))
        sleeps = "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
        await asyncio.to_thread(wait_until, lambda: query(dsn, sleeps), DEADLINE_S, "the writer pauses")
        await asyncio.gather(writing, asyncio.to_thread(query, dsn, "DELETE FROM readings_changes"))
    assert query(dsn, "SELECT count, sum FROM readings_hours") == [(2, 3)]


@pytest.mark.parametrize("is_packed", [False, True])
async def test_a_users_delete_keeps_the_summaries_of_a_backlog_that_has_just_arrived(dsn, is_packed):
    events = [reading(n, 2**n, START_MS + n // 4 * HOUR_MS + n) for n in range(6)]
    async with opened(dsn) as target:
        await target.write(batch_of(events[:2]))
        await keep_up(dsn, compact_history=is_packed)
        await target.write(batch_of(events[2:]))
    query(dsn, "DELETE FROM readings_values WHERE event_time < now() - interval '7 days'")
    for _ in ("listed", "closed"):
        assert query(dsn, HOURLY) == modelled(events)
        await keep_up(dsn)
    assert row_count(dsn, "readings_changes") == 0


async def test_a_users_open_delete_delays_the_closing_but_no_writer(dsn):
    events = [reading(n, 2**n, START_MS + n) for n in range(4)]
    async with opened(dsn) as target:
        await target.write(batch_of(events[:2]))
        with psycopg.connect(dsn) as notebook:
            notebook.execute("DELETE FROM readings_values WHERE false")
            await target.write(batch_of(events[2:3]))
            with capture_logs() as logs:
                await asyncio.wait_for(keep_up(dsn), 25)  # a writer of a past hour would wait for as long
            assert "summarize" in [one.get("step") for one in logs]
            await target.write(batch_of(events[3:]))
    await keep_up(dsn)
    assert (query(dsn, HOURLY), row_count(dsn, "readings_changes")) == (modelled(events), 0)


async def test_a_retried_event_counts_in_an_hour_whose_other_values_are_gone(dsn):
    events = [reading(n, 2**n, START_MS + n) for n in range(3)]
    async with opened(dsn) as target:
        add_trigger(dsn, "new.sequence = 2")
        await target.write(batch_of(events))
        await expire(dsn, values_retention_days=1)
        query(dsn, "DROP TRIGGER refuse ON readings")
        await target.retry_rejected()
    for _ in ("listed", "closed"):
        assert query(dsn, HOURLY) == modelled(events)
        await keep_up(dsn)
