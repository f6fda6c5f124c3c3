"""Partitions of the events and values: retention that gives space back, and the conversion of plain tables."""

import asyncio
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from unittest.mock import ANY

import psycopg
import pytest
from structlog.testing import capture_logs

from tests.sinks.postgres_rig import (
    DAY_MS,
    add_trigger,
    keep_up,
    notices,
    opened,
    reading,
    replay,
    timescale,
    write_as_released,
)
from tests.sinks.rig import DEADLINE_S, batch_of, create_stream, sink
from tests.support.commits import V0_4_0
from tests.support.postgres import PASSWORD, Postgres, query, row_count
from tests.support.waiting import wait_until
from tidegate_sinks.postgres.tables.marker import TableLostError
from tidegate_sinks.postgres.tables.schema import Schema
from tidegate_sinks.target import TargetUnavailableError

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres")]

NOW_MS = round(time.time() * 1000)
TEN_DAYS = {"events_retention_days": 10, "values_retention_days": 10}
KINDS = "SELECT string_agg(relkind::text, '' ORDER BY relname) FROM pg_class WHERE relname ~ '^readings(_samples)?$'"
CONVERT = "SELECT readings_convert('readings')"
COUNTED = "SELECT sum(count) FROM readings_hourly"
AUDIT = """
    CREATE TABLE audit (operation text);
    CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql
    AS $$ BEGIN INSERT INTO audit VALUES (TG_OP); RETURN NULL; END $$;
    CREATE TRIGGER audit AFTER {} ON readings FOR EACH ROW EXECUTE FUNCTION audit()
"""


@pytest.fixture(scope="module")
def postgres():
    with Postgres("--fsync=off", "--wal_level=logical", "--wal_retrieve_retry_interval=100") as server:
        yield server


def history(ages_days, each_day=1):
    times_ms = [NOW_MS - age * DAY_MS + n for age in ages_days for n in range(each_day)]
    return [reading(n, {"a": n, "b": 2, "c": 3}, time_ms) for n, time_ms in enumerate(times_ms)]


async def store(dsn, events, **settings):
    async with opened(dsn, **{"partition_tables": True} | settings) as target:
        await target.write(batch_of(events))


async def tend(dsn, **settings):
    """Run the upkeep, of which no step may fail, and return its log."""
    with capture_logs() as log:
        assert await keep_up(dsn, **settings)
    assert [one for one in log if one["log_level"] != "info"] == []
    return log


def size_bytes(dsn):
    return query(dsn, "SELECT sum(pg_total_relation_size(relid))::float8 FROM pg_stat_user_tables")[0][0]


def contents(dsn, days=10**6):
    recent = f"event_time > now() - interval '{days} days'"
    return [set(query(dsn, f"SELECT t::text FROM readings{name} t WHERE {recent}")) for name in ("", "_values")]


def role(dsn, name):
    query(dsn, f"CREATE USER {name} PASSWORD '{PASSWORD}'")
    return dsn.replace("tidegate:", f"{name}:")


@contextmanager
def long_query(dsn):
    with psycopg.connect(dsn) as reader:
        reader.execute("SELECT count(*) FROM readings; SELECT count(*) FROM readings_values")
        yield


async def assert_space_comes_back(dsn, *, was_plain=False, **settings):
    events = history([age for age in range(100, -1, -1) if age not in (10, 11)], 170)
    await store(dsn, events, partition_tables=not was_plain)
    query(dsn, AUDIT.format("INSERT"))
    before, kept = size_bytes(dsn), contents(dsn, 10)
    await tend(dsn, **TEN_DAYS, **settings)
    assert size_bytes(dsn) < before / 3
    assert (contents(dsn), query(dsn, COUNTED), row_count(dsn, "audit")) == (kept, [(3 * len(events),)], 0)
    await store(dsn, [reading(len(events), 1, NOW_MS)], partition_tables=False)
    assert (row_count(dsn, "audit"), row_count(dsn, "readings_pending")) == (1, 0)


@pytest.mark.parametrize(("was_plain", "kinds"), [(False, "pp"), (True, "pp"), (True, "rr")])
async def test_retention_gives_space_back_and_no_trigger_sees_the_rows_that_stay(dsn, was_plain, kinds):
    await assert_space_comes_back(dsn, was_plain=was_plain, partition_tables=kinds == "pp" or None)
    assert query(dsn, KINDS) == [(kinds,)]


