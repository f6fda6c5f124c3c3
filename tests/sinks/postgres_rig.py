"""Opens the PostgreSQL sink's target, writes readings to it and changes its tables."""

import json
import os
import pickle
import re
import shlex
import subprocess
import sys
from contextlib import aclosing, asynccontextmanager, contextmanager, suppress
from dataclasses import replace
from pathlib import Path

import psycopg
import pytest
from psycopg.conninfo import conninfo_to_dict

from tests.machines.roots import run, unpacked_root
from tests.sinks.rig import DEADLINE_S, PARTITION, SOURCES, batch_of, event, tidegate
from tests.support.postgres import Postgres, query, row_count
from tests.support.waiting import wait_until
from tidegate_sinks.postgres import upkeep
from tidegate_sinks.postgres.database import Database, transaction
from tidegate_sinks.postgres.repair import rewind
from tidegate_sinks.postgres.retention.confirmation import store_answers
from tidegate_sinks.postgres.retention.guard import wanted_days
from tidegate_sinks.postgres.rows import COLUMNS, COPY_HEADER, COPY_TRAILER, RowEncoder
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.tables.schema import Schema
from tidegate_sinks.postgres.values import problems
from tidegate_sinks.postgres.writing.target import PostgresTarget
from tidegate_values.mappings import TopicMapping, TopicMappings

HOUR_MS, DAY_MS = 3_600_000, 86_400_000

PROBLEMS = "SELECT topic, kind, count, needs_attention FROM readings_problems ORDER BY 1, 2"


@asynccontextmanager
async def opened(dsn, table="readings", **settings):
    target = PostgresTarget(PostgresSettings(core=["127.0.0.1:1"], dsn=dsn, table=table, **settings))
    try:
        await target.open()
        await target.start_offsets([PARTITION], SOURCES)
        yield target
    finally:
        await target.close()


def sequences(dsn):
    return [row[0] for row in query(dsn, "SELECT sequence FROM readings ORDER BY 1")]


def tables_with(dsn, name):
    tables = query(dsn, "SELECT tablename FROM pg_tables WHERE schemaname = 'public'")
    return [table for (table,) in tables if row_count(dsn, f"{table} AS r WHERE r::text ~ '{name}'")]


def wait_for_rows(dsn, count):
    wait_until(lambda: row_count(dsn) >= count, DEADLINE_S, f"the table has {count} rows")


@contextmanager
def timescale():
    """Debian has TimescaleDB from release 13 on."""
    if os.geteuid() != 0:
        pytest.skip("running another Debian's PostgreSQL needs root")
    options = ("--shared_preload_libraries=timescaledb", "--timescaledb.telemetry_level=off", "--jit=off")
    packages = ["postgresql-17-timescaledb", "util-linux", "dash", "libc-bin"]
    with Postgres(*options, system=unpacked_root(13, run("dpkg", "--print-architecture"), packages)) as server:
        dsn = server.new_database()
        query(dsn, "CREATE EXTENSION timescaledb")
        yield dsn


def add_trigger(dsn, condition, timing="BEFORE INSERT ON readings FOR EACH ROW", action="RAISE 'over quota'"):
    body = f"BEGIN IF {condition} THEN {action}; END IF; RETURN new; END"
    query(dsn, f"CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ {body} $$")
    query(dsn, f"CREATE TRIGGER refuse {timing} EXECUTE FUNCTION refuse()")


def take_too_long_above(dsn, count, hang_s=None):
    """At that many values, a transaction hangs for `hang_s`, or else gets the error of a statement timeout at once.

    A real statement timeout that is short enough for a test would also cancel other statements on a busy machine.
    """
    added = "(num_nonnulls(new.value, new.value2, new.value3, new.value4) + coalesce(cardinality(new.more_values), 0))"
    total = f"(coalesce(nullif(current_setting('test.n', true), ''), '0')::int + {added})"
    is_reached = f"int4range(0, {added}) @> (set_config('test.n', {total}::text, true)::int - {count})"
    action = f"PERFORM pg_sleep({hang_s})" if hang_s else "RAISE query_canceled"
    add_trigger(dsn, is_reached, "BEFORE INSERT ON readings_samples FOR EACH ROW", action)


def message(offset, document, mapping=None, **fields):
    one = event(offset, json.dumps(document).encode(), **fields)
    return replace(one, mappings=mapping and TopicMappings([TopicMapping.parse({"topic": "#", **mapping})]))


