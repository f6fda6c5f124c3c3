"""How tasks begin at once, and end together and in time."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Coroutine, Generator
from contextlib import asynccontextmanager
from typing import Any


def begin(coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None] | None:
    """Run a coroutine now; only if it has to wait, it goes on as a task, as with `eager_start` of Python 3.12.

    Until then the current task is the caller's, so it may set no timeout; and what it raises is raised here.
    """
    try:
        awaited = coroutine.send(None)
    except StopIteration:
        return None
    return asyncio.create_task(_Begun(coroutine, awaited))


class _Begun(Coroutine[Any, Any, None]):
    """Gives a task what the coroutine waits for already, and is that coroutine from then on."""

    def __init__(self, coroutine: Coroutine[Any, Any, None], awaited: asyncio.Future[Any] | None) -> None:
        self._coroutine = coroutine
        self._awaited = awaited

    def send(self, value: Any) -> Any:
        awaited, self._awaited = self._awaited, None
        return self._coroutine.send(value) if awaited is None else awaited

    def throw(self, *error: Any) -> Any:
        awaited, self._awaited = self._awaited, None
        if awaited is not None:  # the task was cancelled before its first step
            awaited.cancel()
        return self._coroutine.throw(*error)

    def close(self) -> None:
        self._coroutine.close()

    def __await__(self) -> Generator[Any, None, None]:
        raise TypeError("it is for a task to run")


async def first_of(*coroutines: Coroutine[Any, Any, None]) -> None:
    """Wait for the first to end, and end the others; a failure is raised."""
    tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    for task in done:
        task.result()


@asynccontextmanager
async def closing_timeout(delay_s: float) -> AsyncIterator[None]:
    """`asyncio.timeout` for what a task does after it was cancelled.

    There Python before 3.11.3 raises CancelledError when the time is up, and the rest of the closing is left out.
    Debian 12 and its Raspberry Pi OS have 3.11.2.
    """
    timeout = asyncio.timeout(delay_s)
    try:
        async with timeout:
            yield
    except asyncio.CancelledError as error:
        if timeout.expired():
            raise TimeoutError from error
        raise
