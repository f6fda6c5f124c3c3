"""How long to wait before a part that ended is started again. Without clock or I/O."""

from __future__ import annotations

from typing import Final

FIRST_S: Final = 0.5
LONGEST_S: Final = 30.0
STEADY_S: Final = 60.0
"""A part that ran this long has recovered: what ended it then is something new."""


class Restarts:
    """The pauses of one part: each twice as long as the one before, until it runs steadily again."""

    def __init__(self) -> None:
        self.count = 0
        """How often it was started again."""
        self._pause_s = FIRST_S

    def after(self, ran_s: float) -> float:
        """The pause after it ended, having run for `ran_s`."""
        self.count += 1
        if ran_s >= STEADY_S:
            self._pause_s = FIRST_S
        pause_s = self._pause_s
        self._pause_s = min(LONGEST_S, 2 * pause_s)
        return pause_s
