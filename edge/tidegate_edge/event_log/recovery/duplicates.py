"""Keeps the count of possible duplicates across restarts, in files beside the event log."""

import asyncio
import json
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from tidegate_runtime.files import replace_file

REPORTED_MINUTES: Final = 24 * 60
"""How long the count is reported after it last grew. Only time with an uplink counts, so that somebody can see it."""

_COUNT_NAME: Final = "event-log.duplicates"
_ROLLED_BACK_NAME: Final = "event-log.rolled-back"
_SAVE_INTERVAL_MINUTES: Final = 60


def mark_rolled_back(directory: Path) -> None:
    """Record that the core may already have events of the log's backlog. Raises `OSError`."""
    if not (directory / _ROLLED_BACK_NAME).exists():  # after a restore, it belongs to root
        replace_file(directory / _ROLLED_BACK_NAME, b"", mode=0o600)


class PossibleDuplicates:
    """The events that an edge has lately sent without knowing whether the core had them."""

    def __init__(self, directory: Path | None = None) -> None:
        """Without a directory, and while its disk fails, the count is only in memory."""
        self._directory = directory
        self._saving = asyncio.Lock()
        self._has_unrecorded_batches = False
        self.events = self._minutes_left = 0
        with suppress(OSError, ValueError, LookupError, TypeError, OverflowError):
            stored = json.loads((directory / _COUNT_NAME).read_bytes()) if directory else {}
            self.events, self._minutes_left = int(stored["events"]), min(int(stored["minutes_left"]), REPORTED_MINUTES)

    @property
    def is_rolled_back(self) -> bool:
        """Whether the log was restored, salvaged or forwarded from a failed disk, and is not counted yet."""
        is_marked = self._directory is not None and os.access(self._directory / _ROLLED_BACK_NAME, os.F_OK)
        return is_marked or self._has_unrecorded_batches

    def note_unrecorded_batch(self) -> None:
        """Note that a batch is sent of which the failed disk has no record."""
        self._has_unrecorded_batches = True

    async def add(self, events: int, *, ends_rollback: bool = False) -> None:
        """Change the count, and save it. A negative number takes back events that have proved to be no duplicates."""
        self.events = max(0, self.events + events)
        if events > 0:
            self._minutes_left = REPORTED_MINUTES
        if ends_rollback:
            self._has_unrecorded_batches = False
        if events or ends_rollback:
            await self._save(ends_rollback=ends_rollback)

    async def keep_aging(self, is_online: Callable[[], bool], minute_s: float = 60.0) -> None:
        """Reset the count whenever it has been reported for long enough. This runs until it is cancelled."""
        while True:
            await asyncio.sleep(minute_s)
            if self.events and is_online():
                self._minutes_left = max(0, self._minutes_left - 1)
                if not self._minutes_left:
                    self.events = 0
                if self._minutes_left % _SAVE_INTERVAL_MINUTES == 0:
                    await self._save(ends_rollback=False)

    async def _save(self, *, ends_rollback: bool) -> None:
        if self._directory is None:
            return
        async with self._saving:
            content = json.dumps({"events": self.events, "minutes_left": self._minutes_left}).encode()
            with suppress(OSError):  # the edge reports a failed or full disk itself
                await asyncio.to_thread(replace_file, self._directory / _COUNT_NAME, content, mode=0o600)
                if ends_rollback:
                    (self._directory / _ROLLED_BACK_NAME).unlink(missing_ok=True)
