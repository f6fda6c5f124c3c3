"""The PostgreSQL sink tells failed probes from measurements, whatever it remembers."""

import time

import pytest

from tests.sinks.postgres_rig import HOUR_MS, keep_up, opened, reading, write_each
from tests.sinks.rig import batch_of
from tests.support.postgres import query, row_count
from tidegate.errors import TidegateError
from tidegate_sinks.postgres.remapping.remap import replace_values
from tidegate_sinks.postgres.remapping.remap_scans import Selection
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.values import value_writer
from tidegate_values.mappings import TopicMappings

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres")]

START_MS = round(time.time() * 1000) // HOUR_MS * HOUR_MS - 48 * HOUR_MS
AS_OF_0_6 = """
    DELETE FROM readings_numeric;
    UPDATE readings_values AS v SET value = (convert_from(payload, 'UTF8')::jsonb->>'c')::float8, bad_quality = NULL
    FROM readings AS e WHERE e.event_time = v.event_time AND payload <> '{"c": true}'
"""


def readings(*raws, first=0, step_ms=600_000):
    return [reading(n, {"c": raw}, START_MS + n * step_ms) for n, raw in enumerate(raws, first)]


def numbers(dsn):
    return [row[0] for row in query(dsn, "SELECT value FROM readings_fields ORDER BY event_time")]


async def remap(dsn):
    settings = PostgresSettings(core=["127.0.0.1:1"], dsn=dsn)
    counts = await replace_values(settings, TopicMappings(), Selection(), is_dry_run=False, show=lambda *_: None)
    return counts.values_removed


@pytest.mark.parametrize("failure", ["offline", False, -127, None])
async def test_a_failed_probe_has_no_current_value_and_changes_no_mean(dsn, failure):
    async with opened(dsn) as target:
        await write_each(target, readings(*[-18] * 6, *[failure] * 6))
    assert query(dsn, "SELECT value, quality FROM readings_current") == [(None, "uncertain")]
    hours = "SELECT mean, covered_s FROM readings_hourly WHERE mean IS NOT NULL"
    assert query(dsn, hours) == [(-18, 3600)]


@pytest.mark.parametrize("size", [1, 20])
async def test_the_events_of_one_millisecond_count_in_their_order(dsn, size):
    events = readings(True, "OFF", 1, True, -100, -127, -127, 0, -127, False, -120, -127, step_ms=0)
    for start in range(0, len(events), size):
        async with opened(dsn) as target:
            await target.write(batch_of(events[start : start + size]))
    found = "SELECT value, count(*) FROM readings_fields GROUP BY 1"
    assert dict(query(dsn, found)) == {1: 2, 0: 2, -100: 1, -120: 1, -127: 3, None: 3}
    assert await remap(dsn) == 0


async def test_an_error_code_of_an_earlier_sink_proves_nothing_and_a_remap_repairs_it(dsn, monkeypatch):
    async with opened(dsn) as target:
        await write_each(target, readings(-18, -127, -127, -127))
    query(dsn, AS_OF_0_6)
    assert numbers(dsn) == [-18, -127, -127, -127]
    async with opened(dsn) as target:
        await write_each(target, readings(-127, "offline", first=4))
    assert numbers(dsn) == [-18, -127, -127, -127, None, None]
    monkeypatch.setattr("tidegate_sinks.postgres.remapping.remap.PAGE_EVENTS", 2)
    assert (await remap(dsn), numbers(dsn)) == (3, [-18, *[None] * 5])
    assert query(dsn, "SELECT mean FROM readings_hourly") == [(-18,)]


@pytest.mark.parametrize(("before", "expected"), [(True, 0), (-18, None)])
async def test_the_series_of_an_earlier_sink_show_whether_they_are_switches(dsn, before, expected):
    async with opened(dsn) as target:
        await write_each(target, readings(before))
    query(dsn, AS_OF_0_6)
    async with opened(dsn) as target:
        await write_each(target, readings(False, False, first=1))
    assert numbers(dsn)[1:] == [expected] * 2


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(
    ("raws", "expected"),
    [
        ([True, True, "offline", "offline", False], [1, 1, None, None, 0]),
        (["Online", "Online", "unknown", "Offline", "Online"], [1, 1, None, 0, 1]),
        (["offline", "offline", "offline", "ON", "offline"], [0, 0, 0, 1, None]),
    ],
)
async def test_offline_is_a_reading_only_in_a_field_about_being_online(dsn, raws, expected, restarts):
    events = readings(*raws)
    for run in [[one] for one in events] if restarts else [events]:
        async with opened(dsn) as target:
            await write_each(target, run)
    assert (numbers(dsn), await remap(dsn), numbers(dsn)) == (expected, 0, expected)


async def test_the_last_will_topic_of_an_earlier_sink_keeps_its_numbers(dsn):
    async with opened(dsn) as target:
        await write_each(target, readings(True))  # that sink has stored the same row for `Online`
    query(dsn, AS_OF_0_6)
    async with opened(dsn) as target:
        await write_each(target, readings("Offline", "Online", first=1))
    assert numbers(dsn) == [1, 0, 1]


async def test_a_transaction_that_is_rolled_back_hides_no_number(dsn):
    async with opened(dsn) as target:
        await write_each(target, readings(True))
        query(dsn, "ALTER TABLE readings_offsets ADD CONSTRAINT mine CHECK (next_offset < 2)")  # it is written last
        with pytest.raises(TidegateError, match="mine"):
            await write_each(target, readings(0, first=1))
        query(dsn, "ALTER TABLE readings_offsets DROP CONSTRAINT mine")
        await write_each(target, readings(0, False, first=1))
    assert numbers(dsn) == [1, 0, None]


async def test_the_past_is_found_in_a_pack_and_outlasts_the_values(dsn):
    async with opened(dsn, compact_history=True) as target:
        await write_each(target, readings(-120))
        await keep_up(dsn, compact_history=True)
        assert row_count(dsn, "readings_samples") == 0
        await write_each(target, readings(-127, first=12))
        assert numbers(dsn) == [-120, -127]
        query(dsn, "DELETE FROM readings_values")
        await write_each(target, readings(False, first=13))
    assert numbers(dsn) == [None]


async def test_numbers_switches_and_texts_need_no_stored_past_once_they_are_known(dsn, monkeypatch):
    usual = {"c": -18.5, "n": 0, "as_text": "21.5", "door": False, "relay": "ON", "mode": "eco", "spare": None}
    events = [reading(n, usual, START_MS + n) for n in range(5)]
    async with opened(dsn) as target:
        await write_each(target, events[:3])
        monkeypatch.setattr(value_writer, "answer", lambda *_: pytest.fail("the sink reads stored values"))
        await write_each(target, events[3:])
        monkeypatch.undo()
        await write_each(target, [reading(5, {"door": 7}, START_MS + 5), reading(6, {"door": False}, START_MS + 6)])
    assert row_count(dsn, "readings_fields WHERE quality = 'good'") == 5 * 5 + 1
