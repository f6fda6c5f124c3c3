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

    def wait_s(self, edge: str, now_s: float) -> float:
        """Return how long the edge must wait for its next token, or 0 if it has one. `now_s` is monotonic."""
        return max(0.0, (self._missing(edge, now_s) + 1 - self._burst) / self._per_s)

    def take(self, edge: str, now_s: float, tokens: int = 1) -> None:
        """Take tokens, even more than the edge has."""
        self._used[edge] = (self._missing(edge, now_s) + tokens, now_s)
        self._used.move_to_end(edge)
        if len(self._used) > EDGES_MAX:
            self._used.popitem(last=False)

    def _missing(self, edge: str, now_s: float) -> float:
        used, then_s = self._used.get(edge, (0.0, now_s))
        return max(0.0, used - (now_s - then_s) * self._per_s)