@pytest.mark.timeout(900)
async def test_retention_gives_space_back_on_timescaledb():
    with timescale() as dsn:
        await assert_space_comes_back(dsn)
        old = "SELECT 1 FROM timescaledb_information.chunks WHERE range_end < now() - interval '11 days'"
        assert query(dsn, old) == []
        assert row_count(dsn, "timescaledb_information.hypertables") == 2
        async with opened(dsn, "plain", partition_tables=False):
            query(dsn, Schema("plain").script(writer=None, readers=(), deletes_events=False))
        assert (
            query(dsn, "SELECT FROM timescaledb_information.hypertables WHERE hypertable_name = 'plain_values'") == []
        )


async def test_a_role_without_ddl_drops_partitions_but_keeps_what_was_received_late(dsn):
    writer, reader = role(dsn, "writer"), role(dsn, "reader")
    query(dsn, Schema("readings").script(writer="writer", readers=["reader"], deletes_events=False))
    events = [*history([30, 29, 1]), reading(3, 7, NOW_MS - 30 * DAY_MS, NOW_MS), reading(4, 8, 0, NOW_MS)]
    await store(writer, events)
    await keep_up(writer, **TEN_DAYS)
    assert (row_count(dsn), row_count(dsn, "readings_values")) == (5, 5), "the role may not delete events"
    query(dsn, "GRANT DELETE ON readings TO writer")
    assert "sink_partition_dropped" in [one["event"] for one in await tend(writer, **TEN_DAYS)]
    assert query(reader, "SELECT sequence FROM readings ORDER BY 1") == [(3,), (4,), (5,)]
    assert await tend(writer, **TEN_DAYS) == []
    for statement in (CONVERT, "SELECT readings_rebuild('readings', '{}', '{}', NULL)"):
        with pytest.raises(psycopg.errors.InsufficientPrivilege):
            query(reader, statement)
    async with opened(writer) as target:
        await replay(target, events)
    assert (row_count(dsn), query(dsn, COUNTED)) == (5, [(11,)])


async def test_a_large_partition_with_many_late_rows_is_not_copied(dsn, monkeypatch):
    monkeypatch.setattr("tidegate_sinks.postgres.retention.expiry_plan.MOVED_BYTES_MAX", 1000)
    late = [reading(n, n, NOW_MS - 20 * DAY_MS, NOW_MS) for n in range(2, 52)]
    await store(dsn, [*history([21, 20]), *late])
    homes = "SELECT tableoid FROM readings UNION SELECT tableoid FROM readings_samples"
    before = set(query(dsn, homes))
    log = await tend(dsn, **TEN_DAYS)
    assert (row_count(dsn), row_count(dsn, "readings_values"), len(log)) == (50, 50, 2)
    assert set(query(dsn, homes)) < before


async def test_partitioned_tables_stay_so_without_the_setting(dsn):
    events = history([9, 5, 0])
    await store(dsn, events[:1])
    await store(dsn, events, partition_tables=None)
    await tend(dsn)
    assert (query(dsn, KINDS), query(dsn, "SELECT count(DISTINCT tableoid) FROM readings")) == ([("pp",)], [(3,)])


async def test_a_delete_trigger_sees_every_expired_row(dsn):
    await store(dsn, history([30, 20, 1]))
    query(dsn, AUDIT.format("DELETE"))
    await tend(dsn, **TEN_DAYS)
    assert (query(dsn, KINDS), row_count(dsn), row_count(dsn, "audit")) == ([("pp",)], 1, 2)


async def test_a_trigger_may_move_a_row_into_another_partition(dsn):
    await store(dsn, history([1]))
    add_trigger(dsn, "new.event_time < '2000-01-01'", action="new.event_time = new.receive_time")
    query(dsn, "ALTER TABLE readings ADD CHECK (sequence <> 4)")
    events = [reading(n, n, n % 2 or NOW_MS, NOW_MS) for n in range(1, 7)]
    async with opened(dsn) as target:
        await target.write(batch_of(events))
        await replay(target, events)
    assert query(dsn, "SELECT count(*), bool_and(event_time = receive_time) FROM readings") == [(6, True)]
    assert (query(dsn, COUNTED), query(dsn, "SELECT sequence FROM readings_rejected")) == ([(8,)], [(4,)])


