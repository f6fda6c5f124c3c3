"""Manages the disk under the event log: free space, the emergency reserve, syncs, the page cache and bytes written."""

import ctypes
import errno
import os
import sqlite3
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Final

from tidegate_runtime.files import sync_folder

_NO_SPACE: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})
_WRITE_ERRORS: Final = frozenset({sqlite3.SQLITE_IOERR_WRITE, sqlite3.SQLITE_IOERR_SHMSIZE, sqlite3.SQLITE_CANTOPEN})

_errno_location: Final = ctypes.CDLL(None)["__errno_location"]
_errno_location.restype = ctypes.POINTER(ctypes.c_int)


def is_out_of_space(error: sqlite3.Error | OSError) -> bool:
    """Whether a write failed for lack of space.

    Call this on the thread where it failed, before any other system call fails. SQLite reports an exhausted quota as an
    I/O error, and Python does not pass on its errno.
    """
    if isinstance(error, OSError):
        return error.errno in _NO_SPACE
    code = getattr(error, "sqlite_errorcode", None)
    return code == sqlite3.SQLITE_FULL or (code in _WRITE_ERRORS and _errno_location()[0] in _NO_SPACE)


def written_bytes() -> int | None:
    """Return the bytes that this process has written to block devices, or None if the kernel does not report them."""
    try:
        descriptor = os.open("/proc/self/io", os.O_RDONLY | os.O_CLOEXEC)
        try:
            words = os.read(descriptor, 512).split()
        finally:
            os.close(descriptor)
        return int(words[words.index(b"write_bytes:") + 1])
    except OSError, ValueError:
        return None


def drop_cached(path: Path) -> None:
    """Drop a file's cached pages, so that the next read comes from the disk.

    After a failed sync, the page cache shows data as clean that the disk does not have. This releases the process's
    POSIX locks on the file.
    """
    with suppress(FileNotFoundError), path.open("rb", buffering=0) as file:
        try:
            os.fdatasync(file.fileno())
        finally:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def free_bytes(directory: Path) -> int:
    """What an unprivileged process may still write to the file system of `directory`."""
    stat = os.statvfs(directory)
    return stat.f_bavail * stat.f_frsize


def disk_bytes(directory: Path) -> int:
    """The size of the file system of `directory`."""
    stat = os.statvfs(directory)
    return stat.f_blocks * stat.f_frsize


def sync_file(path: Path) -> None:
    """Sync a file to disk."""
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def replace_database(path: Path, new: Path, why: str) -> None:
    """Replace a closed database with `new`. The old files move to a folder `WHY-N` beside it."""
    sync_file(new)
    new.replace(f"{path}.{why}")
    sync_folder(path.parent)
    finish_replacing(path, why)


def finish_replacing(path: Path, why: str) -> None:
    """Finish an interrupted `replace_database`, if there is one. A crash may come between any two of its steps."""
    new = Path(f"{path}.{why}")
    if not new.exists():
        return
    old = [file for suffix in ("-shm", "-wal", "-journal", "") if (file := Path(f"{path}{suffix}")).exists()]
    if old:
        folders = (path.with_name(f"{why}-{number}") for number in count(1))
        aside = next(folder for folder in folders if not (folder / path.name).exists())
        aside.mkdir(mode=0o700, exist_ok=True)
        for file in old:
            file.replace(aside / file.name)
        sync_folder(aside)
        sync_folder(path.parent)
    new.replace(path)
    sync_folder(path.parent)


class Reserve:
    """A file whose only purpose is to be deleted when the disk is full.

    Freeing rows needs space first: the transaction that deletes them goes to the write-ahead log. Without a reserve, a
    disk that another program filled would hold back what the core has long acknowledged.
    """

    def __init__(self, database: Path, size_bytes: int) -> None:
        """Keep `size_bytes` in a file beside `database`."""
        self._path = database.with_name(f"{database.name}-reserve")
        self._size_bytes = size_bytes
        self._is_held = False

    def hold(self) -> bool:
        """Create the file if the disk has room for it plus an eighth. Return True if it exists or is not needed."""
        if self._size_bytes == 0 or self._is_held:
            return True
        with suppress(OSError):
            if self._path.stat().st_size >= self._size_bytes:
                self._is_held = True
                return True
        if free_bytes(self._path.parent) < self._size_bytes * 9 // 8:
            return False
        try:
            self._allocate()
        except OSError as error:
            self._path.unlink(missing_ok=True)
            if not is_out_of_space(error):
                raise
            return False
        self._is_held = True
        return True

    def release(self) -> bool:
        """Delete the file; returns whether that gave any space back."""
        self._is_held = False
        try:
            self._path.unlink()
        except FileNotFoundError:
            return False
        return True

    def _allocate(self) -> None:
        descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
        try:
            os.posix_fallocate(descriptor, 0, self._size_bytes)
        finally:
            os.close(descriptor)
