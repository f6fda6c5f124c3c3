"""The PostgreSQL sink in databases as people run them: behind a pooler, replicated, and with an administrator."""

import asyncio
import subprocess

import psycopg
import pytest

from tests.sinks import proxies
from tests.sinks.postgres_rig import create_earlier_tables, expire, keep_up, opened, replay, sequences
from tests.sinks.rig import DEADLINE_S, batch_of, event, tidegate
from tests.support.postgres import PASSWORD, Postgres, pgbouncer, query, row_count
from tests.support.waiting import wait_until
from tidegate_sinks.postgres.database import TimedOutError
from tidegate_sinks.postgres.tables.definitions import PRIVILEGES
from tidegate_sinks.postgres.tables.schema import Schema

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres")]

RETENTION = {"events_retention_days": 1, "values_retention_days": 1, "hourly_retention_days": 1}


@pytest.mark.peer("pgbouncer")
async def test_the_sink_works_through_pgbouncer_and_leaves_nothing_in_the_session(postgres, dsn, tmp_path):
    session = """
        SELECT name || setting FROM pg_settings WHERE name ~ 'timeout|search_path|isolation'
        UNION ALL SELECT name FROM pg_prepared_statements
        UNION ALL SELECT mode FROM pg_locks WHERE locktype = 'advisory'
        UNION ALL SELECT coalesce(current_setting('tidegate.writes_values', true), '')
    """
    with pgbouncer(postgres, dsn, tmp_path) as pooled:
        before = query(pooled, session)
        for offset in range(8):
            async with opened(pooled) as target:
                await target.write(batch_of([event(offset)]))
        async with opened(pooled) as target:
            await replay(target, [event(offset) for offset in range(9)])
        assert await expire(pooled, values_retention_days=1)
        assert query(pooled, session) == before
    assert (sequences(dsn), row_count(dsn, "readings_values")) == (list(range(1, 10)), 0)
    assert query(dsn, "SELECT count FROM readings_hourly") == [(9,)]


async def test_a_proxy_that_falls_silent_while_a_new_table_is_partitioned_times_out(postgres, dsn, monkeypatch):
    class SilentAtConversion(proxies.Postgres):
        def serve(self, request):
            return super().serve(request) if b'"readings_convert"(oid)' in request else self.pass_on(request, "")

    with proxies.proxy(SilentAtConversion, postgres.port) as server:
        server.plan, batch = proxies.Plan("silence", {1}), batch_of([event(0)])
        proxied = dsn.replace(f":{postgres.port}/", f":{server.port}/") + "?sslmode=disable&gssencmode=disable"
        async with opened(proxied, partition_tables=True) as target:
            with monkeypatch.context() as patch:
                patch.setattr("tidegate_sinks.postgres.database.TRANSACTION_TIMEOUT_S", 5)
                with pytest.raises(TimedOutError):
                    await asyncio.wait_for(target.write(batch), 30)
            assert server.plan.hits == 1
            await target.write(batch)
    assert sequences(dsn) == [1]
    assert query(dsn, "SELECT relkind FROM pg_class WHERE relname = 'readings'") == [("p",)]


async def test_a_logical_replica_follows_inserts_updates_and_deletes():
    with Postgres("--wal_level=logical", "--wal_retrieve_retry_interval=100", "--fsync=off") as server:
        dsn, replica = server.new_database(), server.new_database()
        create_earlier_tables(dsn)
        query(replica, Schema("readings").script(writer=None, readers=(), deletes_events=False))
        query(dsn, "CREATE PUBLICATION everything FOR ALL TABLES")
        async with opened(dsn):
            await keep_up(dsn)
        query(dsn, "SELECT pg_create_logical_replication_slot('copy', 'pgoutput')")
        options = "create_slot = false"  # within one server, creating the slot would wait for itself
        query(replica, f"CREATE SUBSCRIPTION copy CONNECTION '{dsn}' PUBLICATION everything WITH ({options})")

        def is_same():
            statements = [f"SELECT t::text FROM {Schema('readings').quoted(name)} t ORDER BY 1" for name in PRIVILEGES]
            return all(query(dsn, one) == query(replica, one) for one in statements)

        copying = "SELECT 1 FROM pg_subscription_rel WHERE srsubstate NOT IN ('s', 'r')"
        wait_until(lambda: not query(replica, copying), DEADLINE_S, "the replica has copied the tables")
        async with opened(dsn) as target:
            query(dsn, "ALTER TABLE readings ADD CONSTRAINT known CHECK (device <> 'stranger')")
            await target.write(batch_of([event(0), event(1, device="stranger", topic="other"), event(2)]))
            query(dsn, "ALTER TABLE readings DROP CONSTRAINT known")
            await target.retry_rejected()
        wait_until(is_same, DEADLINE_S, "the replica has the rows")
        assert query(replica, "SELECT count FROM readings_hourly ORDER BY 1") == [(1,), (2,)]
        await expire(dsn, **RETENTION)
        wait_until(is_same, DEADLINE_S, "the replica has deleted the rows")
        assert row_count(replica) == row_count(replica, "readings_values") == 0


async def test_the_printed_sql_gives_a_writer_and_a_reader_what_they_need(postgres, dsn):
    query(dsn, f"CREATE SCHEMA \"Plant\"; CREATE USER w PASSWORD '{PASSWORD}'; CREATE USER r PASSWORD '{PASSWORD}'")
    options = ("--table", "Plant.$body$", "--writer", "w", "--reader", "r", "--events-retention")
    script = tidegate("sink", "postgres", "schema", *options).stdout
    for _ in range(2):
        psql = [postgres.programs / "psql", "-v", "ON_ERROR_STOP=1", dsn]
        await asyncio.to_thread(subprocess.run, psql, input=script, text=True, check=True)
    writer, reader = dsn.replace("tidegate:", "w:"), dsn.replace("tidegate:", "r:")
    async with opened(writer, "Plant.$body$") as target:
        await target.write(batch_of([event(0)]))
        await replay(target, [event(0), event(1)])
    assert query(reader, 'SELECT count FROM "Plant"."$body$_hourly"') == [(2,)]
    with pytest.raises(psycopg.errors.InsufficientPrivilege):
        query(reader, 'DELETE FROM "Plant"."$body$"')
    await expire(writer, table="Plant.$body$", **RETENTION)
    assert row_count(reader, '"Plant"."$body$"') == row_count(reader, '"Plant"."$body$_series"') == 0