async def test_a_long_query_holds_up_no_event_and_a_dropped_partition_is_replaced(dsn):
    events = history([5, 4, 0, 5])
    await store(dsn, events[:2])
    with long_query(dsn):
        await store(dsn, events[2:3])
    query(dsn, f"DROP TABLE {query(dsn, 'SELECT tableoid::regclass::text FROM readings WHERE sequence = 1')[0][0]}")
    await tend(dsn)
    await store(dsn, events[3:])
    assert query(dsn, "SELECT count(*), count(DISTINCT tableoid) FROM readings") == [(3, 3)]


@pytest.fixture
def own_dsn():
    """A database on a server whose WAL has nothing from autovacuum or from other tests."""
    with Postgres("-c", "autovacuum=off") as server:
        yield server.new_database()


@contextmanager
def disturbing_nobody(dsn, wal_bytes_max):
    """Fail if anybody asks in vain for a lock on a table, or if the database writes more WAL."""
    is_done = threading.Event()

    def watch():
        with psycopg.connect(dsn, autocommit=True) as connection:
            while not is_done.wait(0.01):
                if connection.execute("SELECT FROM pg_locks WHERE NOT granted AND locktype = 'relation'").rowcount:
                    return True
        return False

    ((before,),) = query(dsn, "SELECT pg_current_wal_insert_lsn()::text")
    with ThreadPoolExecutor() as pool:
        has_waited = pool.submit(watch)
        try:
            yield
        finally:
            is_done.set()
    assert not has_waited.result()
    assert query(dsn, "SELECT pg_current_wal_insert_lsn() - %s::pg_lsn", before)[0][0] < wal_bytes_max


def fill(dsn, days_ahead, count):
    """Insert rows of 1 kB as a user would, who knows nothing of partitions."""
    query(
        dsn,
        f"""INSERT INTO readings SELECT made.* FROM (SELECT r FROM readings AS r LIMIT 1) AS one,
        generate_series(1, {count}) AS n, jsonb_populate_record(r, jsonb_build_object(
            'id', n::text, 'event_time', now() + interval '{days_ahead} days', 'payload', repeat('x', 1000)
        )) AS made""",
    )
    query(dsn, "TRUNCATE readings_pending")


def widen(dsn):
    """Leave one partition for all times from today on, as after a long stop of the sink."""
    later = "ARRAY(SELECT relid FROM pg_partition_tree('readings') WHERE substring(relid::text FROM '_(\\d+)_to')"
    later += " >= to_char(now() AT TIME ZONE 'UTC', 'YYYYMMDD'))"
    bounds = "ARRAY[(now() AT TIME ZONE 'UTC')::date, NULL]"
    assert query(dsn, f"SELECT readings_rebuild('readings', {later}, {bounds}, NULL)") == [(True,)]


async def test_the_days_of_a_weekend_get_their_partitions_before_a_transaction_is_left_open(own_dsn):
    dsn = own_dsn
    events = history([3, 0, -1, -2, -3])
    await store(dsn, events[:1])
    with long_query(dsn), disturbing_nobody(dsn, 300_000):
        await store(dsn, events)
        await tend(dsn)
    assert query(dsn, "SELECT count(DISTINCT tableoid) FROM readings") == [(5,)]


async def test_a_wide_partition_waits_for_an_open_transaction_and_is_then_narrowed_without_a_copy(own_dsn):
    dsn = own_dsn
    await store(dsn, history([0]))
    widen(dsn)
    for days_ahead, count in ((0, 4000), (2, 4000), (30, 1), (20_000, 1)):
        fill(dsn, days_ahead, count)
    await asyncio.to_thread(query, dsn, "VACUUM ANALYZE")
    query(dsn, AUDIT.format("INSERT"))
    homes = "SELECT pg_relation_filenode(tableoid), count(*) FROM readings GROUP BY 1 ORDER BY 2 DESC"
    before, ((file, _),) = contents(dsn), query(dsn, homes)
    with long_query(dsn), disturbing_nobody(dsn, 100_000):
        assert "sink_partition_delayed" in [one["event"] for one in await tend(dsn)]
    with disturbing_nobody(dsn, 2_000_000):
        await tend(dsn)
    assert query(dsn, homes) == [(file, 8001), (ANY, 1), (ANY, 1)]
    assert (contents(dsn), row_count(dsn, "audit")) == (before, 0)
    ((name,),) = query(dsn, "SELECT relname FROM pg_class WHERE relfilenode = %s", file)
    today = datetime.now(UTC)
    assert name == f"readings_{today:%Y%m%d}_to_{today + timedelta(3):%Y%m%d}"


