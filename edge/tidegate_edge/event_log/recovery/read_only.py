"""Opens an event log on a disk that has failed, so that the uplink can forward what is still readable.

Nothing is written. The uplink's progress is kept in memory, under a new producer id. To the next start, the disk then
looks like a restored backup, and the bridge reports which events the core already has (ADR 0030, ADR 0052).

A stream halts where it can't be read, or where an event would have to be changed or dropped. Skipping events would need
a loss record on disk. Its events stay for the next start that can write.
"""

import asyncio
import sqlite3
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import structlog

from tidegate_edge.errors import EventLogFailed
from tidegate_edge.event_log.changes import AddBatchSet, Change, RefuseEvent, SettleBatchSet, TakeProducer
from tidegate_edge.event_log.committer import Committed, Committer, Draft, Group, failure
from tidegate_edge.event_log.event import NO_ROWS, Incoming, Rows
from tidegate_edge.event_log.log import EventLog
from tidegate_edge.event_log.opening import FILE_NAME, DirectoryLock, assume_implied_batch_sets, check_owner, load
from tidegate_edge.event_log.recovery.epochs import DropDelivered, Renumber
from tidegate_edge.event_log.resend.repair import Inherit
from tidegate_edge.event_log.state import LogLimits, LogState, StreamState
from tidegate_edge.event_log.storage import runs, schema
from tidegate_edge.event_log.storage.database import Database
from tidegate_edge.event_log.storage.space import drop_cached
from tidegate_edge.event_log.storage.wal import wal_of
from tidegate_edge.event_log.transaction import Transaction
from tidegate_wire.uplink.event import LOSS_STREAM

_IN_MEMORY: Final = "mode=memory"
_SETTLE_S: Final = 30.0
_LOOK_INTERVAL_S: Final = 0.1
"""A stream that has reached damage waits at most this long for the answers to its earlier batches, before it halts."""


log = structlog.get_logger()


