"""Each condition in the SQL that deletes or moves rows, on a real PostgreSQL. The plans have tests of their own."""

import time
from functools import partial
from uuid import uuid4

import psycopg
import pytest

from tests.sinks.postgres_rig import DAY_MS, connected, keep_up, opened, reading
from tests.sinks.rig import batch_of
from tests.support.postgres import PASSWORD, query, row_count
from tidegate_sinks.postgres.database import transaction
from tidegate_sinks.postgres.retention import rows
from tidegate_sinks.postgres.retention.compaction import Compaction
from tidegate_sinks.postgres.retention.expiry import Expiry
from tidegate_sinks.postgres.retention.expiry_plan import SummaryPlan
from tidegate_sinks.postgres.tables.creation import are_current

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres")]

NOW_MS = round(time.time() * 1000)
HOUR_S = 3600
NOTES = "CREATE TABLE notes (t timestamptz, i text, FOREIGN KEY (t, i) REFERENCES {} ON DELETE CASCADE)"
POLICY = """
    ALTER TABLE {0} ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
    CREATE POLICY mine ON {0} USING (true); CREATE POLICY keep ON {0} AS RESTRICTIVE FOR DELETE USING (sequence <> 1)
"""


def ago_ms(days):
    return NOW_MS - round(days * DAY_MS)


async def store(dsn, ages_days, **settings):
    """Store a reading for each pair of its own age and the age of its receipt. Its value is its sequence number."""
    events = [reading(n, n + 1, ago_ms(own), ago_ms(received)) for n, (own, received) in enumerate(ages_days)]
    async with opened(dsn, **settings) as target:
        await target.write(batch_of(events))


async def run(dsn, *steps):
    async with connected(dsn) as connection:
        async with transaction(connection):
            assert await are_current(connection)
        for step in steps:
            await step(connection)


async def expire(dsn, relation, *, drops=True, deletes=True):
    """Apply a retention of ten days, without the rest of the upkeep."""
    expiry = Expiry(relation)
    methods = [expiry.drop_partitions] * drops + [expiry.delete_rows] * deletes
    await run(dsn, *(partial(method, retention_days=10, now_s=NOW_MS / 1000) for method in methods))


def numbers(dsn, column="sequence", table="readings"):
    return [int(number) for (number,) in query(dsn, f"SELECT {column}::float8 FROM {table} ORDER BY 1")]


def owner_login(dsn):
    """Policies don't apply to the superuser."""
    role = f"owner_{uuid4().hex}"
    query(dsn, f"CREATE USER {role} PASSWORD '{PASSWORD}'; GRANT CREATE ON SCHEMA public TO {role}")
    return dsn.replace("tidegate:", f"{role}:")


# --- retention


@pytest.mark.parametrize("is_partitioned", [False, True])
async def test_a_row_goes_only_when_both_its_times_have_expired_or_its_own_is_far_ahead(dsn, is_partitioned):
    kept = [(0, 0), (9.99, 9.99), (30, 9.99), (9.99, 30), (-0.9, 30), (-5, 9.99)]
    await store(dsn, [*kept, (30, 30), (30, 10.01), (-1.1, 30)], partition_tables=is_partitioned)
    query(dsn, "INSERT INTO readings_times SELECT event_time, event_time, receive_time, sequence FROM readings")
    await keep_up(dsn, events_retention_days=10, values_retention_days=10)
    left = numbers(dsn), numbers(dsn, "value", "readings_values"), numbers(dsn, "id", "readings_times")
    assert left == ([1, 2, 3, 4, 5, 6],) * 3


async def test_an_expired_row_waits_for_its_partition(dsn):
    await store(dsn, [(10.1, 10.1), (11, 11), (11.1, 11.1)])
    await run(dsn, lambda *given: rows.delete_rows(*given, "events", ago_ms(10) / 1000, ago_ms(11.05) / 1000))
    assert numbers(dsn) == [1, 2]


