"""Collects what callbacks, timers and tasks have for the uplink's loop, and wakes that loop."""

import asyncio
import time
from collections import deque
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final

import structlog

from tidegate_runtime.tasks import cancel_and_wait, spawn_awaited

INBOX_MAX: Final = 1_024
"""The most messages from the broker that wait to be handled.

A further ack is dropped, and comes again when its batch is resent.
"""

log = structlog.get_logger()


def monotonic_ms() -> float:
    """Return the time on the window's clock."""
    return time.monotonic() * 1000


class Inbox:
    """Holds the inputs for the next step. A task's error is an input too, so that the step raises it."""

    def __init__(self) -> None:
        self.wake = asyncio.Event()
        """Set when another step is due."""
        self.inputs: deque[Callable[[float], None]] = deque()
        self._lost_messages = 0
        self._alarm: asyncio.TimerHandle | None = None
        self._tasks: set[asyncio.Task[None]] = set()

    def put(self, function: Callable[[float], None]) -> None:
        """Have `function` called with the time in the next step."""
        self.inputs.append(function)
        self.wake.set()

    def note_dropped(self) -> None:
        """Count a message for which there was no room. Only the first is logged."""
        self._lost_messages += 1
        if self._lost_messages == 1:
            log.warning("uplink.inbox_full", limit=INBOX_MAX)

    def wake_by(self, time_ms: float) -> None:
        """Wake up no later than this time.

        An early timer costs one step, which is cheaper than setting a timer in each step.
        """
        if self._alarm is None or time_ms < self._alarm.when() * 1000:
            if self._alarm is not None:
                self._alarm.cancel()
            self._alarm = asyncio.get_running_loop().call_at(time_ms / 1000, self._ring)

    def begin(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Start an operation on the log.

        While the uplink keeps up, the log answers from memory, and the operation ends within this call.
        """
        task = spawn_awaited(coroutine, eager_start=True)
        if task.done():
            task.result()
        else:
            self._watch(task)

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Start a task, which `close` cancels."""
        return self._watch(spawn_awaited(coroutine))

    async def close(self) -> None:
        """Cancel the timer and the tasks, and wait for the tasks to end."""
        if self._alarm is not None:
            self._alarm.cancel()
        await cancel_and_wait(self._tasks)

    def _ring(self) -> None:
        self._alarm = None
        self.wake.set()

    def _watch(self, task: asyncio.Task[None]) -> asyncio.Task[None]:
        self._tasks.add(task)
        task.add_done_callback(self._worked)
        return task

    def _worked(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self.put(partial(_raise, error))


def _raise(error: BaseException, _now_ms: float) -> None:
    raise error