async def test_no_caller_makes_the_function_copy_many_rows(dsn):
    """A sink of 0.5.0 asks for that after a rollback."""
    await store(dsn, history([0]))
    widen(dsn)
    fill(dsn, 0, 4000)
    fill(dsn, 2, 4000)
    bounds = "ARRAY[day, day + 1, NULL]"
    cut = f"SELECT readings_rebuild('readings', ARRAY[tableoid::regclass], {bounds}, NULL)"
    source = "(SELECT tableoid, (now() AT TIME ZONE 'UTC')::date AS day FROM readings LIMIT 1) AS one"
    assert (query(dsn, f"{cut} FROM {source}"), row_count(dsn)) == ([(False,)], 8001)


async def test_an_open_transaction_delays_a_drop_or_a_conversion_at_no_cost(own_dsn):
    dsn = own_dsn
    late = [reading(n, n, NOW_MS - 20 * DAY_MS, NOW_MS) for n in range(2, 1000)]
    await store(dsn, [*history([20, 0]), *late])
    await store(dsn, history([1]), table="plain", partition_tables=False)
    await tend(dsn)
    await asyncio.to_thread(query, dsn, "VACUUM ANALYZE")
    with long_query(dsn), psycopg.connect(dsn) as other, disturbing_nobody(dsn, 100_000):
        other.execute("TABLE plain; TABLE plain_values")
        await keep_up(dsn, **TEN_DAYS)
        await keep_up(dsn, table="plain", partition_tables=True)
    assert "sink_partition_dropped" in [one["event"] for one in await tend(dsn, **TEN_DAYS)]
    assert row_count(dsn) == 999


async def test_a_role_that_does_not_own_the_tables_analyses_them_when_they_have_changed(dsn):
    analyst = role(dsn, "analyst")
    query(dsn, Schema("readings").script(writer="analyst", readers=(), deletes_events=False))
    events = history([2, 1], 200)
    analysed = "SELECT reltuples, pg_stat_get_analyze_count(oid) FROM pg_class WHERE relname = 'readings'"
    for count, expected in ((200, (200, 1)), (210, (200, 1)), (400, (400, 2))):
        await store(analyst, events[:count])
        live = "SELECT sum(pg_stat_get_live_tuples(relid)) FROM pg_partition_tree('readings') WHERE isleaf"
        wait_until(lambda: query(dsn, live) == [(count,)], DEADLINE_S, "the rows are counted")  # noqa: B023
        await tend(analyst)
        assert query(dsn, analysed) == [expected]


async def test_a_table_that_was_emptied_and_refilled_from_an_older_copy_is_noticed(dsn):
    await store(dsn, history([2, 1]))
    query(dsn, "CREATE TABLE old AS TABLE readings LIMIT 1; TRUNCATE readings; INSERT INTO readings TABLE old")
    with pytest.raises(TableLostError):
        await store(dsn, [reading(2, 1, NOW_MS)])


async def test_the_index_of_a_past_partition_is_packed_once(dsn):
    await store(dsn, history([3], 4000))
    index = (
        "SELECT sum(pg_indexes_size(home)) / 12000 FROM (SELECT DISTINCT tableoid FROM readings_samples) AS t (home)"
    )
    query(dsn, "REINDEX TABLE readings_samples")
    query(dsn, "UPDATE readings_samples SET id = id - 1")
    await tend(dsn)
    assert query(dsn, index)[0][0] < 40
    files = set(query(dsn, "SELECT relfilenode FROM pg_class WHERE relispartition"))
    await tend(dsn)
    assert set(query(dsn, "SELECT relfilenode FROM pg_class WHERE relispartition")) == files


