"""Reads and writes the folder of the backups in a process of its own, because a dead network mount blocks for ever.

A thread would not do: a process can't exit while one of its threads is stuck in the kernel. This file is also the
program of that process, so it imports only the standard library.
"""

import fcntl
import json
import math
import os
import select
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

LATER_FILES: Final = "later-files."
"""The start of a change set's file name. Its revision follows, which this module calls its order."""
_WAITING_MAX: Final = 16
"""How many processes may be stuck on a share that does not even let them be killed."""
_WRITE_S_MAX: Final = 300


class ShareHangsError(TimeoutError):
    """The folder has not answered in time."""


class Found(NamedTuple):
    """What a backup holds."""

    has_ca_key: bool
    is_encrypted: bool
    order: int
    """The revision of its change set, or 0."""
    newest: int
    """The highest revision that the server has written since it made this backup. That may be in a newer backup, or in
    an older one that was restored."""


class Share:
    """A folder on the backups' disk. Its methods raise `OSError`, and `ShareHangsError` after `timeout_s`."""

    def __init__(self, path: Path, *, root: Path, timeout_s: float) -> None:
        """`root` is the machine's root directory."""
        self._path, self._root, self._timeout_s = path, root, timeout_s

    def touch(self) -> None:
        """Check that the disk answers, whether or not the folder exists."""
        self._ask("touch", math.ceil(self._timeout_s))

    def read(self) -> None:
        """Check that the folder can be listed, and change nothing."""
        self._ask("read", math.ceil(self._timeout_s))

    def look(self) -> Found:
        """Return what this backup holds."""
        return Found(*self._ask("look", math.ceil(self._timeout_s)))

    def write(self, order: int, content: bytes) -> None:
        """Replace this backup's change set. After a timeout, the write goes on for a few minutes."""
        self._ask(str(order), _WRITE_S_MAX, content)

    def _ask(self, what: str, lifetime_s: int, content: bytes = b"") -> Any:
        slots = run_folder(self._root)
        reading, writing = os.pipe()
        with open(reading, "rb") as answers:  # noqa: PTH123 # a descriptor
            with open(writing, "wb") as output, tempfile.TemporaryFile(dir=slots) as given:  # noqa: PTH123
                given.write(content)
                given.seek(0)
                command = [sys.executable, "-IS", __file__, what, str(self._path), str(slots), str(lifetime_s)]
                options: dict[str, Any] = {"stderr": subprocess.DEVNULL, "cwd": "/", "start_new_session": True}
                subprocess.run(command, stdin=given, stdout=output, check=False, **options)
            if not select.select([answers], [], [], self._timeout_s)[0] or not (line := answers.readline()):
                raise ShareHangsError
        answer = json.loads(line)
        if "error" in answer:
            raise OSError(answer["error"])
        return answer["result"]


def run_folder(root: Path) -> Path:
    """Create and return the private folder for locks and temporary files. Raises `OSError`."""
    (folder := root / "run/tidegate-backup").mkdir(mode=0o700, parents=True, exist_ok=True)
    return folder


def orders_in(backup: Path) -> list[int]:
    """Return the revisions of a backup's change sets, highest first."""
    endings = (file.name.removeprefix(LATER_FILES) for file in backup.glob(f"{LATER_FILES}*"))
    return sorted((int(ending) for ending in endings if ending.isdecimal()), reverse=True)


def with_siblings(backup: Path) -> list[Path]:
    """Return the folders of a backup and of its server's other ones, by their names alone."""
    host = backup.name.rpartition("-")[0]
    return sorted({backup, *(path for path in backup.parent.iterdir() if path.name.rpartition("-")[0] == host)})


def _touch(folder: Path) -> None:
    """Make the disk answer, by changing the folder's time. A read may come from a cache, even if the disk is frozen."""
    with suppress(OSError):
        os.utime(folder if folder.exists() else folder.parent)


def _look(backup: Path) -> Found:
    found = [(path.name, order) for path in with_siblings(backup) for order in orders_in(path)]
    orders = [order for name, order in found if name >= backup.name]
    if orders and not backup.exists():  # a server that was rolled back by a week remembers a backup that is deleted
        return Found(has_ca_key=False, is_encrypted=False, order=0, newest=max(orders))
    manifest = json.loads((backup / "server-backup.json").read_bytes())
    orders += [order for _, order in found if order > manifest["time_ms"]]
    _touch(backup)
    own, newest = max(orders_in(backup), default=0), max(orders, default=0)
    return Found(manifest["has_ca_key"] is True, manifest.get("is_encrypted") is True, own, newest)


def _write(backup: Path, order: int) -> None:
    """Store the standard input as the backup's change set, and delete the older ones.

    Each revision has its own name, so a write that was stuck for a long time replaces no newer one.
    """
    descriptor, partial = tempfile.mkstemp(prefix=f"{LATER_FILES}{order}.", dir=backup)
    try:
        with open(descriptor, "wb") as file:  # noqa: PTH123 # a descriptor
            file.write(sys.stdin.buffer.read())
            file.flush()
            os.fsync(descriptor)
        Path(partial).replace(backup / f"{LATER_FILES}{order}")
    finally:
        Path(partial).unlink(missing_ok=True)
    os.fsync(os.open(backup, os.O_RDONLY))
    newest = orders_in(backup)[0]
    for name in superseded((file.name for file in backup.glob(f"{LATER_FILES}*")), newest):
        (backup / name).unlink(missing_ok=True)


def superseded(names: Iterable[str], newest_order: int) -> list[str]:
    """Return those names of change sets, complete or partial, that are older than the newest complete one."""
    return [name for name in names if (order := name.split(".")[1]).isdecimal() and int(order) < newest_order]


def _take_slot(slots: Path) -> bool:
    for number in range(_WAITING_MAX):
        with suppress(BlockingIOError):
            fcntl.flock(os.open(slots / str(number), os.O_RDWR | os.O_CREAT, 0o600), fcntl.LOCK_EX | fcntl.LOCK_NB)
            return True
    return False


def _main(what: str, path: str, slots: str, lifetime_s: str) -> None:
    if os.fork() or not _take_slot(Path(slots)):  # the caller waits only for the parent
        return
    signal.alarm(int(lifetime_s))
    answer: dict[str, object] = {"result": None}
    try:
        if what == "look":
            answer["result"] = _look(Path(path))
        elif what == "read":
            os.statvfs(path)  # a network file system does not answer this from its cache
            answer["result"] = len(list(Path(path).iterdir()))
        elif what == "touch":
            _touch(Path(path))
        else:
            _write(Path(path), int(what))
    except OSError as error:
        answer["error"] = error.strerror
    except ValueError, KeyError, TypeError:
        answer["error"] = "its manifest is damaged"
    sys.stdout.write(f"{json.dumps(answer)}\n")


if __name__ == "__main__":
    _main(*sys.argv[1:])
