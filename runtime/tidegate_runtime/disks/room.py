"""Identifies a local disk, and defines how much of it sinks and backups leave free."""

import platform
import shutil
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

from tidegate_runtime.disks.usage import Disk

_HEADROOM_BYTES: Final = 2 * 1024**3
"""One half is for PostgreSQL's default `max_wal_size`, and the other for the core and the alarms."""


def headroom_bytes(total_bytes: int) -> int:
    """Return how much sinks and backups leave free on a disk of this size."""
    return min(_HEADROOM_BYTES, total_bytes // 5)


def margin_bytes(disk: Disk, free_bytes_min: int | None) -> int:
    """Return the free space at which a sink pauses, given its setting."""
    return headroom_bytes(disk.total_bytes) if free_bytes_min is None else free_bytes_min


def room_bytes(path: Path) -> int:
    """Return how much may still be written to a path's disk, which can be negative. Raises `OSError`."""
    usage = shutil.disk_usage(path)
    return usage.free - headroom_bytes(usage.total)


@cache
def this_machine() -> str:
    """Return an id that all services and containers of this machine share until it reboots."""
    with suppress(OSError):
        return Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii")[:13]
    return platform.node()


def disk_of(path: Path) -> Disk | None:
    """Return the disk that holds a path, or None if it can't be seen. The path itself need not be readable."""
    with suppress(OSError):
        usage = shutil.disk_usage(path)
        if usage.total:  # some network file systems report no size
            return Disk(this_machine(), path.stat().st_dev, usage.total, usage.free)
    return None
