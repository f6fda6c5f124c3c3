"""The clock by which a bridge lets commands expire."""

import time

from tidegate_runtime.boot_clock import BootClock


class CommandClock:
    """Follows the core's clock, which gave each command its timestamp.

    Until the bridge has seen a command arrive, it has only its own wall clock. From then on it counts elapsed time, and
    each new command corrects it. So a wrong or reset clock on the bridge's host neither expires nor revives a command.
    """

    def __init__(self) -> None:
        self._steady = BootClock()
        self._offset_ms: int | None = None

    def now_ms(self) -> int:
        """Return the Unix time."""
        return time.time_ns() // 1_000_000 if self._offset_ms is None else self._steady.now_ms() + self._offset_ms

    def appended(self, time_ms: int, age_ms_max: int) -> None:
        """Note the core's timestamp of a command that it appended at most `age_ms_max` ago."""
        self._offset_ms = min(max(self.now_ms(), time_ms), time_ms + age_ms_max) - self._steady.now_ms()
