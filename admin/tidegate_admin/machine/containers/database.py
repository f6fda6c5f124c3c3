"""Finds out what the gateway's PostgreSQL container has, before the setup creates or restores a database in it."""

from __future__ import annotations

import time
from typing import Final

from tidegate_admin.machine.backup.database.programs import Client, literal
from tidegate_admin.machine.backup.database.targets import Target, administrator, tables_of
from tidegate_admin.machine.server.layout import ServerLayout
from tidegate_wire.errors import UnreachableError

_STARTS_WITHIN_S: Final = 90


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
