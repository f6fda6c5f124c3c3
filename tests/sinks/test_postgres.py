"""The PostgreSQL sink against a real server: first its target alone, then as a process."""

import asyncio
import random
import signal
import time
from dataclasses import replace
from urllib.request import ProxyHandler, build_opener

import pytest

from tests.sdk.streams import Core
from tests.sinks.postgres_rig import add_trigger, opened, sequences, timescale, wait_for_rows
from tests.sinks.rig import (
    DEADLINE_S,
    NAMES,
    PARTITION,
    PAYLOADS,
    SOURCES,
    STORABLE_JSON,
    batch_of,
    copy_to_end,
    create_stream,
    event,
    hostile_events,
    running_core,
    sink,
    tidegate,
)
from tests.support.ports import free_port
from tests.support.postgres import PASSWORD, query, row_count
from tests.support.waiting import until
from tidegate_sinks.postgres.database import Database
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.writing.target import PostgresTarget
from tidegate_sinks.runner import Runner
from tidegate_sinks.target import NothingAcceptedError, OffsetsRewoundError, Source, TargetUnavailableError

pytestmark = pytest.mark.peer("postgres")


async def assert_stores_hostile_events(dsn):
    events = hostile_events()
    async with opened(dsn) as target:
        await target.write(batch_of(events))
    rows = query(dsn, "SELECT payload, json IS NOT NULL, device, id FROM readings ORDER BY receive_time")
    assert [row[3] for row in rows] == [one.id for one in events]
    assert [row[0] for row in rows] == [one.payload for one in events]
    assert [row[0] for row in rows[: len(PAYLOADS)] if row[1]] == STORABLE_JSON
    assert {name.replace("\0", "\\x00") for name in NAMES} <= {row[2] for row in rows}
    assert query(dsn, "SELECT count(*) FROM readings WHERE extract(year FROM event_time) >= 9999") == [(2,)]
    assert (21.5,) in query(dsn, "SELECT value FROM readings_fields")
    assert (target.counts.written, target.counts.rejected) == (len(events), 0)


async def test_no_payload_name_or_time_stops_the_sink_or_is_lost(dsn):
    await assert_stores_hostile_events(dsn)


@pytest.mark.parametrize(
    ("condition", "advice"),
    [("disk_full", "free some space"), ("lock_not_available", "long transaction"), ("admin_shutdown", "is running")],
)
async def test_the_hint_for_an_outage_fits_its_cause(dsn, condition, advice):
    with pytest.raises(TargetUnavailableError) as raised:
        async with Database(PostgresSettings(core=["127.0.0.1:1"], dsn=dsn)).connection() as connection:
            await connection.execute(f"DO 'BEGIN RAISE {condition}; END'")
    assert advice in raised.value.hint


@pytest.mark.timeout(900)
async def test_the_table_is_a_hypertable_where_timescaledb_exists():
    with timescale() as dsn:
        await assert_stores_hostile_events(dsn)
        assert query(dsn, "SELECT hypertable_name FROM timescaledb_information.hypertables") == [("readings",)]
        moved = {"events": Source("events", "another cluster", "")}
        async with opened(dsn) as target:
            await target.start_offsets([PARTITION], moved)
            await target.write(replace(batch_of([*hostile_events(), event(99)]), sources=moved))
        assert row_count(dsn) == len(hostile_events()) + 1


async def test_a_table_name_is_only_a_name(dsn):
    async with opened(dsn, 'x"; DROP %s {last} $1') as target:
        await target.write(batch_of([event(0)]))
    assert row_count(dsn, '"x""; DROP %s {last} $1"') == 1


async def test_last_values_follow_the_sequence_and_the_view_has_a_row_for_each_number(dsn):
    payload = b'{"celsius": 71.5, "on": true, "name": "a", "motor": {"rpm": [10, 20]}}'
    async with opened(dsn) as target:
        await target.write(batch_of([event(0, b"1"), event(1, b"2"), event(2, b"3", device="other")]))
        await target.write(batch_of([event(3, payload, time_ms=1)]))
    assert query(dsn, "SELECT device, sequence FROM readings_last ORDER BY 1") == [("d", 4), ("other", 3)]
    assert query(dsn, "SELECT field, value FROM readings_fields WHERE sent_by = 'd' ORDER BY 1, 2") == [
        ("celsius", 71.5),
        ("motor.rpm.0", 10),
        ("motor.rpm.1", 20),
        ("on", 1),
        ("value", 1),
        ("value", 2),
    ]


