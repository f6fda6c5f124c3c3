"""Finds out what the gateway's PostgreSQL container has, and notices when it has lost the database."""

import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.recovery.backup.database.programs import Client, literal
from tidegate_admin.recovery.backup.database.targets import Target, administrator, tables_of
from tidegate_wire.errors import TidegateError, UnreachableError

POSTGRES_SINK: Final = "sink-postgres"
_STARTS_WITHIN_S: Final = 90
_POLL_S: Final = 2
_SOCKET_LOCK: Final = Path("/var/run/postgresql/.s.PGSQL.5432.lock")
"""It has the time at which the server started."""


def wait_for_postgres() -> Client:
    """Return the superuser's login. Raises `UnreachableError` if the server does not start."""
    deadline_s = time.monotonic() + _STARTS_WITHIN_S
    while (client := administrator()) is None:
        if time.monotonic() > deadline_s:
            raise UnreachableError(
                "PostgreSQL does not answer on its socket in /var/run/postgresql",
                hint="read the log of the container postgres, and check that both containers mount that folder",
            )
        time.sleep(0.5)
    return client


def has_lost_tables(layout: ServerLayout, sink: str) -> bool:
    """Whether an installed sink writes to that server, and has no tables there. Raises `TidegateError`."""
    if not (target := Target.of(layout, sink)).is_local:
        return False
    server = wait_for_postgres()
    exists = server.rows(f"SELECT 1 FROM pg_database WHERE datname = {literal(target.name)}")
    return not (exists and tables_of(server.on(target.name), [target]))


@dataclass(slots=True)
class DatabaseWatch:
    """Checks the sink's tables once after each start of PostgreSQL, because a new volume takes a restart.

    So a database that the operator drops in a running server, perhaps to load a dump by hand, is left alone.
    The sink can't fill a new volume before the check, because its role was lost with the old one.
    """

    layout: ServerLayout
    _checked_start: bytes = b""

    def finds_loss_within(self, duration_s: float) -> bool:
        """Wait for that long, or return True as soon as the server has started without the tables."""
        deadline_s = time.monotonic() + duration_s
        while not self._finds_loss():
            if time.monotonic() >= deadline_s:
                return False
            time.sleep(_POLL_S)
        return True

    def _finds_loss(self) -> bool:
        with suppress(TidegateError, OSError):  # the server is not up, or the gateway has none
            start = _SOCKET_LOCK.read_bytes()
            if start != self._checked_start and administrator():
                is_lost = self.layout.has_service(POSTGRES_SINK) and has_lost_tables(self.layout, POSTGRES_SINK)
                self._checked_start = start
                return is_lost
        return False
