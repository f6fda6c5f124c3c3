"""Provides the file operations that a log needs: complete writes, atomic replacement, syncs and a descriptor cache."""

import contextlib
import errno
import os
import struct
from collections import OrderedDict
from collections.abc import Iterator
from pathlib import Path
from typing import Final, Protocol

from crc32c import crc32c

from tidegate_core.errors import DiskFull, StorageError, StorageFailed
from tidegate_core.log.reserve import give_up_derived_files, take_spare, using_reserve
from tidegate_runtime.files import sync_folder

OPEN_FILES_MAX: Final = 512
"""The most segments held open. It is half the common limit of 1024 descriptors, leaving the rest for connections."""

PARTIAL_SUFFIX: Final = ".partial"
"""A file that is being written, to be renamed when it is whole."""

DELETED_SUFFIX: Final = ".deleted"
"""Marks deleted files and directories whose space is still to be freed in the background."""

NO_ROOM_ERRORS: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})
"""Errors that mean a full disk, not a broken one. Existing data is intact."""

NO_DESCRIPTOR_ERRORS: Final = frozenset({errno.EMFILE, errno.ENFILE})
"""Errors that mean too many open files, not a broken disk."""

_SEAL: Final = struct.Struct("<8sIQ")  # kind and version, CRC-32C of the body, its length


class DamagedFile(ValueError):  # noqa: N818  # named for what happened
    """A small checksummed file is corrupt. The message says how."""


class FileOwner(Protocol):
    """A file that `OpenFiles` can keep open."""

    path: Path

    is_dirty: bool
    """Whether it has writes that no sync has taken over yet, so that its descriptor must stay open."""

    def released(self) -> None:
        """The file was closed."""


class OpenFiles:
    """An LRU cache of at most `files_max` descriptors, not counting dirty files. Used by one thread."""

    def __init__(self, files_max: int = OPEN_FILES_MAX) -> None:
        self._files_max = files_max
        self._descriptors: OrderedDict[FileOwner, int] = OrderedDict()

    def __len__(self) -> int:
        return len(self._descriptors)

    def get(self, owner: FileOwner) -> int:
        """A descriptor for reading and writing `owner.path`, valid until the next call.

        Raises:
            OSError: the file can't be opened.
        """
        descriptor = self._descriptors.get(owner)
        if descriptor is not None:
            self._descriptors.move_to_end(owner)
            return descriptor
        return self._add(owner, os.open(owner.path, os.O_RDWR | os.O_CLOEXEC))

    def create(self, owner: FileOwner) -> int:
        """Make `owner.path`, which must not exist.

        Raises:
            OSError: the file exists, or can't be made.
        """
        return self._add(owner, os.open(owner.path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o640))

    def close(self, owner: FileOwner) -> None:
        """Close the file if it is open."""
        descriptor = self._descriptors.pop(owner, None)
        if descriptor is not None:
            os.close(descriptor)
            owner.released()

    def close_all(self) -> None:
        """Close what is open."""
        for owner in list(self._descriptors):
            self.close(owner)

    def _add(self, owner: FileOwner, descriptor: int) -> int:
        if len(self._descriptors) >= self._files_max:
            clean = [other for other in self._descriptors if not other.is_dirty]
            for other in clean[: len(self._descriptors) - self._files_max + 1]:
                self.close(other)
        self._descriptors[owner] = descriptor
        return descriptor


def storage_error(error: OSError, what: str) -> StorageError:
    """Convert an OSError to the StorageError that tells whether the condition is temporary."""
    if error.errno in NO_ROOM_ERRORS:
        return DiskFull(f"{what}: {error.strerror}", hint="free some space; writing then resumes automatically")
    if error.errno in NO_DESCRIPTOR_ERRORS:
        return StorageError(f"{what}: {error.strerror}", hint="raise the limit on open files (ulimit -n)")
    return StorageFailed(
        f"{what}: {error.strerror or error}", hint="check the kernel log for disk errors, then restart the core"
    )