async def test_two_sinks_that_both_think_they_own_a_partition_write_each_event_once(dsn):
    events = [event(offset) for offset in range(300)]
    async with opened(dsn) as first, opened(dsn) as second:

        async def write(target, size):
            for start in range(0, len(events), size):
                await target.write(batch_of(events[start : start + size]))

        await asyncio.gather(write(first, 17), write(second, 23))
    assert sequences(dsn) == list(range(1, 301))
    assert first.counts.written + second.counts.written == 300


async def test_a_row_that_the_users_constraint_rejects_is_set_aside(dsn):
    async with opened(dsn) as target:
        query(dsn, "ALTER TABLE readings ADD CONSTRAINT known CHECK (device <> 'stranger')")
        await target.write(batch_of([event(0), event(1, b"x", device="stranger"), event(2)]))
    assert sequences(dsn) == [1, 3]
    assert query(dsn, "SELECT payload, reason ~ 'known' FROM readings_rejected") == [(b"x", True)]


@pytest.mark.parametrize(
    ("condition", "timing"),
    [
        ("(SELECT count(*) FROM readings) >= 3", "BEFORE INSERT ON readings FOR EACH ROW"),
        ("true", "AFTER INSERT ON readings FOR EACH STATEMENT"),
        ("true", "BEFORE UPDATE ON readings_last FOR EACH ROW"),
    ],
)
async def test_a_trigger_that_refuses_every_row_is_waited_for(dsn, condition, timing):
    events = [event(offset) for offset in range(10)]
    async with opened(dsn) as target:
        await target.write(batch_of(events[:1]))
    add_trigger(dsn, condition, timing)
    async with opened(dsn) as target:
        for _ in range(3):
            with pytest.raises(NothingAcceptedError, match="over quota"):
                await target.write(batch_of(events[1:]))
        query(dsn, "DROP FUNCTION refuse CASCADE")
        await target.write(batch_of(events[1:]))
    assert query(dsn, "SELECT sequence FROM readings WHERE json = '1' ORDER BY 1") == [(n,) for n in range(1, 11)]
    assert (row_count(dsn), row_count(dsn, "readings_rejected")) == (10, 0)


async def test_a_refused_row_is_set_aside_whole_also_as_the_first_or_the_only_one(dsn):
    async with opened(dsn) as target:
        query(dsn, "ALTER TABLE readings ADD celsius float NOT NULL GENERATED ALWAYS AS ((json->'c')::float) STORED")
        await target.write(batch_of([event(0, b"{}"), event(1, b'{"c": 1}')]))
    async with opened(dsn) as target:
        await target.write(batch_of([event(2, b'{"c": "x"}')]))
    assert query(dsn, "SELECT id FROM readings UNION ALL SELECT id FROM readings_last") == [(event(1).id,)] * 2
    assert query(dsn, "SELECT json FROM readings_rejected ORDER BY sequence") == [({},), ({"c": "x"},)]


@pytest.mark.slow
async def test_a_refused_first_event_waits_for_a_later_one_and_then_blocks_nothing(core, dsn, monkeypatch):
    monkeypatch.setattr("tidegate_sinks.runner.REREAD_INTERVAL_S", 0)
    create_stream(core, "refused-first").produce("refused-first", 1, partitions=1)
    async with opened(dsn):
        add_trigger(dsn, "new.sequence = 1")
    settings = PostgresSettings(core=[core.address], stream=["refused-first"], dsn=dsn)
    runner = Runner("postgres", settings, PostgresTarget(settings))
    running = asyncio.create_task(runner.run())
    try:
        await until(
            runner.readiness,
            "the sink reports the quota",
            DEADLINE_S,
            every_s=0.05,
            holds=lambda readiness: "over quota" in str(readiness.missing),
        )
        core.produce("refused-first", 2, first=2, partitions=1)
        await asyncio.to_thread(wait_for_rows, dsn, 2)
    finally:
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
    assert (sequences(dsn), query(dsn, "SELECT sequence FROM readings_rejected")) == ([2, 3], [(1,)])


