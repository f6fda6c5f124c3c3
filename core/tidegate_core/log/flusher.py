"""Implements group commit: one sync covers all appends that were made while the previous sync ran.

`request` marks a partition as needing a sync, and a few threads sync the marked partitions. Meanwhile the event loop
keeps appending, and those appends form the next group. A partition is synced by one thread at a time, so a slow
partition delays only its own group.
"""

import asyncio
import os
import queue
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final, Protocol

import structlog

from tidegate_core.log.files import NO_DESCRIPTOR_ERRORS, sync_directory, unless_full
from tidegate_core.log.segment import LogPosition
from tidegate_runtime.observability.metric import Histogram

SYNC_THREADS: Final = 4
"""The number of concurrent syncs. The file system merges their journal commits, and more gained nothing on one disk."""

RETRY_DELAY_S: Final = 0.05
"""The delay before retrying when no file descriptor is free. Connections may close meanwhile."""

_logger = structlog.get_logger()


@dataclass(slots=True)
class SyncJob:
    """The work needed to put everything before `end` on disk."""

    end: LogPosition
    descriptors: list[int]
    directory: Path | None
    """The directory to sync, if its entries changed."""
    checkpoint: Callable[[], None] | None
    """Moves the recovery point to `end`; to be called after the sync."""
    generation: int
    """The log's generation. If the log is truncated meanwhile, this job proves nothing about its new content."""

    def run(self) -> None:
        """Sync.

        Raises:
            OSError: not everything before `end` is on disk.
        """
        try:
            for descriptor in self.descriptors:
                os.fdatasync(descriptor)
            if self.directory is not None:
                sync_directory(self.directory)
        finally:
            self.abandon()

    def write_checkpoint(self) -> None:
        """Write the checkpoint; a failure is only logged, since the next start then scans more."""
        assert self.checkpoint is not None
        try:
            with unless_full():  # the node logs a full disk once
                self.checkpoint()
        except OSError as error:
            _logger.warning("checkpoint_not_written", offset=self.end.offset, error=str(error))

    def abandon(self) -> None:
        """Close the descriptors."""
        while self.descriptors:
            os.close(self.descriptors.pop())


class Syncable(Protocol):
    """A partition, as the flusher sees it."""

    def begin_sync(self) -> SyncJob | None:
        """Return the next sync job, or None if all is synced. Raise OSError if no descriptor is free."""

    def end_sync(self, job: SyncJob | None, error: Exception | None) -> None:
        """Handle a finished or failed job, and notify those who wait for it."""

    def end_checkpoint(self) -> None:
        """The checkpoint that came with a job was written, or could not be."""


_Done = tuple[Syncable, SyncJob, Exception | None, float]
"""A finished job, its error if any, and its duration in seconds."""


class Threads:
    """A thread pool without futures, because those of `run_in_executor` cost more CPU time than a small sync."""

    def __init__(self, count: int) -> None:
        self._jobs: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._threads = [threading.Thread(target=self._work, name="flush", daemon=True) for _ in range(count)]
        for thread in self._threads:
            thread.start()

    def submit(self, job: Callable[[], None]) -> None:
        """Queue a job. It must report its own completion and must not raise."""
        self._jobs.put(job)

    def shutdown(self) -> None:
        """Return when all jobs are done, and the threads have ended."""
        for _ in self._threads:
            self._jobs.put(None)
        for thread in self._threads:
            thread.join()

    def _work(self) -> None:
        while job := self._jobs.get():
            job()
            del job  # otherwise an idle thread would keep a deleted partition in memory


