"""Tells an operator's command what a shorter retention deletes, and passes the operator's answer on to the sinks."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager

from tidegate.errors import RefusedError
from tidegate_sinks.postgres.database import Connection, Database, fetch, transaction
from tidegate_sinks.postgres.retention import guard
from tidegate_sinks.postgres.retention.expired import count_expired, read_clock
from tidegate_sinks.postgres.retention.records import read_records, store_answer
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.tables.schema import Schema


async def shorter_retentions(settings: PostgresSettings, earlier_days: Mapping[str, float | None]) -> dict[str, str]:
    """Return how many rows each retention deletes that is shorter than the one in force, by the kind of rows.

    `earlier_days` stands in for the retentions in force, if no sink has recorded them.

    Raises:
        TidegateError: the database does not answer, or refuses the login.
    """
    counts: dict[str, str] = {}
    async with _transaction(settings) as (connection, schema):
        if not await schema.is_current(connection):
            if schema.missing_right:
                raise RefusedError(f"the sink's role lacks {schema.missing_right}", hint=schema.upgrade_advice)
            return counts
        records, clock = await read_records(connection, schema), await read_clock(connection, schema)
        for kind, days in guard.wanted_days(settings).items():
            standings = [standing for (of_kind, _), standing in records.standings.items() if of_kind == kind]
            if days and guard.needs_answer(days, standings, earlier_days, kind):
                counts[kind] = await count_expired(connection, schema, kind, guard.expired_cutoff_s(days, clock))
    return counts


async def store_answers(settings: PostgresSettings, kinds: list[str], *, is_confirmed: bool) -> None:
    """Tell the sinks whether the operator has confirmed these retentions.

    Raises:
        TidegateError: the database fails, or the tables have no place for a confirmation.
    """
    async with _transaction(settings) as (connection, schema):
        await schema.is_current(connection)
        if not schema.has.repairs and is_confirmed:
            raise RefusedError("the tables are too old to take a confirmation", hint=schema.upgrade_advice)
        ((now_s,),) = await fetch(connection, schema.statement("SELECT date_part('epoch', now())"))
        for kind, days in guard.wanted_days(settings).items():
            if days and kind in kinds:
                await store_answer(connection, schema, kind, guard.Answer(days, is_confirmed, now_s))


@asynccontextmanager
async def _transaction(settings: PostgresSettings) -> AsyncIterator[tuple[Connection, Schema]]:
    database = Database(settings)
    try:
        async with database.connection() as connection, transaction(connection):
            yield connection, Schema(settings.table)
    finally:
        await database.close()
