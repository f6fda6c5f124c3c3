"""Keeps a recipient's notice about the service itself on this machine, because the core may be what has failed."""

import asyncio
import os
import sys
from collections.abc import Iterable
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Final

import structlog
from pydantic import ValidationError

from tidegate_admin.trust.contexts.running_dev import default_data_dir
from tidegate_alarms.delivery.outbox import Entry
from tidegate_alarms.episodes import alarm_id
from tidegate_runtime.container_volume import lock_until_exit
from tidegate_runtime.files import sync_folder

_FILE_BYTES: Final = 16_384
"""It holds the longest notice with its clear."""

_log = structlog.get_logger()


def own_folder(core: str) -> Path | None:
    """Return the folder for this instance's files, or None if it can't have one.

    systemd and a gateway's container give the service one. An instance that somebody has started by hand takes the
    first of the user's folders for this core that no other instance holds.
    """
    if given := os.environ.get("STATE_DIRECTORY", "").partition(":")[0]:
        return Path(given)
    base = default_data_dir().with_name("alarms") / alarm_id(core)
    try:
        for folder in (base / str(number) for number in count(1)):
            folder.mkdir(0o700, parents=True, exist_ok=True)
            (folder / "lock").touch()
            if lock_until_exit(folder / "lock") or sys.platform == "win32":
                return folder
    except OSError as error:
        _log.warning("notice_not_stored", file=str(base), reason=error.strerror)
    return None


class NoticeFile:
    """The file has its full size from the start, and is overwritten in place. So a full disk does not stop a write."""

    def __init__(self, path: Path) -> None:
        self._path, self._content, self._has_failed = path, b"", False
        self.loaded: list[Entry] = []
        """What the last process has stored."""
        with suppress(OSError, ValidationError):
            self._content = path.read_bytes()
            self.loaded = [Entry.model_validate_json(line) for line in self._content.strip().splitlines()]

    async def store(self, entries: Iterable[Entry]) -> None:
        """Write the entries if they have changed. After an error, the next call tries again."""
        content = b"\n".join(one.model_dump_json().encode() for one in entries).ljust(_FILE_BYTES)
        if content == self._content:
            return
        try:
            await asyncio.to_thread(self._write, content)
            self._content, self._has_failed = content, False
        except OSError as error:
            if not self._has_failed:
                _log.warning("notice_not_stored", file=str(self._path), reason=error.strerror)
            self._content, self._has_failed = b"", True

    def _write(self, content: bytes) -> None:
        self._path.touch(0o600)
        with self._path.open("r+b") as file:
            file.write(content)
            file.truncate()
            os.fsync(file.fileno())
        sync_folder(self._path.parent)