@pytest.mark.parametrize("is_new", [False, True])
async def test_tables_stay_plain_through_the_script_a_restore_and_a_reload(postgres, dsn, is_new):
    events, restored = history([2, 1, 0]), postgres.new_database()
    if not is_new:
        write_as_released(V0_4_0.python_path(), dsn, events[:2])
    await store(dsn, events, partition_tables=None)
    await tend(dsn)

    def run(program, *words, given=None):
        return subprocess.check_output([postgres.programs / program, *words], input=given, text=True)

    rows = run("psql", "-Xc", "COPY readings TO STDOUT", dsn)
    assert rows.count("\n") == 3
    assert rows in run("pg_dump", "-t", "readings", dsn)
    run("psql", "-v", "ON_ERROR_STOP=1", restored, given=run("pg_dump", dsn))
    for loss in ("TRUNCATE readings, readings_samples", "DROP TABLE readings CASCADE"):
        async with opened(restored) as target:
            query(restored, loss)
            query(restored, Schema("readings").script(writer=None, readers=(), deletes_events=False))
            await replay(target, events)
        await tend(restored)
        assert (query(restored, KINDS), row_count(restored)) == ([("rr",)], 3)


async def test_new_tables_are_partitioned_even_if_a_query_lets_their_first_rows_in_before(dsn):
    query(dsn, Schema("readings").script(writer=None, readers=(), deletes_events=False))
    with long_query(dsn):
        await store(dsn, history([1]))
    assert query(dsn, KINDS) == [("rr",)]
    await tend(dsn, partition_tables=True)
    assert query(dsn, KINDS) == [("pp",)]


async def test_tables_of_0_4_0_are_converted_in_place_with_all_that_their_user_has_added(postgres, dsn):
    owner, tenant = role(dsn, "owner"), role(dsn, "tenant")
    query(dsn, "GRANT CREATE ON SCHEMA public TO owner")
    events = [*history(range(20, 0, -1), 100), reading(2000, 1, 0, NOW_MS), reading(2001, 2, 2 * NOW_MS, NOW_MS)]
    write_as_released(V0_4_0.python_path(), owner, events)
    query(
        owner,
        f"""{AUDIT.format("INSERT")}; CREATE TABLE sites (name text PRIMARY KEY); INSERT INTO sites VALUES ('plant-7');
        CREATE TRIGGER off AFTER INSERT ON readings EXECUTE FUNCTION audit(); ALTER TABLE readings DISABLE TRIGGER off;
        ALTER TABLE readings ADD gone int, ADD "my 100%" serial,
            ADD size int GENERATED ALWAYS AS (length(payload)) STORED,
            ADD FOREIGN KEY (edge) REFERENCES sites, ADD CHECK (sequence <> 5) NOT VALID, ENABLE ROW LEVEL SECURITY;
        ALTER TABLE readings DROP gone; COMMENT ON TABLE readings IS 'mine';
        CREATE INDEX by_device ON readings (device);
        CREATE POLICY newest ON readings FOR SELECT USING (sequence > 2000);
        CREATE VIEW mine WITH (security_barrier) AS SELECT id, topic FROM readings GROUP BY event_time, id;
        CREATE MATERIALIZED VIEW total AS SELECT count(*) FROM readings_fields;
        GRANT SELECT ON mine TO tenant; GRANT INSERT, SELECT (sequence) ON readings TO tenant;
        ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO tenant""",
    )

    def described():
        commands = ["-c", r"\d readings", "-c", r"\dp readings", "-c", r"\d+ mine", "-c", r"\dd readings"]
        lines = subprocess.check_output([postgres.programs / "psql", "-AX", *commands, dsn], text=True).lower()
        return [line for line in lines.replace("partitioned ", "").splitlines() if "partition" not in line]

    file = "SELECT pg_relation_filenode(tableoid), ctid FROM readings WHERE sequence = 9"
    async with opened(owner) as target:
        before = described(), contents(dsn), query(dsn, file)
        await tend(owner, partition_tables=True)
        assert query(dsn, KINDS) == [("pp",)]
        assert described() == before[0]
        assert (contents(dsn), query(dsn, file)) == before[1:]
        await replay(target, [*events, reading(2002, 3, NOW_MS + 3 * DAY_MS, NOW_MS)])
        await target.write(batch_of([reading(2003, 4, NOW_MS)]))
    query(owner, "REFRESH MATERIALIZED VIEW total")
    assert (row_count(tenant, "mine"), row_count(tenant), row_count(dsn, "audit")) == (2004, 4, 2)
    assert query(dsn, "TABLE total") == query(dsn, COUNTED) == [(6004,)]
    partitions = [name for (name,) in query(dsn, "SELECT DISTINCT tableoid::regclass::text FROM readings")]
    assert {row_count(tenant, name) for name in partitions} == {0}
    query(owner, "REVOKE ALL ON readings FROM tenant")
    await tend(owner)
    with pytest.raises(psycopg.errors.InsufficientPrivilege):
        row_count(tenant, partitions[0])


