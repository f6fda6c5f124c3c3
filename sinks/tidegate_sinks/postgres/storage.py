"""Finds the disk of a local PostgreSQL server, and measures the sink's tables. Neither needs a privilege."""

from __future__ import annotations

import asyncio
import re
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import structlog

from tidegate.errors import ConfigError, RefusedError
from tidegate_runtime.disks.rates import DAY_MS
from tidegate_runtime.disks.room import disk_of
from tidegate_runtime.disks.usage import UNLIMITED, StoreUsage
from tidegate_sinks.postgres.database import Connection, Database, fetch, transaction
from tidegate_sinks.postgres.retention.guard import Days, wanted_days
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.tables.schema import Schema

DEBIAN_CLUSTERS: Final = Path("/etc/postgresql")
"""Every user may read a cluster's settings there, in the folder that its `cluster_name` names."""

_RELATIONS: Final = {
    "events": ("events", "times"),
    "values": ("all_values", "unpacked", "packed"),
    "hourly": ("hours", "spans", "marks"),
}

# pg_settings leaves out what the role may not read.
_LOCATION: Final = """
    SELECT coalesce(host(inet_server_addr()), ''), current_setting('port')::int, current_setting('cluster_name'),
        coalesce(
            nullif(pg_tablespace_location(dattablespace), ''),
            (SELECT setting FROM pg_settings WHERE name = 'data_directory')
        )
    FROM pg_database WHERE datname = current_database()
"""
# An index that is being rebuilt is no growth.
_SIZE: Final = """
    WITH RECURSIVE tables (id) AS (
        SELECT to_regclass(name)::oid FROM unnest($1::text[]) AS name
        UNION SELECT inhrelid FROM pg_inherits JOIN tables ON inhparent = id
    )
    SELECT coalesce(sum(pg_table_size(id) + (
        SELECT coalesce(sum(pg_relation_size(indexrelid)), 0) FROM pg_index WHERE indrelid = id AND indisvalid
    )), 0)::bigint FROM tables
"""
# Only privileged roles may list the WAL's files. They hold at most what was ever written, for two checkpoints.
_WAL: Final = """
    SELECT (pg_current_wal_lsn() - '0/0')::bigint,
        (2000 * extract(epoch FROM current_setting('checkpoint_timeout')::interval))::bigint,
        pg_size_bytes(current_setting('max_wal_size'))
"""

_log = structlog.get_logger()


class PostgresStorage:
    """A `Storage` with a connection of its own, because it also works while the sink is paused."""

    def __init__(self, settings: PostgresSettings, retention_days: Callable[[], Days] | None = None) -> None:
        """`retention_days` returns the retentions in force. By default, they are those of the settings."""
        self._settings = settings
        self._retention_days = retention_days or partial(wanted_days, settings)
        self._database = Database(settings)
        self._schema = Schema(settings.table)

    async def aclose(self) -> None:
        """Release the connection."""
        await self._database.close()

    async def locate(self) -> Path | None:
        """See `Storage`."""
        declared = self._settings.database_dir
        folder = declared or await self._ask_server()
        if folder is not None and await asyncio.to_thread(disk_of, folder) is not None:
            return folder
        if declared:
            raise ConfigError(
                f"database_dir: {declared} does not exist, or the sink's user can't reach it",
                hint="name any folder on the database's disk, such as its mount point",
            )
        _log.info("sink_disk_unknown", hint="if the database is on this machine, set database_dir")
        return None

    async def _ask_server(self) -> Path | None:
        try:
            async with self._database.connection() as connection, transaction(connection):
                ((address, port, cluster, folder),) = await fetch(connection, self._schema.statement(_LOCATION))
                if not _is_local(connection, address, port):
                    return None
        except RefusedError:  # a hosted database may hide these functions
            return None
        finally:
            await self._database.close()
        return Path(folder) if folder else await asyncio.to_thread(_debian_folder, cluster)

    async def measure(self) -> Sequence[StoreUsage]:
        """See `Storage`."""
        schema, stores = self._schema, []
        async with self._database.connection() as connection, transaction(connection):
            for name, days in self._retention_days().items():
                tables = [*map(schema.quoted, _RELATIONS[name])]
                ((size_bytes,),) = await fetch(connection, schema.statement(_SIZE), tables)
                stores.append(StoreUsage(name, size_bytes, UNLIMITED if days is None else round(days * DAY_MS)))
            (wal,) = await fetch(connection, schema.statement(_WAL))
        return [*stores, StoreUsage("wal", *wal)]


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
