"""Runs a job as the main task of a process, until it finishes or a signal stops it."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Coroutine
from types import FrameType
from typing import Any, TypeVar

T = TypeVar("T")


def run_until_stopped(job: Coroutine[Any, Any, T]) -> T | None:
    """Run `job` until it finishes. SIGTERM and Ctrl-C cancel it, so that it shuts down cleanly.

    A second Ctrl-C kills the process immediately. A second SIGTERM is ignored, because init systems and scripts may
    send several.

    Returns:
        What `job` returned; None if a signal stopped it.
    """
    return asyncio.run(_run_until_stopped(job))


async def _run_until_stopped(job: Coroutine[Any, Any, T]) -> T | None:
    loop = asyncio.get_running_loop()
    task = loop.create_task(job)
    stopping = False

    # Plain signal handlers, not the loop's: they also run while the loop is blocked in a write to a stalled pipe.
    def stop(_number: int, _frame: FrameType | None) -> None:
        nonlocal stopping
        if not stopping:
            stopping = True
            signal.signal(signal.SIGINT, signal.SIG_DFL)
            loop.call_soon_threadsafe(task.cancel)

    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, stop)
    try:
        return await task
    except asyncio.CancelledError:
        if not stopping:
            raise
        return None