@pytest.mark.parametrize("drops", [False, True])
async def test_a_value_stays_until_its_hour_is_summarized(dsn, drops):
    await store(dsn, [(20, 20), (21, 21), (22, 22)], partition_tables=True)
    query(dsn, "UPDATE readings_values SET series = -1 WHERE value = 2; TRUNCATE readings_changes")
    query(dsn, "INSERT INTO readings_series VALUES (-1, 'e', 'events', 'd', 't', 'c')")
    for value, due in [(1, "date_trunc('hour', event_time, 'UTC')"), (2, "'-infinity'")]:
        change = f"SELECT {due}, series, now(), now() FROM readings_values WHERE value = {value}"
        query(dsn, f"INSERT INTO readings_changes {change}")
    await expire(dsn, "values", drops=drops, deletes=not drops)
    assert numbers(dsn, "value", "readings_values") == [1, 2]


@pytest.mark.parametrize("is_partitioned", [False, True])
async def test_nothing_goes_while_values_are_missing_a_repair_runs_or_the_table_is_lost(dsn, is_partitioned):
    await store(dsn, [(20, 20), (0, 0)], partition_tables=is_partitioned)
    for hold, release in [
        ("INSERT INTO readings_pending VALUES (now(), 'a')", "TRUNCATE readings_pending"),
        ("UPDATE readings_state SET scan_time = now()", "UPDATE readings_state SET scan_time = NULL"),
        (
            "INSERT INTO readings_repairs VALUES ('remap', 'infinity')",
            "UPDATE readings_repairs SET alive_until = now()",
        ),
        (
            "UPDATE readings_state SET marker_time = now(), marker_id = 'gone', storage = ''",
            "UPDATE readings_state SET marker_id = NULL",
        ),
    ]:
        query(dsn, hold)
        await expire(dsn, "events")
        assert numbers(dsn) == [1, 2], hold
        query(dsn, release)
    await expire(dsn, "events")
    assert numbers(dsn) == [2]


@pytest.mark.parametrize(
    "addition", ["CREATE RULE keep AS ON DELETE TO {} DO INSTEAD NOTHING", POLICY], ids=["rule", "policy"]
)
async def test_a_drop_takes_no_row_that_a_delete_would_leave(dsn, addition):
    await store(owner := owner_login(dsn), [(20, 20), (0, 0)], partition_tables=True)
    query(owner, addition.format("readings"))
    await expire(owner, "events")
    assert numbers(dsn) == [1, 2]


