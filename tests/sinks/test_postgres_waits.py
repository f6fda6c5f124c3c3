"""A sink that can't upgrade its tables stores events without values, or waits. A command says what to do."""

import asyncio
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from uuid import uuid4

import psycopg
import pytest

from tests.cli.commands.tidegate import in_process
from tests.sinks.feed import set_complete
from tests.sinks.postgres_rig import (
    add_trigger,
    create_earlier_tables,
    expire,
    keep_up,
    message,
    opened,
    run_advice,
    write_as_released,
)
from tests.sinks.rig import PARTITION, SOURCES, batch_of, running_core
from tests.support.commits import V0_4_0, V0_5_0, V0_6_0
from tests.support.postgres import PASSWORD, query, row_count
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.writing import target as writing
from tidegate_sinks.postgres.writing.target import PostgresTarget
from tidegate_sinks.target import TargetUnavailableError

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres")]

RELATIONS = "SELECT relname, relnatts FROM pg_class WHERE relname ~ '^readings' ORDER BY 1"
NEW = message(20, {"celsius": 72}, topic="new")
NEW_VALUES = "SELECT value FROM readings_fields WHERE topic = 'new'"


def create_tables_2(dsn):
    query(dsn, Path(__file__).with_name("tables_of_0_3_0.sql").read_text())


CREATORS = {"0.2.0": create_earlier_tables, "0.3.0": create_tables_2}
"""These tables can't take today's events."""


def with_header(one, name, text):
    return replace(one, headers=[*one.headers, (name, text)])


FIRST = message(0, {"c": 1})
MEANWHILE = [
    message(1, {"c": 2}),
    with_header(replace(message(2, 0, topic="cbor"), payload=b"1"), "content-type", b"application/cbor"),
    with_header(message(3, [{"n": "x", "vb": True}], topic="senml"), "content-type", b"application/senml+json"),
    *(with_header(message(n, {"c": n}, topic="hub", device=f"d{n}"), "mqtt-client", b"\xff?" * 9000) for n in (4, 5)),
    message(6, {"c": 6}, device="refused"),
    message(7, {"c": 7, "door": "open"}, time_ms=1_600_000_000_000),
]
VIEWS = ("readings", "readings_last", "readings_gaps", "readings_fields", "readings_hourly", "readings_problems")


def contents(dsn):
    return {view: sorted(query(dsn, f"SELECT v::text FROM {view} AS v")) for view in VIEWS}


def writer_of(dsn):
    """Return the login of a new role that may write to the tables, but not alter them."""
    role = f"writer_{uuid4().hex}"
    query(dsn, f"CREATE USER {role} PASSWORD '{PASSWORD}'; GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}")
    return dsn.replace("tidegate:", f"{role}:")


@asynccontextmanager
async def unopened(dsn):
    target = PostgresTarget(PostgresSettings(core=["127.0.0.1:1"], dsn=dsn))
    try:
        yield target
    finally:
        await target.close()


async def assert_continues(target, dsn):
    await target.open()
    await target.start_offsets([PARTITION], SOURCES)
    await target.write(batch_of([NEW]))
    assert await keep_up(dsn)
    assert (query(dsn, NEW_VALUES), target.notices()) == ([(72,)], [])


@pytest.mark.parametrize("release", CREATORS)
async def test_a_role_that_may_not_upgrade_waits_until_the_owner_has_run_the_shown_command(postgres, dsn, release):
    CREATORS[release](dsn)
    before, events = query(dsn, RELATIONS), row_count(dsn)
    async with unopened(writer := writer_of(dsn)) as target:
        for call in (target.open, target.open, lambda: target.write(batch_of([NEW]))):
            with pytest.raises(TargetUnavailableError, match="may not alter them"):
                await call()
        assert not await keep_up(writer)
        assert (query(dsn, RELATIONS), row_count(dsn)) == (before, events)
        (notice,) = target.notices()
        await asyncio.to_thread(run_advice, notice.detail, postgres, dsn)
        await assert_continues(target, writer)
    assert row_count(dsn) == events + 1


