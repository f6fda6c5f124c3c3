"""How tasks end: together, and in time."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager
from typing import Any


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
