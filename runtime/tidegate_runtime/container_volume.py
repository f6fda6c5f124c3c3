"""Finds a container's volume, and keeps a host name in it, because each new container gets another one."""

import os
import socket
import sys
from contextlib import ExitStack, suppress
from functools import cache
from pathlib import Path
from typing import Final
lazy import fcntl

from tidegate_runtime.container import is_container
from tidegate_runtime.files import locked_folder, replace_file

IMAGE_ETC: Final = Path("/etc/tidegate")
"""The image's default settings, and the files that the user mounts."""
IMAGE_VOLUME: Final = Path("/var/lib/tidegate")
_NAMES_MAX: Final = 64


def volume() -> Path | None:
    """Return the volume, or None outside a container."""
    return Path(os.environ.get("TIDEGATE_ROOT") or IMAGE_VOLUME).absolute() if is_container() else None


def lasting_host_name(purpose: str, *, is_exclusive: bool = False) -> str:
    """Return the host name. In a container with a writable volume, it is that of the first container that asked.

    So a container with a fixed host name keeps the names that earlier versions derived from it. With `is_exclusive`,
    containers that run at the same time on one volume don't share a stored name.
    """
    if root := volume():
        with suppress(OSError, UnicodeError):
            return _stored_name(root / "host-names", purpose, is_exclusive=is_exclusive)
    return socket.gethostname()


@cache
def _stored_name(folder: Path, purpose: str, *, is_exclusive: bool) -> str:
    folder.mkdir(exist_ok=True)
    with locked_folder(folder):
        for file in (folder / f"{purpose}-{number}" for number in range(1, _NAMES_MAX + 1)):
            if not file.exists():
                replace_file(file, socket.gethostname().encode(), mode=0o644)
            if (name := file.read_text(encoding="utf-8").strip()) and (not is_exclusive or lock_until_exit(file)):
                return name
    return socket.gethostname()


def lock_until_exit(file: Path) -> bool:
    """Lock an existing file for the life of this process. Return False if another one holds it, or on Windows."""
    if sys.platform != "win32":
        with ExitStack() as stack, suppress(BlockingIOError):
            stack.callback(os.close, descriptor := os.open(file, os.O_RDWR))
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            stack.pop_all()
            return True
    return False