class _Remaining:
    """Reads the events that have not been removed. The file still has the removed ones."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._connection = connection
        self._bounds: defaultdict[str, list[int]] = defaultdict(list)
        """By stream, the sorted sequences at which a removed range begins or has ended."""

    def remove(self, stream: str, first: int, last: int) -> None:
        bounds = self._bounds[stream]
        start, end = bisect_right(bounds, first - 1), bisect_right(bounds, last + 1)
        bounds[start:end] = [bound for bound, at in ((first, start), (last + 1, end)) if at % 2 == 0]

    def read(self, stream: StreamState, first: int, last: int, rows_max: int, bytes_max: int) -> Rows:
        bounds, first = self._bounds[stream.name], max(first, stream.first_kept)
        while True:
            if (at := bisect_right(bounds, first)) % 2:
                first = bounds[at]
            rows = runs.read(self._connection, stream, first, last, rows_max=rows_max, bytes_max=bytes_max)
            staying = [at for at, sequence in enumerate(rows.sequences) if bisect_right(bounds, sequence) % 2 == 0]
            if staying or not rows:
                return rows.pick(staying)
            first = rows.sequences[-1] + 1


class _MemoryTransaction(Transaction):
    remaining: _Remaining

    def read(
        self,
        stream: StreamState,
        first: int,
        last: int,
        rows_max: int = runs.UNLIMITED,
        bytes_max: int = runs.UNLIMITED,
    ) -> Rows:
        return self.remaining.read(stream, first, last, rows_max, bytes_max)

    def keep_removed(self, stream: StreamState, rows: Rows) -> None:
        """The file still has them."""

    def remove(self, stream: StreamState, first: int, last: int, but: Rows = NO_ROWS) -> int:
        removed = sorted(set(self.read(stream, first, last).sequences).difference(but.sequences))
        for sequence in removed:
            self.remaining.remove(stream.name, sequence, sequence)
        return len(removed)

    def keeps(self, stream: StreamState) -> bool:  # noqa: ARG002 - the signature of `Transaction`
        return False


class _MemoryCommitter(Committer):
    """Applies changes to the state alone. One that has to write to the file fails, and the others go on."""

    def __init__(
        self, connection: sqlite3.Connection, path: Path, edge: str, state: LogState, limits: LogLimits
    ) -> None:
        super().__init__(connection, path, edge, state, limits)
        self.remaining = _Remaining(connection)
        connection.executescript(
            "PRAGMA temp_store = MEMORY; CREATE TEMP TABLE meta (key TEXT PRIMARY KEY, value);"
            "INSERT INTO temp.meta SELECT * FROM main.meta"
        )

    def draft(self, _groups: Sequence[Group], _changes: Sequence[Change[Any]]) -> None:
        return None

    def commit(self, groups: Sequence[Group], changes: Sequence[Change[Any]], _draft: Draft | None = None) -> Committed:
        assert not groups
        return Committed(0, [self._apply(change) for change in changes], "")

    def needs_maintenance(self, *, is_idle: bool) -> bool:  # noqa: ARG002 - the signature of `Committer`
        return False

    def check_kept(self) -> None:
        pass

    def _apply(self, change: Change[Any]) -> Any:
        transaction = _MemoryTransaction(self._connection, self.state, self._encoder, self.limits, 0)
        transaction.remaining = self.remaining
        for name, stream in self.state.streams.items():
            for first, last in stream.settled:
                self.remaining.remove(name, first, last)
                transaction.stream(name).settled = ()
        try:
            result = change.apply(transaction)
        except sqlite3.Error as error:
            return failure(error, self._directory)
        self.state = transaction.state
        return result


class ReadOnlyLog(EventLog):
    """A log that has failed from the start, except for reading and for the changes of the uplink."""

    _remaining: _Remaining

    @classmethod
    async def open_after(
        cls, cause: EventLogFailed, directory: Path, *, edge: str, streams: Sequence[str]
    ) -> ReadOnlyLog:
        """Open the log as the disk has it, without cached pages. If that fails too, it is empty and not `is_readable`.

        Raises:
            EventLogInUse, EventLogTooNew, WrongEdge, EventLogDamaged: see `errors`.
        """
        path, lock, is_readable = directory / FILE_NAME, None, True
        try:
            with suppress(OSError):
                lock = await asyncio.to_thread(DirectoryLock, directory, is_writable=False)
            try:
                database, committer = await _connect(path, edge, await asyncio.to_thread(_uncached_options, path))
            except (OSError, sqlite3.Error, UnicodeDecodeError) as error:
                log.error("event_log.unreadable", reason=str(error))  # noqa: TRY400 - the error explains itself
                (database, committer), is_readable = await _connect(path, edge, _IN_MEMORY), False
        except BaseException:
            if lock is not None:
                lock.release()
            raise
        absent = {*streams, LOSS_STREAM} - committer.state.streams.keys()
        committer.state.streams |= {name: StreamState(0, name) for name in sorted(absent)}
        self = cls(directory, lock, database, committer, reader=database)
        self._remaining, self.halted, self.is_readable = committer.remaining, absent, is_readable
        self._failed.set_result(cause)
        return self

    async def append(self, events: Sequence[Incoming], note: bytes = b"") -> None:  # noqa: ARG002 - nothing is stored
        """Raise `EventLogFailed`."""
        raise self._refusal()

    async def change[T](self, change: Change[T]) -> T:
        """Apply a change of the uplink in memory.

        Raises:
            EventLogFailed: it is another change, or its stream has halted.
        """
        stream = self._stream_of(change)
        try:
            return await self._writer.change(change)
        except EventLogFailed as error:
            if stream is not None:
                self._halt(stream, error)
            raise

    def _stream_of(self, change: object) -> str | None:
        match change:
            case TakeProducer():
                return None
            case AddBatchSet() | Inherit() | RefuseEvent() | DropDelivered() | Renumber():
                return change.stream
            case SettleBatchSet():
                return next(batch.stream for batch in self.batches if batch.cut == change.cut)
        raise self._refusal()

    async def read[T](
        self, stream: str, first: int, last: int, convert: Callable[[Rows], T], *, rows_max: int, bytes_max: int
    ) -> T | None:
        """See `EventLog`. Damage halts the stream only once the events before it are forwarded."""
        state = self.stats.streams[stream]

        def work(_connection: sqlite3.Connection) -> T | None:
            try:
                rows = self._remaining.read(state, first, last, rows_max, bytes_max)
            except sqlite3.Error:  # the first run may be sound
                rows = self._remaining.read(state, first, last, rows_max, 1)
            return convert(rows) if rows else None

        try:
            return await self._read(work)
        except EventLogFailed as error:
            if first > state.first_unbatched:
                return None
            with suppress(TimeoutError):
                async with asyncio.timeout(_SETTLE_S):
                    while self.stats.streams[stream].first_kept < first:  # noqa: ASYNC110 - once in a card's life
                        await asyncio.sleep(_LOOK_INTERVAL_S)
            self._halt(stream, error)
            raise

    def _refusal(self) -> EventLogFailed:
        return EventLogFailed(str(self.failure))

    def _halt(self, stream: str, error: EventLogFailed) -> None:
        self.halted.add(stream)
        log.error("event_log.stream_halted", stream=stream, events=self.stats.streams[stream].events, reason=str(error))


def _uncached_options(path: Path) -> str:
    """Drop the files' cached pages, and return the options with which SQLite reads them without creating a file."""
    for file in (path, wal_of(path)):
        with suppress(OSError):  # the pages are dropped even if their sync fails
            drop_cached(file)
    if not wal_of(path).exists() or not wal_of(path).stat().st_size:
        return "mode=ro" if Path(f"{path}-journal").exists() else "mode=ro&immutable=1"
    return "mode=ro&readonly_shm=1" if Path(f"{path}-shm").exists() else "mode=ro"


async def _connect(path: Path, edge: str, options: str) -> tuple[Database, _MemoryCommitter]:
    def begin(connection: sqlite3.Connection) -> _MemoryCommitter:
        if options == _IN_MEMORY:
            schema.create(connection, edge, is_new_site=False)
        state = load(connection)
        check_owner(connection, path, edge)
        committer = _MemoryCommitter(connection, path, edge, state, LogLimits())  # no limit may drop an event
        assume_implied_batch_sets(connection, committer)
        return committer

    database = await Database.open(path, options)
    try:
        return database, await database.run(begin)
    except BaseException:
        await database.close()
        raise