@pytest.mark.parametrize("release", [V0_4_0, V0_5_0, V0_6_0], ids=lambda one: one.name)
async def test_a_restricted_role_stores_events_and_their_values_follow_the_upgrade(postgres, release, monkeypatch):
    monkeypatch.setattr(writing, "IDLE_CHECK_INTERVAL_S", 0)
    control, dsn = databases = [postgres.new_database() for _ in range(2)]
    for one in databases:
        write_as_released(release.python_path(), one, [FIRST])
        add_trigger(one, "new.device = 'refused'")
        set_complete(one, 0)
    async with opened(control) as target:
        await target.write(batch_of([*MEANWHILE, NEW]))
    await keep_up(control)
    before = query(dsn, RELATIONS)
    async with opened(writer := writer_of(dsn), values_retention_days=1) as target:
        await target.write(batch_of(MEANWHILE[:3]))
    async with opened(writer, values_retention_days=1) as target:
        await target.write(batch_of(MEANWHILE))
        assert (target.counts.written, target.counts.rejected, target.counts.duplicates) == (3, 1, 3)
        assert not await expire(writer, confirms=False, events_retention_days=1, values_retention_days=1)
        assert (query(dsn, RELATIONS), row_count(dsn), row_count(dsn, "readings_fields")) == (before, 7, 1)
        assert row_count(dsn, "readings_hourly WHERE final") == 0
        (notice,) = target.notices()
        assert (notice.kind, "may not alter them" in notice.detail) == ("upgrade", True)
        await asyncio.to_thread(run_advice, notice.detail, postgres, dsn)
        await target.write(batch_of([NEW]))
        assert (query(dsn, NEW_VALUES), target.notices()) == ([(72,)], [])
    await keep_up(writer)
    assert (contents(dsn), row_count(dsn, "readings_pending")) == (contents(control), 0)


async def test_a_long_query_delays_the_upgrade_and_no_other_query_queues(dsn):
    create_tables_2(dsn)
    async with unopened(dsn) as target:
        with psycopg.connect(dsn) as reader, psycopg.connect(dsn, autocommit=True) as other:
            reader.execute("SELECT count(*) FROM readings_fields")
            other.execute("SET lock_timeout = '1ms'")  # so a query fails if it has to queue
            for _ in range(2):
                opening = asyncio.ensure_future(target.open())
                while not opening.done():
                    other.execute("SELECT count(*) FROM readings_fields")
                    await asyncio.sleep(0.01)
                with pytest.raises(TargetUnavailableError, match="a long query or an open transaction delays"):
                    await opening
        await assert_continues(target, dsn)


async def test_a_users_table_with_a_new_name_is_reported_and_left_alone(dsn):
    create_tables_2(dsn)
    query(dsn, "CREATE TABLE readings_changes AS SELECT 1 AS mine")
    async with unopened(dsn) as target:
        with pytest.raises(TargetUnavailableError, match="rename what is in the way"):
            await target.open()
        query(dsn, "ALTER TABLE readings_changes RENAME TO mine")
        await asyncio.sleep(1)  # the first delay between two attempts
        await assert_continues(target, dsn)
    assert query(dsn, "TABLE mine") == [(1,)]


async def test_the_tables_of_a_later_version_are_neither_written_nor_changed(dsn):
    async with opened(dsn):
        query(dsn, "COMMENT ON TABLE readings_state IS 'Tidegate tables 9'; DROP TABLE readings_mappings")
    before = query(dsn, RELATIONS)
    async with unopened(dsn) as target:
        with pytest.raises(TargetUnavailableError, match="those of a later version"):
            await target.write(batch_of([NEW]))
    assert not await keep_up(dsn)
    assert (query(dsn, RELATIONS), row_count(dsn)) == (before, 0)


def test_each_command_says_what_to_do_about_earlier_tables(dsn, tmp_path):
    create_tables_2(dsn)
    writer, before = writer_of(dsn), query(dsn, RELATIONS)
    commands = ["--until-end", "reload", "retry", "remap", "retention --yes", "erase --site=plant-7 --all-time --yes"]
    with running_core(tmp_path) as core:
        for command in commands:
            done = in_process("sink", "postgres", *command.split(), f"--core={core.address}", f"--dsn={writer}")
            assert done.exit_code == 4, (command, done.stderr)
            assert "run `tidegate sink postgres schema --table readings --writer writer_" in done.stderr, command
    assert query(dsn, RELATIONS) == before
