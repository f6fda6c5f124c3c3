"""The upgrade of earlier tables. `tables_of_0_3_0.sql` has what that sink made of `STORED`."""

import asyncio
import subprocess
from pathlib import Path

import psycopg
import pytest

from tests.sinks.postgres_rig import (
    PROBLEMS,
    connected,
    create_earlier_tables,
    keep_up,
    message,
    notices,
    opened,
    replay,
    write_as_released,
    write_each,
)
from tests.sinks.rig import batch_of
from tests.support.commits import V0_3_0, V0_4_0
from tests.support.postgres import PASSWORD, query, row_count
from tidegate_sinks.postgres.database import transaction
from tidegate_sinks.postgres.tables.definitions import VIEWS
from tidegate_sinks.postgres.tables.schema import Schema
from tidegate_sinks.postgres.values.problems import clear_problems

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres")]

STORED = [
    message(0, {"celsius": 71}, topic="boiler"),
    message(1, {"value": 5, "uom": "W"}, topic="power"),
    message(2, {"sensor": "a", "c": 1}, topic="hub"),
    message(3, {"sensor": "b", "c": 30}, topic="hub"),
    message(4, [{"name": "heat", "value": 181.5}, {"name": "speed", "value": 1462}], topic="records"),
    message(5, {"ts": 1_699_999_000, "c": 2}, topic="timed"),
    message(6, [{"n": "x", "v": 1, "u": "lon"}, {"n": "x", "v": 2, "u": "lat"}], topic="units"),
    message(7, [{"n": "x", "v": 3, "t": 1_700_900_000}], topic="ahead"),
    message(8, [{"n": "x", "v": 4, "t": 900_000_000_000}], topic="far"),
    message(9, {"c": 1.7e308, "d": 1.7e308}, topic="huge"),
    message(10, {"c": 5}, topic="clock", time_ms=2**62),
]


@pytest.fixture
def released(dsn):
    query(dsn, Path(__file__).with_name("tables_of_0_3_0.sql").read_text())
    return dsn


def values(dsn, topic):
    rows = "SELECT field, unit, value FROM readings_fields WHERE topic = %s ORDER BY receive_time, field"
    return query(dsn, rows, topic)


def as_role(dsn, role, grants):
    query(dsn, f"CREATE ROLE {role} LOGIN PASSWORD '{PASSWORD}'; GRANT {grants} TO {role}")
    return dsn.replace("tidegate:", f"{role}:")


def readable(dsn, role):
    names = "SELECT relname FROM pg_class WHERE relname ~ '^readings' AND relkind IN ('r', 'v') AND "
    rows = query(dsn, names + "has_table_privilege(%s, oid, 'SELECT')", role)
    return {row[0].removeprefix("readings_") for row in rows}


async def test_released_series_continue_and_mixed_history_is_given_to_no_source(released):
    query(released, "CREATE VIEW mine AS SELECT f.*, mean FROM readings_fields f JOIN readings_hourly USING (topic)")
    before = query(released, "SELECT id, field FROM readings_series")
    later = [
        message(20, {"celsius": 72}, topic="boiler"),
        message(21, {"celsius": {"value": 1, "unit": "F"}}, topic="other"),
        message(22, {"value": 6, "uom": "W"}, topic="power"),
        message(23, {"value": 7, "uom": "kW"}, topic="power"),
        *(message(24 + n, {"sensor_id": name, "c": 100 + n}, topic="hub") for n, name in enumerate("aba")),
    ]
    async with opened(released) as target:
        await write_each(target, later)
    await keep_up(released)
    assert set(before) < set(query(released, "SELECT id, field FROM readings_series"))
    assert query(released, "SELECT value, mean FROM mine WHERE topic = 'boiler' ORDER BY 1") == [(71, 71.5), (72, 71.5)]
    assert values(released, "power") == [("value", "W", 5), ("value", "W", 6), ("value", "kW", 7)]
    assert [row[::2] for row in values(released, "hub")] == [
        ("c", 1),
        ("c", 30),
        ("c", 100),
        ("b/c", 101),
        ("a/c", 102),
    ]
    query(released, "UPDATE readings_findings SET noticed_time = now() - interval '1 year'")
    assert query(released, PROBLEMS) == [("hub", "mixed", 1, True), ("hub", "shared", 1, False)]
    async with connected(released) as connection, transaction(connection):
        await clear_problems(connection, [("plant-7", "hub")], of_history=True)
    assert await notices(released) == []


async def test_neither_a_scan_nor_a_replay_adds_a_second_copy_under_the_new_rules(released):
    tables = ["SELECT series, id, value FROM readings_values", "SELECT id FROM readings_series"]
    before = [set(query(released, rows)) for rows in tables]
    query(released, "DELETE FROM readings_values WHERE value = 71")
    async with opened(released) as target:
        await replay(target, STORED)
    await keep_up(released)
    assert query(released, "SELECT scan_time FROM readings_state") == [(None,)]
    assert [set(query(released, rows)) for rows in tables] == before


