"""Tracks how far a partition's log is synced and committed, and wakes the requests that wait for either."""

import asyncio
import itertools
from collections import deque
from collections.abc import Callable, Sequence
from heapq import heappop, heappush
from typing import Final

from tidegate_core.errors import PartitionError, StorageFailed
from tidegate_core.log.flusher import Flusher, SyncJob
from tidegate_core.log.log import Log
from tidegate_core.log.segment import LogPosition
from tidegate_wire.identifiers import Offset
from tidegate_wire.records import BatchHeader

ENDS_KEPT: Final = 4096
"""How many end positions of uncommitted batches are cached. Others are looked up in the index."""


class HighWatermark:
    """The high watermark and its file position, which is cached from appends or looked up on demand."""

    __slots__ = ("_log", "_position", "ends", "offset")

    def __init__(self, log: Log) -> None:
        self._log = log
        self.offset = log.log_start_offset
        self._position: LogPosition | None = None
        self.ends: deque[LogPosition] = deque(maxlen=ENDS_KEPT)
        """The end positions of the uncommitted batches that this process wrote."""

    @property
    def position(self) -> LogPosition:
        """Return the high watermark's file position. Raise a StorageError if it can't be found."""
        position = self._position
        if position is None:
            position = self._position = self._log.position_at(self.offset)
        return position

    def wrote(self, before: LogPosition, headers: Sequence[BatchHeader]) -> None:
        """Record that batches were written at `before`, or at the start of the next segment."""
        end = self._log.end
        byte = before.byte if before.segment_base == end.segment_base else 0
        for header in headers[:-1]:
            byte += header.size_bytes
            self.ends.append(LogPosition(Offset(header.last_offset + 1), end.segment_base, byte))
        self.ends.append(end)

    def advance(self, offset: Offset) -> None:
        """Move the high watermark to `offset`, which must be in the log."""
        log, ends = self._log, self.ends
        assert self.offset <= offset <= log.log_end_offset
        self.offset = offset
        if offset == log.log_end_offset:
            ends.clear()
            self._position = log.end
            return
        position = None
        while ends and ends[0].offset <= offset:
            position = ends.popleft()
        self._position = position if position is not None and position.offset == offset else None

    def truncated(self) -> None:
        """Drop cached positions after a truncation, which never goes below the high watermark."""
        end = self._log.log_end_offset
        while self.ends and self.ends[-1].offset > end:
            self.ends.pop()

    def begin_anew(self) -> None:
        """Start again after the log was reset."""
        self.offset = self._log.log_start_offset
        self.ends.clear()
        self._position = None

    def forget_position(self) -> None:
        """Drop the cached position after segments were replaced."""
        self.ends.clear()
        self._position = None


