"""Shrinks the files of a table or partition in place, while queries and writers go on.

VACUUM gives back only the empty pages at the end of a file, and retention empties those at its start. So the last rows
move into the free pages, a few in each transaction. Unlike VACUUM FULL, that needs no second copy and no long lock.

An index whose series all grow at their ends has half-empty pages. It is built again once its partition is past.
"""

import asyncio
import math
import time
from typing import Final

import psycopg
import structlog

from tidegate_sinks.postgres.database import Connection, transaction
from tidegate_sinks.postgres.partitions.catalog import read_table
from tidegate_sinks.postgres.partitions.lockers import has_long_transaction
from tidegate_sinks.postgres.retention import compaction_plan
from tidegate_sinks.postgres.retention.compaction_plan import PAGE_BYTES, Files
from tidegate_sinks.postgres.room import room_for, step_rows
from tidegate_sinks.postgres.tables.definitions import TRIGGER_NAME
from tidegate_sinks.postgres.tables.partition_functions import is_replicated, restore_trigger, stored_columns
from tidegate_sinks.postgres.turns import turn

_SAMPLED_PAGES: Final = 100
_VACUUM_ATTEMPTS: Final = 10
_RETRY_DELAY_S: Final = 900.0

_DESCRIBE: Final = f"""
    SELECT c.oid::regclass::text, {stored_columns("c.oid")}, indexrelid::regclass::text,
        (SELECT string_agg(quote_ident(attname), ', ') FROM pg_attribute
            WHERE attrelid = c.oid AND attnum = ANY(indkey)),
        pg_relation_size(c.oid) / {PAGE_BYTES}, pg_table_size(c.oid), pg_relation_size(indexrelid),
        pg_stat_get_tuples_deleted(c.oid),
        coalesce(substring(reloptions::text FROM 'fillfactor=([0-9]+)')::float8 / 100, 1),
        {is_replicated("$2::oid")}, relhasrules, row_security_active(c.oid),
        EXISTS (SELECT FROM pg_constraint WHERE confrelid IN (c.oid, $2::oid))
    FROM pg_class AS c JOIN pg_index ON indrelid = c.oid
    WHERE c.oid = $1::oid AND indisunique AND indisvalid AND indexprs IS NULL AND pg_has_role(relowner, 'USAGE')
    AND NOT EXISTS (SELECT FROM pg_stat_progress_create_index WHERE relid = c.oid)
    ORDER BY indisprimary DESC, indisreplident DESC LIMIT 1
"""
_SWITCH_TRIGGERS: Final = f"""
    SELECT format('ALTER TABLE %s DISABLE TRIGGER %I', tgrelid::regclass, tgname),
        {restore_trigger("tgrelid::regclass")}
    FROM pg_trigger WHERE tgrelid = $1::oid AND tgconstraint NOT IN (SELECT oid FROM pg_constraint WHERE contype <> 't')
    AND tgname <> ALL ($2::name[])
"""
# TimescaleDB lets nobody disable a chunk's trigger. So the sink's own are silenced by their WHEN conditions instead.
_BEGIN_MOVING: Final = "SET CONSTRAINTS ALL IMMEDIATE; SET LOCAL tidegate.writes_values = on"
_TOAST_SIZE: Final = "SELECT pg_relation_size(nullif(reltoastrelid, 0)) FROM pg_class WHERE oid = $1::oid"
_READ_INDEXES: Final = """
    SELECT indexrelid::regclass::text, indisvalid FROM pg_index JOIN pg_class ON oid = indexrelid
    WHERE indrelid = $1::oid AND NOT indisexclusion AND (indisvalid OR relname ~ '_cc(new|old)[0-9]*$')
"""

_log = structlog.get_logger()


