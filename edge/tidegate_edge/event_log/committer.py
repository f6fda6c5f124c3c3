"""Runs transactions on the writer's connection, one at a time. All but `defer` and `draft` run on its thread.

A failed transaction leaves nothing in the file or in memory. A full disk or quota (`DiskFull`) and another process's
lock (`Locked`) are temporary. Any other failure stops the log (`EventLogFailed`), because after a failed fsync the
kernel may report success for pages that it has dropped.
"""

import sqlite3
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from tidegate_edge.errors import BatchSetConflict, EventLogFailed
from tidegate_edge.event_log.changes import Change, Flush
from tidegate_edge.event_log.clock.backlog_clock import BacklogClock
from tidegate_edge.event_log.event import EventEncoder, Incoming
from tidegate_edge.event_log.resend.kept_limits import KeptLimits
from tidegate_edge.event_log.retention import Retention
from tidegate_edge.event_log.room import Blocked, Room
from tidegate_edge.event_log.state import LogLimits, LogState
from tidegate_edge.event_log.storage.procedures import Procedures
from tidegate_edge.event_log.storage.schema import used_bytes
from tidegate_edge.event_log.storage.space import Reserve, disk_bytes, free_bytes, is_out_of_space
from tidegate_edge.event_log.storage.wal import preallocate, reaches
from tidegate_edge.event_log.transaction import NeedsDatabase, Transaction

CHECKPOINT_BYTES: Final = 4 * 1024 * 1024
"""The size at which the write-ahead log is checkpointed and restarted.

That is rare enough for its two fsyncs not to matter.
"""

VACUUM_SLACK_BYTES: Final = 4 * 1024 * 1024
"""The bytes of free pages that stay in the file for the next events. The rest is returned to the file system."""

VACUUM_BYTES: Final = 2 * 1024 * 1024
"""The bytes that one vacuum step frees. Appends wait about ten milliseconds for it."""

_KEPT_SLACK_PART: Final = 16
"""Free pages of up to this part of the kept events' size stay too. New events soon fill what expired ones leave."""

_DRAINED_BYTES: Final = 512 * 1024
"""This many bytes of free pages show that a backlog has drained. An uplink that keeps up leaves fewer."""

_LOOK_BYTES: Final = 256 * 1024
"""The estimated bytes written between two checks of the write-ahead log's size."""

_COMMIT_BYTES: Final = 7_000
"""The approximate bytes that a small commit writes to the disk."""

_UNMEASURED_BYTES_MAX: Final = 1024 * 1024
"""The most bytes that are stored before SQLite is asked again for the log's size."""

_PLENTY_BYTES: Final = 1024 * 1024 * 1024
_PLENTY_S: Final = 0.25
"""While the disk has plenty of free space, it is not checked again for this long."""

_TRUNCATE_WAL: Final = "PRAGMA wal_checkpoint(TRUNCATE)"


class DiskFull(Exception):  # noqa: N818  # a state
    """The file system had no room for the transaction; nothing of it was written."""


class Locked(Exception):  # noqa: N818  # a state
    """Another process holds a lock on the database, such as a person in the sqlite3 shell; nothing was written."""


class Group(NamedTuple):
    """Events that are committed together, or that wait together for free space."""

    events: Sequence[Incoming]
    note: bytes
    event_count: int


class Committed(NamedTuple):
    """The outcome of one transaction."""

    groups: int
    """How many groups, from the first on, are stored."""
    results: Sequence[Any]
    """For each change, its result or the `BatchSetConflict` that it raised."""
    blocked: Blocked
    """Why the other groups have to wait."""


Draft = tuple[Transaction, Committed]
"""A prepared transaction that only has to be written, and its outcome once it is."""


