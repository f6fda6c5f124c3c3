"""A connection to PostgreSQL that reconnects on demand, and tells an outage from an error that needs an operator.

Nothing outlives a transaction: no setting, prepared statement, temporary table or lock. So a pooler may give each
transaction another session.
"""

import asyncio
import os
import re
import socket
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Any, Final

import psycopg
from psycopg import errors
from psycopg.adapt import Dumper
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from psycopg.pq import TransactionStatus

from tidegate.errors import ConfigError, RefusedError
from tidegate_sinks.postgres.rows import COPY_HEADER, COPY_TRAILER, EncodedArray, as_lists
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.tables.layouts import IS_PACKED
from tidegate_sinks.postgres.tables.schema import Schema
from tidegate_sinks.settings import read_secret
from tidegate_sinks.target import TargetUnavailableError

_DEFAULTS: Final = {
    "application_name": "tidegate-sink",
    "connect_timeout": "10",
    "keepalives_idle": "15",
    "keepalives_interval": "5",
    "tcp_user_timeout": "60000",
}
"""With these, the sink notices within a minute that the server's machine is gone. The DSN can override them."""

TRANSACTION_TIMEOUT_S: Final = 300.0
"""After this time the sink closes the connection. It covers a proxy that stays connected and never answers."""

_SET_LIMITS: Final = """
    SELECT set_config(name, value, true) FROM (VALUES
        ('tcp_keepalives_idle', '15'), ('tcp_keepalives_interval', '5'), ('tcp_keepalives_count', '3'),
        ('idle_in_transaction_session_timeout', '60s'), ('lock_timeout', '30s'), ('statement_timeout', '60s'),
        ('transaction_timeout', '300s'), ('jit', 'off')
    ) AS limits (name, value)
    WHERE current_setting(name, true) = '0' OR name LIKE 'tcp%' OR name = 'jit'
"""
"""The server releases the locks of a sink that is stuck or gone. A timeout that the administrator has set stays, and
one that the server does not know is left out. Compiling a statement would take far longer than running it."""
_LONG_TIMEOUT_S: Final = 12 * 3600.0
_LIFT_LIMITS: Final = """
    SELECT set_config(name, '0', true) FROM unnest(ARRAY['statement_timeout', 'transaction_timeout']) AS name
    WHERE current_setting(name, true) IS NOT NULL
"""

_REFUSED_LOGIN: Final = re.compile(
    r"authentication failed|no password supplied|does not exist|pg_hba\.conf|permission denied for"
    r"|not permitted to log in|certificate|does not support SSL|invalid \w+ value"
)
"""libpq reports no SQLSTATE for a failed connection, so only the text tells a refusal from an outage."""

_OUTAGES: Final = (
    psycopg.OperationalError,
    psycopg.InterfaceError,
    errors.ReadOnlySqlTransaction,  # the server is a standby since a failover
    errors.IdleInTransactionSessionTimeout,
    errors.InternalError_,  # some poolers and storage layers report all their trouble so
    errors.UndefinedTable,  # a table was dropped, which the sink examines when it reconnects
)

_NOT_ABOUT_A_ROW: Final = frozenset("08 0A 25 26 28 3B 3D 3F 40 42 53 55 57 58 72 F0 XX".split())  # noqa: SIM905
"""The classes of SQLSTATE for the connection, the server, the privileges and the statement itself."""


_TRANSACTION_TIMEOUT: Final = "25P04"


class TimedOutError(TargetUnavailableError):
    """A statement or a transaction took too long. A smaller one may succeed."""


class _BrokenError(psycopg.OperationalError):
    """The sink has closed the connection, because its transaction took too long."""


class _ArrayDumper(Dumper):
    format = psycopg.pq.Format.BINARY

    def dump(self, obj: EncodedArray) -> bytes:
        return obj.content


def _hint_for_outage(error: psycopg.Error) -> str:
    if isinstance(error, errors.LockNotAvailable | errors.DeadlockDetected):
        return "look for a long transaction in pg_stat_activity"
    if isinstance(error, errors.DiskFull):
        return "free some space on the database's disk"
    return "check that PostgreSQL is running"


