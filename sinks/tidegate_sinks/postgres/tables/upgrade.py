"""Decides when a sink tries to upgrade earlier tables, and says what to do about tables that can't be used.

Values, summaries and deletions need the tables of this version. A sink that can't upgrade its tables still stores
events in them, and queues each one for its values. No hour is final while that queue has a row. The sink checks the
catalog every few seconds, which shows when the tables' owner has run the script. It repeats the upgrade itself ever
more rarely, because PostgreSQL logs the whole script at each failure.

Every query queues after a request for an exclusive lock. So the sink requests none while a long transaction uses one of
the relations that an upgrade changes.
"""

import shlex
import time
from typing import Final

from psycopg import errors

from tidegate.errors import RefusedError
from tidegate_runtime.backoff import Backoff
from tidegate_runtime.failures import detached
from tidegate_sinks.postgres.database import Connection, reason_of
from tidegate_sinks.postgres.partitions.lockers import is_in_long_use
from tidegate_sinks.postgres.tables.creation import TablesState, create_tables, tables_state
from tidegate_sinks.postgres.tables.definitions import ADDED_TABLES, VIEWS
from tidegate_sinks.postgres.tables.schema import Schema

RETRY_S: Final = Backoff(first=1.0, longest=600.0)

_CHANGED: Final = ("offsets", "complete", *ADDED_TABLES, *VIEWS)
_READ_OIDS: Final = "SELECT oid FROM unnest($1::text[]) AS name JOIN pg_class ON oid = to_regclass(name)"


class TablesNotReadyError(RefusedError):
    """The tables are not those of this version, or the role may not write to them."""


class Upgrade:
    """The attempts of one sink to create or upgrade its tables."""

    def __init__(self, *, is_partitioned: bool) -> None:
        self.obstacle: TablesNotReadyError | None = None
        """Why the tables were not current after the last run."""
        self._is_partitioned = is_partitioned
        self._delay_s = self._retry_s = 0.0
        self._error: errors.Error | None = None
        """Why the last attempt has left earlier tables as they were."""

    async def run(self, connection: Connection) -> list[str]:
        """Try to make the tables current, and return the keys of the new relations. The caller opens a transaction.

        Raises:
            TablesNotReadyError: the tables can't even take events. The caller rolls the transaction back.
            ConfigError: the database or an existing table does not fit the sink.
        """
        state, created = await tables_state(connection), list[str]()
        is_upgrade = state.has_events and state.is_earlier and not state.is_later
        if is_upgrade and await _is_in_long_use(connection):
            self.obstacle = _in_use(connection.schema)
        else:
            if not (state.is_later or (is_upgrade and time.monotonic() < self._retry_s)):
                created, self._error = await create_tables(connection, is_partitioned=self._is_partitioned)
                state = await tables_state(connection)
                self._delay_s = 0.0 if state.is_current else RETRY_S.after(self._delay_s)
                self._retry_s = time.monotonic() + self._delay_s
            self.obstacle = None if state.is_current else self._failure(connection.schema, state)
        if self.obstacle and not state.takes_events:
            raise detached(self.obstacle)
        return created

    def _failure(self, schema: Schema, state: TablesState) -> TablesNotReadyError:
        error = self._error
        if state.is_later or not state.is_earlier or error is None:
            return refusal(schema, state)
        if isinstance(error, errors.LockNotAvailable | errors.DeadlockDetected):
            return _in_use(schema)
        if isinstance(error, errors.InsufficientPrivilege):
            problem = f"the tables of {schema.table} need an upgrade, and the role {state.role} may not alter them"
            return TablesNotReadyError(problem, hint=_run_the_script(schema, state))
        return TablesNotReadyError(
            f"the upgrade of the tables of {schema.table} has failed: {reason_of(error)}",
            hint=f"remove or rename what is in the way; then restart the sink, or, {_run_the_script(schema, state)}",
        )


async def _is_in_long_use(connection: Connection) -> bool:
    rows = await connection.fetch(_READ_OIDS, list(map(connection.schema.quoted, _CHANGED)))
    return await is_in_long_use(connection, [row[0] for row in rows])


def _in_use(schema: Schema) -> TablesNotReadyError:
    return TablesNotReadyError(
        f"a long query or an open transaction delays the upgrade of the tables of {schema.table}",
        hint="wait until it ends, or find it in pg_stat_activity and end it",
    )


async def require_current(connection: Connection) -> None:
    """Raise `TablesNotReadyError` unless a command can use the tables."""
    if not (state := await tables_state(connection)).is_current:
        raise refusal(connection.schema, state)


def refusal(schema: Schema, state: TablesState, *, outcome: str = "") -> TablesNotReadyError:
    """Return the error for tables that are not current."""
    tables = f"the tables of {schema.table}"
    if state.is_later:
        problem, hint = f"{tables} are those of a later version", "upgrade Tidegate on this machine"
    elif not state.has_events:
        problem, hint = f"the table {schema.table} does not exist", "check --table, and start the sink first"
    elif state.is_earlier:
        problem = f"{tables} are those of an earlier version"
        hint = "start the sink, which upgrades them or says in `tidegate status` why it can't; "
        hint += f"or, {_run_the_script(schema, state)}"
    else:
        problem, hint = f"the role {state.role} lacks {state.missing_right}", _run_the_script(schema, state)
    return TablesNotReadyError(problem, hint=hint, outcome=outcome)


def _run_the_script(schema: Schema, state: TablesState) -> str:
    options = [
        "--table",
        schema.table,
        "--writer",
        state.role,
        *(["--compact-history"] if schema.is_packed else []),
    ]
    psql = shlex.join(["psql", "-v", "ON_ERROR_STOP=1", "-d", state.database])
    return f"as the tables' owner, run `tidegate sink postgres schema {shlex.join(options)} | {psql}`"
