"""Tells an operator's command what a shorter retention deletes, and passes the operator's answer on to the sinks."""

from collections.abc import Mapping
from typing import NamedTuple

from tidegate_sinks.postgres.database import connected, transaction
from tidegate_sinks.postgres.retention import guard
from tidegate_sinks.postgres.retention.expired import count_expired, read_clock
from tidegate_sinks.postgres.retention.records import read_records, store_answer
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.tables.creation import tables_state
from tidegate_sinks.postgres.tables.upgrade import refusal, require_current


class Shorter(NamedTuple):
    """A retention that needs a confirmation."""

    days: float
    expired_rows: str
    is_harmless: bool
    """Whether it is the first one for its kind of rows, and deletes none of them yet."""
    other_days: list[float]
    """The other numbers with which sinks wait."""


async def shorter_retentions(
    settings: PostgresSettings, earlier_days: Mapping[str, float | None]
) -> dict[str, Shorter]:
    """Return the retentions that need a confirmation, by the kind of rows. A sink's may differ from `settings`.

    `earlier_days` stands in for the retentions in force, if no sink has recorded them.

    Raises:
        TidegateError: the database does not answer or refuses the login, or the tables need an upgrade.
    """
    found: dict[str, Shorter] = {}
    async with connected(settings) as connection, transaction(connection):
        if not (state := await tables_state(connection)).has_events:
            return found
        if not state.is_current:
            raise refusal(connection.schema, state)
        records, clock = await read_records(connection), await read_clock(connection)
        for kind, wanted in guard.wanted_days(settings).items():
            standings = records.of_kind(kind)
            own = guard.starting_point(guard.sink_key(settings), standings)
            in_force_days = own.days if own else earlier_days.get(kind)
            if days := guard.unconfirmed(wanted, in_force_days, standings.values()):
                rows = await count_expired(connection, kind, guard.expired_cutoff_s(days, clock))
                others = {one.waiting_days for one in standings.values() if one.waiting_days} - {days}
                found[kind] = Shorter(days, rows, (days, in_force_days, rows) == (wanted, None, "0"), sorted(others))
    return found


async def store_answers(settings: PostgresSettings, retentions: Mapping[str, float], *, is_confirmed: bool) -> None:
    """Tell the sinks whether the operator has confirmed these retentions.

    Raises:
        TidegateError: the database fails, or the tables are not those of this version.
    """
    async with connected(settings) as connection, transaction(connection):
        await require_current(connection)
        ((now_s,),) = await connection.fetch("SELECT date_part('epoch', now())")
        for kind, days in retentions.items():
            await store_answer(connection, kind, guard.Answer(days, is_confirmed, now_s))