class Compaction:
    """Works for one connection, outside any transaction. It keeps nothing that a crash may not lose."""

    def __init__(self, relation: str, *, has_retention: bool) -> None:
        self.rest_s = 0.0
        """How much longer than usual a table is left alone after it was shrunk."""
        self._relation = relation
        self._has_retention = has_retention
        self._examined: dict[int, tuple[Files, bool]] = {}
        self._retry_s: dict[int, float] = {}

    async def compact(self, connection: Connection) -> None:
        """Shrink the partitions that need it."""
        async with transaction(connection):
            table = await read_table(connection, self._relation)
        oids = {partition.oid for partition in table.partitions}
        self._examined = {oid: seen for oid, seen in self._examined.items() if oid in oids}
        self._retry_s = {oid: due_s for oid, due_s in self._retry_s.items() if due_s > time.monotonic()}
        lack_of_room = None
        for oid, is_past in compaction_plan.candidates(table, has_retention=self._has_retention):
            if oid not in self._retry_s:
                try:
                    await self._compact(connection, oid, table.oid, is_past=is_past)
                except psycopg.errors.DiskFull as error:  # another partition may make the room
                    lack_of_room = error
        if lack_of_room:
            raise lack_of_room

    async def _compact(self, connection: Connection, oid: int, parent: int, *, is_past: bool) -> None:
        async with transaction(connection):
            files = await _describe(connection, oid, parent)
            if not files or not compaction_plan.is_worth_sampling(files) or self._examined.get(oid) == (files, is_past):
                return
            used_share, entries_bytes = await _sample(connection, files)
        work = compaction_plan.plan_work(
            files, used_share, entries_bytes, has_retention=self._has_retention, is_past=is_past
        )
        if not any(work):
            self._examined[oid] = files, is_past
            return
        # Both kinds of work would end with a wait for an older transaction, and be done again at each attempt.
        if await has_long_transaction(connection, oid):
            return
        self._retry_s[oid] = time.monotonic() + _RETRY_DELAY_S  # one that begins meanwhile may still be in the way
        try:
            if work.shrinks:
                await self._shrink(connection, oid, parent, files)
            if work.reindexes_key:
                await self._reindex(connection, oid, files, entries_bytes, is_past=is_past, is_all=work.reindexes_all)
        except psycopg.errors.LockNotAvailable, psycopg.errors.DiskFull:
            del self._retry_s[oid]
            raise

    async def _shrink(self, connection: Connection, oid: int, parent: int, before: Files) -> None:
        """Move rows until one finds no earlier page. Each VACUUM frees pages, and truncates the file."""
        pages = math.inf
        while True:
            await _vacuum(connection, before)
            async with transaction(connection):
                files = await _describe(connection, oid, parent)
                if not files or files.pages >= pages or (await _sample(connection, files))[0] > 0.9:
                    break
            pages = files.pages
            for moved in compaction_plan.moved_pages(files, await step_rows(connection)):
                if not await self._move(connection, oid, parent, moved):
                    break
        if files and files.size_bytes < before.size_bytes:
            self._retry_s[oid] += self.rest_s
            _log.info("sink_table_compacted", table=files.name, freed_bytes=before.size_bytes - files.size_bytes)

    async def _move(self, connection: Connection, oid: int, parent: int, pages: range) -> bool:
        """Move the rows of some pages, with the triggers off. Return whether all went to earlier pages."""
        async with turn(connection, takes_bytes=None):
            if files := await _describe(connection, oid, parent):
                await connection.execute(f"LOCK ONLY {files.name} IN SHARE ROW EXCLUSIVE MODE")
                files = await _describe(connection, oid, parent)  # now no column or foreign key can be added
            if not files or not compaction_plan.may_move_rows(files):
                return False
            switches = await connection.fetch(_SWITCH_TRIGGERS, oid, [TRIGGER_NAME])
            toast = await connection.fetch(_TOAST_SIZE, oid)
            async with connection.transaction() as savepoint:
                try:
                    await connection.execute("; ".join([_BEGIN_MOVING, *(off for off, _ in switches)]))
                except psycopg.errors.FeatureNotSupported:  # a chunk has a trigger that is not the sink's
                    savepoint.force_rollback = True
                    return False
                cursor = await connection.execute(f"""
                    WITH taken AS (
                        DELETE FROM ONLY {files.name} WHERE ctid >= '({pages.start},0)' AND ctid < '({pages.stop},0)'
                        RETURNING {files.columns}
                    ), put AS (
                        INSERT INTO {files.name} ({files.columns}) OVERRIDING SYSTEM VALUE TABLE taken RETURNING ctid
                    ) SELECT FROM put WHERE ctid >= '({pages.start},0)' LIMIT 1
                """)
                # A large payload is in a second file. If it went to that file's end, nothing could be truncated there.
                savepoint.force_rollback = bool(cursor.rowcount) or await connection.fetch(_TOAST_SIZE, oid) != toast
                for _, switch_on in switches:
                    await connection.execute(switch_on)
        return not savepoint.force_rollback

    async def _reindex(
        self, connection: Connection, oid: int, files: Files, entries_bytes: float, *, is_past: bool, is_all: bool
    ) -> None:
        """REINDEX waits for every older transaction, and can't run in one that would limit its time."""
        async with turn(connection, takes_bytes=None):
            indexes = await connection.fetch(_READ_INDEXES, oid)
            if is_past:
                await connection.execute(f"ALTER INDEX {files.key} SET (fillfactor = 100)")
        # An index that is not valid is from a crash. A new one needs room for itself, for its sort and for its WAL.
        commands: dict[str, float | None] = {f"DROP INDEX CONCURRENTLY {name}": None for name, ok in indexes if not ok}
        names = [files.key, *(name for name, is_valid in indexes if is_valid and is_all)]
        commands |= {f"REINDEX INDEX CONCURRENTLY {name}": 3.5 * entries_bytes for name in names}
        for command, takes_bytes in commands.items():
            try:
                async with room_for(connection, takes_bytes), asyncio.timeout(20 + files.size_bytes / 1e6):
                    await connection.execute(command)
            except TimeoutError:
                raise psycopg.OperationalError(f"a long transaction holds up {command}") from None


