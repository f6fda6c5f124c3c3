"""Limits how fast one device can add events to a stream, with token buckets. It does no I/O."""

from __future__ import annotations

from collections import OrderedDict
from typing import Final, NamedTuple

BUCKETS_MAX: Final = 20_000
"""The most buckets, which take about 6 MiB.

The device that has been silent longest is forgotten, and so gets a full allowance.
"""


class RateRule(NamedTuple):
    """A stream's limits for each device. None means no limit."""

    events_per_s: float | None
    bytes_per_s: float | None
    burst_s: float


class RateLimiter:
    """For each stream and device, it keeps how many seconds of each rate the device has used in advance."""

    def __init__(self) -> None:
        self._buckets: OrderedDict[int, tuple[float, float, float]] = OrderedDict()

    def admits(
        self, rule: RateRule, stream: str, device: str, size_bytes: int, now_s: float, *, must: bool = False
    ) -> bool:
        """Charge one event to the device, unless its allowance is used up and `must` is not set.

        The last event may overdraw the allowance, so that an event that is larger than the whole burst can pass too.
        """
        key = hash((stream, device))  # a client id can be long
        events_s, bytes_s, then_s = self._buckets.pop(key, (0.0, 0.0, now_s))
        events_s, bytes_s = max(0.0, events_s - (now_s - then_s)), max(0.0, bytes_s - (now_s - then_s))
        is_admitted = must or max(events_s, bytes_s) < rule.burst_s * (1 - 1e-9)
        if is_admitted:
            events_s += 1 / rule.events_per_s if rule.events_per_s else 0.0
            bytes_s += size_bytes / rule.bytes_per_s if rule.bytes_per_s else 0.0
        self._buckets[key] = (events_s, bytes_s, now_s)
        if len(self._buckets) > BUCKETS_MAX:
            self._buckets.popitem(last=False)
        return is_admitted
