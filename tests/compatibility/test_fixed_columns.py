"""A view or a table in the manual has exactly the latest release's columns, however it was created."""

import asyncio
from functools import cache

import pytest

from tests.compatibility import interface
from tests.compatibility.fixed_columns import ADVICE, check, columns_in, create_tables_of, fixed_relations
from tests.sinks.postgres_rig import keep_up, opened
from tests.support.commits import RELEASES, V0_2_0
from tests.support.postgres import Postgres, query

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres")]

STARTS = [
    pytest.param(None, id="new"),
    *(pytest.param(one, id=one.name) for one in RELEASES if one >= V0_2_0),
]
KINDS = "SELECT DISTINCT relkind::text FROM pg_class WHERE relname IN ('readings', 'readings_samples')"


@pytest.fixture(scope="module")
def database_of():
    """Return a function that makes a database with a release's tables, or an empty one."""

    @cache
    def template_of(release):
        create_tables_of(release, dsn := server.new_database())
        return dsn.rpartition("/")[2]

    def database_of(release):
        if release is None:
            return server.new_database()
        query(server.dsn(), f"CREATE DATABASE {(name := next(names))} TEMPLATE {template_of(release)}")
        return server.dsn(name)

    names = (f"copy_{number}" for number in range(1000))
    with Postgres("-c", "fsync=off") as server:
        yield database_of


@pytest.fixture(scope="module")
def fixed(database_of):
    columns = columns_in(database_of(RELEASES[-1]))
    return {name: columns[name] for name in fixed_relations()}


async def run_sink(dsn, **settings):
    async with opened(dsn, **settings):
        assert await keep_up(dsn, **settings)


@pytest.mark.parametrize("release", STARTS)
@pytest.mark.parametrize("layout", ["plain", "partitioned"])
def test_the_sink_keeps_the_columns(release, layout, database_of, fixed):
    asyncio.run(run_sink(dsn := database_of(release), partition_tables=layout == "partitioned"))
    assert query(dsn, KINDS) == [("p" if layout == "partitioned" else "r",)]
    check(fixed, dsn)


def test_the_sink_keeps_the_columns_of_tables_that_the_release_has_partitioned(database_of, fixed):
    query(dsn := database_of(RELEASES[-1]), "SELECT readings_convert('readings'), readings_convert('readings_values')")
    assert query(dsn, KINDS) == [("p",)]
    asyncio.run(run_sink(dsn))
    check(fixed, dsn)


@pytest.mark.parametrize("release", STARTS)
def test_the_owners_script_keeps_the_columns(release, database_of, fixed):
    interface.create_tables(dsn := database_of(release))
    check(fixed, dsn)


def test_a_planted_column_is_noticed_but_new_relations_and_internal_tables_are_free(database_of, fixed):
    dsn = database_of(RELEASES[-1])
    ((gaps,),) = query(dsn, "SELECT rtrim(pg_get_viewdef('readings_gaps'), ';')")
    for statement in (
        "CREATE VIEW readings_new AS SELECT 1 AS planted",
        "ALTER TABLE readings_state ADD planted int",
        "ALTER TABLE readings_series ADD planted int",
        f"CREATE OR REPLACE VIEW readings_gaps AS SELECT *, 1 AS planted FROM ({gaps}) AS released",
        "ALTER TABLE readings_rejected DROP json, ADD json jsonb",
        "ALTER TABLE readings_last DROP payload",
    ):
        query(dsn, statement)
    with pytest.raises(AssertionError) as caught:
        check(fixed, dsn)
    assert [line.partition(":")[0] for line in str(caught.value).splitlines()[1:]] == [
        "readings_gaps has the further column planted integer",
        "readings_last has lost the column payload bytea",
        "readings_rejected has its columns in another order",
        "readings_series has the further column planted integer",
        ADVICE,
    ]
