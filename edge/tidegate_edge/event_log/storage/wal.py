"""Reads SQLite's write-ahead log directly, to find damage that SQLite does not report.

The file is a header followed by frames, and each frame is a header and a page (sqlite.org/fileformat2.html, section 4).
After a checkpoint the file is overwritten from its start, and current frames have the salt of the file's header. SQLite
holds no lock on this file, so it is safe to open and close.
"""

import os
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from tidegate_edge.event_log.storage.space import drop_cached

_HEADER: Final = struct.Struct(">8xI4x8s8x")  # page size, salt
_FRAME: Final = struct.Struct(">II8s8x")  # page, size of the database if it ends a commit, salt
_INDEX: Final = struct.Struct("=16xI")  # of the file `-shm`: frames that count


class Frame(NamedTuple):
    """A page as a transaction left it."""

    number: int
    page: int
    ends_commit: bool
    offset: int
    """The offset of the page's bytes in the file."""


def wal_of(database: Path) -> Path:
    """Return the path of a database's write-ahead log."""
    return Path(f"{database}-wal")


def preallocate(database: Path, size_bytes: int) -> None:
    """Fill the file with zeros up to its usual size. While it grows, or has blocks that were only reserved, every
    commit writes to the file system's journal as well.
    """
    with wal_of(database).open("ab") as file:
        file.write(bytes(max(0, size_bytes - file.tell())))
    drop_cached(wal_of(database))  # a large write leaves large folios, and a commit would dirty one whole


def reaches(database: Path, size_bytes: int, page_bytes: int) -> bool:
    """Whether the current frames reach this far.

    It is also true if that can't be determined, for example without a free file descriptor.
    """
    offset = _HEADER.size + size_bytes - size_bytes % (_FRAME.size + page_bytes)
    try:
        descriptor = os.open(f"{database}-wal", os.O_RDONLY | os.O_CLOEXEC)
        try:
            os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_RANDOM)
            header, frame = os.pread(descriptor, _HEADER.size, 0), os.pread(descriptor, _FRAME.size, offset)
        finally:
            os.close(descriptor)
    except OSError:
        return True
    return len(frame) == _FRAME.size and any(frame) and _FRAME.unpack(frame)[2] == _HEADER.unpack(header)[1]


def frames(database: Path, page_bytes: int) -> Iterator[Frame]:
    """Yield the frames that were written since the last restart of the file, without checking their checksums."""
    path = wal_of(database)
    size_bytes, step = path.stat().st_size if path.exists() else 0, _FRAME.size + page_bytes
    if size_bytes < _HEADER.size:
        return
    with path.open("rb") as file:
        _, salt = _HEADER.unpack(file.read(_HEADER.size))
        for number, offset in enumerate(range(_HEADER.size, size_bytes - step + 1, step), start=1):
            page, pages, frame_salt = _FRAME.unpack(os.pread(file.fileno(), _FRAME.size, offset))
            if page and frame_salt == salt:
                yield Frame(number, page, pages > 0, offset + _FRAME.size)


def hides_commits(database: Path, page_bytes: int) -> bool:
    """Return whether there are commits after a damaged frame, which SQLite would silently ignore.

    One such commit is allowed, because a power cut may have torn it. Call this only after a connection has read the
    database and was closed. Closing `-shm` would release the locks of an open connection.
    """
    try:
        with Path(f"{database}-shm").open("rb") as index:
            (valid,) = _INDEX.unpack(index.read(_INDEX.size))
    except FileNotFoundError, struct.error:
        return False
    return sum(frame.ends_commit and frame.number > valid for frame in frames(database, page_bytes)) > 1
