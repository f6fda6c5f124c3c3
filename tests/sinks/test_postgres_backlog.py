"""A backlog: the sink works ahead, notices events that were sent again, and puts off the closing of hours."""

import asyncio
from contextlib import aclosing
from dataclasses import replace

import pytest

from tests.sinks.postgres_rig import HOUR_MS, add_trigger, message, opened, reading, sequences
from tests.sinks.rig import DEADLINE_S, batch_of, create_stream
from tests.support.postgres import query, row_count
from tidegate_sinks.postgres import parsed_events, upkeep
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.values import spans
from tidegate_sinks.postgres.writing.target import PostgresTarget
from tidegate_sinks.runner import Runner

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres")]


@pytest.fixture
def parsed(monkeypatch):
    """The offset of each event that the sink parses."""
    offsets, read_values = [], parsed_events.read_values
    monkeypatch.setattr(parsed_events, "read_values", lambda event: offsets.append(event.offset) or read_values(event))
    return offsets


def followed_by(events, upcoming):
    return replace(batch_of(events), upcoming=lambda: asyncio.sleep(0, upcoming))


async def test_the_next_batch_is_parsed_once_while_this_one_is_written(dsn, parsed):
    events = [message(number, {"c": number}) for number in range(6)]
    async with opened(dsn) as target:
        await target.write(followed_by(events[:3], events[3:]))
        assert (parsed, sequences(dsn)) == ([0, 1, 2, 3, 4, 5], [1, 2, 3])
        await target.write(batch_of(events[3:]))
    assert (parsed, row_count(dsn, "readings_values")) == ([0, 1, 2, 3, 4, 5], 6)


async def test_a_wrong_forecast_is_not_written(dsn):
    async with opened(dsn) as target:
        await target.write(followed_by([message(0, {"c": 1})], [message(1, {"c": -1}), message(2, {"c": -2})]))
        await target.write(batch_of([message(1, {"c": 2}), message(2, {"c": 3})]))
    assert query(dsn, "SELECT json FROM readings ORDER BY sequence") == [({"c": 1},), ({"c": 2},), ({"c": 3},)]
    assert query(dsn, "SELECT value FROM readings_values ORDER BY 1") == [(1,), (2,), (3,)]


async def test_the_runner_reads_ahead_within_its_memory_and_drains_only_while_it_is_behind(core, dsn, parsed):
    create_stream(core, "read-ahead").produce("read-ahead", 100, partitions=1)
    async with opened(dsn):
        add_trigger(dsn, "true", "AFTER UPDATE ON readings_offsets", "PERFORM pg_sleep(0.1)")
    given = {"stream": ["read-ahead"], "batch_bytes_max": 2048, "batch_wait_s": 30, "until_end": True}
    settings, steps = PostgresSettings(core=[core.address], dsn=dsn, **given), []

    class Watched(PostgresTarget):
        async def write(self, batch):
            await super().write(batch)
            steps.append((row_count(dsn), len(parsed), runner.is_draining()))

    runner = Runner("postgres", settings, Watched(settings), reads_ahead=True)
    await asyncio.wait_for(runner.run(), DEADLINE_S)
    assert steps == [(31, 62, True), (62, 93, True), (93, 93, True), (100, 100, False)]  # 31 payloads have 1 KiB
    assert sequences(dsn) == list(range(1, 101))


@pytest.mark.parametrize(
    "batches",
    [[[3]], [[2, 4]], [[4, 2]], [[4, 3, 5]], [[1], [2], [3]]],
    ids=["the last", "before a new one", "after a new one", "between new ones", "in several batches"],
)
async def test_a_resent_event_whose_row_has_expired_gets_no_second_values(dsn, batches):
    sent = {number: message(number - 1, {"c": number, "h": 50} if number > 1 else {}) for number in range(1, 6)}
    async with opened(dsn) as target:
        kept = message(0, {}, sequence=10**19 - 1)  # the sink would stop at an empty table
        await target.write(batch_of([kept, *(replace(sent[n], offset=n) for n in (1, 2, 3))]))
        query(dsn, "DELETE FROM readings WHERE sequence > 0")
        for at, numbers in enumerate(batches, 1):
            await target.write(batch_of([replace(sent[one], offset=4 * at + n) for n, one in enumerate(numbers)]))
    expected = [(number,) for number in sorted({2, 3}.union(*batches) - {1})]
    assert query(dsn, "SELECT value FROM readings_fields WHERE field = 'c' ORDER BY 1") == expected


@pytest.mark.parametrize(("numbers", "is_careful"), [([4, 6], False), ([3, 4], True), ([4, 4], True), ([5, 4], True)])
async def test_only_a_sequence_that_does_not_rise_takes_the_careful_path(dsn, numbers, is_careful):
    async with opened(dsn) as target:
        await target.write(batch_of([message(0, {"c": 1}, sequence=3)]))
        query(dsn, "ALTER TABLE readings ADD statement text DEFAULT current_query()")
        await target.write(batch_of([message(at, {"c": 1}, sequence=one) for at, one in enumerate(numbers, 1)]))
    assert query(dsn, "SELECT statement ~ '^COPY' FROM readings ORDER BY receive_time DESC LIMIT 1") != [(is_careful,)]


@pytest.mark.parametrize("ends", ["backlog", "patience"])
async def test_hours_stay_open_during_a_backlog_but_not_for_ever(dsn, monkeypatch, ends):
    monkeypatch.setattr(spans, "PAGE_HOURS", 1)
    monkeypatch.setattr(upkeep, "CLOSING_DELAY_S_MAX", 3600 if ends == "backlog" else 2)
    settings, backlog = PostgresSettings(core=["127.0.0.1:1"], dsn=dsn), [True]
    async with opened(dsn) as target, aclosing(upkeep.Upkeep(settings, is_draining=lambda: bool(backlog))) as work:
        await target.write(batch_of([reading(hour, 1, 1_700_000_000_000 + hour * HOUR_MS) for hour in range(5)]))
        await work.run_once()
        assert row_count(dsn, "readings_spans") == 1
        if ends == "backlog":
            backlog.clear()
        else:
            await asyncio.sleep(2)
        await work.run_once()
    assert row_count(dsn, "readings_spans") == 5