class Connection(psycopg.AsyncConnection[tuple[Any, ...]]):
    """A connection to the sink's tables. A **template** is SQL in which `Schema.statement` fills in their names."""

    schema: Schema
    settings: PostgresSettings
    observer: Database
    """A second connection, which `room.py` opens to watch this one."""
    folder: Path | None
    """`location.folder_of` sets it."""

    async def run(self, template: str, *parameters: object) -> int:
        """Run a statement, and return the number of rows that it has changed."""
        return (await self.execute(self.schema.statement(template), parameters)).rowcount

    async def fetch(self, template: str, *parameters: object) -> list[tuple[Any, ...]]:
        """Run a statement, and return its rows."""
        return await (await self.execute(self.schema.statement(template), parameters)).fetchall()

    async def copy_rows(self, template: str, rows: Iterable[bytes]) -> None:
        """Run a binary COPY."""
        async with self.cursor().copy(self.schema.statement(template)) as copy:
            await copy.write(b"".join([COPY_HEADER, *rows, COPY_TRAILER]))

    async def send_rows(self, template: str, rows: Iterable[Sequence[object]], *more: object) -> list[tuple[Any, ...]]:
        """Run a statement that takes an array for each column, and return its result. Without rows, nothing runs."""
        if not (columns := as_lists(rows)):
            return []
        cursor = await self.execute(self.schema.statement(template), [*columns, *more])
        return [] if cursor.description is None else await cursor.fetchall()

    async def notice_layout(self) -> None:
        """Follow a switch of the layout. None happens while the caller's transaction holds the lock on the series."""
        ((is_packed,),) = await self.fetch(f"SELECT {IS_PACKED}")
        if is_packed != self.schema.is_packed:
            self.schema.use_layout(is_packed)


class Database:
    """One connection. Its statements run inside `transaction`, and use PostgreSQL's own placeholders: $1, $2."""

    def __init__(self, settings: PostgresSettings) -> None:
        self.schema = Schema(settings.table)
        self._fields = _DEFAULTS | {name: str(value) for name, value in conninfo_to_dict(settings.dsn).items()}
        self._settings = settings
        self._connection: Connection | None = None

    def parameter(self, name: str) -> str:
        """A connection parameter from the DSN, or else from libpq's environment variables and defaults."""
        defaults = {option.keyword.decode(): option.val for option in psycopg.pq.Conninfo.get_defaults()}
        return self._fields.get(name) or (defaults[name] or b"").decode(errors="replace")

    @asynccontextmanager
    async def connection(self) -> AsyncIterator[Connection]:
        """Yield the open connection, or a new one.

        Raises:
            TimedOutError: a statement or a transaction took too long.
            TargetUnavailableError: the server is down, or a statement failed for another reason that may pass.
            RefusedError: the server refuses the login or a statement.
        """
        if self._connection is None:
            self._connection = await self._connect()
        connection = self._connection
        try:
            yield connection
        except psycopg.Error as error:
            is_slow = isinstance(error, errors.QueryCanceled | errors.IdleInTransactionSessionTimeout | _BrokenError)
            if is_slow or error.sqlstate == _TRANSACTION_TIMEOUT:
                await self.close()
                raise TimedOutError(reason_of(error), hint="check PostgreSQL's load, locks and timeouts") from error
            if isinstance(error, _OUTAGES) or connection.closed:
                await self.close()
                raise TargetUnavailableError(reason_of(error), hint=_hint_for_outage(error)) from error
            if isinstance(error, psycopg.IntegrityError):
                hint = "correct the stored rows that violate this constraint, or drop it"
                raise RefusedError(f"PostgreSQL refused a statement: {reason_of(error)}", hint=hint) from error
            raise RefusedError(
                f"PostgreSQL refused a statement: {reason_of(error)}",
                hint="check --table and the user's privileges; `tidegate sink postgres schema` prints what it needs",
            ) from error

    async def close(self) -> None:
        """Close the connection, if there is one."""
        connection, self._connection = self._connection, None
        if connection is not None:
            await connection.close()
            await connection.observer.close()

    async def _connect(self) -> Connection:
        password_file = self._settings.dsn_password_file
        password = {"password": read_secret(password_file)} if password_file else {}
        conninfo = make_conninfo(**self._fields | password | {"client_encoding": "UTF8"})
        try:
            connection = await Connection.connect(
                conninfo, autocommit=True, prepare_threshold=None, cursor_factory=psycopg.AsyncRawCursor
            )
        except psycopg.ProgrammingError as error:
            raise ConfigError(f"dsn: {reason_of(error)}") from error
        except psycopg.OperationalError as error:
            if _REFUSED_LOGIN.search(str(error)):
                raise RefusedError(
                    f"PostgreSQL refused the login: {reason_of(error)}",
                    hint="check the user, the password and the database name in --dsn",
                ) from error
            raise TargetUnavailableError(
                reason_of(error), hint="check --dsn, and that PostgreSQL is running"
            ) from error
        connection.schema, connection.settings = self.schema, self._settings
        connection.observer = Database(self._settings)
        connection.adapters.register_dumper(EncodedArray, _ArrayDumper)
        await connection.set_isolation_level(psycopg.IsolationLevel.READ_COMMITTED)
        return connection


