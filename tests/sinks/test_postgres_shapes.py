"""One row for each message, and the conversion of earlier rows. The oracle is what the events themselves say."""

import asyncio
import random
from collections import Counter
from pathlib import Path

import psycopg
import pytest

from tests.sinks.postgres_rig import connected, expire, insert_raw, keep_up, message, opened, replay
from tests.sinks.rig import batch_of
from tests.support.postgres import PASSWORD, query, row_count
from tidegate_sinks.postgres.tables.schema import Schema
from tidegate_sinks.postgres.tables.shapes import SHAPES_MAX
from tidegate_sinks.postgres.values import merging
from tidegate_sinks.postgres.values.series import SeriesCatalog
from tidegate_sinks.target import TargetUnavailableError

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres")]

START_MS = 1_700_000_000_000
VALUES = """
    SELECT topic, field, (extract(epoch FROM event_time) * 1000)::bigint, value, bad_quality, text
    FROM readings_values JOIN readings_series AS s ON s.id = series
"""
ALL_VALUES = "SELECT v::text FROM readings_values AS v ORDER BY 1"
STATE = {"fields": [{"name": "door", "kind": "state"}]}


def sent(offset, document, mapping=None, **fields):
    return message(offset, document, mapping, time_ms=START_MS + 60_000 * offset, **fields)


def random_events(chance, count):
    """Sensors of each width, whose probes fail or are absent. Return the events, and the values that they have."""
    events, expected = [], Counter()
    for offset in range(count):
        width = (1, 2, 4, 5, 9, 250)[offset % 6]
        document = {f"f{n}": float(chance.randrange(100)) for n in range(width)}
        if offset >= 6:
            document |= {name: None for name in document if chance.random() < 0.1}
            document = {name: one for name, one in document.items() if width == 1 or chance.random() < 0.9}
        time_ms, topic = START_MS + 60_000 * offset, f"width/{width}"
        expected.update(
            (topic, name, time_ms, one, "uncertain" if one is None else None, None) for name, one in document.items()
        )
        if width == 5:
            document["door"] = chance.choice(('a "word", {}', "NULL", "ajar"))
            expected[topic, "door", time_ms, None, None, document["door"]] += 1
        events.append(sent(offset, document, STATE if width == 5 else None, topic=topic))
    return events, expected


@pytest.mark.parametrize("way", ["copied", "derived"])
async def test_each_value_comes_back_whatever_its_message_has_and_a_replay_adds_none(dsn, way):
    events, expected = random_events(random.Random(1), 240)
    async with opened(dsn) as target:
        for first in range(0, len(events), 60):
            if way == "copied":
                await target.write(batch_of(events[first : first + 60]))
            else:
                insert_raw(dsn, [one for one in events[first : first + 60] if not one.mapping])
        if way == "derived":
            await keep_up(dsn)
            expected = Counter({key: count for key, count in expected.items() if key[0] != "width/5"})
            events = [one for one in events if not one.mapping]
        assert Counter(query(dsn, VALUES)) == expected
        await replay(target, events)
    assert Counter(query(dsn, VALUES)) == expected
    shapes = "SELECT max(n) FROM (SELECT count(*) FROM readings_places WHERE shape <> series GROUP BY series) AS s (n)"
    assert 2 < query(dsn, shapes)[0][0] <= SHAPES_MAX


async def test_a_message_takes_one_row_with_states_switches_and_failed_probes_also_after_a_restart(dsn):
    documents = [{"c": None if n % 3 == 2 else n, "on": n % 2 == 0, "door": "shut", "h": 1, "v": 2} for n in range(9)]
    for first in (0, 3, 6):
        async with opened(dsn) as target:
            for n in range(first, first + 3):
                await target.write(batch_of([sent(n, documents[n], STATE)]))
    assert (row_count(dsn, "readings_samples"), row_count(dsn, "readings_values")) == (9, 45)


async def test_a_writer_checks_its_series_again_only_after_they_have_changed(dsn, monkeypatch):
    async def counting(catalog, connection, all_series, findings):
        checked.append(len(all_series))
        await admit(catalog, connection, all_series, findings)

    async def write():
        await target.write(batch_of([sent(next(offsets), {"c": 1, "h": 2})]))
        return checked[-1]

    checked, admit, offsets = [], SeriesCatalog.admit, iter(range(99))
    monkeypatch.setattr(SeriesCatalog, "admit", counting)
    async with opened(dsn) as target:
        assert [await write() for _ in range(8)][::7] == [2, 0]
        await keep_up(dsn)  # it closes the hour, which the next value has to list again
        assert await write() == 0
        assert query(dsn, "SELECT count FROM readings_hourly") == [(9,), (9,)]
        query(dsn, "DELETE FROM readings_series WHERE field = 'c'")
        assert await write() == 2
    assert row_count(dsn, "readings_fields") == 20