class Syncing:
    """Tracks the syncs and checkpoints of one partition."""

    __slots__ = (
        "_is_checkpointing",
        "_log",
        "_on_failed",
        "_on_synced",
        "_take_snapshot",
        "_wants_checkpoint",
        "flusher",
        "is_stopped",
        "synced_offset",
    )

    def __init__(
        self,
        log: Log,
        flusher: Flusher,
        *,
        take_snapshot: Callable[[], Callable[[], None]],
        on_synced: Callable[[], None],
        on_failed: Callable[[StorageFailed], None],
    ) -> None:
        """`take_snapshot` captures the producers, and returns a function that writes them in a thread."""
        self.synced_offset = log.log_end_offset
        """One after the last record that is on this disk."""
        self.is_stopped = log.failure is not None
        """Nothing is synced any more."""
        self.flusher = flusher
        self._log = log
        self._take_snapshot = take_snapshot
        self._on_synced = on_synced
        self._on_failed = on_failed
        self._is_checkpointing = False
        self._wants_checkpoint = False

    def request_checkpoint(self) -> None:
        """Write a checkpoint soon, so that the next start has nothing to scan."""
        if not self.is_stopped and not self._log.is_checkpointed:
            self._wants_checkpoint = True
            self.flusher.request(self)

    def cut(self, synced_offset: Offset) -> None:
        """Handle a truncation, after which the log is synced up to `synced_offset`. A running sync no longer counts."""
        end = self._log.log_end_offset
        self.synced_offset = synced_offset
        if synced_offset < end:
            self.flusher.request(self)

    # --- called by the flusher

    def begin_sync(self) -> SyncJob | None:
        """What to sync now; None if there is nothing.

        Raises:
            OSError: no descriptor is free.
        """
        log = self._log
        is_done = log.is_synced and self.synced_offset >= log.log_end_offset
        if self.is_stopped or (is_done and not self._wants_checkpoint):
            return None
        write = None
        if not self._is_checkpointing and (self._wants_checkpoint or log.is_checkpoint_due):
            write = self._take_snapshot()
        job = log.begin_sync(write)
        if write is not None:
            self._is_checkpointing = True
            self._wants_checkpoint = False
        return job

    def end_sync(self, job: SyncJob | None, error: Exception | None) -> None:
        """Advance the synced offset after a job, or fail the partition permanently if the job failed."""
        if error is not None or job is None:
            self._on_failed(
                StorageFailed(
                    f"{self._log.directory} can't be synced: {error}",
                    hint="check the kernel log for disk errors, then restart the core",
                )
            )
        elif self.is_stopped:
            pass
        elif job.generation != self._log.generation:  # the log was truncated meanwhile, so sync again
            self.flusher.request(self)
        elif job.end.offset > self.synced_offset:
            self.synced_offset = job.end.offset
            self._on_synced()

    def end_checkpoint(self) -> None:
        """Note that a checkpoint has finished, so that the next one may be written."""
        self._is_checkpointing = False
        if self._wants_checkpoint:
            self.flusher.request(self)


class OffsetWaits:
    """Futures that wait for an offset to be reached, the lowest first."""

    __slots__ = ("_heap", "_numbers")

    def __init__(self) -> None:
        self._heap: list[tuple[Offset, int, asyncio.Future[None]]] = []
        self._numbers = itertools.count()

    def add(self, offset: Offset) -> asyncio.Future[None]:
        """A future that is done when `offset` is reached."""
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        heappush(self._heap, (offset, next(self._numbers), future))
        return future

    def reached(self, offset: Offset) -> None:
        """Complete the futures that wait for offsets up to `offset`."""
        heap = self._heap
        while heap and heap[0][0] <= offset:
            future = heappop(heap)[2]
            if not future.done():
                future.set_result(None)

    def reject(self, error: PartitionError) -> None:
        """Fail all waiting futures."""
        heap, self._heap = self._heap, []
        for _, _, future in heap:
            if not future.done():
                future.set_exception(error)


class ReadWait:
    """A callback that waits for records; see `Partition.when_readable`."""

    __slots__ = ("_waits", "callback", "offset")

    def __init__(self, offset: Offset, callback: Callable[[], None], waits: dict[ReadWait, None]) -> None:
        self.offset = offset
        self.callback = callback
        self._waits = waits

    def cancel(self) -> None:
        """Forget the callback; nothing happens if it was called already."""
        self._waits.pop(self, None)


class ReadWaits:
    """The callbacks that wait for records of one partition."""

    __slots__ = ("_waits",)

    def __init__(self) -> None:
        self._waits: dict[ReadWait, None] = {}

    def new(self, offset: Offset, callback: Callable[[], None], *, is_due: bool) -> ReadWait:
        """Call `callback` once, at once if it `is_due`, else when something at `offset` can be read."""
        wait = ReadWait(offset, callback, self._waits)
        if is_due:
            callback()
        else:
            self._waits[wait] = None
        return wait

    def reached(self, offset: Offset) -> None:
        """Call the callbacks that wait for offsets below `offset`."""
        for wait in [wait for wait in self._waits if wait.offset < offset]:
            if wait in self._waits:  # another callback may have cancelled it
                del self._waits[wait]
                wait.callback()

    def call_all(self) -> None:
        """Call all callbacks, because no more records will become readable here."""
        for wait in list(self._waits):
            if wait in self._waits:
                del self._waits[wait]
                wait.callback()

    def __bool__(self) -> bool:
        return bool(self._waits)
