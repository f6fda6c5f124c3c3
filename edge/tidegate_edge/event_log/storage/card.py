"""Finds out whether an error is a fault of the disk, and whether a disk that has failed works again."""

import errno
import os
import sqlite3
from contextlib import suppress
from pathlib import Path
from typing import Final

from tidegate_edge.event_log.storage.space import drop_cached, is_out_of_space

_PROBE_NAME: Final = "event-log.probe"
_PROBE_BYTES: Final = 4_096
_FAULTS: Final = frozenset({errno.EIO, errno.EROFS, errno.ENXIO, errno.ENODEV, errno.EUCLEAN, errno.EBADMSG})


def is_disk_fault(error: BaseException | None) -> bool:
    """Whether an error comes from a disk that fails or is read-only, and not from a wrong path or missing rights."""
    if isinstance(error, OSError):
        return error.errno in _FAULTS
    return getattr(error, "sqlite_errorcode", 0) & 0xFF == sqlite3.SQLITE_IOERR


def takes_writes(directory: Path) -> bool:
    """Whether the disk returns a block that was just synced, or is only full. A worn card may drop writes silently."""
    path, block = directory / _PROBE_NAME, os.urandom(_PROBE_BYTES)
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            os.pwrite(descriptor, block, 0)
        finally:
            os.close(descriptor)
        drop_cached(path)
        return path.read_bytes() == block
    except OSError as error:
        return is_out_of_space(error)
    finally:
        with suppress(OSError):
            path.unlink()