async def test_a_summary_goes_only_when_its_whole_hour_and_its_last_receipt_have_expired(dsn):
    """The times count in hours from the cutoff, which is ten days ago. Each case has a series of its own."""
    cutoff_s = (NOW_MS // 1000 // HOUR_S - 240) * HOUR_S + 1
    hours = {1: (0, -5), 2: (-30, 1), 3: (250, -5), 4: (300, 1), 5: (-1, -1), 6: (300, -5), 7: (-30, -30)}
    spans = {2: -30, 5: -24, 7: -25}

    def at(hour):
        return f"to_timestamp({cutoff_s - 1 + hour * HOUR_S})"

    await store(dsn, [(0, 0)])
    query(dsn, "TRUNCATE readings_series, readings_samples, readings_hours, readings_spans")
    query(dsn, "INSERT INTO readings_series SELECT n, 'e', 'events', n, 't', 'c' FROM generate_series(1, 7) n")
    query(dsn, "INSERT INTO readings_values VALUES (6, now(), 1)")
    for series, (hour, received) in hours.items():
        query(dsn, f"INSERT INTO readings_hours VALUES ({series}, {at(hour)}, 1, 1, 1, {at(-99)}, {at(received)}, 1)")
    for series, hour in spans.items():
        query(dsn, f"INSERT INTO readings_spans VALUES ({series}, {at(hour)}, 1, 0)")
    for gap, end in enumerate(["NULL", at(-49), at(-51)], 1):
        query(dsn, f"INSERT INTO readings_losses VALUES ({gap}, 'e', 's', {at(-99)}, {end}, 1, 'c', 'r')")

    def left():
        tables = [("series", "hours"), ("series", "spans"), ("id", "series"), ("id", "losses")]
        return [numbers(dsn, column, f"readings_{table}") for column, table in tables]

    await run(dsn, lambda *given: rows.delete_summaries(*given, SummaryPlan(cutoff_s, False, None)))
    assert left() == [[1, 2, 3, 4], [2, 5], [1, 2, 3, 4, 5, 6, 7], [1, 2, 3]]
    await run(dsn, lambda *given: rows.delete_summaries(*given, SummaryPlan(cutoff_s, True, cutoff_s - 50 * HOUR_S)))
    assert left() == [[1, 2, 3, 4], [2], [1, 2, 3, 4, 6], [1, 2]]


# --- compaction


async def test_compaction_deletes_no_row_that_refers_to_a_reading(dsn):
    await store(dsn, [(age - n / 1000,) * 2 for age in range(100, 0, -1) for n in range(30)], partition_tables=False)
    query(dsn, NOTES.format("readings"))
    query(dsn, "INSERT INTO notes SELECT event_time, id FROM readings WHERE event_time > now() - interval '5 days'")
    before = row_count(dsn, "notes")
    assert await keep_up(dsn, events_retention_days=10, values_retention_days=10)
    assert row_count(dsn, "notes") == before > 0
    assert row_count(dsn) < 400


async def test_no_row_moves_while_anything_would_see_that_even_if_it_is_added_meanwhile(dsn):
    class Interrupted(Compaction):
        async def _shrink(self, *arguments):
            query(dsn, NOTES.format("readings"))
            await super()._shrink(*arguments)

    async def moves_rows(kind=Compaction):
        places = "SELECT ctid FROM readings ORDER BY sequence"
        before = query(dsn, places)
        compaction = kind("events", has_retention=True)
        await run(owner, compaction.compact)
        return query(dsn, places) != before

    owner = owner_login(dsn)
    await store(owner, [(5, 5)] * 3000, partition_tables=True)
    query(dsn, "DELETE FROM readings WHERE sequence % 10 <> 0")
    ((partition,),) = query(dsn, "SELECT DISTINCT tableoid::regclass::text FROM readings")
    for addition, removal in [
        (NOTES.format(partition), "DROP TABLE notes"),
        ("CREATE PUBLICATION mine FOR TABLE readings", "DROP PUBLICATION mine"),
        (POLICY.format(partition), f"ALTER TABLE {partition} DISABLE ROW LEVEL SECURITY"),
        (f"CREATE RULE keep AS ON UPDATE TO {partition} DO INSTEAD NOTHING", f"DROP RULE keep ON {partition}"),
    ]:
        query(dsn, addition)
        assert not await moves_rows(), addition
        query(dsn, removal)
    query(dsn, f"VACUUM {partition}")  # only then does PostgreSQL note that the rule is gone
    assert not await moves_rows(Interrupted)
    query(dsn, "DROP TABLE notes")
    assert await moves_rows()
    assert numbers(dsn) == list(range(10, 3001, 10))


@pytest.mark.parametrize(
    "held", ["SELECT count(*) FROM readings", "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE; SELECT 1"]
)
async def test_no_row_moves_and_no_index_is_built_while_a_transaction_stays_open(dsn, held):
    def compact(connection):
        return Compaction("events", has_retention=True).compact(connection)

    files = "SELECT relname, relfilenode, pg_relation_size(oid) FROM pg_class WHERE relname ~ '^readings(_pkey.*)?$'"
    await store(dsn, [(5, 5)] * 6000)
    query(dsn, "DELETE FROM readings WHERE sequence % 10 <> 0")
    before = set(query(dsn, files))
    with psycopg.connect(dsn) as notebook:
        notebook.execute(held)
        await run(dsn, compact)
        assert set(query(dsn, files)) == before
    await run(dsn, compact)
    assert not set(query(dsn, files)) & before
