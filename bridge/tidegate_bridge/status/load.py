"""Measures how much of its time a bridge's event loop is occupied. No I/O.

CPU time alone understates that for a process which a container's limit or other programs keep from running. So the
bridge also samples whether a timer fires on time, which it does only in an idle loop. The higher share counts.
"""

from collections import deque
from typing import Final, NamedTuple

from tidegate_wire.uplink.bridge_report import LASTING_LOAD_S, RECENT_LOAD_S

LATE_S: Final = 0.01
"""An idle machine wakes a process sooner than this."""


class _Totals(NamedTuple):
    time_s: float
    cpu_s: float
    late_s: float


class Load:
    """Takes a sample at each timer. The time before the first counts as idle."""

    def __init__(self, now_s: float, cpu_s: float) -> None:
        self._samples = deque([_Totals(now_s, cpu_s, 0.0)])

    def sample(self, now_s: float, cpu_s: float, due_s: float) -> None:
        """Take the clock and the thread's CPU time at a timer that was due at `due_s`."""
        samples, last = self._samples, self._samples[-1]
        samples.append(_Totals(now_s, cpu_s, last.late_s + (now_s - last.time_s if now_s - due_s > LATE_S else 0.0)))
        while samples[1].time_s <= now_s - LASTING_LOAD_S:
            samples.popleft()

    @property
    def recent_percent(self) -> int:
        """The load during `RECENT_LOAD_S`."""
        return self._percent(RECENT_LOAD_S)

    @property
    def lasting_percent(self) -> int:
        """The load during `LASTING_LOAD_S`."""
        return self._percent(LASTING_LOAD_S)

    def _percent(self, period_s: float) -> int:
        last = self._samples[-1]
        first = next((one for one in reversed(self._samples) if one.time_s <= last.time_s - period_s), self._samples[0])
        busy_s = max(last.cpu_s - first.cpu_s, last.late_s - first.late_s)
        return min(100, round(100 * busy_s / max(period_s, last.time_s - first.time_s)))
