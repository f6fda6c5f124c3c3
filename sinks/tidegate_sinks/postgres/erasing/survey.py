"""Counts what an erase would delete, and finds what would make it fail. It changes nothing."""

from dataclasses import dataclass
from typing import Final

from tidegate.errors import RefusedError
from tidegate_sinks.postgres.database import Connection, transaction
from tidegate_sinks.postgres.erasing.erasure import digest_of
from tidegate_sinks.postgres.erasing.ledger import read_erasures
from tidegate_sinks.postgres.erasing.scope import (
    END,
    HAS_NAME,
    IN_PERIOD,
    IN_SERIES,
    IS_EVENT,
    IS_PROBLEM,
    PARTIAL_HOURS,
    START,
    Scope,
    in_whole_hour,
)
from tidegate_sinks.postgres.retention.rows import referring_keys
from tidegate_sinks.postgres.senders import GOLDEN_RATIO, REPEATS_END
from tidegate_sinks.postgres.tables.creation import tables_state
from tidegate_sinks.postgres.tables.marker import TableLostError, is_table_lost
from tidegate_sinks.postgres.tables.packs import values_in_hour, values_of
from tidegate_sinks.postgres.tables.upgrade import refusal

_IN_HOURS: Final = f"{IN_SERIES} AND hour > {START} - interval '1 hour' AND hour < {END}"
_CHANGED_ROWS: Final = {
    **dict.fromkeys(("events", "last", "rejected"), IS_EVENT),
    "marks": f"{IN_SERIES} AND {IN_PERIOD}",
    **dict.fromkeys(("hours", "spans", "increases"), _IN_HOURS),
    "findings": IS_PROBLEM,
}
_READ_MISSING_RIGHTS: Final = """
    SELECT name, quote_ident(current_user) FROM unnest($1::text[]) AS name WHERE NOT has_table_privilege(name, 'DELETE')
"""
_READ_REPAIRS: Final = "SELECT split_part(command, ' ', 1) FROM {repairs} WHERE alive_until > now()"
_READ_CASCADES: Final = """
    SELECT DISTINCT conrelid::regclass::text FROM pg_constraint
    WHERE confrelid = ANY($1::text[]::regclass[]) AND conparentid = 0 AND confdeltype IN ('c', 'n', 'd') ORDER BY 1
"""
_IS_KNOWN: Final = " UNION ALL ".join(
    f"(SELECT FROM {{{table}}} WHERE {HAS_NAME} LIMIT 1)" for table in ("last", "series", "rejected")
)
_HAS_SITE_NAME: Final = " UNION ALL ".join(
    f"(SELECT FROM {{{table}}} WHERE edge = $1::text LIMIT 1)" for table in ("seen", "complete", "progress", "losses")
)
_READ_SERIES: Final = f"SELECT array_agg(id) FROM {{series}} WHERE {HAS_NAME} GROUP BY device, field ORDER BY device"

