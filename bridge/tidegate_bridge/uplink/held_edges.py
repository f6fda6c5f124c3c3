"""Tracks which edges must check their receipts again before the bridge produces their batches (ADR 0054). No I/O."""

import math
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from tidegate_bridge.status.edge_roster import EDGES_MAX

ASKED_PER_S: Final = 2_000
"""How many edges are asked for a handshake in a second."""

ASK_AGAIN_S: Final = 60.0

STARTING_S: Final = 15.0
"""How long after its first batch a bridge behind a broker assumes that edges have not answered its roll call yet."""

SHARED_HOLD_S: Final = 2.0
"""How long an edge is held behind a broker, where another bridge may get its handshake.

The edge sends nothing between the request and its `Welcome`, so this only has to cover what the broker has queued.
"""


@dataclass(slots=True)
class _Edge:
    streams: tuple[str, ...] | None
    """The streams of the edge's last handshake, or None if they are not known."""
    valid_from: int = 0
    """Batches that arrived in an earlier generation are never produced."""
    is_extended: bool = False


class HeldEdges:
    """The edges that offered receipts. Times are monotonic."""

    def __init__(self, *, is_behind_broker: bool) -> None:
        self.generation = 0
        """It rises whenever edges are held or released."""
        self._hold_s = SHARED_HOLD_S if is_behind_broker else math.inf
        self._starting_until_s: float | None = None if is_behind_broker else -math.inf
        self._edges: dict[str, _Edge] = {}
        self._asked_s: dict[str, float | None] = {}
        """The held edges, and when each was asked for a handshake."""

    def greeted(self, edge: str, streams: tuple[str, ...] | None, *, has_receipts: bool = True) -> None:
        """Release an edge, because its handshake is complete."""
        self._release(edge)
        known = self._edges.pop(edge, None)
        if has_receipts:
            self._edges[edge] = _Edge(streams, known.valid_from if known else 0)
        if len(self._edges) > EDGES_MAX:
            self.greeted(next(iter(self._edges)), None, has_receipts=False)

    def meet(self, edges: Iterable[str]) -> None:
        """Add edges that have reported receipts to other bridges."""
        for edge in edges:
            if edge not in self._edges:
                self.greeted(edge, None)

    def is_stranger(self, edge: str, now_s: float) -> bool:
        """Whether a batch that arrives now may rest on a handshake from before this bridge's start."""
        if self._starting_until_s is None:
            self._starting_until_s = now_s + STARTING_S
        return now_s < self._starting_until_s and edge not in self._edges

    def writers_of(self, stream: str | None) -> list[str]:
        """Return the edges that may have receipts for a stream, or all edges."""
        return [name for name, one in self._edges.items() if not stream or not one.streams or stream in one.streams]

    def hold(self, edges: Iterable[str]) -> None:
        """Refuse the batches of these edges until their next handshake."""
        self._asked_s |= {edge: None for edge in edges if edge in self._edges}

    def extend_once(self, edge: str) -> bool:
        """Hold an edge for a further handshake. Return False if it is not held, or if its hold was extended before."""
        if edge not in self._asked_s or self._edges[edge].is_extended:
            return False
        self._asked_s[edge], self._edges[edge].is_extended = None, True
        return True

    def is_held(self, edge: str) -> bool:
        """Whether the edge's last handshake no longer counts."""
        return edge in self._asked_s

    def refuses(self, edge: str, generation: int) -> bool:
        """Whether a batch that arrived in this generation must not be produced."""
        return edge in self._asked_s or (edge in self._edges and generation < self._edges[edge].valid_from)

    def told(self, edge: str, now_s: float) -> None:
        """Note that a refused batch has asked the edge for a handshake."""
        if self._asked_s.get(edge, 0.0) is None:
            self._asked_s[edge] = now_s

    def to_ask(self, now_s: float, passed_s: float) -> list[str]:
        """Return the edges that are to be asked for a handshake, now that this much time has passed."""
        due = [edge for edge, asked_s in self._asked_s.items() if asked_s is None or now_s - asked_s >= ASK_AGAIN_S]
        due = due[: math.ceil(ASKED_PER_S * passed_s)]
        self._asked_s |= dict.fromkeys(due, now_s)
        return due

    def release_due(self, now_s: float) -> list[str]:
        """Release and return the edges whose handshake another bridge may have answered."""
        due = [
            edge for edge, asked_s in self._asked_s.items() if asked_s is not None and now_s - asked_s >= self._hold_s
        ]
        for edge in due:
            self._release(edge)
        return due

    def _release(self, edge: str) -> None:
        if edge in self._asked_s:
            del self._asked_s[edge]
            self.generation += 1
            self._edges[edge].valid_from, self._edges[edge].is_extended = self.generation, False