async def test_what_a_failed_transaction_has_added_is_added_again(dsn):
    async with opened(dsn) as target:
        await target.write(batch_of([sent(0, {"c": 1})]))
        query(dsn, "ALTER TABLE readings_offsets ADD CONSTRAINT mine CHECK (next_offset < 2)")
        with pytest.raises(Exception, match="mine"):
            await target.write(batch_of([sent(1, {"c": 1, "h": 2}, topic="new")]))
        query(dsn, "ALTER TABLE readings_offsets DROP CONSTRAINT mine")
        await target.write(batch_of([sent(1, {"c": 1, "h": 2}, topic="new")]))
    assert query(dsn, "SELECT sum(count) FROM readings_hourly") == [(3,)]


async def test_a_user_changes_one_value_of_a_row_and_retention_deletes_the_rest(dsn):
    async with opened(dsn) as target:
        await target.write(batch_of([sent(n, {"a": n, "b": 10 + n, "c": 20 + n}) for n in range(3)]))
    query(dsn, "DELETE FROM readings_values WHERE value IN (0, 10, 11)")
    query(dsn, "UPDATE readings_values SET value = 99, receive_time = NULL WHERE value = 22")
    with pytest.raises(psycopg.errors.UniqueViolation):
        query(dsn, "INSERT INTO readings_values SELECT * FROM readings_values WHERE value = 2")
    assert [row[0] for row in query(dsn, "SELECT value FROM readings_fields ORDER BY 1")] == [1, 2, 12, 20, 21, 99]
    await expire(dsn, values_retention_days=1)
    assert row_count(dsn, "readings_samples") == 0


async def test_the_newest_value_of_a_rare_field_is_found_without_reading_the_other_messages(dsn):
    async with opened(dsn) as target:
        documents = [{"c": 1, "h": 2} | ({"firmware": 7} if n == 0 else {}) for n in range(20_000)]
        events = [sent(n, one, topic=f"t/{n % 40}") for n, one in enumerate(documents)]
        await target.write(batch_of(events))
    query(dsn, "ANALYZE")
    for view in ("current", "fields"):
        explained = f"EXPLAIN (ANALYZE, FORMAT JSON) SELECT value FROM readings_{view} WHERE field = 'firmware'"
        assert rows_read(query(dsn, explained)[0][0][0]["Plan"]) <= 2
    hour = f"event_time BETWEEN to_timestamp({START_MS // 1000}) AND to_timestamp({START_MS // 1000 + 3599})"
    for view in ("fields", "values"):
        explained = f"EXPLAIN (ANALYZE, FORMAT JSON) SELECT value FROM readings_{view} WHERE {hour}"
        assert rows_read(query(dsn, explained)[0][0][0]["Plan"]) < 200


def rows_read(plan):
    rows = (plan["Actual Rows"] + plan.get("Rows Removed by Filter", 0)) * plan["Actual Loops"]
    return (plan.get("Relation Name") == "readings_samples") * rows + sum(map(rows_read, plan.get("Plans", ())))


# --- the conversion


def create_earlier_values(dsn, minutes=0):
    """Tables 2 with their odd values, and ten sensors with three values each minute. One has a stuck clock."""
    query(dsn, Path(__file__).with_name("tables_of_0_3_0.sql").read_text())
    query(
        dsn,
        f"""INSERT INTO readings_series SELECT n, 'e', 'events', n / 3, 't', n % 3 FROM generate_series(0, 29) AS n;
        INSERT INTO readings_values
        SELECT series, to_timestamp({START_MS // 1000} + 60 * minute * (series > 2)::int), minute, 'epoch', random()
        FROM generate_series(1, {minutes}) AS minute, generate_series(0, 29) AS series ORDER BY minute;
        INSERT INTO readings_values VALUES (-5, now(), 1, NULL, 'NaN');
        UPDATE readings_values SET receive_time = NULL WHERE (series, id) = (4, 2)""",
    )
    query(dsn, "ALTER TABLE readings_values ADD sent_by text, ADD sent_as text")


async def test_earlier_rows_are_merged_in_short_steps_without_a_second_copy_and_give_their_space_back(dsn, monkeypatch):
    def size_bytes(table="readings_samples"):
        return query(dsn, "SELECT pg_total_relation_size(%s)", table)[0][0]

    monkeypatch.setattr(merging, "PAGE_VALUES", 5000)
    create_earlier_values(dsn, 2000)
    expected, earlier_bytes = query(dsn, ALL_VALUES), size_bytes("readings_values")
    async with opened(dsn), connected(dsn) as connection:
        counts = [row_count(dsn, "readings_samples")]
        while await merging.merge_values(connection, 0.001):
            counts.append(row_count(dsn, "readings_samples"))
            query(dsn, "VACUUM (INDEX_CLEANUP true) readings_samples")  # as autovacuum does
            assert size_bytes() < 1.25 * earlier_bytes
            assert len(counts) > 2 or query(dsn, ALL_VALUES) == expected
    assert len(counts) > 10
    assert 20_000 < counts[-1] < 20_020
    query(dsn, "UPDATE readings_state SET scan_time = NULL; TRUNCATE readings_changes")
    await keep_up(dsn)
    assert (set(expected) <= set(query(dsn, ALL_VALUES)), size_bytes() < 0.45 * earlier_bytes) == (True, True)


