"""Compact history on PostgreSQL. The oracle is a second database, which gets the same events and stays plain."""

import asyncio
import json
import os
import random
import time
from collections import Counter
from contextlib import aclosing
from dataclasses import replace
from uuid import uuid4

import psycopg
import pytest
from structlog.testing import capture_logs

from tests.sinks.postgres_rig import (
    add_trigger,
    connected,
    expire,
    keep_up,
    message,
    opened,
    reading,
    replay,
    timescale,
)
from tests.sinks.readings import Feed, Reading, add_gap, event_of
from tests.sinks.rig import DEADLINE_S, batch_of, copy_to_end, event, sink, tidegate
from tests.support.markdown import manual, programs_of
from tests.support.postgres import PASSWORD, query, row_count
from tests.support.waiting import wait_until
from tidegate_sinks.postgres.remapping.remap import replace_values
from tidegate_sinks.postgres.remapping.remap_scans import Selection
from tidegate_sinks.postgres.retention.confirmation import shorter_retentions
from tidegate_sinks.postgres.settings import TABLE_NAME_BYTES_MAX, PostgresSettings
from tidegate_sinks.postgres.tables.creation import switch_layout
from tidegate_sinks.postgres.tables.definitions import VIEWS
from tidegate_sinks.postgres.tables.schema import Schema
from tidegate_sinks.postgres.upkeep import Upkeep
from tidegate_sinks.postgres.values.packing import Packing
from tidegate_values.mappings import TopicMapping, TopicMappings

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres")]

HOUR_S, DAY_S = 3600, 86_400
START_S = 1_700_006_400
SEEDS = int(os.environ.get("TIDEGATE_SUMMARY_SEEDS", "2"))
RELATIONS = [f"readings_{name.removeprefix('all_')}" for name in ("series", *VIEWS)]
KINDS = [{"name": "door", "kind": "state"}, {"name": "kwh", "kind": "counter", "max_rate": "2/min"}]
READS_PACKS = "SELECT pg_get_viewdef('readings_values') ~ 'readings_packed'"
ALL_VALUES = "SELECT t::text FROM readings_values AS t ORDER BY 1"


def contents(dsn):
    """Without statistics, PostgreSQL would take most of the test's time to compile these queries."""
    with psycopg.connect(dsn, options="-c jit=off") as connection:
        return Counter(
            (name, *row) for name in RELATIONS for row in connection.execute(f"SELECT t::text FROM {name} t")
        )


def settings_of(dsn, **settings):
    return PostgresSettings(core=["127.0.0.1:1"], dsn=dsn, **settings)


def script(**options):
    return Schema("readings", is_packed=options.pop("is_packed", True)).script(
        **{"writer": None, "readers": (), "deletes_events": False} | options
    )


async def fill(dsn, count=12, **settings):
    """Store the numbers from 0 on, one every 20 minutes."""
    async with opened(dsn, **settings) as target:
        await target.write(batch_of([reading(n, n, 1000 * (START_S + 1200 * n)) for n in range(count)]))


def wait_for_session(dsn, condition):
    found = f"SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND {condition}"
    wait_until(lambda: query(dsn, found), DEADLINE_S, f"a session has {condition}")


async def no_mappings():
    return TopicMappings()


async def notices_after_upkeep(dsn, **settings):
    async with opened(dsn, **settings) as target:
        async with aclosing(Upkeep(settings_of(dsn, **settings), no_mappings, packing=target.packing)) as upkeep:
            assert await upkeep.run_once()
        return [(one.kind, one.detail) for one in target.notices()]