# The key is that of `event_key`. An event without a sequence number is known only by its topic and its receive time.
_KEY: Final = f"mod((extract(epoch FROM receive_time) * 1000 * {GOLDEN_RATIO} + sequence) * {GOLDEN_RATIO}, {2**63})"
_VALUE: Final = "stream, topic, coalesce(receive_time, event_time) AS received, v.id"
# The summaries tell which hours have values that were received with the selected events.
# A sort puts each value after its event. A join could take quadratic time, because the planner can't estimate its rows.
# For that reason the one join is FULL, which is never a nested loop.
_COUNT: Final = f"""
    WITH chosen_events AS MATERIALIZED (
        SELECT stream, topic, coalesce(receive_time, event_time) AS received, {_KEY}::bigint AS id
        FROM {{events}} WHERE {IS_EVENT}
    ), chosen_values AS (
        SELECT {_VALUE} FROM {{series}} AS s, LATERAL (
            SELECT * FROM {values_of("s.id", START, END)} AS v WHERE series = s.id AND {IN_PERIOD} OFFSET 0
        ) AS v WHERE {HAS_NAME}
    ), other_values AS (
        SELECT {_VALUE}, device FROM (
            SELECT * FROM (SELECT * FROM {{series}} WHERE edge = $1) AS s FULL JOIN (
                SELECT stream, topic, min(received) AS first, max(received) AS last FROM chosen_events GROUP BY 1, 2
            ) AS topics USING (stream, topic) OFFSET 0
        ) AS s, LATERAL (
            SELECT hour FROM {{hours}} WHERE series = s.id AND first_received <= last AND last_received >= first
            UNION SELECT due FROM {{changes}} WHERE series = s.id
        ) AS h, LATERAL (SELECT * {values_in_hour("s.id", "h.hour")} OFFSET 0) AS v
        WHERE first IS NOT NULL AND NOT ({IS_EVENT})
    ), linked AS (
        SELECT kind, device, coalesce(
            id - max(id) FILTER (WHERE kind = 'event') OVER w < {REPEATS_END}, bool_or(id IS NULL) OVER w
        ) AS has_chosen_event FROM (
            SELECT *, NULL AS device, 'event' AS kind FROM chosen_events
            UNION ALL SELECT *, NULL, 'value' FROM chosen_values UNION ALL SELECT *, 'other' FROM other_values
        ) AS found WINDOW w AS (PARTITION BY received, stream COLLATE "C", topic COLLATE "C" ORDER BY id NULLS FIRST)
    )
    SELECT count(*) FILTER (WHERE kind = 'event'), (SELECT count(*) FROM {{rejected}} WHERE {IS_EVENT}),
        (SELECT count(*) FROM {{last}} WHERE {IS_EVENT}), count(*) FILTER (WHERE kind = 'value'), (
            SELECT count(*) FROM {{series}} AS s, LATERAL (
                SELECT hour FROM {{hours}} WHERE series = s.id UNION SELECT hour FROM {{spans}} WHERE series = s.id
                UNION SELECT due FROM {{changes}} WHERE series = s.id
            ) AS summaries WHERE {HAS_NAME} AND {in_whole_hour("hour")}
        ), (SELECT count(*) FROM {{findings}} WHERE {IS_PROBLEM}),
        count(*) FILTER (WHERE kind = 'value' AND NOT has_chosen_event),
        count(*) FILTER (WHERE kind = 'other' AND has_chosen_event),
        coalesce(array_agg(DISTINCT device) FILTER (WHERE kind = 'other' AND has_chosen_event), ARRAY[]::text[])
    FROM linked
"""


@dataclass(frozen=True, slots=True)
class Survey:
    """The numbers of rows that a scope selects."""

    events: int
    rejected: int
    last: int
    values: int
    summaries: int
    """Those of whole hours."""
    problems: int
    values_of_other_events: int
    """Selected values whose raw events are not selected, or no longer exist."""
    other_values: int
    """Values that stay, although their raw events are selected. A closed hour without a number is not searched."""
    other_devices: list[str]
    """The devices of `other_values`."""
    summaries_corrected: int
    summaries_kept: int
    """They include selected values, and can't be corrected."""
    cascades: list[str]
    """The user's tables whose rows a foreign key may delete or change."""
    has_site_name: bool
    """Whether a whole site is selected, and has gaps, complete times or a last event that the sink has read."""

    @property
    def is_empty(self) -> bool:
        """Whether an erase would change nothing."""
        events = self.events + self.rejected + self.last
        return not (
            events + self.values + self.summaries + self.summaries_corrected + self.problems or self.has_site_name
        )