class Flusher:
    """Syncs partitions in groups on a few threads. Owned by the event loop's thread."""

    def __init__(self) -> None:
        self.seconds = Histogram()
        """Sync durations, with one sample for each synced partition."""
        self._loop = asyncio.get_running_loop()
        self._pool = Threads(SYNC_THREADS)
        self._idle_threads = SYNC_THREADS
        self._requested: dict[Syncable, None] = {}
        self._syncing: set[Syncable] = set()
        self._is_start_scheduled = False
        self._idle = asyncio.Event()
        self._idle.set()

    def request(self, partition: Syncable) -> None:
        """Sync `partition` soon, together with all others requested in this turn of the event loop."""
        self._requested[partition] = None
        if not self._is_start_scheduled and self._idle_threads and partition not in self._syncing:
            self._is_start_scheduled = True
            self._idle.clear()
            self._loop.call_soon(self._start)

    async def drain(self) -> None:
        """Return when nothing is requested or being synced."""
        while not self._idle.is_set():  # which may change between the wake-up and here
            await self._idle.wait()

    async def close(self) -> None:
        """Wait for what was requested, and end the threads."""
        await self.drain()
        await asyncio.to_thread(self._pool.shutdown)

    def _start(self) -> None:
        self._is_start_scheduled = False
        ready = [partition for partition in self._requested if partition not in self._syncing]
        if ready and self._idle_threads:
            share = -(-len(ready) // self._idle_threads)
            for first in range(0, len(ready), share):
                self._start_group(ready[first : first + share])
        if not self._requested and self._idle_threads == SYNC_THREADS:
            self._idle.set()

    def _start_group(self, partitions: Sequence[Syncable]) -> None:
        group: list[tuple[Syncable, SyncJob]] = []
        for partition in partitions:
            try:
                job = partition.begin_sync()
            except OSError as error:
                if error.errno in NO_DESCRIPTOR_ERRORS:
                    self._loop.call_later(RETRY_DELAY_S, self._start)
                    continue  # and it stays requested
                job = None
                partition.end_sync(None, error)
            del self._requested[partition]
            if job is not None:
                group.append((partition, job))
                self._syncing.add(partition)
        if group:
            self._idle_threads -= 1
            self._pool.submit(partial(self._sync, group))

    def _sync(self, group: Sequence[tuple[Syncable, SyncJob]]) -> None:
        """Sync a group. Runs in a thread."""
        self._tell(partial(self._end_group, _sync_all(group)))

    def _checkpoint(self, group: Sequence[tuple[Syncable, SyncJob]]) -> None:
        """Write a group's checkpoints. Runs in a thread."""
        for _, job in group:
            try:
                job.write_checkpoint()
            except Exception:  # the thread is needed for the next sync
                _logger.exception("checkpoint_failed", offset=job.end.offset)
        self._tell(partial(self._end_checkpoints, [partition for partition, _ in group]))

    def _tell(self, callback: Callable[[], None]) -> None:
        if not self._loop.is_closed():
            self._loop.call_soon_threadsafe(callback)

    def _end_group(self, done: Sequence[_Done]) -> None:
        """Report the finished syncs. Checkpoints are written afterwards, so that no client waits for them."""
        with_checkpoint = [(partition, job) for partition, job, error, _ in done if job.checkpoint and error is None]
        if with_checkpoint:
            self._pool.submit(partial(self._checkpoint, with_checkpoint))
        else:
            self._idle_threads += 1
        for partition, job, error, seconds in done:
            self.seconds.observe(seconds)
            self._syncing.discard(partition)
            partition.end_sync(job, error)
        self._start()

    def _end_checkpoints(self, partitions: Sequence[Syncable]) -> None:
        self._idle_threads += 1
        for partition in partitions:
            partition.end_checkpoint()
        self._start()


def _sync_all(group: Sequence[tuple[Syncable, SyncJob]]) -> Sequence[_Done]:
    """Run the jobs and collect their results. Runs in a thread."""
    done: list[_Done] = []
    for partition, job in group:
        started_s = time.perf_counter()
        failure = None
        try:
            job.run()
        except Exception as error:  # every error must be reported to the partition
            failure = error
        done.append((partition, job, failure, time.perf_counter() - started_s))
    return done
