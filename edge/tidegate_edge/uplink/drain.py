"""Estimates how long the backlog will take to drain, from how fast it has been shrinking. No I/O."""

import math
from collections.abc import Mapping
from typing import Final

MEMORY_S: Final = 60.0
"""Older samples count less and less."""
MEASURED_S_MIN: Final = 3.0
GAP_S_MAX: Final = 10.0
"""Samples that are further apart had an outage between them."""


class DrainEstimate:
    """Weighs each stream's events by their size on the link, so that pictures and readings can be added up.

    The rate is the net one: events that keep arriving make the drain slower.
    """

    def __init__(self) -> None:
        self._last: tuple[float, Mapping[str, int]] | None = None
        self._drained_bytes = self._measured_s = 0.0

    def sample(
        self, now_s: float, events: Mapping[str, int], event_bytes: Mapping[str, float], *, is_busy: bool
    ) -> None:
        """Take the backlog of each stream. `is_busy`: events wait for the link, so the next sample shows its rate."""
        if self._last is not None and (elapsed_s := now_s - self._last[0]) <= GAP_S_MAX:
            kept = math.exp(-elapsed_s / MEMORY_S)
            drained_bytes = backlog_bytes(self._last[1], event_bytes) - backlog_bytes(events, event_bytes)
            self._drained_bytes = kept * self._drained_bytes + drained_bytes
            self._measured_s = kept * self._measured_s + elapsed_s
        self._last = (now_s, events) if is_busy else None

    def seconds(self, size_bytes: float) -> float | None:
        """Estimate how long this many bytes take to drain.

        It is infinite if the backlog does not shrink, and None before the first measurement.
        """
        if self._measured_s < MEASURED_S_MIN:
            return None
        return size_bytes * self._measured_s / self._drained_bytes if self._drained_bytes > 0 else math.inf


def backlog_bytes(events: Mapping[str, int], event_bytes: Mapping[str, float]) -> float:
    """What the events of all streams take on the link."""
    return sum(count * event_bytes[name] for name, count in events.items())
