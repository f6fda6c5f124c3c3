"""A token bucket for each edge, which bounds its share of something that all edges use. No I/O."""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

EDGES_MAX: Final = 100_000
"""The buckets that are remembered. The one that was used longest ago is dropped, and is full again."""


class Allowance:
    """Each edge may take `burst` tokens at once, and gets `per_s` new ones each second."""

    def __init__(self, *, burst: int, per_s: float) -> None:
        self._burst = burst
        self._per_s = per_s
        self._used: OrderedDict[str, tuple[float, float]] = OrderedDict()
        """For each edge, how many tokens were missing from its bucket, and when."""

    def take(self, edge: str, now_s: float, count: int = 1) -> bool:
        """Take `count` tokens. Return False, and take none, if the edge has fewer. `now_s` is monotonic."""
        used, then_s = self._used.pop(edge, (0.0, now_s))
        used = max(0.0, used - (now_s - then_s) * self._per_s)
        is_allowed = used + count <= self._burst
        self._used[edge] = (used + count if is_allowed else used, now_s)
        if len(self._used) > EDGES_MAX:
            self._used.popitem(last=False)
        return is_allowed
