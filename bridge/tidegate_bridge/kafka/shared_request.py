"""Lets many callers share one request to the core, so that a storm of handshakes does not cause a storm of requests."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable

from tidegate_runtime.tasks import cancel_and_wait, spawn_awaited


class SharedRequest[Item, Result]:
    """Runs one `request(items)` at a time. Callers that arrive meanwhile share the next one.

    A caller never gets the result of a request that began before its call, so the result is never outdated.
    """

    def __init__(self, request: Callable[[list[Item]], Awaitable[Result]]) -> None:
        self._request = request
        self._items: list[Item] = []
        self._next: asyncio.Task[Result] | None = None
        self._tasks: set[asyncio.Task[Result]] = set()
        self._running = asyncio.Lock()

    async def ask(self, items: Iterable[Item] = ()) -> Result:
        """Add items to the next request, and return its result or raise its error.

        If the caller is cancelled, the request continues for the others.
        """
        self._items.extend(items)
        if self._next is None:
            self._next = spawn_awaited(self._run())
            self._tasks.add(self._next)
            self._next.add_done_callback(self._tasks.discard)
        return await asyncio.shield(self._next)

    async def close(self) -> None:
        """Cancel the running request and the next one. A later caller gets a new request."""
        self._items, self._next = [], None
        await cancel_and_wait(self._tasks)

    async def _run(self) -> Result:
        async with self._running:
            items, self._items, self._next = self._items, [], None
            return await self._request(items)
