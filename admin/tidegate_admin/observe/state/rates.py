"""Turns counters into rates and histories. It does no I/O."""

from bisect import bisect_right
from collections import deque
from typing import Final

HISTORY_S: Final = 120
"""The length of a sparkline's history, at one value a second."""

_WINDOW_S: Final = 3.0
"""The period over which a rate is averaged. Polls come unevenly, and a number that jumps around is hard to read."""

_MISSED_MAX: Final = 3
"""The most seconds that a busy event loop may skip. A longer gap counts as a time without data."""

_READINGS_MAX: Final = 16
"""The most readings that are kept of a counter, however often it is read."""


class CounterRate:
    """Computes the rate of a counter from its recent readings."""

    __slots__ = ("_readings", "_window_s", "per_s")

    def __init__(self, window_s: float = _WINDOW_S) -> None:
        self._window_s = window_s
        self._readings: list[tuple[float, int]] = []  # each site has two, and a deque takes 600 bytes
        self.per_s = 0.0

    def read(self, value: int, now_s: float) -> float:
        """Record the counter's value, and return its rate per second.

        If the counter or the clock went back, the history is reset, because the source has restarted and missed an
        unknown amount.
        """
        readings = self._readings
        if readings and (value < readings[-1][1] or now_s < readings[-1][0]):
            readings.clear()
        readings.append((now_s, value))
        del readings[:-_READINGS_MAX]
        # An old reading, from before the edge was watched, is only used until there are two newer ones.
        window_s = self._window_s
        while len(readings) > 2 and (readings[1][0] <= now_s - window_s or readings[0][0] < now_s - 2 * window_s):
            del readings[0]
        began_s, began = readings[0]
        self.per_s = (value - began) / (now_s - began_s) if now_s > began_s else 0.0
        return self.per_s

    def still(self) -> None:
        """Note that the counter can't be read any more. It counts as unchanged until it is read again."""
        self._readings.clear()
        self.per_s = 0.0


class RateHistory:
    """Keeps a rate's last two minutes, one value for each second of the monotonic clock."""

    __slots__ = ("_second", "_values", "values")

    def __init__(self) -> None:
        self._values: deque[float] = deque(maxlen=HISTORY_S)
        self._second: int | None = None
        self.values: tuple[float, ...] = ()
        """The values, oldest first. It is the same object until the next second."""

    def add(self, per_s: float, now_s: float) -> None:
        """Record the current rate.

        A gap of a second or two is filled with the previous rate, and a longer gap with zeros.
        """
        second = int(now_s)
        if self._second is None or not self._values:
            missed = 1
        else:
            missed = second - self._second
            if missed <= 0:
                return
            filling = self._values[-1] if missed <= _MISSED_MAX else 0.0
            self._values.extend([filling] * (min(missed, HISTORY_S) - 1))
        self._second = second
        self._values.append(per_s)
        self.values = tuple(self._values)


# When a partition's events were written, from where its high watermark stood and when.

STEP_MS: Final = 5_000
"""The time between two marks. Events between them are assumed to have arrived evenly."""

MARKS_MAX: Final = 120
"""The most marks, which cover ten minutes. An older event's time is read from the event itself."""


class WatermarkHistory:
    """Estimates when a partition's events were written, from samples of its high watermark."""

    __slots__ = ("_ends", "_newest", "_times")

    def __init__(self) -> None:
        self._ends: list[int] = []
        self._times: list[int] = []
        self._newest: tuple[int, int] | None = None

    def add(self, end: int, now_ms: int) -> None:
        """The high watermark stands at `end`."""
        if self._newest is not None and (end < self._newest[0] or now_ms < self._newest[1]):
            self._ends.clear()  # the partition was recreated, or the clock was set back
            self._times.clear()
        self._newest = (end, now_ms)
        if self._times and now_ms - self._times[-1] < STEP_MS:
            return
        if len(self._ends) >= 2 and self._ends[-2] == end == self._ends[-1]:
            self._times[-1] = now_ms  # the watermark is unchanged, so two marks at the ends of the pause are enough
            return
        self._ends.append(end)
        self._times.append(now_ms)
        if len(self._ends) > MARKS_MAX:
            del self._ends[0], self._times[0]

    def written_ms(self, offset: int) -> int | None:
        """Estimate when the event at `offset` arrived.

        Return None if it is before the first mark, or has not arrived yet.
        """
        if not self._ends or self._newest is None or offset >= self._newest[0] or offset < self._ends[0]:
            return None
        after = bisect_right(self._ends, offset)  # the first mark by which the event was there
        low, low_ms = self._ends[after - 1], self._times[after - 1]
        high, high_ms = (self._ends[after], self._times[after]) if after < len(self._ends) else self._newest
        if high <= low:
            return low_ms
        return low_ms + (high_ms - low_ms) * (offset - low) // (high - low)