class Committer:
    """Owns the writer connection's transactions and the resulting state."""

    def __init__(
        self, connection: sqlite3.Connection, path: Path, edge: str, state: LogState, limits: LogLimits
    ) -> None:
        self.state = state
        self.limits = limits
        self.room = Room(limits, state.streams)
        self.backlog_clock = BacklogClock(connection, state)
        self.kept_limits = KeptLimits(limits, self.backlog_clock)
        self.estimated_bytes = 0
        """The estimated bytes written since the log was opened, for kernels that do not count them."""
        self._connection = connection
        self._path = path
        self._directory = path.parent
        self._disk_bytes = 0
        self._encoder = EventEncoder(edge)
        self._procedures = Procedures(connection)
        self._has_space_until_s = 0.0
        self._unmeasured_bytes = 0
        self._reserve = Reserve(path, limits.reserve_bytes)
        self._looked_at_bytes = 0
        self._pinned_bytes = 0
        """The size of the write-ahead log when a reader last blocked a checkpoint.

        The next attempt counts from there.
        """
        self._is_checkpoint_due = self._has_vacuumed = self._is_shrunk = False

    def prepare_files(self) -> None:
        """Checkpoint the write-ahead log and fill it, before the first commit.

        Raises:
            EventLogFailed: the log can't be used.
        """
        connection, path, limits = self._connection, self._path, self.limits
        with self._if_possible():
            self._disk_bytes = disk_bytes(self._directory)
            connection.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchall()  # a torn commit is discarded permanently
            wal_bytes = CHECKPOINT_BYTES + _LOOK_BYTES
            if self._reserve.hold() and free_bytes(self._directory) > limits.disk_free_bytes_min + 4 * wal_bytes:
                connection.execute("BEGIN IMMEDIATE")  # nobody else appends to it meanwhile
                preallocate(path, wal_bytes)
                connection.execute("COMMIT")

    def defer(self, change: Change[Any]) -> Any:
        """Apply a change that `can_wait` to the state alone; the next transaction writes it."""
        transaction = self._begin(None)
        result = _apply(change, transaction)
        self.state = transaction.state
        return result

    def draft(self, groups: Sequence[Group], changes: Sequence[Change[Any]], /) -> Draft | None:
        """Prepare the next `commit` without any I/O, if that is possible (ADR 0008)."""
        try:
            return self._work_out(None, groups, changes, has_space=True)
        except NeedsDatabase:
            return None

    def commit(
        self, groups: Sequence[Group], changes: Sequence[Change[Any]], draft: Draft | None = None, /
    ) -> Committed:
        """Run one transaction with every change, and with as many groups as there is room for.

        Raises:
            DiskFull: nothing was written, because the disk is full.
            Locked: nothing was written; another process holds a lock.
            EventLogFailed: the log can't be used any more.
        """
        try:
            has_space = bool(groups) and self._has_space()
            if groups and not self.room.is_uniform:
                draft = None if self.room.note_disk(self.state, has_space=has_space) else draft
                has_space = True
            if draft is None or (groups and not has_space):
                draft = None
                self._connection.execute("BEGIN IMMEDIATE")
                transaction, committed = self._work_out(self._connection, groups, changes, has_space=has_space)
                transaction.write()
                self._connection.execute("COMMIT")
            else:
                transaction, committed = draft
                self._procedures.commit(transaction.statements)
        except (sqlite3.Error, OSError) as error:
            raise self._roll_back(error) from error
        self.state = transaction.state
        if draft is not None:
            self._weigh(transaction)
        self.estimated_bytes += _COMMIT_BYTES + 2 * transaction.spilled_bytes
        if changes or self.estimated_bytes - self._looked_at_bytes >= _LOOK_BYTES:
            self._look_at_wal()
        self._is_shrunk &= not has_space or self.room.disk_bytes_max is not None
        return committed

    def needs_maintenance(self, *, is_idle: bool) -> bool:
        """Whether `maintain` has something to do."""
        if self._is_checkpoint_due or self.kept_limits.has_work(self.state):
            return True
        return self._wants_vacuum(is_idle=is_idle) or (is_idle and self._has_vacuumed)

    def check_kept(self) -> None:
        """Check the disk's free space and the kept events' age, so that `needs_maintenance` is up to date."""
        with suppress(OSError):  # the next write reports a failed disk
            self.kept_limits.note_disk(self.state, free_bytes(self._directory), self._disk_bytes)
        self.kept_limits.note_time(self.state)

    def maintain(self, *, is_idle: bool) -> int | None:
        """Delete kept events, vacuum free pages and checkpoint the write-ahead log, as far as each is due.

        Return the size of the write-ahead log, if a checkpoint measured it.

        Raises:
            EventLogFailed: the log can't be used any more.
        """
        wal_bytes = None
        if self.kept_limits.has_work(self.state):
            self._trim_kept()
        with self._if_possible():
            if self._wants_vacuum(is_idle=is_idle):
                is_owed = self.kept_limits.must_vacuum(self.state)
                self._vacuum(VACUUM_BYTES // self.state.page_bytes)
                self._has_vacuumed = True
                self._look_at_wal()
                self._is_checkpoint_due |= is_owed  # only a checkpoint shortens the file
        with self._if_possible():
            if self._is_checkpoint_due or (is_idle and self._has_vacuumed and not self._wants_vacuum(is_idle=True)):
                wal_bytes = self._checkpoint()
        return wal_bytes

    def shrink(self) -> None:
        """Release the space that the log's files hold but do not use: the free pages and the write-ahead log's file.

        This is for a disk that is so small or so full that it lacks just this space. On other disks the space would
        only be written again.

        Raises:
            EventLogFailed: the log can't be used any more.
        """
        self.check_kept()
        if self.kept_limits.has_work(self.state):
            self._trim_kept()
        if self._is_shrunk and not self.state.free_bytes:
            return
        with self._if_possible():
            self._connection.executescript(_TRUNCATE_WAL)
            self._vacuum(0)
            self._is_shrunk = not self._connection.execute(_TRUNCATE_WAL).fetchone()[0]
        # Pages leave the write-ahead log by way of the database, free ones too, and there was no room for that.
        if self.state.free_bytes >= _DRAINED_BYTES and self._reserve.release():
            self.shrink()

    def check_disk(self) -> None:
        """Check whether a disk that was short of space has enough again.

        Streams that drop reuse the file's free pages. Without such events, the file gives them back.

        Raises:
            EventLogFailed: the log can't be used any more.
        """
        is_reused = any(one.unbatched and self.limits.drops(one.name) for one in self.state.streams.values())
        if not is_reused and (self.state.free_bytes >= _DRAINED_BYTES or not self._is_shrunk):
            self.shrink()
        with self._if_possible():
            self.room.note_disk(self.state, has_space=self._has_space())

    def make_space(self) -> bool:
        """After `DiskFull`, release the reserve and use its space to empty the write-ahead log.

        Return whether there was a reserve.

        The log's pages need room in the database before the log's own file can be used again; this is why the reserve
        is larger than the log usually becomes.

        Raises:
            EventLogFailed: the log can't be used any more.
        """
        was_held, self._has_space_until_s = self._reserve.release(), 0.0
        with self._if_possible():
            self._connection.execute("PRAGMA wal_checkpoint(RESTART)").fetchall()
        return was_held

    def _work_out(
        self,
        connection: sqlite3.Connection | None,
        groups: Sequence[Group],
        changes: Sequence[Change[Any]],
        *,
        has_space: bool,
    ) -> Draft:
        blocked: Blocked = ""
        transaction = self._begin(connection)
        results = [_apply(change, transaction) for change in changes]
        is_last = any(isinstance(change, Flush) and change.is_last for change in changes)
        if has_space or not groups:
            self.backlog_clock.note(transaction, appends=bool(groups), is_last=is_last)
        appended, retention = 0, Retention(transaction, self.backlog_clock)
        for events, note, _ in groups:
            if events and not (has_space and retention.make_room(events, self.room)):
                blocked = "backlog_full" if has_space else "disk_full"
                break
            transaction.append(events)
            if note:
                transaction.add_note(note)
            appended += 1
        transaction.finish(copies_states=is_last)
        return transaction, Committed(appended, results, blocked)

    def _begin(self, connection: sqlite3.Connection | None) -> Transaction:
        return Transaction(connection, self.state, self._encoder, self.limits, time.time_ns() // 1_000_000)

    def _has_space(self) -> bool:
        if time.monotonic() >= self._has_space_until_s:
            disk_free_bytes = free_bytes(self._directory)
            self.kept_limits.note_disk(self.state, disk_free_bytes, self._disk_bytes)
            spare_bytes = disk_free_bytes - max(1, self.limits.disk_free_bytes_min)
            if spare_bytes < 0:
                return self._gives_way() and self.state.kept_bytes + self.state.free_bytes >= -spare_bytes
            if spare_bytes >= _PLENTY_BYTES:
                self._has_space_until_s = time.monotonic() + _PLENTY_S
        return self._reserve.hold() or self._gives_way()

    def _gives_way(self) -> bool:
        """Whether kept events, or the pages that they have left, still make room on a disk that is short of space."""
        return self.state.kept_events > 0 or self.kept_limits.must_vacuum(self.state)

    def _trim_kept(self) -> None:
        """Take one step of `KeptLimits`. On a full disk, the reserve makes room for it."""
        is_stepped = self._step_kept()
        if not is_stepped and self._has_no_room_to_write() and self.make_space():
            is_stepped = self._step_kept()
        if not is_stepped:
            self.kept_limits.postpone()

    def _has_no_room_to_write(self) -> bool:
        with suppress(OSError):
            return free_bytes(self._directory) < CHECKPOINT_BYTES
        return False

    def _step_kept(self) -> bool:
        before = self.state
        with self._if_possible():
            transaction = self._begin(self._connection)
            self._connection.execute("BEGIN IMMEDIATE")
            is_done = self.kept_limits.step(transaction)
            transaction.finish()
            transaction.write()
            self._connection.execute("COMMIT")
            self.state = transaction.state
            self.kept_limits.stepped(is_done=is_done)
            self._look_at_wal()
        return self.state is not before

    def _weigh(self, draft: Transaction) -> None:
        """Update the sizes after a committed draft.

        They are estimated while the log only grows and is far from its limit.
        """
        state, grown_bytes = self.state, draft.spilled_bytes
        if not (grown_bytes or draft.has_swept):
            return
        state.file_bytes, state.free_bytes = state.file_bytes + grown_bytes, max(0, state.free_bytes - grown_bytes)
        self._unmeasured_bytes += grown_bytes
        is_near_limit = state.log_bytes + 4 * _UNMEASURED_BYTES_MAX >= self.room.bytes_max()
        if draft.has_swept or is_near_limit or self._unmeasured_bytes >= _UNMEASURED_BYTES_MAX:
            with self._if_possible():
                state.file_bytes, state.free_bytes = used_bytes(self._connection, state.page_bytes)
                self._unmeasured_bytes = 0

    def _look_at_wal(self) -> None:
        self._looked_at_bytes = self.estimated_bytes
        self._is_checkpoint_due = reaches(self._path, self._pinned_bytes + CHECKPOINT_BYTES, self.state.page_bytes)

    def _wants_vacuum(self, *, is_idle: bool) -> bool:
        """Whether to vacuum now.

        A vacuum moves pages and blocks appends, so it runs only at the end of a drain, and while the log is busy only
        together with a checkpoint.
        """
        excess_bytes = self.state.free_bytes - VACUUM_SLACK_BYTES
        if excess_bytes < VACUUM_BYTES:
            return False
        if self.kept_limits.must_vacuum(self.state):
            return True
        if excess_bytes < self.state.kept_bytes // _KEPT_SLACK_PART:
            return False
        unbatched_bytes = (
            self.state.used_bytes if any(stream.unbatched for stream in self.state.streams.values()) else 0
        )
        return (is_idle or self._is_checkpoint_due) and excess_bytes >= 50 * unbatched_bytes

    def _vacuum(self, pages: int) -> None:
        # It gives a row without columns for each page, at which `execute` would stop after the first.
        self._connection.executescript(f"PRAGMA incremental_vacuum({pages})")
        state = self.state.copy()
        state.file_bytes, state.free_bytes = used_bytes(self._connection, state.page_bytes)
        self.state = state

    def _checkpoint(self) -> int:
        """Copy the write-ahead log into the database, and return its size in bytes."""
        self._is_checkpoint_due = False
        with self._if_possible():
            transaction = self._begin(self._connection)
            self._connection.execute("BEGIN IMMEDIATE")
            transaction.finish(copies_states=True)
            transaction.write()
            self._connection.execute("COMMIT")
            self.state = transaction.state
        _, frames, copied = self._connection.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchone()
        if frames * self.state.page_bytes > self.limits.wal_bytes_max:
            # Readers overlap so much that SQLite never gets to restart the write-ahead log, so wait for them.
            _, frames, copied = self._connection.execute(_TRUNCATE_WAL).fetchone()
        wal_bytes = int(frames) * self.state.page_bytes
        self._has_vacuumed &= frames != copied
        self._pinned_bytes = 0 if frames == copied else wal_bytes
        return wal_bytes

    @contextmanager
    def _if_possible(self) -> Iterator[None]:
        """Run maintenance that a full disk or another process's lock may postpone."""
        try:
            yield
        except (sqlite3.Error, OSError) as error:
            outcome = self._roll_back(error)
            if isinstance(outcome, EventLogFailed):
                raise outcome from error

    def _roll_back(self, error: sqlite3.Error | OSError) -> Exception:
        is_full = is_out_of_space(error)
        try:
            if self._connection.in_transaction:
                self._connection.execute("ROLLBACK")
        except sqlite3.Error as second:
            return failure(second, self._directory)
        if is_full:
            return DiskFull(f"the disk or the quota is used up ({error})")
        return Locked(str(error)) if is_locked(error) else failure(error, self._directory)


def is_locked(error: Exception) -> bool:
    """Whether the error means that another connection holds a lock."""
    return getattr(error, "sqlite_errorcode", 0) & 0xFF in {sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED}


def failure(error: Exception, directory: Path) -> EventLogFailed:
    """Build the error that the operator sees when the log can't continue."""
    name = getattr(error, "sqlite_errorname", type(error).__name__)
    return EventLogFailed(
        f"the event log in {directory} can't be used: {error} ({name})",
        hint=f"check the disk of {directory} (dmesg, df); once the edge can write to it, it checks the log and keeps "
        "everything that it can read",
    )


def _apply(change: Change[Any], transaction: Transaction) -> Any:
    try:
        result = change.apply(transaction)
    except BatchSetConflict as conflict:
        return conflict
    transaction.end_change()
    return result
