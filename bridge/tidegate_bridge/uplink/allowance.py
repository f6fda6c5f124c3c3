"""A token bucket for each edge, which bounds its share of something that all edges use. No I/O."""

from collections import OrderedDict
from typing import Final

from tidegate_runtime.token_bucket import TokenBucket
from tidegate_wire.fleet_size import SITES_MAX

EDGES_MAX: Final = SITES_MAX
"""The buckets that are remembered. The one that was used longest ago is dropped, and is full again."""


class Allowance:
    """Each edge may take `burst` tokens at once, and gets `per_s` new ones each second."""

    def __init__(self, *, burst: int, per_s: float) -> None:
        self._burst = burst
        self._per_s = per_s
        self._buckets: OrderedDict[str, TokenBucket] = OrderedDict()

    def wait_s(self, edge: str, now_s: float) -> float:
        """Return how long the edge must wait for its next token, or 0 if it has one. `now_s` is monotonic."""
        return self._buckets[edge].wait(now_s) if edge in self._buckets else 0.0

    def take(self, edge: str, now_s: float, tokens: int = 1) -> None:
        """Take tokens, even more than the edge has."""
        bucket = self._buckets.pop(edge, None) or TokenBucket(burst=self._burst, rate=self._per_s)
        bucket.refill(now_s)
        bucket.take(tokens)
        self._buckets[edge] = bucket
        if len(self._buckets) > EDGES_MAX:
            self._buckets.popitem(last=False)