def random_event(chance, offset, fields):
    time_s = START_S + chance.choice((0, 0, 0, 23, 60)) * HOUR_S + chance.randrange(40) * 300
    time_s += chance.choice((0, 0, 0.001, 299.999))
    received_s = time_s + chance.choice((0, 0, 0.5, DAY_S))
    if chance.random() < 0.5:
        number = chance.randrange(-80, 80) / 7 if chance.random() > 0.15 else None
        device, unit, kind = (chance.choice(some) for some in (("freezer", "tank"), ("cm", "in"), ("DBIRTH", "DDATA")))
        return event_of(offset, Reading(time_s, number, device, unit, kind, received_s))
    document = {"door": chance.choice(("open", "shut")), "kwh": round(time_s - START_S) // 60 * (chance.random() > 0.1)}
    client = f"mqttjs_{chance.randrange(2):08x}"  # random client ids are one sensor, whose values keep `sent_by`
    one = message(offset, document, {"topic": "meter", "fields": fields}, topic="meter", device=client)
    headers = [*one.headers[:3], ("received", b"%d" % round(1000 * received_s))]
    return replace(one, event_time_ms=round(1000 * time_s), headers=headers)


async def live_the_same_life(chance, dsns, **settings):
    """Apply random steps to both databases, of which the second is mostly compact, and compare them after each."""
    events, fields, packed_counts = [], [], []
    async with opened(dsns[0], **settings) as plain, opened(dsns[1], **settings) as compact:
        steps = ["pack", "gap", "replay", "kinds", "pack", "remap", "delete", "update", "back", "nothing", "pack"]
        chance.shuffle(steps)
        for step in ["pack", *steps, "pack"]:
            events += (batch := [random_event(chance, len(events) + n, fields) for n in range(chance.randint(10, 50))])
            from_s = START_S + chance.randrange(3 * HOUR_S)
            period = f"event_time BETWEEN to_timestamp({from_s}) AND to_timestamp({from_s + 1500})"
            fields = KINDS if step in {"kinds", "remap"} else fields
            mappings = [TopicMapping.parse({"topic": "meter", "fields": fields})]
            results = []
            for dsn, target in zip(dsns, (plain, compact), strict=True):
                await target.write(batch_of(batch))
                match step:
                    case "gap":
                        add_gap(dsn, from_s, from_s + 900)
                    case "replay":
                        await replay(target, events)
                    case "remap":
                        arguments = settings_of(dsn), TopicMappings(mappings), Selection()
                        results.append(await replace_values(*arguments, is_dry_run=False, show=lambda *_: None))
                    case "delete":
                        results.append(sorted(query(dsn, f"DELETE FROM readings_values WHERE {period} RETURNING id")))
                    case "update":
                        update = f"UPDATE readings_values SET receive_time = NULL WHERE {period} RETURNING id"
                        results.append(sorted(query(dsn, update)))
                if step in {"pack", "gap", "replay", "back"}:
                    await keep_up(dsn, mappings, compact_history=target is compact and step != "back", **settings)
                query(dsn, "DELETE FROM readings_complete")
                query(
                    dsn,
                    f"INSERT INTO readings_complete VALUES ('plant-7', '{{events}}', to_timestamp({START_S + 3e5}))",
                )
            assert results[:1] == results[1:], step
            expected, found = map(contents, dsns)
            assert not expected - found + (found - expected), (step, *(expected - found), *(found - expected))
            if step == "pack":
                assert row_count(dsns[1], "readings_samples") == 0
                packed_counts.append(row_count(dsns[1], "readings_packed"))
            elif step == "back":
                assert query(dsns[1], READS_PACKS) == [(False,)]
    assert all(packed_counts)
    assert {name for name, _ in contents(dsns[1])} >= set(RELATIONS) - {"readings_problems"}
    for dsn in dsns:
        await expire(dsn, values_retention_days=1, **settings)
    assert contents(dsns[1]) == contents(dsns[0])
    assert row_count(dsns[1], "readings_packed") == 0


@pytest.mark.parametrize("seed", range(SEEDS))
async def test_every_view_has_the_rows_of_a_plain_database_whatever_happens(postgres, seed):
    dsns = postgres.new_database(), postgres.new_database()
    await live_the_same_life(random.Random(seed), dsns, partition_tables=seed % 2 == 1)


@pytest.mark.long
async def test_that_holds_for_a_hypertable_of_values_too(dsn):
    with timescale() as hypertables:
        await live_the_same_life(random.Random(0), (dsn, hypertables), partition_tables=True)


@pytest.mark.timeout(900)
@pytest.mark.parametrize("has_trigger", [False, True])
async def test_a_chunk_with_live_rows_gives_its_space_back_unless_a_users_trigger_would_see_that(has_trigger):
    checksum = "SELECT count(*), sum(hashtext(t::text)) FROM readings_values AS t"
    with timescale() as dsn:
        await fill(dsn, 1, partition_tables=True)
        query(
            dsn,
            f"""INSERT INTO readings_samples
            SELECT id, time, n, CASE WHEN n > 30000 THEN now() END, CASE WHEN n % 2 = 0 THEN n END
            FROM readings_series, generate_series(1, 30100) AS n,
                to_timestamp({START_S} + n + (n > 30000)::int * 3600) AS time ORDER BY n""",
        )
        query(dsn, script())
        if has_trigger:
            add_trigger(dsn, "true", "AFTER INSERT ON readings_samples FOR EACH ROW")
        size = "SELECT hypertable_size('readings_samples')"
        expected, ((before,),) = query(dsn, checksum), query(dsn, size)
        with capture_logs() as logs:
            await keep_up(dsn, compact_history=True, partition_tables=True)
        assert [log for log in logs if log["log_level"] == "warning"] == []
        assert (query(dsn, checksum), row_count(dsn, "readings_samples")) == (expected, 100)
        assert (row_count(dsn, "readings_changes"), query(dsn, size)[0][0] < before / 10) == (0, not has_trigger)


async def test_a_pack_keeps_every_bit_of_any_row(dsn):
    await fill(dsn, 1)
    query(
        dsn,
        f"""INSERT INTO readings_values SELECT id, to_timestamp({START_S}) + at * interval '1 us', given.*
        FROM readings_series, unnest(ARRAY[0, 1, 1800000000, 3599999999]) AS at, (VALUES
            (-9223372036854775807, NULL, 5e-324::float8, NULL, NULL, NULL, NULL),
            (9223372036854775807, timestamptz 'infinity', '-0', 'bad', '', 'a "client", {{}}', NULL),
            (7, '0001-01-01Z', NULL, NULL, 'NULL', NULL, E'\\\\')
        ) AS given""",
    )
    before = query(dsn, ALL_VALUES)
    await keep_up(f"{dsn}?options=-cTimeZone%3DAsia/Kathmandu", compact_history=True)
    assert (query(dsn, ALL_VALUES), row_count(dsn, "readings_packed"), len(before)) == (before, 1, 13)
    await keep_up(dsn, compact_history=False)
    assert (query(dsn, ALL_VALUES), query(dsn, READS_PACKS)) == (before, [(False,)])


async def test_a_value_whose_event_is_gone_is_not_stored_again_beside_its_pack(dsn):
    events = [reading(n, n, 1000 * (START_S + n)) for n in range(3)]
    async with opened(dsn) as target:
        await target.write(batch_of(events[:2]))
        await target.write(batch_of(events[2:]))
        await keep_up(dsn, compact_history=True)
        query(dsn, "DELETE FROM readings WHERE sequence = 1")
        await target.write(batch_of([replace(events[0], offset=3)]))  # this writer expects no duplicate
    assert query(dsn, "SELECT count, sum FROM readings_hourly") == [(3, 3)]
    assert (row_count(dsn), row_count(dsn, "readings_values")) == (3, 3)
    with pytest.raises(psycopg.errors.UniqueViolation):
        query(dsn, "INSERT INTO readings_values TABLE readings_values LIMIT 1")


async def test_late_values_and_deletes_beside_the_packing_are_neither_lost_nor_doubled(dsn):
    def delete_the_sevens():
        """Return how many it has deleted."""
        return len(query(dsn, "DELETE FROM readings_values WHERE value::int % 10 = 7 RETURNING 1"))

    async def write(feed):
        deleted = 0
        for first in range(0, 400, 10):
            await feed.write(*(Reading(START_S + n % 3 * HOUR_S + n, n) for n in range(first, first + 10)))
            await asyncio.sleep(0.02)
            deleted += await asyncio.to_thread(delete_the_sevens)
            assert deleted == first // 10 + 1

    query(dsn, script())
    async with opened(dsn) as target, aclosing(Upkeep(settings_of(dsn), no_mappings)) as upkeep:
        writing = asyncio.create_task(write(Feed(target)))
        while not writing.done():
            await upkeep.run_once()
        await writing
    await keep_up(dsn)
    assert query(dsn, "SELECT value FROM readings_values ORDER BY 1") == [(n,) for n in range(400) if n % 10 != 7]
    assert (row_count(dsn, "readings_packed"), row_count(dsn, "readings_samples")) == (3, 0)


async def test_an_hour_stays_in_rows_while_it_is_open_or_gets_late_values(dsn):
    now_s = time.time()
    async with opened(dsn) as target:
        await Feed(target).write(Reading(now_s, 1), Reading(START_S, 2, received_s=now_s), Reading(now_s - DAY_S, 3))
    await keep_up(dsn, compact_history=True)
    assert query(dsn, "SELECT value FROM readings_samples ORDER BY 1") == [(1,), (2,)]


async def test_retention_counts_and_deletes_packed_values_but_keeps_one_that_came_late(dsn):
    now_s = time.time()
    old_s, kept_s = (now_s - days * DAY_S for days in (30, 5))
    old_s -= old_s % HOUR_S
    async with opened(dsn) as target:
        old = [Reading(old_s + 1200 * n, n) for n in range(6)]
        await Feed(target).write(*old, Reading(old_s + 60, 7, received_s=kept_s), Reading(kept_s, 8), Reading(now_s, 9))
    await keep_up(dsn, compact_history=True)
    assert await shorter_retentions(settings_of(dsn, values_retention_days=10), {}) == {"values": (10, "6", False, [])}
    await keep_up(dsn, values_retention_days=10, confirms=False)
    assert row_count(dsn, "readings_values") == 9
    await keep_up(dsn, values_retention_days=10)
    assert query(dsn, "SELECT value FROM readings_values ORDER BY 1") == [(7,), (8,), (9,)]
    assert (query(dsn, "SELECT sum(count) FROM readings_hourly"), row_count(dsn, "readings_packed")) == ([(9,)], 2)


async def test_the_views_and_grants_of_users_stay_both_ways(dsn):
    await fill(dsn)
    role = f"reader_{uuid4().hex}"
    query(dsn, f"CREATE USER {role} PASSWORD '{PASSWORD}'; GRANT SELECT (value) ON readings_values TO {role}")
    query(dsn, "CREATE VIEW mine WITH (security_barrier) AS SELECT count(*) FROM readings_values")
    query(dsn, "ALTER VIEW readings_fields SET (security_invoker = true)")
    options = "SELECT relname, reloptions FROM pg_class WHERE relkind = 'v' AND reloptions IS NOT NULL ORDER BY 1"
    before, reader = query(dsn, options), dsn.replace("tidegate:", f"{role}:")
    for is_packed in (True, False):
        assert await notices_after_upkeep(dsn, compact_history=is_packed) == []
        assert query(dsn, READS_PACKS) == [(is_packed,)]
        assert query(dsn, "TABLE mine") == query(reader, "SELECT count(value) FROM readings_values") == [(12,)]
        assert query(dsn, options) == before
        for refused in ("SELECT id FROM readings_values", "DELETE FROM readings_values", "TABLE readings_timeline"):
            with pytest.raises(psycopg.errors.InsufficientPrivilege):
                query(reader, refused)


async def test_a_publication_prevents_the_switch_because_its_subscriber_would_not_read_the_packs(dsn):
    await fill(dsn)
    query(dsn, "CREATE PUBLICATION mine FOR TABLE readings_samples")
    ((kind, detail),) = await notices_after_upkeep(dsn, compact_history=True)
    assert (kind, "logical replication" in detail, query(dsn, READS_PACKS)) == ("layout", True, [(False,)]), detail


async def test_an_open_transaction_delays_the_switch_but_not_the_packing(dsn):
    await fill(dsn, 3)
    with psycopg.connect(dsn) as notebook:
        notebook.execute("SELECT count(*) FROM readings_fields")
        ((_, detail),) = await notices_after_upkeep(dsn, compact_history=True)
        assert "a long query or transaction" in detail
        notebook.rollback()
        await keep_up(dsn, compact_history=True)
        notebook.execute("SELECT count(*) FROM readings_fields")
        await fill(dsn, 12)
        await keep_up(dsn)
        assert (row_count(dsn, "readings_packed"), row_count(dsn, "readings_samples")) == (4, 0)


async def test_the_switch_waits_for_the_batch_of_a_sink(dsn):
    await fill(dsn, 3)
    add_trigger(dsn, "new.sequence = 4", "BEFORE INSERT ON readings FOR EACH ROW", "PERFORM pg_sleep(2)")
    async with opened(dsn) as target:
        writing = asyncio.create_task(target.write(batch_of([reading(3, 3, 1000 * START_S + 3)])))
        await asyncio.to_thread(wait_for_session, dsn, "wait_event = 'PgSleep'")
        async with connected(dsn) as connection, connection.transaction():
            assert await switch_layout(connection, is_packed=True) is None
        await writing
    assert (query(dsn, READS_PACKS), row_count(dsn, "readings_values")) == ([(True,)], 4)


@pytest.mark.parametrize("second", ["UPDATE readings_values SET value = value + 1", "DELETE FROM readings_values"])
async def test_a_statement_fails_if_another_transaction_has_changed_its_value(dsn, second):
    await fill(dsn, 3)
    await keep_up(dsn, compact_history=True)
    with psycopg.connect(dsn) as first:
        twice = "UPDATE readings_values SET value = 50 FROM generate_series(1, 2) WHERE value = 1"
        assert first.execute(twice).rowcount == 1
        waiting = asyncio.create_task(asyncio.to_thread(query, dsn, f"{second} WHERE value = 1"))
        await asyncio.to_thread(wait_for_session, dsn, "wait_event_type = 'Lock'")
    with pytest.raises(psycopg.errors.SerializationFailure):
        await waiting
    assert query(dsn, "SELECT value FROM readings_values ORDER BY 1") == [(0,), (2,), (50,)]


async def test_a_change_without_triggers_fails_and_does_not_only_report_success(dsn):
    await fill(dsn, 3)
    await keep_up(dsn, compact_history=True)
    replica = f"{dsn}?options=-csession_replication_role%3Dreplica"
    for statement in (
        "DELETE FROM readings_values",
        "UPDATE readings_values SET value = 1",
        "INSERT INTO readings_values (series, event_time, id, value) VALUES (1, now(), 1, 1)",
    ):
        with pytest.raises(psycopg.DataError, match="The view of values needs its trigger"):
            query(replica, statement)
    assert query(replica, "SELECT sum(value) FROM readings_values") == [(3,)]
    assert query(replica, "TABLE readings_fields ORDER BY 1") == query(dsn, "TABLE readings_fields ORDER BY 1")


async def test_the_owners_script_switches_for_a_role_that_may_not(dsn):
    role = f"writer_{uuid4().hex}"
    query(dsn, f"CREATE USER {role} PASSWORD '{PASSWORD}'")
    query(dsn, script(writer=role, is_packed=False))
    await fill(limited := dsn.replace("tidegate:", f"{role}:"))
    before = query(dsn, ALL_VALUES)
    ((_, detail),) = await notices_after_upkeep(limited, compact_history=True)
    assert "schema --writer ROLE --compact-history" in detail
    for _ in range(2):
        query(dsn, tidegate("sink", "postgres", "schema", "--writer", role, "--compact-history").stdout)
        assert await notices_after_upkeep(limited, compact_history=True) == []
    assert (query(dsn, ALL_VALUES), row_count(dsn, "readings_packed")) == (before, 4)
    with pytest.raises(psycopg.errors.ObjectInUse, match="some values are packed"):
        query(dsn, script(writer=role, is_packed=False))
    ((_, detail),) = await notices_after_upkeep(limited, compact_history=False)
    assert "schema --writer ROLE`" in detail
    query(dsn, script(writer=role, is_packed=False))
    assert (query(limited, ALL_VALUES), query(dsn, READS_PACKS)) == (before, [(False,)])


async def test_a_table_may_have_any_name(dsn):
    query(dsn, 'CREATE SCHEMA "My $body$"')
    table = "My $body$." + "{x}'%s\"".ljust(TABLE_NAME_BYTES_MAX, "n")
    await fill(dsn, table=table)
    for is_packed, relation, count in ((True, "packed", 4), (False, "all_values", 12)):
        await keep_up(dsn, table=table, compact_history=is_packed)
        assert row_count(dsn, Schema(table).quoted(relation)) == count


async def test_current_values_and_a_period_of_the_timeline_read_only_their_own_packs(dsn):
    def pages(statement):
        with psycopg.connect(dsn) as connection:
            for _ in range(2):
                plan = connection.execute(f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {statement}").fetchone()[0][0]
        assert plan["Plan"]["Actual Rows"] >= 1
        assert "JIT" not in plan
        return plan["Plan"]["Shared Hit Blocks"] + plan["Plan"]["Shared Read Blocks"]

    fields = json.dumps({f"f{number}": number for number in range(100)}).encode()
    async with opened(dsn) as target:
        times_ms = [1000 * (START_S + HOUR_S * hour) for hour in range(240)]
        await target.write(batch_of([event(n, fields, time_ms=time_ms) for n, time_ms in enumerate(times_ms)]))
    await keep_up(dsn, compact_history=True)
    query(dsn, "ANALYZE")
    hour = f"field = 'f3' AND hour = to_timestamp({START_S + DAY_S})"
    assert 200 < pages("SELECT * FROM readings_fields WHERE field = 'f3'") < 300
    assert pages("SELECT value FROM readings_values JOIN readings_series s ON s.id = series WHERE field = 'f3'") < 300
    assert pages("SELECT * FROM readings_current WHERE field = 'f3'") < 50
    assert pages(f"SELECT * FROM readings_timeline WHERE {hour}") < 50


def test_a_conversion_survives_kills_needs_no_second_copy_and_gives_the_space_back(core, dsn, tmp_path):
    def size_bytes():
        names = "('readings_samples', 'readings_packed')"
        return query(dsn, f"SELECT sum(pg_total_relation_size(oid))::bigint FROM pg_class WHERE relname IN {names}")[0][
            0
        ]

    checksum = "SELECT count(*), sum(hashtext(t::text)) FROM readings_values AS t"
    copy_to_end("postgres", core, stream := core.new_stream(), "--dsn", dsn)
    query(dsn, "INSERT INTO readings_series SELECT n, 'e', 'events', n, 't', 'c' FROM generate_series(1, 30) AS n")
    query(dsn, "INSERT INTO readings_places SELECT id, id, 1 FROM readings_series")
    query(
        dsn,
        f"""INSERT INTO readings_samples SELECT series, time, hashint8extended(minute, series), time, minute % 20
        FROM generate_series(1, 10080) AS minute, generate_series(1, 30) AS series,
            to_timestamp({START_S} + 60 * minute) AS time ORDER BY minute""",
    )
    expected, plain_bytes = query(dsn, checksum), size_bytes()
    for number in range(2):
        packs = row_count(dsn, "readings_packed")
        with sink("postgres", core, stream, tmp_path, "--dsn", dsn, "--compact-history", name=f"s{number}") as process:
            wait_until(lambda: row_count(dsn, "readings_packed") > packs, DEADLINE_S, "it packs")  # noqa: B023
            process.kill()
        assert row_count(dsn, "readings_samples") > 0
        assert query(dsn, checksum) == expected
        assert size_bytes() < 1.25 * plain_bytes
    copy_to_end("postgres", core, stream, "--dsn", dsn, "--compact-history")
    assert (query(dsn, checksum), row_count(dsn, "readings_samples")) == (expected, 0)
    assert size_bytes() < plain_bytes / 6


async def test_the_queries_of_the_manual_run(dsn):
    now_s = time.time()
    async with opened(dsn) as target:
        await Feed(target).write(*(Reading(now_s - hours * HOUR_S, hours) for hours in (24.01, 23.9, 3, 0)))
    await keep_up(dsn, compact_history=True)
    period, progress = programs_of(manual("data/compact-history"), "sql")
    assert [row[-1] for row in query(dsn, period)] == [23.9, 3, 0]
    assert query(dsn, progress)[0][1].timestamp() == pytest.approx(now_s, abs=0.01)


async def test_a_full_disk_stops_both_conversions_and_is_reported(dsn):
    await fill(dsn)
    settings = settings_of(dsn, disk_free_bytes_min=2**40)
    for wanted, packs in ((True, 0), (False, 4)):
        packing = Packing(wanted)
        async with aclosing(Upkeep(settings, no_mappings, packing=packing)) as upkeep:
            await upkeep.run_once()
        assert (row_count(dsn, "readings_packed"), "nearly full" in packing.notices()[0].detail) == (packs, True)
        assert packing.notices()[0].detail.endswith(
            f"{2**19 if wanted else 2**21:,} MiB must stay free. Free some space."
        )
        await keep_up(dsn)
