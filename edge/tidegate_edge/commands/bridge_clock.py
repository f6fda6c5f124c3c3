"""Keeps the time by which commands expire: the bridge's clock, advanced by the boot clock. No I/O."""

from typing import Final

from tidegate_runtime.boot_clock import BootClock

DRIFT_MS_MAX: Final = 1_000
"""By how much the saved offset may be wrong before it is saved again."""


class BridgeClock:
    """Estimates the bridge's time.

    The edge's own wall clock is never used, so after a reboot the time is unknown until a bridge reports it.
    """

    def __init__(self, boot: BootClock) -> None:
        self.is_known = False
        self._boot = boot
        self._offset_ms = 0
        self._saved_offset_ms: int | None = None

    def restore(self, saved: tuple[str, int] | None, latest_ms: int) -> None:
        """Continue from a result of `take_unsaved`. If that was in another boot, `latest_ms` is a lower bound."""
        if saved is not None and saved[0] == self._boot.boot_id:
            self.is_known, self._offset_ms, self._saved_offset_ms = True, saved[1], saved[1]
        else:
            self._offset_ms = latest_ms - self._boot.now_ms()

    def set(self, bridge_ms: int) -> None:
        """Set the clock to the time that a bridge has reported."""
        self.is_known, self._offset_ms = True, bridge_ms - self._boot.now_ms()

    def now_ms(self) -> int:
        """The Unix time. It is only a lower bound unless `is_known` is true."""
        return self._boot.now_ms() + self._offset_ms

    def take_unsaved(self) -> tuple[str, int] | None:
        """The boot id and the offset, if they have to be written to disk."""
        saved_ms = self._saved_offset_ms
        if not self.is_known or (saved_ms is not None and abs(saved_ms - self._offset_ms) <= DRIFT_MS_MAX):
            return None
        self._saved_offset_ms = self._offset_ms
        return self._boot.boot_id, self._offset_ms