@pytest.mark.parametrize(
    ("addition", "reason", "steps_before"),
    [
        *(("CREATE UNIQUE INDEX ON readings (id)", "unique constraint", steps) for steps in (0, 2)),
        ("CREATE MATERIALIZED VIEW mine AS TABLE readings", "materialized view mine depends on it", 0),
        ("CREATE FUNCTION mine() RETURNS SETOF readings LANGUAGE sql AS 'TABLE readings'", "function mine()", 0),
        ("CREATE TABLE notes (t timestamptz, i text, FOREIGN KEY (t, i) REFERENCES readings)", "foreign key", 0),
        *(("CREATE PUBLICATION mine FOR TABLE readings", "logical replication", steps) for steps in (0, 2)),
        (
            """CREATE FUNCTION fix() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN NEW.event_time := now(); RETURN new; END';
            CREATE TRIGGER fix BEFORE INSERT ON readings FOR EACH ROW EXECUTE FUNCTION fix()""",
            "sets event_time",
            0,
        ),
    ],
)
async def test_a_table_stays_plain_and_whole_if_partitions_would_break_something(dsn, addition, reason, steps_before):
    """Each step finds an obstacle in one of two ways: by a check of the catalog, or because the swap fails."""
    await store(dsn, history([1, -9]), partition_tables=False)
    query(dsn, AUDIT.format("INSERT"))
    for statement in [CONVERT] * steps_before + [addition]:
        query(dsn, statement)
    (logged,) = [one for one in await tend(dsn, partition_tables=True) if one["event"] == "sink_table_stays_plain"]
    assert reason in logged["reason"]
    await store(dsn, [reading(2, 1, NOW_MS + 9 * DAY_MS)])
    assert (query(dsn, KINDS), row_count(dsn, "ONLY readings"), row_count(dsn, "audit")) == ([("rp",)], 3, 1)


@pytest.mark.parametrize("steps", [1, 2])
async def test_a_conversion_survives_a_crash_and_its_long_step_blocks_nobody(postgres, dsn, steps):
    events = history([1, -9, 0, -9])
    await store(dsn, events[:2], partition_tables=False)
    for _ in range(steps):
        query(dsn, CONVERT)
    with pytest.raises(psycopg.OperationalError), psycopg.connect(dsn) as converting:  # noqa: PT012
        converting.execute(CONVERT)
        if steps == 1:
            await store(dsn, events[2:3])
            assert row_count(dsn) == 3
        postgres.kill()
    postgres.start()
    with pytest.raises(TargetUnavailableError, match="has to wait") as waiting:
        await store(dsn, events)
    for _ in range(2):
        query(dsn, str(waiting.value).partition("run twice: ")[2])
    await store(dsn, events)
    await tend(dsn, partition_tables=True)
    assert (query(dsn, KINDS), row_count(dsn), query(dsn, COUNTED)) == ([("pp",)], 4, [(12,)])


async def test_a_sink_that_is_killed_in_its_conversion_finishes_it_at_the_next_start(core, dsn, tmp_path):
    await store(dsn, history([1, -9]), partition_tables=False)
    create_stream(core, "converted").produce("converted", 50, partitions=1)
    query(dsn, CONVERT)
    waiting = "SELECT 1 FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND query ~ 'readings_convert'"
    with psycopg.connect(dsn) as other:
        other.execute("SELECT FROM readings WHERE sequence = 2 FOR UPDATE")
        with sink("postgres", core, "converted", tmp_path, "--dsn", dsn) as process:
            await asyncio.to_thread(wait_until, lambda: query(dsn, waiting), 2 * DEADLINE_S, "the sink moves rows")
            process.kill()
    with sink("postgres", core, "converted", tmp_path, "--dsn", dsn, "--until-end") as process:
        assert process.wait(DEADLINE_S) == 0
    assert (query(dsn, KINDS), row_count(dsn)) == ([("pr",)], 52), "without the setting, no other one begins"


