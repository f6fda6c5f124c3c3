"""Provides asyncio helpers: eager tasks, racing coroutines, and a timeout that works during cancellation."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Coroutine, Generator
from contextlib import asynccontextmanager
from typing import Any


def begin(coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None] | None:
    """Start a coroutine immediately, and make it a task only if it has to wait, like `eager_start` in Python 3.12.

    Until its first wait it runs in the caller's task, so it must not set a timeout, and its exceptions are raised here.
    """
    try:
        awaited = coroutine.send(None)
    except StopIteration:
        return None
    return asyncio.create_task(_StartedCoroutine(coroutine, awaited))


class _StartedCoroutine(Coroutine[Any, Any, None]):
    """Wraps a started coroutine for a task: it first yields what the coroutine is waiting for, and then delegates."""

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
    """Run the coroutines until the first one finishes, cancel the others, and raise its exception if it failed."""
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
    """An `asyncio.timeout` for clean-up code in a task that has been cancelled.

    In such a task, Python before 3.11.3 raises CancelledError instead of TimeoutError, which skips the rest of the
    clean-up. Debian 12 and the Raspberry Pi OS based on it have 3.11.2.
    """
    timeout = asyncio.timeout(delay_s)
    try:
        async with timeout:
            yield
    except asyncio.CancelledError as error:
        if timeout.expired():
            raise TimeoutError from error
        raise
