"""Reads what a time service, such as chrony, ntpd or systemd-timesyncd, has told the kernel about the wall clock."""

import ctypes
import time
from functools import cache
from typing import Final, NamedTuple

from tidegate_wire.uplink.event import CLOCK_OFFSET_MS_MAX

_ERROR_MS_UNKNOWN: Final = 16_000
"""The kernel's estimate after a boot, after the clock was set by hand, and nine hours after the last update."""


class _Timex(ctypes.Structure):
    """The start of `struct timex` from <sys/timex.h>, padded for the fields that are not read."""

    _fields_ = (
        ("modes", ctypes.c_uint),
        ("offset", ctypes.c_long),
        ("freq", ctypes.c_long),
        ("maxerror", ctypes.c_long),
        ("esterror", ctypes.c_long),
        ("status", ctypes.c_int),
        ("constant", ctypes.c_long),
        ("precision", ctypes.c_long),
        ("tolerance", ctypes.c_long),
        ("time_s", ctypes.c_long),
        ("rest", ctypes.c_long * 40),
    )


class KernelClock(NamedTuple):
    """The kernel's wall clock, and the most by which it may be wrong."""

    time_s: int
    error_ms_max: int

    @property
    def is_synchronized(self) -> bool:
        """Whether a time service keeps the clock right.

        The flag STA_UNSYNC does not show that, because chrony clears it only with the option `rtcsync`.
        """
        return self.error_ms_max < _ERROR_MS_UNKNOWN


def read_kernel_clock() -> KernelClock | None:
    """Call adjtimex. Return None if the call is not available, as in some sandboxes."""
    timex = _Timex()
    try:
        state = _libc().adjtimex(ctypes.byref(timex))
    except AttributeError, OSError:
        return None
    return None if state < 0 else KernelClock(timex.time_s, -(-timex.maxerror // 1_000))


def is_clock_synchronized() -> bool:
    """Whether a time service keeps the kernel's clock right, and this process reads that clock."""
    clock = read_kernel_clock()
    return clock is not None and clock.is_synchronized and abs(clock.time_s - time.time()) < CLOCK_OFFSET_MS_MAX / 1000


@cache
def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None)
