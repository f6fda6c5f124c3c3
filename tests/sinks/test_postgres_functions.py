"""Only a sink may call the functions that run with the rights of the tables' owner."""

from uuid import uuid4

import psycopg
import pytest

from tests.sinks.postgres_rig import keep_up, message, opened, write_as_released
from tests.sinks.rig import batch_of
from tests.support.commits import V0_6_0
from tests.support.postgres import PASSWORD, query, row_count
from tidegate_sinks.postgres.tables.schema import Schema

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres")]

CALLED = ["readings_analyze", "readings_convert", "readings_copying", "readings_rebuild", "readings_share"]


def executable(dsn, role):
    names = "SELECT proname FROM pg_proc WHERE prosecdef AND has_function_privilege(%s, oid, 'EXECUTE') ORDER BY 1"
    return [row[0] for row in query(dsn, names, role)]


def new_role(dsn):
    query(dsn, f"CREATE USER {(role := f'r{uuid4().hex}')} PASSWORD '{PASSWORD}'")
    return role, dsn.replace("tidegate:", f"{role}:")


@pytest.mark.parametrize("is_packed", [False, True])
async def test_the_script_grants_them_to_the_writer_alone(dsn, is_packed):
    (writer, writing), (reader, reading) = new_role(dsn), new_role(dsn)
    query(dsn, Schema("readings", is_packed=is_packed).script(writer=writer, readers=[reader], deletes_events=False))
    assert [executable(dsn, role) for role in ("public", reader, writer)] == [[], [], CALLED]
    async with opened(writing) as target:
        await target.write(batch_of([message(0, {"a": 1})]))
    assert row_count(reading, "readings_hourly") == 1
    with pytest.raises(psycopg.errors.InsufficientPrivilege, match="for function readings_share"):
        query(reading, "SELECT readings_share('readings')")


async def test_a_sink_creates_them_closed_also_for_compact_history(dsn):
    async with opened(dsn):
        assert executable(dsn, "public") == []
    await keep_up(dsn, compact_history=True)
    assert (len(executable(dsn, "tidegate")), executable(dsn, "public")) == (11, [])


async def test_a_sink_closes_those_of_0_6_0_and_the_roles_keep_what_they_could_do(dsn):
    write_as_released(V0_6_0.python_path(), dsn, [message(0, {"a": 1})])
    (writer, writing), (user, inserting) = new_role(dsn), new_role(dsn)
    query(dsn, f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {writer}; GRANT INSERT ON readings TO {user}")
    assert len(executable(dsn, "public")) == 8
    async with opened(dsn):
        assert executable(dsn, "public") == []
    query(dsn, "GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA public TO PUBLIC")  # as a dump without grants leaves them
    await keep_up(writing)
    assert len(executable(dsn, "public")) == 11, "only their owner can close them"
    await keep_up(dsn)
    assert [executable(dsn, role) for role in ("public", user, writer)] == [[], [], CALLED]
    query(inserting, "INSERT INTO readings VALUES ('e', 's', 1, 'd', 't', now(), now(), '2', '2', 'i')")
    await keep_up(writing, partition_tables=True)
    async with opened(writing) as target:
        await target.write(batch_of([message(1, {"a": 3})]))
    assert query(dsn, "SELECT relkind FROM pg_class WHERE relname = 'readings_samples'") == [("p",)]
    assert query(dsn, "SELECT sum(value) FROM readings_fields") == [(6,)]