async def test_deletes_beside_the_conversion_lose_no_other_value_and_miss_none(dsn, monkeypatch):
    monkeypatch.setattr(merging, "PAGE_VALUES", 60)
    create_earlier_values(dsn, 60)
    async with opened(dsn), connected(dsn) as connection:
        expected = query(dsn, "SELECT v::text FROM readings_values AS v WHERE series <> 7 ORDER BY 1")
        deleting = asyncio.create_task(asyncio.to_thread(delete_each_minute, dsn))
        while await merging.merge_values(connection, 0.001):
            pass
        await deleting
    assert query(dsn, ALL_VALUES) == expected


def delete_each_minute(dsn):
    for minute in range(1, 61):
        assert query(dsn, "DELETE FROM readings_values WHERE (series, id) = (7, %s) RETURNING 1", minute) == [(1,)]


async def test_the_views_and_grants_of_users_follow_the_released_name(dsn):
    create_earlier_values(dsn, 3)
    query(dsn, f"CREATE USER analyst PASSWORD '{PASSWORD}'; GRANT SELECT (value) ON readings_values TO analyst")
    query(dsn, "CREATE VIEW mine WITH (security_barrier) AS SELECT count(value) FROM readings_values WHERE series < 30")
    async with opened(dsn), connected(dsn) as connection:
        await merging.merge_values(connection, 60)
    analyst = dsn.replace("tidegate:", "analyst:")
    assert query(dsn, "TABLE mine") == [(91,)]
    assert query(analyst, "SELECT count(value) FROM readings_values")[0][0] > 91
    assert query(dsn, "SELECT reloptions FROM pg_class WHERE relname = 'mine'") == [(["security_barrier=true"],)]
    for refused in ("SELECT id FROM readings_values", "DELETE FROM readings_values", "TABLE readings_timeline"):
        with pytest.raises(psycopg.errors.InsufficientPrivilege):
            query(analyst, refused)


@pytest.mark.parametrize(
    ("addition", "reason"),
    [
        ("CREATE MATERIALIZED VIEW mine AS TABLE readings_values", "materialized view mine depends on it"),
        ("CREATE FUNCTION mine() RETURNS int RETURN (SELECT count(*) FROM readings_values)", "function mine"),
        ("CREATE VIEW mine AS SELECT ctid AS place FROM readings_values", "your view mine needs a table"),
        ("ALTER TABLE readings_values ADD CONSTRAINT mine CHECK (id > 0)", "your constraint mine"),
        ("ALTER TABLE readings_values ADD note text", "your column note"),
        ("ALTER TABLE readings_values ENABLE ROW LEVEL SECURITY", "row-level security"),
        ("CREATE PUBLICATION mine FOR TABLE readings_values", "logical replication"),
        ("CREATE TABLE readings_samples (mine int)", "readings_samples"),
        ("CREATE TABLE readings_packed (mine int)", "readings_packed"),
    ],
)
async def test_whatever_would_miss_values_prevents_the_conversion_and_is_named(dsn, addition, reason):
    create_earlier_values(dsn)
    query(dsn, addition)
    with pytest.raises(TargetUnavailableError, match=reason):
        async with opened(dsn):
            pass
    assert query(dsn, "SELECT relkind FROM pg_class WHERE relname = 'readings_values'") == [("r",)]


async def test_a_view_of_another_role_is_named_and_a_superusers_script_leaves_all_tables_to_their_owner(dsn):
    query(dsn, f"CREATE USER keeper PASSWORD '{PASSWORD}'; GRANT CREATE ON SCHEMA public TO keeper")
    create_earlier_values(keeper := dsn.replace("tidegate:", "keeper:"), 3)
    query(dsn, "CREATE VIEW mine AS SELECT count(value) FROM readings_values WHERE series < 30")
    with pytest.raises(TargetUnavailableError, match=r"your view mine .* belongs to tidegate"):
        async with opened(keeper):
            pass
    query(dsn, Schema("readings").script(writer="keeper", readers=(), deletes_events=False))
    await keep_up(keeper)
    owners = "SELECT DISTINCT relowner::regrole::text FROM pg_class WHERE relname ~ '^readings'"
    assert (query(dsn, owners), query(dsn, "TABLE mine")) == ([("keeper",)], [(91,)])
    assert row_count(dsn, "readings_unmerged") == 0
