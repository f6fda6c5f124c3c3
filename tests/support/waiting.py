"""The one way in which tests wait for something that sets no event: `wait_until`, or `until` in an event loop."""

import asyncio
import inspect
import time


class NotInTimeError(AssertionError):
    """A wait has timed out. `value` is the last value of its condition."""

    def __init__(self, what, timeout_s, value, show):
        seen = show() if show else f"last value: {value}"[-8000:]
        super().__init__(f"{what}: not within {timeout_s} s\n{seen}")
        self.value = value


def wait_until(condition, timeout_s, what, *, every_s=0.02, holds=bool, show=None):
    """Call `condition` every `every_s` until `holds` accepts its value, and return that value.

    After `timeout_s`, fail with `what` and the last value, or with the result of `show()`, such as a log.
    """
    deadline_s = time.monotonic() + timeout_s
    while not holds(value := condition()):
        if time.monotonic() >= deadline_s:
            raise NotInTimeError(what, timeout_s, value, show)
        time.sleep(every_s)
    return value


async def until(condition, what="the condition", timeout_s=60.0, *, every_s=0.005, holds=bool, show=None):
    """Do the same in an event loop. If `condition` returns a coroutine, its result is the value."""
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + timeout_s
    while True:
        value = condition()
        if inspect.iscoroutine(value):
            value = await value
        if holds(value):
            return value
        if loop.time() >= deadline_s:
            raise NotInTimeError(what, timeout_s, value, show)
        await asyncio.sleep(every_s)
