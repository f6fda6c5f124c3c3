"""Measures the sink's tables on a local PostgreSQL server. That needs no privilege."""

import asyncio
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import structlog

from tidegate.errors import ConfigError
from tidegate_runtime.disks.rates import DAY_MS
from tidegate_runtime.disks.room import disk_of, margin_bytes
from tidegate_runtime.disks.usage import UNLIMITED, StoreUsage
from tidegate_sinks.postgres.database import Connection, Database, transaction
from tidegate_sinks.postgres.location import folder_of
from tidegate_sinks.postgres.retention.ages import with_ages
from tidegate_sinks.postgres.retention.guard import Days, wanted_days
from tidegate_sinks.postgres.room import budget_bytes, read_wal
from tidegate_sinks.postgres.settings import PostgresSettings

_RELATIONS: Final = {
    "events": ("events", "times"),
    "values": ("values",),
    "hourly": ("hours", "spans", "marks", "increases"),
}
_PACKING_CYCLE_S: Final = 3600
_ROW_BYTES_MAX: Final = 200
"""The most that a number takes as a row, with its index entry."""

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
        async with self._database.connection() as connection:
            folder = await folder_of(connection)
        await self._database.close()
        if folder is not None and await asyncio.to_thread(disk_of, folder) is not None:
            return folder
        if self._settings.database_dir:
            raise ConfigError(
                f"database_dir: {folder} does not exist, or the sink's user can't reach it",
                hint="name any folder on the database's disk, such as its mount point",
            )
        _log.info("sink_disk_unknown", hint="if the database is on this machine, set database_dir")
        return None

    async def measure(self) -> Sequence[StoreUsage]:
        """See `Storage`."""
        stores = []
        async with self._database.connection() as connection:
            async with transaction(connection):
                await connection.notice_layout()
                for name, days in self._retention_days().items():
                    tables = await self._tables(connection, *_RELATIONS[name])
                    store = StoreUsage(name, tables.size_bytes, UNLIMITED if days is None else round(days * DAY_MS))
                    stores.append(await self._with_layout(connection, store, tables) if name == "values" else store)
                wal = StoreUsage("wal", *(await connection.fetch(_WAL))[0])
            folder = await folder_of(connection)
            disk = await asyncio.to_thread(disk_of, folder) if folder else None
            # The ages are measured before the sink pauses, so that the first report of the pause has them.
            if disk and disk.free_bytes < 2 * margin_bytes(disk, self._settings.disk_free_bytes_min):
                stores = [await with_ages(connection, store) for store in stores]
                if (log := await read_wal(connection)).held_bytes > budget_bytes(disk):
                    wal = wal._replace(holder=log.holder)
        return [*stores, wal]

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
