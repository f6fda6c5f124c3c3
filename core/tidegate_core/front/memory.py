"""Limits the memory that a node holds for requests and responses.

There are three separate budgets, so that two connections can never wait for each other. A response is held until its
client has read it or is disconnected. A request is held until it is answered, and may wait for the response budget. A
partly received request frees nothing until the rest arrives. When that budget is full, the request that is nearest to
its end may exceed it, so clients that send half a request and stop do not block the others.
"""

import asyncio
import ctypes
import heapq
import itertools
from collections.abc import Callable
from typing import Final

BUFFER_BYTES_MAX: Final = 16 * 1024 * 1024
FREED_BYTES_KEPT: Final = 32 * 1024 * 1024
_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3


def keep_freed_buffers() -> None:
    """Make glibc reuse the memory of large buffers instead of returning it to the kernel each time.

    Fresh memory costs a page fault for every 4 KiB, which is half the work of a fetch.
    """
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is not None:
        mallopt(_M_MMAP_THRESHOLD, BUFFER_BYTES_MAX)
        mallopt(_M_TRIM_THRESHOLD, FREED_BYTES_KEPT)


class Budget:
    """Counts bytes in use against a limit, and queues the callers that wait for room."""

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.used_bytes = 0
        self._waiting: list[tuple[int, int, Callable[[], object]]] = []
        """A heap of waiters, ordered by rank and then by arrival."""
        self._numbers = itertools.count()

    @property
    def is_full(self) -> bool:
        """Whether callers should wait. Each connection may exceed the limit by one read and one response."""
        return self.used_bytes > self.bytes_max

    def take(self, size_bytes: int) -> None:
        """Count bytes that are held from now on."""
        self.used_bytes += size_bytes

    def give_back(self, size_bytes: int) -> None:
        """Release bytes, and call waiting callbacks while there is room."""
        self.used_bytes -= size_bytes
        assert self.used_bytes >= 0
        while self._waiting and not self.is_full:
            heapq.heappop(self._waiting)[2]()

    def _wait(self, rank: int, callback: Callable[[], object]) -> None:
        heapq.heappush(self._waiting, (rank, next(self._numbers), callback))


class InFlight(Budget):
    """The budget for unanswered requests, or for unsent responses."""

    def when_room(self, callback: Callable[[], None]) -> None:
        """Call `callback` once there is room; it may be called when nobody needs it any more."""
        self._wait(0, callback)

    async def room(self) -> None:
        """Return once there is room."""
        while self.is_full:
            happened = asyncio.Event()
            self.when_room(happened.set)
            await happened.wait()


class HalfRead(Budget):
    """The budget for partly received requests. One request at a time may exceed it."""

    def __init__(self, bytes_max: int) -> None:
        super().__init__(bytes_max)
        self._is_letting_through = False

    def when_room(self, missing_bytes: int, callback: Callable[[], bool]) -> None:
        """Call `callback` once reading may resume. It returns whether its connection still wants to read.

        If the budget is still full at that time, the request is the one allowed to exceed it. Call `end_passage` once
        it is complete or abandoned. To make it yield to another request, call `when_room` again before `end_passage`.
        """
        self._wait(missing_bytes, callback)
        self._let_one_through()

    def end_passage(self) -> None:
        """Let the next request exceed the budget, because the previous one has ended or is waiting again."""
        self._is_letting_through = False
        self._let_one_through()

    def _let_one_through(self) -> None:
        while self.is_full and self._waiting and not self._is_letting_through:
            self._is_letting_through = True
            self._is_letting_through = bool(heapq.heappop(self._waiting)[2]())