async def test_a_restored_dump_has_the_same_rows_and_gets_new_partitions(postgres, dsn):
    events, restored = history([30, 1, 0]), postgres.new_database()
    await store(dsn, events[:2])
    dump = await asyncio.to_thread(subprocess.check_output, [postgres.programs / "pg_dump", dsn])
    psql = [postgres.programs / "psql", "-v", "ON_ERROR_STOP=1", restored]
    await asyncio.to_thread(subprocess.check_output, psql, input=dump)
    assert contents(restored) == contents(dsn)
    await store(restored, events)
    assert "sink_partition_dropped" in [one["event"] for one in await tend(restored, **TEN_DAYS)]
    assert query(restored, "SELECT count(*), count(DISTINCT tableoid) FROM readings") == [(2, 2)]


async def test_a_logical_replica_follows_partitions_that_come_and_go(postgres, dsn):
    replica, events = postgres.new_database(), history([30, 20, 5, 0])
    await store(dsn, events[:2])
    query(replica, Schema("readings").script(writer=None, readers=(), deletes_events=False))
    query(dsn, "CREATE PUBLICATION everything FOR ALL TABLES")
    (notice,) = await notices(dsn)
    query(dsn, notice.detail.split("`")[1])
    assert await notices(dsn) == []
    query(dsn, "SELECT pg_create_logical_replication_slot('copy', 'pgoutput')")
    query(replica, f"CREATE SUBSCRIPTION copy CONNECTION '{dsn}' PUBLICATION everything WITH (create_slot = false)")
    copying = "SELECT 1 FROM pg_subscription_rel WHERE srsubstate NOT IN ('s', 'r')"
    wait_until(lambda: not query(replica, copying), DEADLINE_S, "the replica has copied the tables")
    await store(dsn, [*events, reading(4, 1, NOW_MS - 30 * DAY_MS, NOW_MS)])
    await tend(dsn, **TEN_DAYS)
    wait_until(lambda: contents(replica) == contents(dsn), DEADLINE_S, "the replica has the rows")
    assert row_count(replica) == 3
    query(replica, "DROP SUBSCRIPTION copy")


async def test_with_years_of_partitions_the_current_values_of_a_fleet_are_not_compiled(dsn):
    await store(dsn, history(range(1095, 0, -1)))
    query(dsn, "INSERT INTO readings_series SELECT n, n % 50, 'events', n, 't', 'c' FROM generate_series(1, 3000) n")
    query(dsn, "ANALYZE readings_series")
    assert 40 < row_count(dsn, "pg_partition_tree('readings_samples')") < 60
    assert query(dsn, "EXPLAIN (FORMAT JSON) TABLE readings_current")[0][0][0]["Plan"]["Total Cost"] < 100_000


async def test_a_large_table_with_a_retention_is_converted_only_by_a_role_that_can_compact_it(dsn, monkeypatch):
    monkeypatch.setattr("tidegate_sinks.postgres.partitions.partitioner.SMALL_BYTES", 1000)
    limited = role(dsn, "limited")
    await store(dsn, history([20, 1]), partition_tables=False)
    query(dsn, Schema("readings").script(writer="limited", readers=(), deletes_events=True))
    await tend(limited, events_retention_days=10, partition_tables=True)
    assert (query(dsn, KINDS), row_count(dsn)) == ([("rp",)], 1)


async def test_rows_are_deleted_while_a_query_or_a_view_keeps_their_partition(dsn):
    await store(dsn, history([30, 25, 20, 15, 1]))
    homes = [name for (name,) in query(dsn, "SELECT tableoid::regclass::text FROM readings ORDER BY event_time")]
    with long_query(dsn):
        await keep_up(dsn, events_retention_days=10)
    assert row_count(dsn) == 1
    query(dsn, f"CREATE VIEW pinned AS TABLE {homes[0]}")
    await keep_up(dsn, events_retention_days=10)
    assert [name for name in homes if query(dsn, "SELECT to_regclass(%s)", name)[0][0]] == [homes[0], homes[-1]]


@pytest.mark.parametrize(
    ("action", "kinds"),
    [
        ("SELECT 'd', now() INTO new.device, new.event_time", "rp"),
        ("new := jsonb_populate_record(new, new.json)", "rp"),
        ("INSERT INTO late VALUES (new.event_time)", "pp"),
    ],
)
async def test_only_a_trigger_that_may_set_the_time_keeps_the_table_plain(dsn, action, kinds):
    async with opened(dsn):
        add_trigger(dsn, "new.event_time >= now()", action=action)
    await tend(dsn, partition_tables=True)
    assert query(dsn, KINDS) == [(kinds,)]
