"""Finds the disk of a local PostgreSQL server. That needs no privilege."""

import asyncio
import re
import socket
from contextlib import suppress
from pathlib import Path
from typing import Final

import psycopg

from tidegate_sinks.postgres.database import Connection, transaction

DEBIAN_CLUSTERS: Final = Path("/etc/postgresql")
"""Every user may read a cluster's settings there, in the folder that its `cluster_name` names."""

# pg_settings leaves out what the role may not read.
_LOCATION: Final = """
    SELECT coalesce(host(inet_server_addr()), ''), current_setting('port')::int, current_setting('cluster_name'),
        coalesce(
            nullif(pg_tablespace_location(dattablespace), ''),
            (SELECT setting FROM pg_settings WHERE name = 'data_directory')
        )
    FROM pg_database WHERE datname = current_database()
"""


async def folder_of(connection: Connection) -> Path | None:
    """Return a folder on the database's disk, or None if none is known. A connection asks the server only once."""
    if not hasattr(connection, "folder"):
        connection.folder = connection.settings.database_dir or await _ask_server(connection)
    return connection.folder


async def _ask_server(connection: Connection) -> Path | None:
    try:
        async with transaction(connection):
            ((address, port, cluster, folder),) = await connection.fetch(_LOCATION)
    except psycopg.ProgrammingError, psycopg.NotSupportedError:  # a hosted database may hide these functions
        return None
    if not _is_local(connection, address, port):
        return None
    return Path(folder) if folder else await asyncio.to_thread(_debian_folder, cluster)


def _is_local(connection: Connection, address: str, port: int) -> bool:
    """Behind a tunnel, a pooler or a container's port, the server knows itself by another address."""
    if (connection.info.hostaddr, connection.info.port) != (address, port):
        return False
    if not address or address.startswith("127."):
        return True
    with socket.socket(fileno=socket.dup(connection.fileno())) as link:
        return bool(link.getsockname()[0] == address)


def _debian_folder(cluster: str) -> Path | None:
    with suppress(OSError):
        if re.fullmatch(r"\d+/[\w-][\w.-]*", cluster):
            text = (DEBIAN_CLUSTERS / cluster / "postgresql.conf").read_text(encoding="utf-8", errors="replace")
            if found := re.findall(r"(?m)^\s*data_directory\s*=?\s*'(/[^']*)'", text):
                return Path(found[-1])
    return None
