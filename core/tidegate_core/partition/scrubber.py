"""Slowly rereads all segments in the background, to find corruption in data that nobody reads.

Logs are otherwise verified only when they are read. Unread data could be damaged on one replica after another, until no
intact copy is left for a repair.
"""

import asyncio
import ctypes
import errno
import os
import platform
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import structlog

from tidegate_core.errors import PartitionDamaged
from tidegate_core.log.control import LeaderEpochs
from tidegate_core.log.segment import Segment, crc_fits, damaged_at
from tidegate_core.partition.partition import Partition
from tidegate_runtime.tasks import spawn
from tidegate_wire.identifiers import Offset
from tidegate_wire.records import HEADER_BYTES, BatchError, BatchHeader

_libc: Final = ctypes.CDLL(None, use_errno=True)
_RWF_NOWAIT: Final = 8

ROUND_PAUSE_S: Final = 10.0
"""The pause between two passes, so that small logs are not read constantly."""

ROUND_PAUSE_BYTES: Final = 40 * 1024 * 1024
"""The pause is capped at the time needed to read this much, so that a higher rate also speeds up small logs."""

LATE_S: Final = 0.05
"""If the event loop is this late, clients are waiting, so the scrub pauses."""

BUSY_FACTOR: Final = 10
"""A pause for load is this many times the usual pause between chunks."""

BUSY_PAUSE_S_MIN: Final = 0.1
"""The shortest pause for load."""

BUSY_PAUSES_MAX: Final = 5
"""The most pauses in a row. A node that is always busy still scrubs at a fiftieth of the rate."""

BATCH_CHECK_BYTES: Final = 2048
"""The fixed cost of verifying a batch, expressed in bytes. It counts toward the rate."""

IOPRIO_SET: Final = {"x86_64": 251, "aarch64": 30}
"""The number of the ioprio_set system call, which libc does not wrap. Other machines use the normal priority."""

LAST_IN_TURN: Final = 2 << 13 | 7
"""The lowest best-effort I/O priority: after client requests, but never starved.

The CPU priority is unchanged, because a descheduled thread that holds the GIL would block the whole process.
"""

_log = structlog.get_logger()

Found = Callable[[Partition, PartitionDamaged], None]

PIECE_BYTES: Final = 256 * 1024
"""The chunk size, unless one batch is larger. It takes a disk about a millisecond, so no request waits long."""


@dataclass(slots=True)
class ScrubStats:
    """Scrub statistics since the node started."""

    bytes_checked: int = 0
    damage_found: int = 0
    """Damaged segments; one that is still there at the next pass counts again."""
    passes: int = 0
    """Completed passes over all logs."""
    pauses: int = 0
    """Pauses because of load."""


class Scrubber:
    """Scrubs a node's logs with one task and one thread. It reports damage to `found`, which starts the repair."""

    def __init__(
        self,
        partitions: Mapping[tuple[str, int], Partition],
        *,
        bytes_per_second: int,
        found: Found,
    ) -> None:
        self.stats = ScrubStats()
        self._partitions = partitions
        self._bytes_per_second = bytes_per_second
        self._found = found
        self._pool = ThreadPoolExecutor(1, thread_name_prefix="scrub", initializer=_read_last_in_turn)
        self._loop = asyncio.get_running_loop()
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Begin, unless the rate is 0."""
        if self._bytes_per_second > 0:
            self._task = spawn(self._run(), name="scrub")

    async def close(self) -> None:
        """Stop after the current chunk."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
        self._pool.shutdown()

    async def _run(self) -> None:
        while True:
            for partition in list(self._partitions.values()):
                try:
                    await self.scrub(partition)
                except Exception:
                    _log.exception("scrub_failed", topic=partition.topic, partition=partition.index)
            self.stats.passes += 1
            await asyncio.sleep(min(ROUND_PAUSE_S, ROUND_PAUSE_BYTES / self._bytes_per_second))

    async def scrub(self, partition: Partition) -> None:
        """Check everything that a partition has now."""
        for segment in list(partition.log.segments):
            if _is_current(partition, segment) and not await self._is_whole(partition, segment):
                return  # the repair replaces this log

    async def _is_whole(self, partition: Partition, segment: Segment) -> bool:
        check = SegmentCheck.of(segment, partition.log.epochs)
        generation = partition.log.generation
        while not check.is_done:
            try:
                size_bytes = await self._loop.run_in_executor(self._pool, check.piece)
            except OSError as error:
                if _is_current(partition, segment):  # else it was removed meanwhile
                    _log.warning("segment_not_scrubbed", path=str(segment.path), error=str(error))
                return True
            except PartitionDamaged as damage:
                if not _is_current(partition, segment) or partition.log.generation != generation:
                    return True  # it was replaced or truncated during the read
                self.stats.damage_found += 1
                _log.error("log_damaged", path=str(segment.path), problem=str(damage), found_by="scrub")
                partition.log.damage = partition.log.damage or damage  # this has been logged already
                self._found(partition, damage)
                return False
            self.stats.bytes_checked += size_bytes
            await self._rest(max(size_bytes, check.batches * BATCH_CHECK_BYTES))
            if not _is_current(partition, segment) or partition.log.generation != generation:
                return True
        return True

    async def _rest(self, size_bytes: int) -> None:
        """Sleep to keep to the rate, and longer while the node is busy."""
        pause_s = size_bytes / self._bytes_per_second
        busy_pause_s = max(pause_s * BUSY_FACTOR, BUSY_PAUSE_S_MIN)
        for _ in range(BUSY_PAUSES_MAX):
            due_s = self._loop.time() + pause_s
            await asyncio.sleep(pause_s)
            if self._loop.time() - due_s < LATE_S:
                return
            self.stats.pauses += 1
            pause_s = busy_pause_s


