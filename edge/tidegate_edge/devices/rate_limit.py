"""Limits how fast one device can add events to a stream, with token buckets. It does no I/O."""

from collections import OrderedDict
from typing import Final, NamedTuple

from tidegate_runtime.token_bucket import TokenBucket

BUCKETS_MAX: Final = 20_000
"""The most buckets, which take about 8 MiB.

The device that has been silent longest is forgotten, and so gets a full allowance.
"""


class RateRule(NamedTuple):
    """A stream's limits for each device. None means no limit."""

    events_per_s: float | None
    bytes_per_s: float | None
    burst_s: float


class RateLimiter:
    """For each stream and device, it keeps a bucket for each rate. A token is one second at that rate."""

    def __init__(self) -> None:
        self._buckets: OrderedDict[int, tuple[TokenBucket, TokenBucket]] = OrderedDict()

    def admits(
        self, rule: RateRule, stream: str, device: str, size_bytes: int, now_s: float, *, must: bool = False
    ) -> bool:
        """Charge one event to the device, unless its allowance is used up and `must` is not set.

        The last event may overdraw the allowance, so that an event that is larger than the whole burst can pass too.
        """
        key = hash((stream, device))  # a client id can be long
        if (buckets := self._buckets.pop(key, None)) is None:
            buckets = TokenBucket(burst=rule.burst_s, rate=1.0), TokenBucket(burst=rule.burst_s, rate=1.0)
        events_s, bytes_s = self._buckets[key] = buckets
        events_left_s, bytes_left_s, rounding_s = events_s.refill(now_s), bytes_s.refill(now_s), rule.burst_s * 1e-9
        is_admitted = must or (events_left_s > rounding_s and bytes_left_s > rounding_s)
        if is_admitted and rule.events_per_s:
            events_s.take(1 / rule.events_per_s)
        if is_admitted and rule.bytes_per_s:
            bytes_s.take(size_bytes / rule.bytes_per_s)
        if len(self._buckets) > BUCKETS_MAX:
            self._buckets.popitem(last=False)
        return is_admitted
