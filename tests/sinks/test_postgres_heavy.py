"""The PostgreSQL sink with events that have many values, that come late, or that a user's column can't hold."""

import json
from dataclasses import replace

import psycopg
import pytest

from tests.sinks.postgres_rig import add_trigger, opened, take_too_long_above
from tests.sinks.rig import batch_of, copy_to_end, create_stream, event, tidegate
from tests.support.postgres import query, row_count
from tidegate_sinks.postgres.database import TimedOutError
from tidegate_sinks.postgres.writing.batch_limit import REST_S, BatchLimit
from tidegate_sinks.target import NothingAcceptedError

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres")]

MINUTE_MS, NOW_MS = 60_000, 1_700_000_000_000
CELSIUS = "ALTER TABLE readings ADD celsius float GENERATED ALWAYS AS ((json->>'celsius')::float) STORED"


def spectrum(offset, count, device="motor"):
    return event(offset, json.dumps({f"bin{n}": n for n in range(count)}).encode(), device=device)


def test_a_transaction_is_bounded_by_its_values_and_the_bound_recovers_after_a_timeout():
    limit, events = BatchLimit(), [spectrum(0, 5000)] * 100
    assert (limit.fitting(events, 0), limit.fitting([spectrum(0, 5)] * 20_000, 0)) == (40, 20_000)
    limit.timed_out(events[:40], 0)
    assert [limit.fitting(events, now_s) for now_s in (1, 2, REST_S, REST_S, REST_S)] == [10, 10, 20, 40, 40]


async def test_a_batch_whose_transaction_times_out_is_split_and_loses_no_value(dsn, monkeypatch):
    async with opened(dsn) as target:
        take_too_long_above(dsn, 500, hang_s=7)
        monkeypatch.setattr("tidegate_sinks.postgres.database.TRANSACTION_TIMEOUT_S", 6)
        await target.write(batch_of([*(spectrum(offset, 200) for offset in range(4)), event(4)]))
    assert (row_count(dsn), row_count(dsn, "readings_values"), target.counts.written) == (5, 801, 5)


async def test_events_that_are_too_heavy_are_stored_without_values_and_hold_up_no_other(dsn):
    async with opened(dsn):
        take_too_long_above(dsn, 150)
    batch = batch_of(
        [event(0), spectrum(1, 200), spectrum(2, 200), spectrum(3, 3), spectrum(4, 120, device="pump-0a7")]
    )
    async with opened(dsn) as target:
        with pytest.raises(TimedOutError):
            await target.write(batch)
        await target.write(batch)
    assert (row_count(dsn), row_count(dsn, "readings_values"), target.counts.duplicates) == (5, 124, 0)
    problems = query(dsn, "SELECT kind, count FROM readings_problems WHERE needs_attention ORDER BY 1")
    assert problems == [("client_ids", 2), ("limit", 2)]  # three client ids follow one another


async def test_a_locked_table_of_values_is_waited_for_and_costs_no_value(dsn):
    alter = f"ALTER DATABASE {dsn.rpartition('/')[2]}"
    async with opened(dsn) as target:
        query(dsn, f"{alter} SET statement_timeout = '1s'")
        await target.close()  # only a new connection gets the setting
        with psycopg.connect(dsn, options="-c statement_timeout=0") as administrator:
            administrator.execute("LOCK readings_samples IN SHARE MODE")
            for _ in range(2):
                with pytest.raises(TimedOutError):
                    await target.write(batch_of([spectrum(0, 200)]))
            administrator.execute(f"{alter} RESET statement_timeout")  # the sink reconnects after a timeout
        await target.write(batch_of([spectrum(0, 200)]))
    assert row_count(dsn, "readings_values") == 200


async def test_text_for_a_numeric_column_is_set_aside_also_if_no_row_is_accepted(dsn):
    async with opened(dsn) as target:
        query(dsn, CELSIUS)
        await target.write(batch_of([event(offset, b'{"celsius": "n/a"}') for offset in range(5)]))
        await target.write(batch_of([event(5, b'{"celsius": 20}')]))
        await target.write(batch_of([event(offset, b'{"celsius": "n/a"}') for offset in range(6, 11)]))
        assert (row_count(dsn), row_count(dsn, "readings_rejected")) == (1, 10)
        query(dsn, "ALTER TABLE readings ADD number smallserial; SELECT setval('readings_number_seq', 32767)")
        with pytest.raises(NothingAcceptedError, match="maximum value"):
            await target.write(batch_of([event(11)]))


def test_until_end_finishes_or_names_the_cause_when_the_table_rejects_every_event(core, dsn):
    def produce():
        producer = core.producer()
        for _ in range(5):
            producer.produce("unavailable", b'{"celsius": "n/a"}', "boiler")
        assert producer.flush(60) == 0

    create_stream(core, "unavailable")
    query(dsn, tidegate("sink", "postgres", "schema").stdout + CELSIUS)
    produce()
    copy_to_end("postgres", core, "unavailable", "--dsn", dsn)
    assert query(dsn, "SELECT count(*) FROM readings_rejected WHERE reason ~ 'n/a'") == [(5,)]
    add_trigger(dsn, "true")
    produce()
    done = tidegate("sink", "postgres", "--core", core.address, "--stream", "unavailable", "--until-end", "--dsn", dsn)
    assert (done.returncode, "over quota" in done.stderr.partition("error: ")[2]) == (4, True), done.stderr


@pytest.mark.parametrize("batch_size", [1, 100])
async def test_a_late_reading_does_not_replace_the_last_one_and_no_wrong_clock_pins_it(dsn, batch_size):
    stories = {  # each event's own time and its receive time, in minutes
        "buffer": ([(0, 0), (-90, 1), (-80, 1)], 0),
        "clock was ahead": ([(600, 0), (0.5, 1)], 0.5),
        "clock restarted": ([(0, 0), (-20_000_000, 1)], -20_000_000),
        "clock set back": ([(0, 0), (-59, 1), (-44, 16)], -44),
        "edge's clock set back": ([(0, 0), (-5, -5)], -5),
    }
    events = []
    for device, (times, _) in stories.items():
        for own, received in times:
            one = event(len(events), device=device, time_ms=NOW_MS + round(own * MINUTE_MS))
            headers = [*one.headers[:3], ("received", b"%d" % (NOW_MS + received * MINUTE_MS))]
            events.append(replace(one, headers=headers))
    async with opened(dsn) as target:
        for start in range(0, len(events), batch_size):
            await target.write(batch_of(events[start : start + batch_size]))
    last = query(dsn, "SELECT device, (extract(epoch FROM event_time) * 1000 - %s) / 60000 FROM readings_last", NOW_MS)
    assert dict(last) == {device: minute for device, (_, minute) in stories.items()}
