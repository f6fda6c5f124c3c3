"""Decides who gets room when the queues of all sessions together are full. It does no I/O.

The broker can't know whether an offline client will return, so it goes by the queues (ADR 0036):

- Half of the room is divided equally among the offline queues. A queue within this share never has to make room.
- A larger offline queue drops its newest messages when another session needs the room.
- A queue that has lost a message this way, or was refused one, has overflowed. Until its client returns, it takes room
  from others only up to its share. So full queues do not keep replacing each other's messages on the disk.
- Overflowed queues make room before those that are still complete.
- An app that keeps changing its client id leaves sessions that get messages through the same topic filter. Beyond their
  shares, they ask for room as one large queue, so they can't push out what a sleeping device has stored.
"""

import heapq
from collections.abc import Callable
from typing import Final, Protocol

from tidegate_broker.budget import connected_queue_bytes_max
from tidegate_broker.context import Context

_SHORT_DIVISOR: Final = 32
"""An offline queue below this part of the room may also take from smaller ones, of which there can be thousands."""
_HEADROOM_DIVISOR: Final = 8
"""Overflowed queues leave this part of the room free. They would otherwise refill what they gave up, over and over."""


class Queue(Protocol):
    """A session, as far as its queue is concerned. `Session` documents the members."""

    number: int
    client_id: str
    queued_bytes: int

    def drop_newest(self) -> None:
        """Drop one message."""


class _BySize:
    """Queues, of which the largest is found without a scan. Outdated entries of the heap are skipped."""

    def __init__(self) -> None:
        self.queues: dict[int, Queue] = {}
        self._heap: list[tuple[int, int]] = []

    def put(self, queue: Queue) -> None:
        self.queues[queue.number] = queue
        heapq.heappush(self._heap, (-queue.queued_bytes, queue.number))
        if len(self._heap) > 2 * len(self.queues):
            self._heap = sorted((-one.queued_bytes, number) for number, one in self.queues.items())

    def largest_above(self, size_bytes: int) -> Queue | None:
        while self._heap:
            negated_bytes, number = self._heap[0]
            queue = self.queues.get(number)
            if queue is not None and queue.queued_bytes == -negated_bytes:
                return queue if queue.queued_bytes > size_bytes else None
            heapq.heappop(self._heap)
        return None


class QueueRoom:
    """The room that `queued_bytes_total_max` gives to the queues of one broker.

    `crowd(client_id, topic)` returns how many sessions get a topic through the same filter as that client.
    """

    def __init__(self, context: Context, crowd: Callable[[str, str], int]) -> None:
        self._crowd = crowd
        self._stats, self._warnings = context.stats, context.warnings
        self._total_bytes = context.limits.queued_bytes_total_max
        self._modest_bytes = context.limits.outbound_bytes_max
        self._with_reserve_bytes = connected_queue_bytes_max(context.limits)
        self._intact, self._overflowed = _BySize(), _BySize()

    def track(self, queue: Queue) -> None:
        """Note that a session has gone offline, or that the size of its queue has changed since."""
        if queue.number in self._overflowed.queues:
            self._overflowed.put(queue)
        elif queue.queued_bytes:
            self._intact.put(queue)
        else:
            self._intact.queues.pop(queue.number, None)

    def forget(self, queue: Queue) -> None:
        """Note that a session is connected, or has ended."""
        self._intact.queues.pop(queue.number, None)
        self._overflowed.queues.pop(queue.number, None)

    @property
    def is_exhausted(self) -> bool:
        """Whether even a connected session with an empty queue can't get room."""
        return self._stats.queued_bytes >= self._with_reserve_bytes and self._victim(self._share_bytes) is None

    def fits(self, queue: Queue, size: int, *, is_online: bool) -> bool:
        """Whether a queue may grow by `size` without taking room from another."""
        return self._stats.queued_bytes + size <= self._ceiling_bytes(queue, size, is_online)

    def make(self, queue: Queue, size: int, topic: str, now_s: float, *, is_online: bool) -> bool:
        """Drop messages of offline sessions until a queue may grow by `size`. Returns whether it may.

        If more is stored than the limit now allows, only `size` is freed, because the others' clients may still return.
        """
        stats, ceiling = self._stats, self._ceiling_bytes(queue, size, is_online)
        if size > ceiling or self._is_held_back(queue, size):
            return False
        goal = max(ceiling, stats.queued_bytes) - size
        self._intact.queues.pop(queue.number, None)  # it must not be its own victim
        spared_bytes = self._share_bytes if is_online else self._spared_bytes(queue, size, topic)
        while stats.queued_bytes > goal and (victim := self._victim(spared_bytes)) is not None:
            victim.drop_newest()
            self._overflow(victim)
            stats.queue_evicted += 1
            self._warnings.add(
                "mqtt_queue_trimmed", victim.client_id, now_s, needed_by=queue.client_id, limit="queue_total_bytes_max"
            )
        has_room = stats.queued_bytes <= goal
        if not is_online:
            (self.track if has_room else self._overflow)(queue)
        return has_room

    @property
    def _share_bytes(self) -> int:
        return self._total_bytes // (2 * (len(self._intact.queues) + len(self._overflowed.queues) + 1))

    def _is_held_back(self, queue: Queue, size: int) -> bool:
        return queue.number in self._overflowed.queues and queue.queued_bytes + size > self._share_bytes

    def _ceiling_bytes(self, queue: Queue, size: int, is_online: bool) -> int:
        if is_online:
            return self._with_reserve_bytes if queue.queued_bytes + size <= self._modest_bytes else self._total_bytes
        return self._total_bytes - (self._total_bytes // _HEADROOM_DIVISOR if self._is_held_back(queue, size) else 0)

    def _spared_bytes(self, queue: Queue, size: int, topic: str) -> int:
        """The size up to which other queues lose nothing to this offline queue."""
        share, together = self._share_bytes, queue.queued_bytes * self._crowd(queue.client_id, topic)
        is_short = queue.queued_bytes + size <= share or together <= self._total_bytes // _SHORT_DIVISOR
        return share if is_short else max(share, together)

    def _victim(self, spared_bytes: int) -> Queue | None:
        return self._overflowed.largest_above(spared_bytes) or self._intact.largest_above(spared_bytes)

    def _overflow(self, queue: Queue) -> None:
        self._intact.queues.pop(queue.number, None)
        self._overflowed.put(queue)
