"""Decides whether an edge takes the bridge's time when the two clocks disagree.

A disagreement does not show which clock is wrong. Neither does a time service that has not answered yet, because a
clock with a battery is right without one. So the edge needs evidence, either for the bridge's clock or against its own.
"""

import platform
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from tidegate_wire.uplink.event import CLOCK_OFFSET_MS_MAX

TIME_S_MIN: Final = 1_735_689_600
"""The year 2025. A clock that shows an earlier time was never set."""
TIME_S_MAX: Final = 4_102_444_800
"""The year 2100. A clock that shows a later time is wrong."""
RELEASED_S: Final = 1_799_366_400
"""The day of the latest release, 2027-01-08. This code can't be running at an earlier time."""
HARDWARE_CLOCKS: Final = Path("/sys/class/rtc")


class OwnClock(NamedTuple):
    """What is known about the edge's clock. Times are Unix times."""

    time_s: float
    is_synchronized: bool = False
    is_unset: bool = False
    """Whether neither a hardware clock nor a time service has set it since the boot."""
    earliest_s: float = 0
    """A time that has certainly passed, because the clock reached it while it was known to be right."""


def takes_bridge_time(own: OwnClock, bridge_s: float, *, is_bridge_synchronized: bool) -> bool:
    """Whether the bridge's clock is synchronized, or the edge's is provably wrong in a way that the bridge's is not."""
    if own.is_synchronized or not TIME_S_MIN <= bridge_s < TIME_S_MAX:
        return False
    if is_bridge_synchronized or not TIME_S_MIN <= own.time_s < TIME_S_MAX:
        return True
    if own.is_unset and own.time_s < bridge_s:  # it has continued from a time that was saved before the boot
        return True
    return own.time_s < max(RELEASED_S, own.earliest_s - CLOCK_OFFSET_MS_MAX / 1000) <= bridge_s


def lacks_hardware_clock() -> bool:
    """Whether this machine is known to lose the time while it is off, as a Raspberry Pi without a battery does.

    An x86 machine that lists no real-time clock is a virtual one, which gets the time from its host.
    """
    with suppress(OSError, ValueError):
        times_s = [int((clock / "since_epoch").read_text()) for clock in HARDWARE_CLOCKS.iterdir()]
        return max(times_s) < TIME_S_MIN if times_s else platform.machine() not in ("x86_64", "i686")
    return False
