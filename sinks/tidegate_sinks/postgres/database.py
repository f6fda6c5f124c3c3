"""A connection to PostgreSQL that reconnects on demand, and tells an outage from an error that needs an operator."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, Final, TypeAlias

import psycopg
from psycopg import errors
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from tidegate.errors import ConfigError, RefusedError
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.settings import read_secret
from tidegate_sinks.target import TargetUnavailableError

Connection: TypeAlias = psycopg.AsyncConnection[tuple[Any, ...]]

_DEFAULTS: Final = {
    "application_name": "tidegate-sink",
    "connect_timeout": "10",
    "keepalives_idle": "15",
    "keepalives_interval": "5",
    "tcp_user_timeout": "60000",
}
"""With these, the sink notices within a minute that the server's machine is gone. The DSN can override them."""

_SESSION: Final = """
    SET tcp_keepalives_idle = 15; SET tcp_keepalives_interval = 5; SET tcp_keepalives_count = 3;
    SET idle_in_transaction_session_timeout = '60s'; SET lock_timeout = '30s';
    SET default_transaction_isolation = 'read committed'
"""
"""The server releases the locks of a sink whose machine is gone, and a sink that waits for a lock logs it."""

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
)


class Database:
    """One connection in autocommit mode. Its statements use PostgreSQL's own placeholders: $1, $2."""

    def __init__(self, settings: PostgresSettings) -> None:
        self._fields = _DEFAULTS | {name: str(value) for name, value in conninfo_to_dict(settings.dsn).items()}
        self._password_file = settings.dsn_password_file
        self._connection: Connection | None = None

    def parameter(self, name: str) -> str:
        """A connection parameter from the DSN, or else from libpq's environment variables and defaults."""
        defaults = {option.keyword.decode(): option.val for option in psycopg.pq.Conninfo.get_defaults()}
        return self._fields.get(name) or (defaults[name] or b"").decode(errors="replace")

    @asynccontextmanager
    async def connection(self) -> AsyncIterator[Connection]:
        """Yield the open connection, or a new one.

        Raises:
            TargetUnavailableError: the server is down, or a statement failed for a reason that may pass.
            RefusedError: the server refuses the login or a statement.
        """
        if self._connection is None:
            self._connection = await self._connect()
        try:
            yield self._connection
        except _OUTAGES as error:
            await self.close()
            raise TargetUnavailableError(reason_of(error), hint="check that PostgreSQL is running") from error
        except psycopg.Error as error:
            raise RefusedError(
                f"PostgreSQL refused a statement: {reason_of(error)}",
                hint="check --table and the user's privileges; the sink creates its tables if they do not exist",
            ) from error

    async def close(self) -> None:
        """Close the connection, if there is one."""
        connection, self._connection = self._connection, None
        if connection is not None:
            await connection.close()

    async def _connect(self) -> Connection:
        password = {"password": read_secret(self._password_file)} if self._password_file else {}
        conninfo = make_conninfo(**self._fields | password | {"client_encoding": "UTF8"})
        try:
            connection = await psycopg.AsyncConnection.connect(
                conninfo, autocommit=True, cursor_factory=psycopg.AsyncRawCursor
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
        try:
            await connection.execute(_SESSION)
        except psycopg.Error as error:
            await connection.close()
            raise TargetUnavailableError(reason_of(error)) from error
        return connection


def reason_of(error: psycopg.Error) -> str:
    """The error on one line. The server's details are left out, because they quote payloads."""
    return " ".join((error.diag.message_primary or str(error)).split())
