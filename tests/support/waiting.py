"""Waits in an event loop for something that sets no event. `processes.wait_until` does so without a loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable


async def until(condition: Callable[[], object], what: str = "the condition", timeout_s: float = 60.0) -> None:
    """Poll `condition` until it holds; an AssertionError names `what` never came."""
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + timeout_s
    while not condition():
        assert loop.time() < deadline_s, f"{what}: not within {timeout_s} s"
        await asyncio.sleep(0.005)
