"""Decides when a node's disk is too full for events, and keeps its reserve filled."""

import shutil
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Final

import structlog

from tidegate_core.errors import DiskFull
from tidegate_core.log.files import NO_ROOM_ERRORS
from tidegate_core.log.priorities import pool_of
from tidegate_core.log.reserve import Reserve
from tidegate_runtime.sink_holds import Hold, margin_bytes
from tidegate_wire.kafka.disk_state import FULL_BELOW_BYTES, FULL_DISK_REMEDY

MEASURE_INTERVAL_S: Final = 0.01
"""How old a reading of the free space may be. A node writes a few MB in that time."""

FREE_SHARE_MAX: Final = 1 / 32
RESERVE_SHARE_MAX: Final = 1 / 16
"""The most of a disk that stays free, and that the reserve takes. The defaults would leave nothing of a small disk."""

RESUME_FACTOR: Final = 1.25
"""Events are accepted again at this multiple of the limit, so that the state does not flap."""

PLENTY_BYTES: Final = 4 * 1024**3
RESERVE_DELAY_S: Final = 60.0
"""With plenty of free space, the reserve is filled this long after the start. A short-lived node never pays for it."""

_logger = structlog.get_logger()


class Room:
    """The free space and the reserve of one data directory. `now_s` is a monotonic clock."""

    def __init__(self, data_dir: Path, *, free_bytes_min: int, reserve_bytes: int, now_s: Callable[[], float]) -> None:
        total_bytes, _, self._free_bytes = shutil.disk_usage(data_dir)
        self._data_dir = data_dir
        self._free_bytes_min = free_bytes_min
        reserve_bytes = min(reserve_bytes, int(total_bytes * RESERVE_SHARE_MAX))
        self._reserve = Reserve(data_dir, reserve_bytes) if reserve_bytes else None
        self._reserve_due_s = now_s() + RESERVE_DELAY_S
        self._reserve_problem = ""
        self._now_s = now_s
        self._measured_s = float("-inf")
        self._is_full = False
        self._total_bytes = total_bytes
        self._margin_bytes = 0

    @property
    def is_full(self) -> bool:
        """Whether the node refuses events."""
        if (now_s := self._now_s()) - self._measured_s >= MEASURE_INTERVAL_S:
            self._measured_s = now_s
            self._measure()
        return self._is_full

    def check(self, topic: str) -> None:
        """Raise DiskFull if new records of this stream have to wait for space."""
        if self.is_full and pool_of(topic) is None:
            raise DiskFull("the node's disk is full, so it refuses events", hint=FULL_DISK_REMEDY)

    def leave_margin(self, backlogs: Collection[tuple[Hold, int]]) -> None:
        """Leave the room in which sinks can copy their backlogs, given the bytes that each has yet to read."""
        self._margin_bytes = margin_bytes(backlogs, self._total_bytes)

    def check_margin(self, topic: str) -> None:
        """Raise DiskFull if a follower's copy of this stream's records would take the room that a sink needs."""
        if self._margin_bytes:
            self.check(topic)

    @property
    def wants_reserve(self) -> bool:
        """Whether `fill_reserve` should be called."""
        return self._reserve is not None and (self._free_bytes < PLENTY_BYTES or self._now_s() >= self._reserve_due_s)

    def fill_reserve(self) -> None:
        """Fill the reserve as far as the disk has space. Call this in a thread."""
        assert self._reserve is not None
        try:
            self._reserve.fill()
        except OSError as error:
            if error.errno not in NO_ROOM_ERRORS and str(error) != self._reserve_problem:
                self._reserve_problem = str(error)
                hint = "without a reserve, the node may be unable to delete events once its disk has no free byte"
                _logger.warning("reserve_not_kept", directory=str(self._data_dir), error=str(error), hint=hint)

    def _measure(self) -> None:
        try:
            total_bytes, _, self._free_bytes = shutil.disk_usage(self._data_dir)
        except OSError:
            return  # the next write reports the error
        limit_bytes = min(max(self._free_bytes_min, FULL_BELOW_BYTES), total_bytes * FREE_SHARE_MAX)
        self._total_bytes, was_full = total_bytes, self._is_full
        resume_bytes = max(limit_bytes, self._margin_bytes) + limit_bytes * (RESUME_FACTOR - 1)
        self._is_full = self._free_bytes < (resume_bytes if was_full else max(limit_bytes, self._margin_bytes))
        if self._is_full and not was_full:
            _logger.error(
                "disk_full",
                directory=str(self._data_dir),
                free_bytes=self._free_bytes,
                resumes_at_bytes=round(resume_bytes),
                hint=FULL_DISK_REMEDY,
            )
        elif was_full and not self._is_full:
            _logger.info("disk_accepts_events", directory=str(self._data_dir), free_bytes=self._free_bytes)