async def _vacuum(connection: Connection, files: Files) -> None:
    """A VACUUM that is cancelled for its write-ahead log keeps what it has done, so it continues after a checkpoint."""
    for attempts_left in reversed(range(_VACUUM_ATTEMPTS)):
        try:
            async with room_for(connection, None):
                await connection.execute(f"VACUUM (INDEX_CLEANUP true) {files.name}")
        except psycopg.errors.DiskFull as error:
            if not attempts_left or not isinstance(error.__cause__, psycopg.errors.QueryCanceled):
                raise
        else:
            return


async def can_shrink(connection: Connection, oid: int) -> bool:
    """Whether the space of a plain table's deleted rows goes back to the disk."""
    files = await _describe(connection, oid, oid)
    return files is not None and compaction_plan.may_move_rows(files)


async def _describe(connection: Connection, oid: int, parent: int) -> Files | None:
    rows = await connection.fetch(_DESCRIBE, oid, parent)
    return Files(*rows[0]) if rows else None


async def _sample(connection: Connection, files: Files) -> tuple[float, float]:
    """Estimate how full the pages are, and the size of the key's entries, whose header is 16 bytes shorter."""
    cursor = await connection.execute(f"""
        SELECT avg(least(row_bytes, {PAGE_BYTES}))::float8, avg(key_bytes)::float8
        FROM generate_series(0, {files.pages - 1}, {1 + files.pages // _SAMPLED_PAGES}) AS sampled (page), LATERAL (
            SELECT coalesce(sum((pg_column_size(r.*) + 7) / 8 * 8 + 4), 0) AS row_bytes,
                coalesce(sum((pg_column_size(ROW({files.key_columns})) - 16 + 7) / 8 * 8 + 4), 0) AS key_bytes
            FROM ONLY {files.name} AS r
            WHERE ctid >= format('(%s,0)', sampled.page)::tid AND ctid < format('(%s,0)', sampled.page + 1)::tid
        ) AS sizes
    """)
    ((row_bytes, key_bytes),) = await cursor.fetchall()
    return (row_bytes / PAGE_BYTES / files.fill_factor, key_bytes * files.pages) if files.pages else (1.0, 0.0)