async def test_implausible_times_and_numbers_of_the_released_sink_break_no_query(released):
    statements = ["SELECT avg(value), stddev(value), max(event_time) FROM readings_fields", "TABLE readings_fields"]
    for statement in statements:
        with pytest.raises(psycopg.DataError):
            query(released, statement)
    async with opened(released) as target:
        await target.write(
            batch_of([message(20, {"c": 1e300}, time_ms=2**62), message(21, {"c": 1}, time_ms=-(2**62))])
        )
    for statement in statements:
        assert query(released, statement)
    assert query(released, "SELECT value, quality FROM readings_fields WHERE topic = 'huge'") == [(None, "bad")] * 2


@pytest.mark.parametrize("by_script", [False, True])
async def test_readers_keep_their_grants_and_get_no_more_data(released, by_script):
    grants = {"all": "readings, readings_fields", "fields": "readings_fields", "hourly": "readings_hourly"}
    for name, relations in grants.items():
        as_role(released, f"{name}_{by_script:d}", f"SELECT ON {relations}")
    query(released, "ALTER VIEW readings_fields SET (security_barrier)")
    if by_script:
        for _ in range(2):
            query(released, Schema("readings").script(writer=None, readers=(), deletes_events=False))
    async with opened(released):
        pass
    of_values = set(VIEWS) - {"all_values", "metrics", "gaps", "hourly", "problems"}
    assert [readable(released, f"{name}_{by_script:d}") for name in grants] == [
        {"readings", "problems", *of_values},
        of_values,
        {"hourly"},
    ]
    options = "SELECT reloptions FROM pg_class WHERE relname = 'readings_fields'"
    assert query(released, options) == [(["security_barrier=true"],)]


@pytest.mark.parametrize("by_script", [False, True])
@pytest.mark.parametrize("release", [V0_3_0, V0_4_0], ids=lambda one: one.name)
async def test_a_role_that_could_dump_the_database_still_can(postgres, dsn, release, by_script):
    write_as_released(release.python_path(), dsn, STORED[:2])
    dumper, other = (f"{name}_{release.commit}_{by_script:d}" for name in ("dumper", "other"))
    dumping = as_role(dsn, dumper, "SELECT ON ALL TABLES IN SCHEMA public")
    as_role(dsn, other, "SELECT ON ALL TABLES IN SCHEMA public")
    query(dsn, f"REVOKE SELECT ON readings_offsets FROM {other}")
    if by_script:
        query(dsn, Schema("readings").script(writer=None, readers=(), deletes_events=False))
    async with opened(dsn):
        pass
    dump = await asyncio.to_thread(subprocess.check_output, [postgres.programs / "pg_dump", dumping])
    assert b"COPY public.readings_histories" in dump
    assert "histories" not in readable(dsn, other)


async def test_a_role_that_saw_only_some_rows_of_a_table_gets_no_new_table(released):
    as_role(released, "customer", "SELECT ON ALL TABLES IN SCHEMA public")
    query(released, "ALTER TABLE readings ENABLE ROW LEVEL SECURITY")
    async with opened(released):
        assert readable(released, "tidegate") - readable(released, "customer") >= {"histories", "mappings"}


async def test_a_reader_of_tables_1_can_use_the_dashboard_unless_it_saw_only_some_rows(postgres):
    for role, has_policy in (("everything", False), ("tenant", True)):
        create_earlier_tables(dsn := postgres.new_database())
        as_role(dsn, role, "SELECT ON readings")
        if has_policy:
            query(dsn, "ALTER TABLE readings ENABLE ROW LEVEL SECURITY")
        async with opened(dsn):
            found = readable(dsn, role)
        assert found == {"readings"} if has_policy else found > {"series", "hourly", "gaps", "problems"}


async def test_a_site_that_one_topic_has_filled_before_the_upgrade_admits_a_new_sensor(released):
    greedy = "SELECT n, 'plant-7', 'events', n, 'greedy', 'c' FROM generate_series(1, %s) AS n"
    query(released, f"INSERT INTO readings_series {greedy}", 99 - row_count(released, "readings_series"))
    events = [
        message(20 + n, {"c": 1}, {"per_client": True}, topic=topic, device=f"new{n}")
        for n, topic in enumerate(["greedy"] * 2 + ["t"])
    ]
    async with opened(released, edge_series_max=100) as target:
        await write_each(target, events)
    assert query(released, "SELECT device FROM readings_fields WHERE device ~ 'new' ORDER BY 1") == [
        ("new0",),
        ("new2",),
    ]
