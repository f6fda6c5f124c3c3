"""Runs thousands of sockets and timers on one thread.

The load shares the machine with the servers. This loop needs much less CPU time than asyncio, which also allocates
256 KiB for each TLS connection.
"""

from __future__ import annotations

import heapq
import select
import time
from collections.abc import Callable
from itertools import count

CHECK_INTERVAL_S = 0.05
_SOCKETS_A_TURN = 256
"""Timers get their turn after this many sockets."""


class Loop:
    """Calls back when a socket is ready or a timer is due. Times are those of `time.monotonic`."""

    def __init__(self) -> None:
        self._epoll = select.epoll()
        self._ready: dict[int, Callable[[], None]] = {}
        self._timers: list[tuple[float, int, Callable[[], None]]] = []
        self._numbers = count()

    def watch(self, descriptor: int, ready: Callable[[], None]) -> None:
        """Call `ready` whenever the socket becomes readable or writable (edge-triggered)."""
        self._epoll.register(descriptor, select.EPOLLIN | select.EPOLLOUT | select.EPOLLET)
        self._ready[descriptor] = ready

    def forget(self, descriptor: int) -> None:
        """Stop watching a socket that is about to be closed."""
        del self._ready[descriptor]

    def at(self, time_s: float, due: Callable[[], None]) -> None:
        """Set a timer. It can't be cancelled, so `due` has to check that it is still needed."""
        heapq.heappush(self._timers, (time_s, next(self._numbers), due))

    def run_until(self, condition: Callable[[], bool], timeout_s: float) -> bool:
        """Run until the condition holds, and return whether it did in time."""
        deadline_s = time.monotonic() + timeout_s
        while not condition():
            if time.monotonic() >= deadline_s:
                return False
            self.run_for(CHECK_INTERVAL_S)
        return True

    def run_for(self, seconds: float) -> None:
        timers, end_s = self._timers, time.monotonic() + seconds
        while (now_s := time.monotonic()) < end_s:
            while timers and timers[0][0] <= now_s:
                heapq.heappop(timers)[2]()
            next_s = min(end_s, timers[0][0]) if timers else end_s
            for descriptor, _ in self._epoll.poll(max(0.0, next_s - time.monotonic()), _SOCKETS_A_TURN):
                if ready := self._ready.get(descriptor):
                    ready()

    def close(self) -> None:
        self._epoll.close()
