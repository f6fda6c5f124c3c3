"""Converts the broker's deadlines to times that can be stored, without using the wall clock.

The stored clock is the machine's uptime plus an offset. It keeps running while only the process is down. After a reboot
it continues from its last saved reading, because no trustworthy clock can tell how long the machine was off. So a
deadline can come late, but never early.
"""

import math
from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple

SAVE_INTERVAL_S: Final = 300.0
"""How often the clock is saved while a deadline is pending. A power cut can delay a deadline by this much more."""
_UPTIME_ERROR_MS: Final = 1_000


class Boot(NamedTuple):
    """The machine's clocks at the moment when the broker starts."""

    boot_id: str
    uptime_ms: int
    wall_ms: int
    """Used only if no clock was saved yet: earlier versions stored deadlines as Unix times."""


class StoredClock:
    """The clock of one journal. Times in seconds are the broker's, and times in milliseconds are stored ones."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.was_saved = False
        """Whether an earlier run has saved this clock. Otherwise the stored deadlines are Unix times."""
        self._boot_id = ""
        self._base_ms = 0
        self._offset_s = 0.0
        self._saved_at_s = -math.inf
        self._last_deadline_s = -math.inf

    def restore(self, rows: Iterable[Sequence[Any]], boot: Boot, now_s: float) -> None:
        """Continue from the table `clock`."""
        self._boot_id, self._base_ms = boot.boot_id, boot.wall_ms - boot.uptime_ms
        for _, boot_id, base_ms, saved_ms in rows:
            self.was_saved = True
            is_same_boot = boot_id == boot.boot_id and boot.uptime_ms + base_ms > saved_ms - _UPTIME_ERROR_MS
            self._base_ms = base_ms if is_same_boot else saved_ms - boot.uptime_ms
        self.now_s, self._offset_s = now_s, (boot.uptime_ms + self._base_ms) / 1000 - now_s

    @property
    def is_needed(self) -> bool:
        """Whether a stored deadline lies after the last saved reading."""
        return self._saved_at_s < self._last_deadline_s

    @property
    def is_due(self) -> bool:
        """Whether the clock must be saved even if nothing else is written."""
        return self.is_needed and self.now_s - self._saved_at_s >= SAVE_INTERVAL_S

    def save(self) -> tuple[str, int, int]:
        """Return the row for the table `clock`."""
        self._saved_at_s = self.now_s
        return self._boot_id, self._base_ms, round(1000 * (self.now_s + self._offset_s))

    def to_stored_ms(self, deadline_s: float | None) -> int | None:
        """Convert a deadline for storage."""
        if deadline_s is None:
            return None
        self._last_deadline_s = max(self._last_deadline_s, deadline_s)
        return round(1000 * (deadline_s + self._offset_s))

    def from_stored_ms(self, stored_ms: int | None) -> float | None:
        """Convert a stored deadline back."""
        if stored_ms is None:
            return None
        deadline_s = stored_ms / 1000 - self._offset_s
        self._last_deadline_s = max(self._last_deadline_s, deadline_s)
        return deadline_s
