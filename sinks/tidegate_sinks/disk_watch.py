"""Pauses a sink whose destination's disk is nearly full, and measures how much room an event takes there."""

import asyncio
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, Protocol

import structlog

from tidegate.errors import RefusedError, TidegateError
from tidegate_runtime.disks.room import disk_of, margin_bytes
from tidegate_runtime.disks.usage import Disk, SinkUsage, StoreUsage

MEASURE_INTERVAL_S: Final = 5.0
ROOM_CHECK_INTERVAL_S: Final = 1.0
PATIENCE_S: Final = 120.0
"""A scheduled job waits this long for its retention to make room, and must then fail instead of hanging."""
_REST_FACTOR: Final = 100
"""Years of partitions take a while to measure, so measuring gets a hundredth of the time."""
_REST_S_MAX: Final = 120.0
_EVENTS_MAX: Final = 2_000_000
"""Beyond this, earlier events count half, so that the size per event follows a change of the payloads."""

_log = structlog.get_logger()


class Storage(Protocol):
    """Where a destination keeps its data. Calls may raise `TidegateError`."""

    async def locate(self) -> Path | None:
        """Return a path on the destination's disk, or None if this machine can't see that disk."""

    async def measure(self) -> Sequence[StoreUsage]:
        """Return the current sizes and retentions. A compact store also has its growth that was not returned yet."""


def with_growth(before: StoreUsage, now: StoreUsage, events: int) -> StoreUsage:
    """Add the growth between two measurements, unless retention has deleted meanwhile or no event was read."""
    grown_bytes, counted = (before.grown_bytes, before.events) if before.is_compact == now.is_compact else (0, 0)
    if now.is_compact or before.is_compact:  # the size also changes when values are packed or unpacked
        grown_bytes, counted = grown_bytes + now.grown_bytes, counted + now.events
    elif events and now.size_bytes >= before.size_bytes:
        grown_bytes, counted = grown_bytes + now.size_bytes - before.size_bytes, counted + events
    divisor = 2 if counted > _EVENTS_MAX else 1
    return now._replace(grown_bytes=grown_bytes // divisor, events=counted // divisor)


class DiskWatch:
    """Watches the disk of one destination. Without a storage, or if its disk can't be seen, it never pauses."""

    def __init__(self, storage: Storage | None = None, free_bytes_min: int | None = None) -> None:
        self.paused_since_ms = 0
        self.read_events = 0
        """The runner adds the events of each batch that it has finished."""
        self.problem: str | None = None
        """Why the destination can't be measured. Only a paused sink needs it, because that calls nothing else."""
        self._resume_bytes = 0
        self._paused = asyncio.Event()
        self._storage = storage
        self._free_bytes_min = free_bytes_min
        self._path: Path | None = None
        self._disk: Disk | None = None
        self._stores: dict[str, StoreUsage] = {}

    async def open(self) -> None:
        """Find the disk. Raises what the storage raises."""
        self._path = await self._storage.locate() if self._storage else None
        await self._check_disk()

    def usage(self) -> SinkUsage | None:
        """Return what the sink reports."""
        if self._disk is None:
            return None
        floor_bytes, stores = margin_bytes(self._disk, self._free_bytes_min), tuple(self._stores.values())
        return SinkUsage(self._disk, floor_bytes, stores, self.paused_since_ms, self._resume_bytes)

    def continue_from(self, earlier: SinkUsage) -> None:
        """Take over the sizes per event that an earlier process has measured."""
        self._stores = self._stores or {one.name: one for one in earlier.stores}

    async def keep_measuring(self) -> None:
        """Measure until cancelled."""
        counted: int | None = None
        while self._storage and self._path:
            took_s = 0.0
            try:
                began_s = time.monotonic()
                stores = await self._storage.measure()
                took_s = 0.0 if counted is None else time.monotonic() - began_s  # the first call has cold caches
                events, counted = 0 if counted is None else self.read_events - counted, self.read_events
                self._stores = {one.name: with_growth(self._stores.get(one.name, one), one, events) for one in stores}
                self.problem = None
            except TidegateError as error:
                self.problem = str(error)
            await self._check_disk()
            await asyncio.sleep(MEASURE_INTERVAL_S)
            with suppress(TimeoutError):  # the advice for a pause needs fresh figures
                await asyncio.wait_for(
                    self._paused.wait(), min(_REST_FACTOR * took_s, _REST_S_MAX) - MEASURE_INTERVAL_S
                )

    async def wait_for_room(self, events: int, *, gives_up: bool = False) -> None:
        """Return when a batch of this many events leaves enough free.

        Raises:
            RefusedError: with `gives_up`, there is still no room after `PATIENCE_S`.
        """
        began_s = time.monotonic()
        while disk := await self._check_disk():
            floor_bytes = margin_bytes(disk, self._free_bytes_min)
            batch_bytes = round(events * sum(one.bytes_per_event for one in self._stores.values()))
            needed_bytes = floor_bytes + min(batch_bytes, floor_bytes // 2)
            self._resume_bytes = needed_bytes + floor_bytes // 10  # or else it would pause again at once
            if disk.free_bytes >= (self._resume_bytes if self.paused_since_ms else needed_bytes):
                break
            if not self.paused_since_ms:
                self.paused_since_ms = time.time_ns() // 1_000_000
                self._paused.set()
                _log.warning(
                    "sink_paused",
                    reason=f"the disk of {self._path} is nearly full",
                    free_bytes=disk.free_bytes,
                    resumes_at_free_bytes=self._resume_bytes,
                    hint="run `tidegate status`; the events wait in the core",
                )
            if gives_up and time.monotonic() - began_s >= PATIENCE_S:
                raise RefusedError(
                    f"the disk of {self._path} is nearly full, so the sink has stopped before the end",
                    hint="free some space, or lower --disk-free-bytes-min; the events wait in the core",
                )
            await asyncio.sleep(ROOM_CHECK_INTERVAL_S)
        if self.paused_since_ms:
            self.paused_since_ms = 0
            self._paused.clear()
            _log.info("sink_unpaused")

    async def _check_disk(self) -> Disk | None:
        self._disk = await asyncio.to_thread(disk_of, self._path) if self._path else None
        return self._disk