def _is_current(partition: Partition, segment: Segment) -> bool:
    return not partition.is_closed and segment in partition.log.segments


def _read_last_in_turn() -> None:
    """Lower this thread's I/O priority, if the disk's scheduler supports priorities."""
    number = IOPRIO_SET.get(platform.machine())
    if number is not None:
        _libc.syscall(number, 1, 0, LAST_IN_TURN)  # applies to the calling thread


@dataclass(slots=True, kw_only=True)
class SegmentCheck:
    """Verifies one segment. Call `piece` until `is_done`.

    It can run in another thread, because it never touches the `Segment` object, which the log may change meanwhile.
    """

    path: Path
    size_bytes: int
    end_offset: Offset
    is_dense: bool
    epochs: LeaderEpochs
    """A copy of the log's epochs. No CRC covers a batch's epoch, and other nodes trust it."""
    next_offset: Offset
    position: int = 0
    batches: int = 0
    """The number of batches in the last chunk."""

    @classmethod
    def of(cls, segment: Segment, epochs: LeaderEpochs) -> SegmentCheck:
        """Start a check of the segment's current content. Later appends are left for the next pass."""
        return cls(
            path=segment.path,
            size_bytes=segment.size_bytes,
            end_offset=segment.end_offset,
            is_dense=segment.is_dense,
            epochs=epochs.before(segment.end_offset),
            next_offset=segment.base_offset,
        )

    @property
    def is_done(self) -> bool:
        """Whether all of it was checked."""
        return self.position >= self.size_bytes

    def piece(self) -> int:
        """Check the next batches; returns how many bytes they have.

        Raises:
            PartitionDamaged: they are not what was written.
            OSError: the file can't be read.
        """
        descriptor = os.open(self.path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_RANDOM)  # read-ahead would leave pages in the cache
            before = self.position
            self._check(descriptor)
            return self.position - before
        finally:
            os.close(descriptor)

    def _check(self, descriptor: int) -> None:
        start, self.batches = self.position, 0
        data = read_uncached(descriptor, min(PIECE_BYTES, self.size_bytes - start), start)
        at = 0
        while start + at < self.size_bytes and (at == 0 or len(data) - at >= HEADER_BYTES):
            try:
                header = BatchHeader.parse(data, at)
            except BatchError as error:
                raise self._damaged(start + at, str(error)) from error
            after = at + header.size_bytes
            if after > len(data):
                if at > 0:
                    break
                data = read_uncached(descriptor, min(after, self.size_bytes - start), start)
            self._check_batch(header, memoryview(data)[at:after], start + at)
            at = after
            self.batches += 1
            self.position, self.next_offset = start + at, Offset(header.last_offset + 1)
        if self.is_done and self.is_dense and self.next_offset != self.end_offset:
            raise self._damaged(self.position, f"it ends at offset {self.next_offset}, not at {self.end_offset}")

    def _check_batch(self, header: BatchHeader, batch: memoryview, position: int) -> None:
        base_offset = header.base_offset
        follows = base_offset == self.next_offset if self.is_dense else base_offset >= self.next_offset
        if not follows or header.last_offset >= self.end_offset:
            raise self._damaged(position, f"a batch of offset {base_offset} does not belong there")
        if len(batch) < header.size_bytes or not crc_fits(header, batch):
            raise self._damaged(position, "the batch's CRC does not match")
        expected = self.epochs.at(base_offset)
        if expected is not None and header.leader_epoch != expected:
            raise self._damaged(position, f"a batch has epoch {header.leader_epoch} instead of {expected}")

    def _damaged(self, position: int, what: str) -> PartitionDamaged:
        return damaged_at(self.path, position, what)


def read_cached(descriptor: int, size: int, position: int) -> bytes:
    """Read as far as the page cache has the file. This calls libc, as conda-forge's Python has no `os.RWF_NOWAIT`.

    Raises:
        BlockingIOError: the first page is not cached.
    """
    buffer = ctypes.create_string_buffer(size)
    vector = (ctypes.c_size_t * 2)(ctypes.addressof(buffer), size)  # struct iovec
    count = _libc.preadv2(descriptor, vector, 1, ctypes.c_long(position), _RWF_NOWAIT)
    if count < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return ctypes.string_at(buffer, count)


def read_uncached(descriptor: int, size: int, position: int) -> bytes:
    """Read without evicting anything from the page cache. Pages that were not cached before are dropped again.

    Raises:
        OSError: the file can't be read.
    """
    try:
        cached = read_cached(descriptor, size, position)
    except BlockingIOError:
        cached = b""
    except OSError as error:
        if error.errno != errno.EOPNOTSUPP:
            raise
        return os.pread(descriptor, size, position)  # a file system that can't tell what it caches
    if len(cached) == size:
        return cached
    data = os.pread(descriptor, size, position)
    os.posix_fadvise(descriptor, position + len(cached), size - len(cached), os.POSIX_FADV_DONTNEED)
    return data
