"""Tells the sinks that a `reload` or a `remap` is running, by a row that expires if the command is killed.

While the row is there, no sink applies its retention. Of two commands of one kind, the later one takes over.
"""

import asyncio
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Final

from tidegate.errors import RefusedError, TidegateError
from tidegate_runtime.tasks import spawn
from tidegate_sinks.postgres.database import Connection, Database, transaction
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.target import Counts

_RENEW_INTERVAL_S: Final = 30.0
_UNTIL: Final = "now() + interval '10 minutes'"
_TAKE: Final = f"""
    WITH earlier AS (DELETE FROM {{repairs}} WHERE split_part(command, ' ', 1) = split_part($1::text, ' ', 1))
    INSERT INTO {{repairs}} (command, alive_until) VALUES ($1, {_UNTIL})
"""
_RENEW: Final = f"UPDATE {{repairs}} SET alive_until = {_UNTIL} WHERE command = $1::text"
_RELEASE: Final = "DELETE FROM {repairs} WHERE command = $1::text"
_CHECK: Final = "SELECT written, duplicates, rejected FROM {repairs} WHERE command = $1::text FOR KEY SHARE"
COUNT_FOR_RELOAD: Final = """
    UPDATE {repairs} SET written = written + $1::bigint, duplicates = duplicates + $2::bigint,
        rejected = rejected + $3::bigint
    WHERE command LIKE 'reload %' AND alive_until > now()
"""
"""Each sink ends its transactions with this, because a sink that is running does part of a reload's work."""

NOTE_UNFINISHED: Final = """
    INSERT INTO {repairs} (command, alive_until) VALUES ('unfinished ' || $1::text, '-infinity') ON CONFLICT DO NOTHING
"""
NOTE_FINISHED: Final = """
    DELETE FROM {repairs} WHERE command = 'unfinished ' || $1::text OR $2::boolean AND command LIKE 'unfinished %'
"""
READ_UNFINISHED: Final = f"""
    SELECT substr(command, length('unfinished ') + 1) FROM {{repairs}} WHERE command LIKE 'unfinished %'
    AND NOT EXISTS (SELECT FROM {{repairs}} WHERE command LIKE 'remap %' AND alive_until > {_UNTIL} - interval '90 s')
    ORDER BY 1 LIMIT 10
"""
"""What each remap had selected that has not finished, unless one is running now."""


class Lease:
    """The row of one command."""

    def __init__(self, settings: PostgresSettings, command: str) -> None:
        self._command = command
        self._name = f"{command} {secrets.token_hex(8)}"
        self._database = Database(settings)

    @asynccontextmanager
    async def held(self) -> AsyncIterator[None]:
        """Add the row, and keep it alive."""
        try:
            await self._run(_TAKE)
            renewing = spawn(self._keep_renewing())
            try:
                yield
            finally:
                renewing.cancel()
                await asyncio.wait([renewing])
                await self._database.close()  # its last statement may have been cancelled
                with suppress(TidegateError):
                    await self._run(_RELEASE)
        finally:
            await self._database.close()

    async def check(self, connection: Connection) -> Counts:
        """Keep other commands from taking over until the caller's transaction ends. Return what the sinks counted.

        Raises:
            RefusedError: another command has taken over.
        """
        if not (rows := await connection.fetch(_CHECK, self._name)):
            raise RefusedError(
                f"this {self._command} has stopped, because another one has started on the same table",
                hint="if the other one does not cover the same events, run this one again after it",
            )
        return Counts(*rows[0])

    async def _keep_renewing(self) -> None:
        while True:
            await asyncio.sleep(_RENEW_INTERVAL_S)
            with suppress(TidegateError):  # the command meets the same failure
                await self._run(_RENEW)

    async def _run(self, template: str) -> None:
        async with self._database.connection() as connection, transaction(connection):
            await connection.run(template, self._name)
