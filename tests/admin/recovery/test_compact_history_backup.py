"""A backup, a drill and a restore of compact history that a real sink has packed."""

import asyncio
import os
from contextlib import aclosing

import pytest

from tests.support.postgres import Postgres, query
from tests.support.server import PATIENCE_S, Machine
from tests.support.waiting import wait_until
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.storage import PostgresStorage

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres"), pytest.mark.timeout(600)]

ADD_EVENTS = """
    INSERT INTO readings (id, stream, edge, device, topic, event_time, receive_time, payload)
    SELECT n, 'events', 'plant', 'pump', 'pump/t', at, at, convert_to(format('{"t": %%s}', n), 'UTF8')
    FROM generate_series(1, %s::int) AS n, LATERAL (SELECT now() - interval '1 day' - n * interval '1 min') AS t (at)
"""
CHECKSUM = "SELECT count(*), md5(string_agg(v::text, '' ORDER BY id)) FROM readings_values AS v"
PACKED = "SELECT sum(cardinality(offsets)), pg_total_relation_size('readings_packed') FROM readings_packed"


async def values_store(dsn, **settings):
    async with aclosing(PostgresStorage(PostgresSettings(core=["127.0.0.1:1"], dsn=dsn, **settings))) as storage:
        return next(one for one in await storage.measure() if one.name == "values")


@pytest.mark.skipif(os.geteuid() != 0, reason="a drill needs root")
def test_packed_values_are_counted_drilled_and_restored(tmp_path):
    def back_up():
        return server.must("server", "backup", backups).stderr

    with Postgres("--fsync=off") as postgres:
        query(postgres.dsn(), "CREATE DATABASE sensors")
        dsn, backups = postgres.dsn("sensors"), tmp_path / "backups"
        with Machine(tmp_path / "server") as server:
            server.must(*server.server_install())
            server.must("sink", "postgres", "install", f"--set=dsn={dsn}")
            wait_until(lambda: query(dsn, "SELECT to_regclass('readings_values')")[0][0], PATIENCE_S, "the tables")
            query(dsn, ADD_EVENTS, 3000)
            wait_until(lambda: query(dsn, CHECKSUM)[0][0] == 3000, PATIENCE_S, "the sink has added the values")
            values = query(dsn, CHECKSUM)
            assert asyncio.run(values_store(dsn)).can_compact
            assert not asyncio.run(values_store(dsn, compact_history=True)).can_compact
            back_up()

            server.must("sink", "postgres", "install", "--set=compact_history=true")
            wait_until(lambda: query(dsn, "SELECT to_regclass('readings_packed')")[0][0], PATIENCE_S, "the switch")
            wait_until(lambda: query(dsn, PACKED)[0][0] == 3000, 150, "the sink has packed the values")
            ((_, packed_bytes),), store = query(dsn, PACKED), asyncio.run(values_store(dsn))
            assert (store.is_compact, store.can_compact, store.size_bytes >= packed_bytes) == (True, False, True)
            assert "has lost rows" not in back_up()
            complete = max(backups.glob("*Z"))
            printed = server.must("server", "restore", backups, "--drill").stderr
            assert ("has continued in the restored database" in printed, "warning" in printed) == (True, False), printed

            query(dsn, "TRUNCATE readings_packed")
            assert "has lost rows of readings_values" in back_up()
            server.must("server", "restore", complete, "--only-database", "--replace")
            assert query(dsn, CHECKSUM) == values

        query(postgres.dsn(), "DROP DATABASE sensors WITH (FORCE)")
        with Machine(tmp_path / "new") as new:
            new.must("server", "restore", complete)
            ((count, restored_bytes),) = query(dsn, PACKED)
            assert (query(dsn, CHECKSUM), count, restored_bytes <= packed_bytes) == (values, 3000, True)
            query(dsn, "DELETE FROM readings_values WHERE value = 1")
            assert query(dsn, CHECKSUM)[0][0] == 2999
