"""Reads all segments again and again, slowly, so that a bit that flipped where nobody reads is found in time.

A log is checked when it is read; what nobody reads would be damaged unnoticed, on one replica after the other, until no
whole copy is left to repair from.
"""

from __future__ import annotations

import asyncio
import ctypes
import platform
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Final

import structlog

from tidegate_core.errors import PartitionDamaged
from tidegate_core.log.damage import SegmentCheck
from tidegate_core.log.segment import Segment
from tidegate_core.partition import Partition

ROUND_PAUSE_S: Final = 10.0
"""Between two passes through everything: a small log need not be read all the time."""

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
            await asyncio.sleep(ROUND_PAUSE_S)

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
                segment.distrust(partition.log.epochs)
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
