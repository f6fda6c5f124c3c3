"""Runs blocking calls that may hang, such as name lookups, on threads that the process does not wait for.

asyncio runs blocking calls in a pool of a few threads, and waits for all of them before the process exits. A timeout
only ends the wait for a call, and the call keeps its thread. If the name server does not answer, a lookup can take a
minute. Repeated attempts to connect would then fill the pool, delay the writing of files, and hold a stop up.
"""

import asyncio
import socket
import threading
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Any, Final

LOOKUPS_MAX: Final = 32
"""How many name lookups run at once, including those that nobody waits for any more. Further ones wait their turn."""


def on_daemon_thread[T](call: Callable[[], T], name: str) -> asyncio.Future[T]:
    """Start a call that the process's exit may cut short. Cancelling the future does not stop the call."""
    outcome: Future[T] = Future()
    outcome.set_running_or_notify_cancel()

    def run() -> None:
        try:
            outcome.set_result(call())
        except Exception as error:
            outcome.set_exception(error)

    threading.Thread(target=run, name=name, daemon=True).start()
    return asyncio.wrap_future(outcome)


class DaemonLookupLoop(asyncio.SelectorEventLoop):
    """An event loop that looks names up on daemon threads, also for the libraries that run on it."""

    def __init__(self) -> None:
        super().__init__()
        self._free_lookups = asyncio.Semaphore(LOOKUPS_MAX)

    async def getaddrinfo(self, host: bytes | str | None, port: bytes | str | int | None, **options: int) -> list[Any]:
        """See `socket.getaddrinfo`."""
        await self._free_lookups.acquire()
        try:
            lookup = on_daemon_thread(partial(socket.getaddrinfo, host, port, **options), "name-lookup")
        except RuntimeError:  # there is no room for a thread
            self._free_lookups.release()
            raise
        lookup.add_done_callback(self._end_lookup)
        await asyncio.wait([lookup])  # a cancelled caller leaves the lookup running, and counted
        return lookup.result()

    def _end_lookup(self, lookup: asyncio.Future[Any]) -> None:
        self._free_lookups.release()
        lookup.exception()  # or asyncio would log the failure of a lookup that nobody waits for
