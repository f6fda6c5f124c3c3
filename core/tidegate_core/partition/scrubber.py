"""Reads all segments again and again, slowly, so that a bit that flipped where nobody reads is found in time.

A log is checked when it is read; what nobody reads would be damaged unnoticed, on one replica after the other, until no
whole copy is left to repair from.
"""

from __future__ import annotations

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
from tidegate_wire.identifiers import Offset
from tidegate_wire.records import HEADER_BYTES, BatchError, BatchHeader

ROUND_PAUSE_S: Final = 10.0
"""Between two passes through everything: a small log need not be read all the time."""

ROUND_PAUSE_BYTES: Final = 40 * 1024 * 1024
"""The pause is no longer than reading so much takes: who sets a faster scrub gets one of a small log too."""

LATE_S: Final = 0.05
"""A loop that is so late has clients who wait: the scrub does too."""

BUSY_FACTOR: Final = 10
"""So much longer than between two pieces it waits then, before it looks again."""

BUSY_PAUSE_S_MIN: Final = 0.1
"""And at least so long."""

BUSY_PAUSES_MAX: Final = 5
"""In a row: a node that is always busy still reads a fiftieth of the rate, or it would never find anything."""

BATCH_CHECK_BYTES: Final = 2048
"""To check a batch takes as long as so many bytes of a large one, however small it is; they count for the rate."""

IOPRIO_SET: Final = {"x86_64": 251, "aarch64": 30}
"""The system call's number, which the C library has no name for; elsewhere reads have the usual priority."""

LAST_IN_TURN: Final = 2 << 13 | 7
"""Best effort, the last of its eight levels: behind what clients wait for, and never starved. The processor's priority
stays as it is: a thread that is kept from it while it holds the interpreter's lock would keep everybody waiting."""

_log = structlog.get_logger()

Found = Callable[[Partition, PartitionDamaged], None]

PIECE_BYTES: Final = 256 * 1024
"""Read and checked at once, one batch excepted: about a millisecond of a disk, so that nobody waits behind it."""


@dataclass(slots=True)
class ScrubStats:
    """Since the node started."""

    bytes_checked: int = 0
    damage_found: int = 0
    """Damaged segments; one that is still there at the next pass counts again."""
    passes: int = 0
    """Through everything."""
    pauses: int = 0
    """For load."""


class Scrubber:
    """One task and one thread of a node. `found` is told of damage, and sees to the repair."""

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
            self._task = asyncio.create_task(self._run(), name="scrub")

    async def close(self) -> None:
        """Stop; a piece that is read just now is read to its end."""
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
                return  # what is fetched anew is another log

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
                    return True  # it was replaced, or cut, while it was read
                self.stats.damage_found += 1
                _log.error("log_damaged", path=str(segment.path), problem=str(damage), found_by="scrub")
                partition.log.damage = partition.log.damage or damage  # which is said already
                self._found(partition, damage)
                return False
            self.stats.bytes_checked += size_bytes
            await self._rest(max(size_bytes, check.batches * BATCH_CHECK_BYTES))
            if not _is_current(partition, segment) or partition.log.generation != generation:
                return True
        return True

    async def _rest(self, size_bytes: int) -> None:
        """Keep the rate, and stay away while the node has better things to do."""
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
    """Have this thread's reads wait behind those of others, where the disk's scheduler knows of priorities."""
    number = IOPRIO_SET.get(platform.machine())
    if number is not None:
        ctypes.CDLL(None).syscall(number, 1, 0, LAST_IN_TURN)  # of a process or thread: this one


@dataclass(slots=True, kw_only=True)
class SegmentCheck:
    """One pass through a segment; `piece` goes on with it until `is_done`.

    For a thread of its own: it does not look at the segment, which its log may change meanwhile.
    """

    path: Path
    size_bytes: int
    end_offset: Offset
    is_dense: bool
    epochs: LeaderEpochs
    """Of the log's batches, a copy: no CRC covers them, and other nodes believe what they say."""
    next_offset: Offset
    position: int = 0
    batches: int = 0
    """In the last piece."""

    @classmethod
    def of(cls, segment: Segment, epochs: LeaderEpochs) -> SegmentCheck:
        """For a segment as it is now: what is appended later is left for the next time."""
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
            os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_RANDOM)  # read ahead, it would stay in the page cache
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
            raise self._damaged(position, "the CRC of the batch does not fit")
        expected = self.epochs.at(base_offset)
        if expected is not None and header.leader_epoch != expected:
            raise self._damaged(position, f"a batch of epoch {header.leader_epoch}, not of {expected}")

    def _damaged(self, position: int, what: str) -> PartitionDamaged:
        return damaged_at(self.path, position, what)


def read_uncached(descriptor: int, size: int, position: int) -> bytes:
    """Read without pushing anything out of the page cache: what was not in it is let go again.

    Raises:
        OSError: the file can't be read.
    """
    if not hasattr(os, "RWF_NOWAIT"):  # a Python built for old kernels
        return os.pread(descriptor, size, position)
    buffer = bytearray(size)
    try:
        cached = os.preadv(descriptor, [buffer], position, os.RWF_NOWAIT)
    except BlockingIOError:
        cached = 0
    except OSError as error:
        if error.errno != errno.EOPNOTSUPP:
            raise
        return os.pread(descriptor, size, position)  # a file system that can't tell what it caches
    if cached == size:
        return bytes(buffer)
    data = os.pread(descriptor, size, position)
    os.posix_fadvise(descriptor, position + cached, size - cached, os.POSIX_FADV_DONTNEED)
    return data
