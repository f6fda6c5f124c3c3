"""Keeps the work beside the writing of events from filling the database's disk, also by its write-ahead log (WAL).

The first change of a page after a checkpoint copies the whole page into the WAL, so even a DELETE needs about as much
room as its rows have. PostgreSQL reuses the WAL's files only after the next checkpoint. By default, that waits for a
gigabyte of WAL, and a server that can't write its WAL crashes, and can't start again.

So on a disk with little room, the WAL since the last checkpoint has a **budget**, which is half of the free space.
A step that finds the budget spent requests a checkpoint. The following steps then write into the same files again, so
a retention can delete any amount. If the role may not request one, the step fails, and a later round comes after
PostgreSQL's own checkpoint.

Nobody knows beforehand what a VACUUM writes, or a user's trigger. So each step is also watched from a second
connection, and is cancelled at twice the budget. That connection stays open, because a step can write many megabytes
in the time that a login takes.
"""

import asyncio
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Final, NamedTuple

import psycopg
from psycopg import errors

from tidegate.errors import TidegateError
from tidegate_runtime.disks.room import disk_of, headroom_bytes, margin_bytes
from tidegate_runtime.disks.usage import Disk
from tidegate_runtime.tasks import spawn_awaited
from tidegate_sinks.postgres.database import Connection, transaction
from tidegate_sinks.postgres.location import folder_of

_SEGMENT_BYTES: Final = 16 * 1024**2
"""The WAL grows by files of this size."""
_AMPLE_BYTES: Final = 3 * 1024**3
"""With this much free space, the WAL needs no budget."""
ROW_BYTES: Final = 16 * 1024
"""The budget for changing a row. A step then takes only half of the budget, even if each row is on another page."""
_STEP_ROWS_MAX: Final = 50_000
_WATCH_INTERVAL_S: Final = 0.02

# Every role may read all of this. Only privileged ones may list the WAL's files, so a failing archive counts as
# holding all that was ever written.
_READ_WAL: Final = """
    SELECT (pg_current_wal_insert_lsn() - redo_lsn)::bigint, greatest(redo_lsn - lsn, 0)::bigint, coalesce(holder, '')
    FROM pg_control_checkpoint() LEFT JOIN (
        SELECT restart_lsn, 'the replication slot ' || slot_name FROM pg_replication_slots
        UNION ALL SELECT '0/0', 'a failing archive' FROM pg_stat_archiver
        WHERE last_failed_time > coalesce(last_archived_time, '-infinity') AND current_setting('archive_mode') <> 'off'
    ) AS holders (lsn, holder) ON lsn < redo_lsn ORDER BY lsn LIMIT 1
"""


class Wal(NamedTuple):
    """The part of the WAL whose files PostgreSQL can't reuse yet."""

    recent_bytes: int
    """What was written since the last checkpoint."""
    held_bytes: int
    """What is older, and still kept for the `holder`."""
    holder: str


async def read_wal(connection: Connection) -> Wal:
    """Describe the WAL, also while the connection is busy."""
    async with connection.observer.connection() as observer:
        return Wal(*(await observer.fetch(_READ_WAL))[0])


def budget_bytes(disk: Disk) -> float:
    """Return how much WAL may be written between two checkpoints. One further file always fits."""
    return (disk.free_bytes - _SEGMENT_BYTES) / 2


async def _disks(connection: Connection) -> tuple[Disk, Disk] | None:
    """Return the disk of the tables, and that of the WAL. It counts as the same one if its folder is closed to us."""
    if (folder := await folder_of(connection)) and (disk := await asyncio.to_thread(disk_of, folder)):
        return disk, await asyncio.to_thread(disk_of, folder / "pg_wal") or disk
    return None


async def step_rows(connection: Connection) -> int:
    """Return how many rows one step may change. Call this outside any transaction."""
    budget = budget_bytes(disks[1]) if (disks := await _disks(connection)) else math.inf
    return int(min(max(budget / ROW_BYTES, 100), _STEP_ROWS_MAX))


@asynccontextmanager
async def room_for(connection: Connection, takes_bytes: float | None = 0, margins: float = 0.5) -> AsyncIterator[None]:
    """Guard a step that adds about `takes_bytes` to the tables. None is for a step that gives space back.

    Other steps leave `margins` times the free space at which the sink pauses, so that retention always has room.
    Enter this outside any transaction. It does nothing if this machine can't see the database's disk.

    Raises:
        DiskFull: there is no room for the step, or it was cancelled. The message says why.
    """
    if (disks := await _disks(connection)) is None:
        yield
        return
    disk, wal_disk = disks
    left_bytes = margins * margin_bytes(disk, connection.settings.disk_free_bytes_min)
    if not takes_bytes:  # a retention waits for such steps as the closing of hours, so no setting may stop them
        left_bytes = min(left_bytes, headroom_bytes(disk.total_bytes) / 2)
    if takes_bytes is not None and disk.free_bytes - takes_bytes < left_bytes:
        raise errors.DiskFull(f"the database's disk is nearly full, and {left_bytes / 2**20:,.0f} MiB must stay free")
    if wal_disk.free_bytes < _AMPLE_BYTES:
        await _renew_budget(connection, wal_disk)
    ended = asyncio.get_running_loop().create_future()
    watching = spawn_awaited(_watch(connection, ended))
    try:
        try:
            yield
        finally:
            ended.set_result(None)
            has_cancelled = await watching
    except errors.QueryCanceled as error:
        if has_cancelled:
            raise errors.DiskFull("the write-ahead log would have filled the database's disk") from error
        raise


async def _renew_budget(connection: Connection, disk: Disk) -> None:
    """No checkpoint frees WAL that is held. So then all steps stop at half of the usual margin."""
    wal, budget = await read_wal(connection), budget_bytes(disk)
    if budget < 100 * ROW_BYTES:
        raise errors.DiskFull("the database's disk has no room for the write-ahead log")
    if wal.held_bytes > budget and disk.free_bytes < headroom_bytes(disk.total_bytes) / 2:
        raise errors.DiskFull(f"the database's disk is nearly full, and {wal.holder} holds the write-ahead log")
    if wal.recent_bytes > budget:
        try:
            async with transaction(connection, is_long=True):
                await connection.execute("CHECKPOINT")
        except errors.InsufficientPrivilege:
            raise errors.DiskFull(
                "the database's disk is nearly full, so the work waits for PostgreSQL's next checkpoint; "
                "to speed it up, grant pg_checkpoint to the sink's role"
            ) from None


async def _watch(connection: Connection, ended: asyncio.Future[None]) -> bool:
    """Return whether the step was cancelled. A request to cancel is lost between two statements, so it is repeated."""
    has_cancelled = False
    while not (await asyncio.wait([ended], timeout=_WATCH_INTERVAL_S))[0]:
        if (disks := await _disks(connection)) and disks[1].free_bytes < _AMPLE_BYTES:
            with suppress(TidegateError, psycopg.Error):  # the step meets the same failure
                if (await read_wal(connection)).recent_bytes > 2 * budget_bytes(disks[1]) and not ended.done():
                    has_cancelled = True
                    await connection.cancel_safe()
    return has_cancelled