@asynccontextmanager
async def connected(settings: PostgresSettings) -> AsyncIterator[Connection]:
    """Yield a connection for one job, and close it afterwards. Raises what `Database.connection` raises."""
    database = Database(settings)
    try:
        async with database.connection() as connection:
            yield connection
    finally:
        await database.close()


@asynccontextmanager
async def transaction(
    connection: Connection, *, rolls_back: bool = False, is_long: bool = False
) -> AsyncIterator[None]:
    """A transaction with time limits. The caller waits for nothing but the database inside it.

    A long one may read a whole table.
    """
    timeout_s = _LONG_TIMEOUT_S if is_long else TRANSACTION_TIMEOUT_S
    loop = asyncio.get_running_loop()
    timer = loop.call_later(timeout_s, _break, connection)
    async with AsyncExitStack() as stack:
        stack.callback(timer.cancel)
        try:
            await stack.enter_async_context(connection.transaction(force_rollback=rolls_back))
            await connection.execute(f"{_SET_LIMITS}; {_LIFT_LIMITS}" if is_long else _SET_LIMITS)
        except psycopg.OperationalError as error:
            # A plain error makes the sink reconnect. After a failed BEGIN, psycopg miscounts its transactions.
            raise psycopg.OperationalError(reason_of(error)) from error
        try:
            yield
        except psycopg.OperationalError as error:
            if loop.time() >= timer.when():
                raise _BrokenError(f"a transaction took more than {timeout_s:g} s") from error
            raise


@asynccontextmanager
async def by_index(connection: Connection, settings: str = "SET LOCAL enable_seqscan = off") -> AsyncIterator[None]:
    """Make the enclosed statements of a transaction use indexes, whatever the tables' statistics are.

    If a table was small at the last ANALYZE, or one site had most rows, PostgreSQL would read it all for each lookup.
    """
    await connection.execute(settings)
    yield
    await connection.execute(settings.replace("off", "DEFAULT"))


def can_continue(connection: Connection) -> bool:
    """Whether a transaction has survived an error inside a savepoint. It has not if SAVEPOINT or RELEASE failed."""
    return connection.info.transaction_status in (TransactionStatus.INTRANS, TransactionStatus.IDLE)


def _break(connection: Connection) -> None:
    """Make the pending call fail. If it were cancelled instead, psycopg would wait for the server once more."""
    with suppress(OSError, psycopg.Error), socket.socket(fileno=os.dup(connection.fileno())) as duplicate:
        duplicate.shutdown(socket.SHUT_RDWR)


def reason_of(error: psycopg.Error) -> str:
    """The error on one line. The server's details are left out, because they quote payloads."""
    return " ".join((error.diag.message_primary or str(error)).split())


def is_row_error(error: psycopg.Error) -> bool:
    """Whether one row's content can cause the error. A trigger that a user added may raise any SQLSTATE."""
    is_fatal = error.diag.severity_nonlocalized in {"FATAL", "PANIC"}
    return error.sqlstate is not None and error.sqlstate[:2] not in _NOT_ABOUT_A_ROW and not is_fatal


def about_a_row(error: psycopg.Error) -> psycopg.Error:
    """Return an error that a row can cause, and raise any other."""
    if not is_row_error(error):
        raise error
    return error
