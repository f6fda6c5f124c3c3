"""Decides when an edge tries its failed disk again, and carries what it could not store over to the next agent."""

import asyncio
import math
import time
from pathlib import Path
from typing import Final

from tidegate_broker.storage.journal import Page
from tidegate_edge.event_log.recovery.duplicates import PossibleDuplicates
from tidegate_edge.event_log.storage.card import takes_writes
from tidegate_runtime.backoff import Backoff

PROBE_INTERVAL_S: Final = 2.0
PAUSE_S: Final = Backoff(first=PROBE_INTERVAL_S, longest=3_600.0)
"""Each attempt disconnects the devices. So while attempts keep failing, the pause between them grows."""
STEADY_S: Final = 600.0
"""An attempt has succeeded if the event log then works for this long."""


class DiskRecovery:
    """The attempts of one process to use its disk again."""

    def __init__(self, directory: Path) -> None:
        self.unkept: list[Page] = []
        """The broker's changes and losses from while the disk was failing, oldest first."""
        self.duplicates = PossibleDuplicates(directory)
        self._directory = directory
        self._attempted_s = self._due_s = -math.inf
        self._pause_s = 0.0

    def failed(self, now_s: float) -> None:
        """Note that the event log has failed. The first attempt needs no pause."""
        is_repeat = now_s - self._attempted_s < STEADY_S
        self._pause_s = PAUSE_S.after(self._pause_s) if is_repeat else 0.0
        self._due_s = now_s + self._pause_s

    async def may_reopen(self, now_s: float) -> bool:
        """Whether an attempt is due and the disk takes writes. If so, the caller must open the event log again."""
        if now_s < self._due_s or not await asyncio.to_thread(takes_writes, self._directory):
            return False
        self._attempted_s = now_s
        return True

    async def wait(self) -> None:
        """Return when `may_reopen` is true."""
        while not await self.may_reopen(time.monotonic()):  # noqa: ASYNC110 - the kernel gives no notice
            await asyncio.sleep(PROBE_INTERVAL_S)
