"""Lets the sink encode while PostgreSQL runs a statement."""

import asyncio
from collections.abc import Awaitable, Iterator

from tidegate_runtime.tasks import spawn_awaited


async def overlap(statements: Awaitable[None], steps: Iterator[object]) -> None:
    """Take short steps, which do no I/O, until the statements have ended. The iterator keeps the remaining steps."""

    async def take_steps() -> None:
        for _ in steps:
            await asyncio.sleep(0)

    task = spawn_awaited(take_steps())
    try:
        await statements
    finally:
        task.cancel()
    if task.done():
        task.result()
