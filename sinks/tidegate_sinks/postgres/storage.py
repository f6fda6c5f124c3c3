"""Finds the disk of a local PostgreSQL server, and measures the sink's tables. Neither needs a privilege."""

import asyncio
import re
import socket
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import structlog

from tidegate.errors import ConfigError, RefusedError
from tidegate_runtime.disks.rates import DAY_MS
from tidegate_runtime.disks.room import disk_of
from tidegate_runtime.disks.usage import UNLIMITED, StoreUsage
from tidegate_sinks.postgres.database import Connection, Database, transaction
from tidegate_sinks.postgres.retention.guard import Days, wanted_days
from tidegate_sinks.postgres.settings import PostgresSettings

DEBIAN_CLUSTERS: Final = Path("/etc/postgresql")
"""Every user may read a cluster's settings there, in the folder that its `cluster_name` names."""

_RELATIONS: Final = {
    "events": ("events", "times"),
    "values": ("values",),
    "hourly": ("hours", "spans", "marks", "increases"),
}
_PACKING_CYCLE_S: Final = 3600
_ROW_BYTES_MAX: Final = 200
"""The most that a number takes as a row, with its index entry."""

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
    )), 0)::bigint,
        coalesce(sum(pg_stat_get_tuples_inserted(id)), 0)::bigint,
        coalesce(sum(pg_stat_get_tuples_deleted(id)), 0)::bigint
    FROM tables
"""
# Only privileged roles may list the WAL's files. They hold at most what was ever written, for two checkpoints.
_WAL: Final = """
    SELECT (pg_current_wal_lsn() - '0/0')::bigint,
        (2000 * extract(epoch FROM current_setting('checkpoint_timeout')::interval))::bigint,
        pg_size_bytes(current_setting('max_wal_size'))
"""

_log = structlog.get_logger()


class Tables(NamedTuple):
    """The size of some tables, and PostgreSQL's counters of their rows."""

    size_bytes: int
    inserted: int
    deleted: int


class CompactGrowth:
    """Measures by how much new events make compact history grow. It does no I/O.

    The table of unpacked values fills and empties each hour, so only measurements that are an hour apart are compared.
    """

    def __init__(self, *, unpacks: bool) -> None:
        self._unpacks = unpacks
        self._start: tuple[float, int, Tables, Tables] | None = None

    def add(self, now_s: float, read_events: int, rows: Tables, packs: Tables) -> tuple[int, int]:
        """Return the bytes and the events of the hour that ends with this measurement, or zeros."""
        if (start := self._start) and now_s - start[0] < _PACKING_CYCLE_S:
            return 0, 0
        self._start = now_s, read_events, rows, packs
        if start is None:
            return 0, 0
        _, earlier_events, earlier_rows, earlier_packs = start
        added, removed = rows.inserted - earlier_rows.inserted, rows.deleted - earlier_rows.deleted
        packs_bytes, events = packs.size_bytes - earlier_packs.size_bytes, read_events - earlier_events
        has_expired = min(added, removed, packs_bytes) < 0
        if not events or has_expired or (self._unpacks and packs.deleted != earlier_packs.deleted):
            return 0, 0
        # A conversion also packs earlier values, and the first packs of a new table have only a part of an hour.
        if removed > added or (removed and not earlier_rows.deleted):
            return packs_bytes * added // removed, events
        # Rows that stay count too, such as those of an hour that is too large for a pack.
        rows_bytes = min(max(0, rows.size_bytes - earlier_rows.size_bytes), _ROW_BYTES_MAX * (added - removed))
        return packs_bytes + rows_bytes, events


class PostgresStorage:
    """A `Storage` with a connection of its own, because it also works while the sink is paused."""

    def __init__(
        self,
        settings: PostgresSettings,
        retention_days: Callable[[], Days] | None = None,
        read_events: Callable[[], int] = lambda: 0,
    ) -> None:
        """`retention_days` returns the retentions in force. By default, they are those of the settings."""
        self._settings = settings
        self._retention_days = retention_days or partial(wanted_days, settings)
        self._read_events = read_events
        self._growth = CompactGrowth(unpacks=settings.compact_history is False)
        self._database = Database(settings)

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
                ((address, port, cluster, folder),) = await connection.fetch(_LOCATION)
                if not _is_local(connection, address, port):
                    return None
        except RefusedError:  # a hosted database may hide these functions
            return None
        finally:
            await self._database.close()
        return Path(folder) if folder else await asyncio.to_thread(_debian_folder, cluster)

    async def measure(self) -> Sequence[StoreUsage]:
        """See `Storage`."""
        stores = []
        async with self._database.connection() as connection, transaction(connection):
            await connection.notice_layout()
            for name, days in self._retention_days().items():
                tables = await self._tables(connection, *_RELATIONS[name])
                store = StoreUsage(name, tables.size_bytes, UNLIMITED if days is None else round(days * DAY_MS))
                stores.append(await self._with_layout(connection, store, tables) if name == "values" else store)
            (wal,) = await connection.fetch(_WAL)
        return [*stores, StoreUsage("wal", *wal)]

    async def _tables(self, connection: Connection, *relations: str) -> Tables:
        (found,) = await connection.fetch(_SIZE, [*map(connection.schema.quoted, relations)])
        return Tables(*found)

    async def _with_layout(self, connection: Connection, values: StoreUsage, rows: Tables) -> StoreUsage:
        if not connection.schema.is_packed:
            return values._replace(can_compact=not self._settings.compact_history)
        packs = await self._tables(connection, "packed")
        grown_bytes, events = self._growth.add(time.monotonic(), self._read_events(), rows, packs)
        size_bytes = rows.size_bytes + packs.size_bytes
        return values._replace(size_bytes=size_bytes, grown_bytes=grown_bytes, events=events, is_compact=True)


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
