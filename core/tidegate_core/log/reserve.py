"""Keeps the folder `reserve`, whose spare files take the writes that must succeed on a full disk (ADR 0075).

A spare is an empty file with blocks allocated beyond its end. It is renamed to where a new file is needed, and written
there. Its blocks are never free in between, so no other program can take them. The folder is the only state, and a
rename is atomic, so any thread may take a spare.
"""

import ctypes
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from enum import StrEnum
from pathlib import Path
from typing import Final

RESERVE_NAME: Final = "reserve"

SEGMENT_SPARE_BYTES: Final = 128 * 1024
"""The size of the spares on which a busy log continues."""

_SHARES: Final = {8 * 1024: 1 / 8, SEGMENT_SPARE_BYTES: 1 / 2, 2 * 1024 * 1024: 3 / 8}
"""Each size of spare, with its share of a pool. The largest holds a whole batch, or a producer snapshot."""

_FOLDERS: Final = tuple(f"folder.{number}" for number in range(16))
"""Empty folders for internal partitions that are created on a full disk. On ext4, a new folder needs a block."""

_FALLOC_FL_KEEP_SIZE: Final = 1
_STAT_BLOCK_BYTES: Final = 512


class Pool(StrEnum):
    """A third of the reserve. A write may use its own pool, and then the pools that are listed after it."""

    RECOVERY = "recovery"
    """For starting, electing leaders, changing the metadata and deleting events."""
    STATE = "state"
    """For consumer groups, alarms and most other internal streams."""
    BULK = "bulk"
    """For the sites' status reports, and for a follower's copy of events that its leader has already taken."""


_allowed: Final[ContextVar[tuple[Path, Pool] | None]] = ContextVar("reserve", default=None)


@contextmanager
def using_reserve(data_dir: Path, pool: Pool | None) -> Iterator[None]:
    """Let the enclosed code take spares from a pool, or from none. It must not await."""
    token = _allowed.set(None if pool is None else (data_dir, pool))
    try:
        yield
    finally:
        _allowed.reset(token)


def take_spare(target: Path, size_bytes: int) -> bool:
    """Replace `target` with an empty file that has room for `size_bytes`. Return False if no spare is available."""
    if (allowed := _allowed.get()) is None:
        return False
    data_dir, own = allowed
    pools = list(Pool)
    for pool in pools[pools.index(own) :]:
        for spare_bytes in (one for one in _SHARES if one >= size_bytes):
            for spare in (data_dir / RESERVE_NAME).glob(f"{pool}.{spare_bytes}.*"):
                with suppress(FileNotFoundError):  # another thread has taken it
                    if _is_spare(spare, spare_bytes):
                        spare.replace(target)
                        return True
    return False


def take_folder(target: Path) -> bool:
    """Create the empty folder `target`, which must not exist. Return False if no spare is available."""
    if (allowed := _allowed.get()) is not None:
        for name in _FOLDERS:
            with suppress(OSError):
                (allowed[0] / RESERVE_NAME / name).rename(target)
                return True
    return False


def give_up_derived_files(size_bytes: int) -> bool:
    """Free `size_bytes` for a write of the recovery pool that found no spare, and return whether that was possible.

    An index is rebuilt from its segment when it is needed. The smallest go first, because they are rebuilt fastest.
    The `synced` markers go last. They only help to tell damage from a torn write, and the next sync writes them again.
    """
    if (allowed := _allowed.get()) is None or allowed[1] is not Pool.RECOVERY:
        return False
    files = []
    for path in (*allowed[0].glob("*/*.index"), *allowed[0].glob("*/synced")):
        with suppress(FileNotFoundError):
            files.append((path.name == "synced", path.stat().st_blocks * _STAT_BLOCK_BYTES, path))
    if sum(held_bytes for _, held_bytes, _ in files) < size_bytes:
        return False
    for _, held_bytes, path in sorted(files):
        path.unlink(missing_ok=True)
        size_bytes -= held_bytes
        if size_bytes <= 0:
            break
    return True


class Reserve:
    """Creates the spares of a data directory, which take at most `size_bytes`."""

    def __init__(self, data_dir: Path, size_bytes: int) -> None:
        self._folder = data_dir / RESERVE_NAME
        self._spares = {
            f"{pool}.{spare_bytes}.{number}": spare_bytes
            for pool in Pool
            for spare_bytes, share in _SHARES.items()
            for number in range(int(size_bytes * share) // len(Pool) // spare_bytes)
        }
        self._names = {*self._spares, *_FOLDERS}
        self._was_filled = False

    def fill(self) -> None:
        """Create the missing spares, the most important first. Raise OSError if some are still missing."""
        self._folder.mkdir(mode=0o700, exist_ok=True)
        found = set(os.listdir(self._folder))  # noqa: PTH208  # this runs every second, and paths are slow to build
        if self._was_filled and found == self._names:
            return
        for name in found - self._names:
            (self._folder / name).unlink(missing_ok=True)
        for name, size_bytes in self._spares.items():
            if not (self._was_filled and name in found) and not _is_spare(self._folder / name, size_bytes):
                _create_spare(self._folder / name, size_bytes)
        for name in _FOLDERS:
            (self._folder / name).mkdir(mode=0o700, exist_ok=True)
        self._was_filled = True


def _is_spare(path: Path, size_bytes: int) -> bool:
    """A copy of a data directory has the spares' names, but not their blocks."""
    try:
        status = path.stat()
    except FileNotFoundError:
        return False
    return not status.st_size and status.st_blocks * _STAT_BLOCK_BYTES >= size_bytes


def _create_spare(path: Path, size_bytes: int) -> None:
    path.unlink(missing_ok=True)
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o640)
    try:
        _allocate(descriptor, size_bytes)
    except OSError:
        path.unlink(missing_ok=True)
        raise
    finally:
        os.close(descriptor)


def _allocate(descriptor: int, size_bytes: int) -> None:
    """Allocate blocks without changing the file's size, which `os.posix_fallocate` can't do."""
    libc = ctypes.CDLL(None, use_errno=True)
    fallocate = getattr(libc, "fallocate64", None) or getattr(libc, "fallocate", None)
    if fallocate is None:
        raise OSError("this system has no fallocate")
    if fallocate(descriptor, _FALLOC_FL_KEEP_SIZE, ctypes.c_int64(0), ctypes.c_int64(size_bytes)):
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
