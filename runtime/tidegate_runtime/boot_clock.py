"""Measures the time since the machine booted. This clock can't be set, and all processes of one boot agree on it."""

import secrets
import time
from pathlib import Path

BOOT_ID_PATH = Path("/proc/sys/kernel/random/boot_id")
UPTIME_PATH = Path("/proc/uptime")


class BootClock:
    """A clock whose readings can be compared across process restarts, as long as `boot_id` is the same.

    If the kernel's files in /proc are hidden, every process counts as a new boot.
    """

    def __init__(self) -> None:
        try:
            self.boot_id = BOOT_ID_PATH.read_text(encoding="ascii").strip()
            uptime_ms = round(1000 * float(UPTIME_PATH.read_text(encoding="ascii").split()[0]))
        except OSError, ValueError, IndexError:
            self.boot_id, uptime_ms = secrets.token_hex(16), 0
        self._offset_ms = uptime_ms - _ticks_ms()

    def now_ms(self) -> int:
        """Milliseconds since the boot, including the time in suspend."""
        return _ticks_ms() + self._offset_ms


def suspended_ms() -> int:
    """How long the machine has been suspended since it booted. `time.monotonic` does not count that time."""
    return round(1000 * (time.clock_gettime(time.CLOCK_BOOTTIME) - time.clock_gettime(time.CLOCK_MONOTONIC)))


def _ticks_ms() -> int:
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME) // 1_000_000
