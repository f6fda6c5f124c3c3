"""Keeps the batches for which the in-flight window has no room, and decides which goes next. No I/O.

Higher priorities go first, and the batches of one priority in the order of their arrival. If the memory is used up, a
batch loses its records, and only its header waits. Its edge is asked for it again when there is room, and not before,
so the edge pays for one more transmission at most.
"""

from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Hashable, Iterator
from dataclasses import dataclass
from typing import Final

from tidegate_bridge.uplink.batch_checks import CheckedBatch
from tidegate_bridge.uplink.in_flight_window import EDGE_SHARE

ENTRY_BYTES: Final = 1_200
"""The memory of a waiting batch besides its message."""
ORDINARY_SHARE: Final = 0.75
"""The rest of the memory is reserved for raised priorities and metered sites."""
USUAL_SHARE: Final = 0.5
"""Edges are asked to share this part of the memory. The rest is for batches that are already under way."""
OLDEST_EVERY: Final = 10
"""Every tenth turn goes to the oldest batch, so that no priority starves."""
RECALLED_S: Final = 15.0
"""For this long, room is set aside for batches that an edge was asked to send again."""
HEADERS_MAX: Final = 100_000
"""The most batches that wait without their records."""

_Lane = tuple[str, str]
"""An edge and a stream."""


@dataclass(slots=True, eq=False)
class HeldBatch:
    """A batch from its arrival until its answer."""

    key: Hashable
    batch: CheckedBatch
    done: Callable[[], None]
    priority: int
    arrived_s: float

    @property
    def size_bytes(self) -> int:
        """The memory that it takes while it waits."""
        return self.batch.message_bytes + ENTRY_BYTES


class WaitingRoom:
    """Holds batches within `bytes_max`. The batches of one edge and stream leave in their order."""

    def __init__(self, bytes_max: int) -> None:
        self.batches = 0
        self.size_bytes = 0
        self._bytes_max = bytes_max
        self._queues: dict[int, deque[HeldBatch]] = {}
        self._edge_bytes: Counter[str] = Counter()
        self._passed_over: dict[str, list[HeldBatch]] = {}
        """The batches whose turn came while their edge had its whole share of the window."""
        self._dropped: OrderedDict[_Lane, list[HeldBatch]] = OrderedDict()
        self._headers = 0
        self._recalled: OrderedDict[_Lane, tuple[int, float]] = OrderedDict()
        """The bytes that are expected again, and until when."""
        self._recalled_bytes = 0
        self._turns = 0

    def has_batches_of(self, batch: CheckedBatch) -> bool:
        """Whether this batch would overtake one of its edge, if it did not wait."""
        return batch.edge in self._edge_bytes or (batch.edge, batch.stream) in self._dropped

    def share_bytes(self, edges: int) -> int | None:
        """Return the bytes that each of this many edges should keep to, or None if no batch waits."""
        return int(USUAL_SHARE * self._bytes_max) // max(edges, EDGE_SHARE) if self.batches or self._dropped else None

    def add(self, held: HeldBatch, *, may_use_reserve: bool) -> bool:
        """Let a batch wait, with its records if they fit. Return False if not even its header does."""
        lane = held.batch.edge, held.batch.stream
        # The core would refuse the batches after a missing one.
        if lane not in self._dropped and self._fits(held, may_use_reserve=may_use_reserve):
            self._queues.setdefault(held.priority, deque()).append(held)
            self._count(held, 1)
            return True
        if self._headers >= HEADERS_MAX:
            return False
        held.batch.record_batch = b""
        self._headers += 1
        self._dropped.setdefault(lane, []).append(held)
        if may_use_reserve:
            self._dropped.move_to_end(lane, last=False)
        return True

    def arrived(self, batch: CheckedBatch) -> None:
        """Note any batch's arrival, because room may have been set aside for it."""
        if self._recalled and (recalled := self._recalled.get(lane := (batch.edge, batch.stream))) is not None:
            used_bytes = min(recalled[0], batch.message_bytes + ENTRY_BYTES)
            self._recalled[lane] = recalled[0] - used_bytes, recalled[1]
            self._recalled_bytes -= used_bytes

    def next_batch(self, take: Callable[[str, int], bool]) -> HeldBatch | None:
        """Remove and return the next batch for which `take(edge, bytes)` finds a place in the window."""
        while self._queues:
            held = self._pop()
            edge = held.batch.edge
            if edge not in self._passed_over and take(edge, held.batch.message_bytes):
                self._count(held, -1)
                return held
            self._passed_over.setdefault(edge, []).append(held)
        return None

    def released(self, edge: str) -> None:
        """Note that a batch of this edge has left the window."""
        for held in reversed(self._passed_over.pop(edge, ())):
            self._queues.setdefault(held.priority, deque()).appendleft(held)

    def recall(self, now_s: float) -> Iterator[HeldBatch]:
        """Remove and yield the batches without records for which there is room now."""
        while self._recalled and next(iter(self._recalled.values()))[1] <= now_s:
            self._recalled_bytes -= self._recalled.popitem(last=False)[1][0]
        while self._dropped and self.size_bytes + self._recalled_bytes < USUAL_SHARE * self._bytes_max:
            lane, dropped = self._dropped.popitem(last=False)
            size_bytes = sum(held.size_bytes for held in dropped)
            self._recalled_bytes += size_bytes - self._recalled.pop(lane, (0, 0.0))[0]
            self._recalled[lane] = size_bytes, now_s + RECALLED_S
            self._headers -= len(dropped)
            yield from dropped

    def _fits(self, held: HeldBatch, *, may_use_reserve: bool) -> bool:
        bytes_max = self._bytes_max if may_use_reserve else ORDINARY_SHARE * self._bytes_max
        edge_bytes = self._edge_bytes.get(held.batch.edge, 0)
        return self.size_bytes < bytes_max and edge_bytes < self._bytes_max // EDGE_SHARE

    def _pop(self) -> HeldBatch:
        self._turns += 1
        queues = self._queues
        priority = max(queues) if self._turns % OLDEST_EVERY else min(queues, key=lambda one: queues[one][0].arrived_s)
        held = queues[priority].popleft()
        if not queues[priority]:
            del queues[priority]
        return held

    def _count(self, held: HeldBatch, sign: int) -> None:
        self.batches += sign
        self.size_bytes += sign * held.size_bytes
        self._edge_bytes[held.batch.edge] += sign * held.size_bytes
        if not self._edge_bytes[held.batch.edge]:
            del self._edge_bytes[held.batch.edge]
