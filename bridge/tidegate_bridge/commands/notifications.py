"""Schedules when to notify each edge that has open commands. No I/O."""

import heapq
from collections.abc import Iterator
from typing import Final, NamedTuple

from tidegate_runtime.backoff import Backoff

PAUSE_MS: Final = Backoff(first=1_000, longest=60_000)


class _Turn(NamedTuple):
    due_ms: int
    pause_ms: int
    edge: str


class Notifications:
    """An edge is due at once, and then after pauses that double. Edges that are not due cost nothing."""

    def __init__(self) -> None:
        self._turns: dict[str, _Turn] = {}
        self._heap: list[_Turn] = []
        """It may also hold turns that were replaced or removed. They are dropped when they are due."""

    def __bool__(self) -> bool:
        return bool(self._turns)

    def __contains__(self, edge: str) -> bool:
        return edge in self._turns

    def add(self, edge: str) -> None:
        """Make the edge due now."""
        if self._turns.get(edge) != (turn := _Turn(0, 0, edge)):
            self._schedule(turn)

    def remove(self, edge: str) -> None:
        """Stop notifying the edge."""
        del self._turns[edge]

    def due(self, now_ms: int) -> Iterator[tuple[str, bool]]:
        """Yield each edge that is due, and whether this is its first turn. `now_ms` is monotonic."""
        while self._heap and self._heap[0].due_ms <= now_ms:
            turn = heapq.heappop(self._heap)
            if self._turns.get(turn.edge) is turn:
                pause_ms = PAUSE_MS.after(turn.pause_ms)
                self._schedule(_Turn(now_ms + pause_ms, pause_ms, turn.edge))
                yield turn.edge, not turn.pause_ms

    def _schedule(self, turn: _Turn) -> None:
        self._turns[turn.edge] = turn
        heapq.heappush(self._heap, turn)