async def test_a_missing_partition_for_the_present_is_waited_for(dsn):
    async with opened(dsn):
        query(dsn, "ALTER TABLE readings RENAME TO model")
    query(dsn, "CREATE TABLE readings (LIKE model INCLUDING ALL) PARTITION BY RANGE (event_time)")
    query(dsn, "CREATE TABLE old PARTITION OF readings FOR VALUES FROM ('2023-01-01') TO ('2024-01-01')")
    events = [event(0, time_ms=0), event(1), event(2, time_ms=round(time.time() * 1000)), event(3)]
    async with opened(dsn) as target:
        with pytest.raises(NothingAcceptedError, match="no partition"):
            await target.write(batch_of(events))
        query(dsn, "CREATE TABLE new PARTITION OF readings FOR VALUES FROM ('2024-01-01') TO (MAXVALUE)")
        await target.write(batch_of(events))
    assert (sequences(dsn), query(dsn, "SELECT sequence FROM readings_rejected")) == ([2, 3, 4], [(1,)])


async def test_the_sink_leaves_nothing_in_its_session_and_lets_the_database_freeze(dsn):
    async with opened(dsn) as target:
        for offset in range(10):
            await target.write(batch_of([event(offset, b"1e999999" if offset == 5 else b"1")]))
        query(dsn, "DO $$ BEGIN FOR n IN 1..2000 LOOP PERFORM txid_current(); COMMIT; END LOOP; END $$")
        query(dsn, "VACUUM FREEZE")
        assert query(dsn, "SELECT age(datfrozenxid) < 1000 FROM pg_database WHERE datname = current_database()")[0][0]
        async with target._database.connection() as session:
            assert session.info.transaction_status.name == "IDLE"
            for leftovers in (
                "SELECT name FROM pg_settings WHERE source = 'session' AND setting <> reset_val AND name !~ '^tcp'",
                "SELECT name FROM pg_prepared_statements",
                "SELECT relname FROM pg_class WHERE relpersistence = 't'",
                "SELECT mode FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()",
            ):
                assert await (await session.execute(leftovers)).fetchall() == []


async def test_a_batch_with_large_rows_takes_several_transactions(dsn, monkeypatch):
    monkeypatch.setattr("tidegate_sinks.postgres.parsed_events.ROWS_BYTES_MAX", 80)
    events, moved = [event(offset) for offset in range(50)], {"events": Source("events", "another cluster", "")}
    async with opened(dsn) as target:
        await target.write(batch_of(events[:25]))
        await target.start_offsets([PARTITION], moved)
        await target.write(replace(batch_of(events), sources=moved))
    assert (sequences(dsn), query(dsn, "SELECT sequence FROM readings_last")) == (list(range(1, 51)), [(50,)])
    assert (target.counts.written, target.counts.duplicates) == (50, 25)
    assert query(dsn, "SELECT max(count) FROM (SELECT count(*) FROM readings GROUP BY xmin::text) AS sizes") == [(5,)]


async def test_a_device_that_a_new_constraint_bans_blocks_nothing(dsn):
    async with opened(dsn) as target:
        await target.write(batch_of([event(0), event(1, device="banned")]))
        query(dsn, "ALTER TABLE readings ADD CHECK (device <> 'banned') NOT VALID")
        await target.write(batch_of([event(2, device="banned"), event(3, device="banned")]))
    assert (sequences(dsn), row_count(dsn, "readings_rejected")) == ([1, 2], 2)


async def test_a_foreign_records_edge_header_stops_nothing(dsn):
    edges = [b"a\0b", random.Random(0).randbytes(10_000).hex().encode()]
    events = [replace(event(offset), headers=[("edge", edge), ("sequence", b"1")]) for offset, edge in enumerate(edges)]
    async with opened(dsn) as target:
        await target.write(batch_of(events))
    assert (row_count(dsn), row_count(dsn, "readings_rejected")) == (1, 1)


async def test_a_database_that_lost_its_last_commits_is_noticed(dsn):
    async with opened(dsn) as target:
        await target.write(batch_of([event(0), event(1)]))
        query(dsn, "DELETE FROM readings WHERE sequence = 2; UPDATE readings_offsets SET next_offset = 1")
        with pytest.raises(OffsetsRewoundError):
            await target.write(batch_of([event(2)]))
        assert await target.start_offsets([PARTITION], SOURCES) == {PARTITION: 1}