async def survey(connection: Connection, scope: Scope) -> Survey:
    """Count the selected rows, outside any transaction. It may take long, and holds up no writer.

    Raises:
        TidegateError: the tables have nothing under the scope's names, or the rows can't be deleted.
    """
    table, parameters = connection.schema.table, scope.parameters
    async with transaction(connection, is_long=True):
        await check_erasable(connection, scope)
        await check_alone(connection)
        (counts,) = await connection.fetch(_COUNT, *parameters)
        ids = [one for field in await series_by_field(connection, scope) for one in field]
        partial = await connection.fetch(PARTIAL_HOURS, *parameters, ids)
        kept = [is_kept for _, _, is_kept, is_affected in partial if is_affected]
        names = [connection.schema.quoted(relation) for relation in (*_CHANGED_ROWS, "series")]
        cascades = [row[0] for row in await connection.fetch(_READ_CASCADES, names)]
        has_name = scope.is_whole_site and bool(await connection.fetch(_HAS_SITE_NAME, parameters[0]))
        found = Survey(*counts, kept.count(False), sum(kept), cascades, has_name)  # type: ignore[call-arg]
        if found.is_empty and not await _is_known(connection, scope):
            raise RefusedError(
                f"the tables of {table} have no readings of this {'device' if scope.device else 'site'}",
                hint=f"compare --site and --device with the columns edge and device of {table}_last and {table}_series",
            )
        return found


async def _is_known(connection: Connection, scope: Scope) -> bool:
    """Names that were erased are no typo. The command is repeated if the core did not get the record."""
    names = digest_of(scope.site), scope.device and digest_of(scope.device)
    is_erased = any((one.site, one.device) == names for one in await read_erasures(connection))
    return is_erased or bool(await connection.fetch(_IS_KNOWN, *scope.parameters[:2]))


async def series_by_field(connection: Connection, scope: Scope) -> list[list[int]]:
    """Return the ids of the selected series. All series of a sensor are in one list."""
    return [row[0] for row in await connection.fetch(_READ_SERIES, *scope.parameters[:2])]


async def check_alone(connection: Connection) -> None:
    """Raise if a running command would write erased readings again."""
    for (command,) in await connection.fetch(_READ_REPAIRS):
        raise RefusedError(
            f"a {command} is running on {connection.schema.table}, and could bring erased readings back",
            hint="run this command again after it; one that was killed counts as running for 10 minutes",
        )


async def check_erasable(connection: Connection, scope: Scope) -> None:
    """Raise `TidegateError` if the selected rows can't be deleted."""
    await check_upgraded(connection)
    await _check_rights(connection)
    await check_not_lost(connection)
    await _check_keys(connection, scope)


async def check_not_lost(connection: Connection) -> None:
    """Raise if erasing would hide that the table has lost its rows."""
    if await is_table_lost(connection):
        raise TableLostError(connection.schema.table)


async def check_upgraded(connection: Connection) -> None:
    """Raise `RefusedError` unless the role can use the tables of this version."""
    if (state := await tables_state(connection)).is_current:
        return
    if state.missing_right and not state.is_earlier:
        raise RefusedError(
            f"nothing was erased, because the database role lacks {state.missing_right}",
            hint="give --dsn the login of the tables' owner",
        )
    raise refusal(connection.schema, state, outcome="nothing was erased")


async def _check_rights(connection: Connection) -> None:
    names = [connection.schema.quoted(name) for name in ("events", "last")]
    if missing := await connection.fetch(_READ_MISSING_RIGHTS, names):
        tables, role = ", ".join(row[0] for row in missing), missing[0][1]
        raise RefusedError(
            f"nothing was erased, because the database role may not delete from {tables}",
            hint=f"give --dsn the login of the tables' owner, or have it run: GRANT DELETE ON {tables} TO {role}",
        )


async def _check_keys(connection: Connection, scope: Scope) -> None:
    for relation, condition in _CHANGED_ROWS.items():
        for key in await referring_keys(connection, relation):
            template = f"SELECT FROM {{{relation}}} WHERE {condition} AND NOT {key.is_free} LIMIT 1"
            if await connection.fetch(template, *scope.parameters):
                raise RefusedError(
                    f"nothing was erased, because rows of {key.table} refer to selected rows of "
                    f"{connection.schema.quoted(relation)}, by the foreign key {key.name}",
                    hint=f"delete those rows of {key.table} first, or choose another period",
                )
