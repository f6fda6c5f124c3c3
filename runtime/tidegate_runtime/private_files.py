"""Keeps data directories and the files in them private to their owner, whatever the umask is."""

import os
import re
import stat
from contextlib import suppress
from pathlib import Path


def make_private_directory(path: Path, own_names: re.Pattern[str]) -> None:
    """Create a directory that only its owner can enter, or take the rights of group and others from an existing one.

    The entries that match `own_names` become private too. A directory that is shared with other programs, such as
    `/tmp` or `/var/lib`, keeps its mode, so the caller must also create its entries as private ones.

    Raises:
        OSError: the directory can't be created or listed.
    """
    path.mkdir(mode=0o700, parents=True, exist_ok=True)
    is_shared = bool(path.stat().st_mode & stat.S_ISVTX)
    for entry in path.iterdir():
        if own_names.fullmatch(entry.name):
            _restrict(entry)
        elif entry.name != "lost+found" and entry.is_dir():
            is_shared = True
    if not is_shared:
        _restrict(path)


def create_private_file(path: Path) -> None:
    """Create an empty file that only its owner can read. An existing file is not opened, so its locks stay.

    Raises:
        OSError: it can't be created.
    """
    with suppress(FileExistsError):
        os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600))


def _restrict(path: Path) -> None:
    """Remove group and other permissions, unless another user owns the path or the file system has no modes."""
    with suppress(OSError):
        status = path.stat()
        if status.st_mode & 0o077 and status.st_uid == os.geteuid():
            path.chmod(stat.S_IMODE(status.st_mode) & ~0o077)