def test_sinks_share_a_stream_through_a_freeze_and_kills_of_a_sink_and_the_database(core, postgres, dsn, tmp_path):
    stream = core.new_stream()
    options = ("--dsn", dsn, "--batch-events-max", "200", "--metrics-listen", "127.0.0.1:0")
    core.produce(stream, 3_000)
    with sink("postgres", core, stream, tmp_path, *options, name="first") as first:
        wait_for_rows(dsn, 100)
        with sink("postgres", core, stream, tmp_path, *options, name="second") as second:
            second.wait_for_log("sink_assigned", DEADLINE_S)
            core.produce(stream, 3_000, first=3_001)
            postgres.kill()
            core.produce(stream, 1_000, first=6_001)
            second.wait_for_log("sink_waits_for_target", DEADLINE_S)
            postgres.start()
            wait_for_rows(dsn, 7_000)
            first.send_signal(signal.SIGSTOP)
            core.produce(stream, 1_000, first=7_001)
            wait_for_rows(dsn, 8_000)
            first.send_signal(signal.SIGCONT)
            core.produce(stream, 3_000, first=8_001)
            wait_for_rows(dsn, 8_100)
            second.kill()
        core.produce(stream, 100, first=11_001)
        wait_for_rows(dsn, 11_100)
        with build_opener(ProxyHandler({})).open(f"http://{first.wait_ready()['metrics']}/metrics") as answer:
            metrics = answer.read().decode()
        assert "tidegate_sink_target_up 1" in metrics
        assert "tidegate_sink_written_events_total" in metrics
        assert first.terminate() == 0
        assert PASSWORD not in first.output()
    assert sequences(dsn) == list(range(1, 11_101))


def test_a_move_to_another_cluster_neither_duplicates_nor_drops_events(dsn, tmp_path_factory):
    """The new cluster answers at the same address and has the same events at other offsets, and then some more."""
    listen = f"127.0.0.1:{free_port()}"
    with sink("postgres", Core(listen), "events", tmp_path_factory.mktemp("sink"), "--dsn", dsn) as running:
        with running_core(tmp_path_factory.mktemp("old"), listen) as old:
            create_stream(old, "events").produce("events", 100, partitions=1)
            wait_for_rows(dsn, 100)
        with running_core(tmp_path_factory.mktemp("new"), listen) as new:
            create_stream(new, "events").produce("events", 200, first=51, partitions=1)
            wait_for_rows(dsn, 250)
            assert running.terminate() == 0
    assert sequences(dsn) == list(range(1, 251))


def test_a_recreated_stream_is_read_from_its_start(core, dsn):
    stream = core.new_stream()
    core.produce(stream, 100)
    copy_to_end("postgres", core, stream, "--dsn", dsn)
    core.delete(stream)
    create_stream(core, stream).produce(stream, 20, first=101, partitions=1)
    copy_to_end("postgres", core, stream, "--dsn", dsn)
    assert sequences(dsn) == list(range(1, 121))


@pytest.mark.parametrize("command", [("sink", "postgres"), ("doctor", "sink-postgres")], ids=" ".join)
def test_a_wrong_password_or_table_is_a_clear_error(core, postgres, dsn, command):
    wrong = tidegate(*command, "--core", core.address, "--dsn", postgres.dsn(password="wrong-secret"))
    assert wrong.returncode == 4
    assert "password authentication failed" in wrong.stderr + wrong.stdout
    assert "wrong-secret" not in wrong.stderr + wrong.stdout
    query(dsn, "CREATE TABLE orders (id integer)")
    taken = tidegate(*command, "--core", core.address, "--dsn", dsn, "--table", "orders")
    assert taken.returncode == 2
    assert "the table orders exists, but lacks the columns" in taken.stderr + taken.stdout


def test_doctor_passes_and_creates_nothing(core, dsn):
    done = tidegate("doctor", "sink-postgres", "--core", core.address, "--dsn", dsn)
    assert done.returncode == 0, done.stdout
    assert "the sink will create its tables" in done.stdout
    assert query(dsn, "SELECT to_regclass('readings')") == [(None,)]