def write_all(descriptor: int, data: bytes | bytearray | memoryview, position: int) -> None:
    """Write all of `data` at `position`.

    Raises:
        OSError: part of it may have been written.
    """
    written = os.pwrite(descriptor, data, position)
    if written == len(data):
        return
    view = memoryview(data)
    while written < len(view):
        written += os.pwrite(descriptor, view[written:], position + written)


_unsafe_directories: Final[set[Path]] = set()
"""The directories whose sync has failed in this process.

The kernel reports such a failure once, drops the unwritten data, and lets the next sync succeed.
"""


def sync_directory(path: Path) -> None:
    """Sync a directory's entries. Raise OSError if this sync, or any earlier sync of it, failed."""
    if path in _unsafe_directories:
        raise OSError(errno.EIO, "an earlier sync of it failed", str(path))
    sync_folder(path, on_failed_sync=_unsafe_directories.add)


def replace_file(path: Path, data: bytes, *, durable: bool) -> None:
    """Replace a file atomically, and sync it if `durable`. On OSError, the file is unchanged.

    Inside `using_reserve`, this also works on a full disk.
    """
    partial = path.with_name(path.name + PARTIAL_SUFFIX)
    try:
        _write_partial(partial, data, os.O_TRUNC, durable=durable)
    except OSError as error:
        if error.errno not in NO_ROOM_ERRORS or not (
            take_spare(partial, len(data)) or give_up_derived_files(len(data))
        ):
            raise
        _write_partial(partial, data, 0, durable=durable)  # truncating a spare would free its blocks
    partial.replace(path)
    if durable:
        sync_directory(path.parent)


def save_index(path: Path, data: bytes) -> None:
    """Replace an index file, unless the disk is full. A missing or outdated index is rebuilt from its segment."""
    with unless_full(), using_reserve(path.parent.parent, None):
        replace_file(path, data, durable=False)


@contextlib.contextmanager
def unless_full() -> Iterator[None]:
    """Skip the rest of the enclosed code if one of its writes finds no space."""
    try:
        yield
    except OSError as error:
        if error.errno not in NO_ROOM_ERRORS:
            raise


def _write_partial(partial: Path, data: bytes, flags: int, *, durable: bool) -> None:
    descriptor = os.open(partial, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC | flags, 0o640)
    try:
        write_all(descriptor, data, 0)
        if durable:
            os.fdatasync(descriptor)
    except OSError:
        with contextlib.suppress(OSError):
            partial.unlink()  # the next attempt must not reuse a file whose sync failed
        raise
    finally:
        os.close(descriptor)


def seal(kind: bytes, body: bytes) -> bytes:
    """Prefix `body` with a header that holds its length, its CRC, and the 8-byte format tag `kind`."""
    return _SEAL.pack(kind, crc32c(body), len(body)) + body


def unseal(kind: bytes, data: bytes) -> bytes:
    """Return the body that `seal` wrapped. Raise DamagedFile if it has another kind, or is truncated or corrupt."""
    if len(data) < _SEAL.size:
        raise DamagedFile(f"the file is too short: it has {len(data)} bytes")
    found, crc, size_bytes = _SEAL.unpack_from(data)
    if found != kind:
        raise DamagedFile(f"begins with {found!r} instead of {kind!r}")
    body = data[_SEAL.size :]
    if len(body) != size_bytes or crc32c(body) != crc:
        raise DamagedFile("the CRC does not match")
    return body


def seal_twice(kind: bytes, body: bytes) -> bytes:
    """Seal `body` twice in a row, for small state that can't be recovered from anywhere else."""
    return seal(kind, body) * 2


def unseal_either(kind: bytes, data: bytes) -> bytes:
    """Return the body from an intact copy in the output of `seal_twice`. Raise DamagedFile if there is none."""
    half = len(data) // 2
    try:
        return unseal(kind, data[:half])
    except DamagedFile:
        return unseal(kind, data[half:])