@asynccontextmanager
async def connected(dsn):
    database = Database(PostgresSettings(core=["127.0.0.1:1"], dsn=dsn))
    try:
        async with database.connection() as connection:
            yield connection
    finally:
        await database.close()


async def notices(dsn):
    async with connected(dsn) as connection, transaction(connection):
        return await problems.current_notices(connection)


async def write_each(target, events):
    for one in events:
        await target.write(batch_of([one]))


def reading(offset, number, time_ms, receive_ms=None):
    one = event(offset, json.dumps(number).encode(), time_ms=time_ms)
    return replace(one, headers=[*one.headers[:3], ("received", b"%d" % (receive_ms or time_ms))])


async def keep_up(dsn, mappings=(), *, confirms=True, **settings):
    """Run one round of upkeep. An operator has confirmed its retention, unless `confirms` is false."""

    async def read_mappings():
        return mappings if isinstance(mappings, TopicMappings) else TopicMappings(mappings)

    all_settings = PostgresSettings(core=["127.0.0.1:1"], dsn=dsn, **settings)
    if confirms and (retentions := {kind: days for kind, days in wanted_days(all_settings).items() if days}):
        await store_answers(all_settings, retentions, is_confirmed=True)
    async with aclosing(upkeep.Upkeep(all_settings, read_mappings)) as work:
        return await work.run_once()


async def expire(dsn, table="readings", **settings):
    """Run the upkeep while another site delivers, so that a retention counts from now."""
    last = Schema(table).quoted("last")
    columns = "edge, stream, device, topic, event_time, receive_time, payload, id, key"
    query(dsn, f"INSERT INTO {last} ({columns}) VALUES ('other', '', '', '', now(), now(), '', '', '')")
    try:
        return await keep_up(dsn, table=table, **settings)
    finally:
        with suppress(psycopg.errors.InsufficientPrivilege):
            query(dsn, f"DELETE FROM {last} WHERE key = ''")


async def replay(target, events):
    await target.repair(rewind)
    await target.start_offsets([PARTITION], SOURCES)
    await target.write(batch_of(events))


def create_earlier_tables(dsn):
    query(dsn, Path(__file__).with_name("tables_of_0_2_0.sql").read_text())


def run_advice(text, postgres, dsn):
    """Run the pipeline that a message recommends, with the login of the tables' owner."""
    printing, psql = map(shlex.split, re.search(r"`tidegate (sink postgres schema .*?) \| (psql .*?)`", text).groups())
    login = conninfo_to_dict(dsn)
    environment = os.environ | {f"PG{name.upper()}": login[name] for name in ("host", "port", "user", "password")}
    script = tidegate(*printing).stdout
    subprocess.run([postgres.programs / "psql", *psql[1:]], input=script, text=True, env=environment, check=True)


def insert_raw(dsn, events):
    """As a user's program does, and as the sink of tables 1 did."""
    statement = f"COPY readings ({', '.join(COLUMNS)}) FROM STDIN (FORMAT binary)"
    with psycopg.connect(dsn) as connection, connection.cursor().copy(statement) as copy:
        copy.write(b"".join([COPY_HEADER, *RowEncoder().encode(events), COPY_TRAILER]))


WRITE_AS_RELEASED = """
import asyncio, pickle, sys
from tidegate import Event, StreamPartition
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.target import PostgresTarget
from tidegate_sinks.target import Batch, Source

async def main():
    events = [Event(**fields) for fields in pickle.load(sys.stdin.buffer)]
    sources, partition = {"events": Source("events", "cluster", "stream")}, StreamPartition("events", 0)
    target = PostgresTarget(PostgresSettings(core=["127.0.0.1:1"], dsn=sys.argv[1]))
    await target.open()
    await target.write(Batch(events=events, sources=sources, next_offsets={partition: events[-1].offset + 1}))
    await target.close()

asyncio.run(main())
"""


def write_as_released(python_path, dsn, events):
    names = ("stream", "partition", "offset", "device", "event_time_ms", "payload")
    fields = pickle.dumps(
        [{name: getattr(one, name) for name in names} | {"headers": [*one.headers]} for one in events]
    )
    command = [sys.executable, "-c", WRITE_AS_RELEASED, dsn]
    subprocess.run(command, input=fields, env=os.environ | {"PYTHONPATH": python_path}, check=True, timeout=90)
