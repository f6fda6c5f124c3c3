"""Lets a task wait for a signal or a timeout without a new timer for each wait."""

import asyncio


class Wakeup:
    """Lets one task wait for a call, or for a time. Most waits end early, so one timer serves many of them."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._waiting: asyncio.Future[None] | None = None
        self._timer: asyncio.Handle | None = None
        self._timer_s = self._until_s = 0.0

    def wait(self, timeout_s: float) -> asyncio.Future[None]:
        """Return a future that completes at the next `wake`, or after `timeout_s`."""
        self.wake()
        self._waiting = self._loop.create_future()
        self._until_s = self._loop.time() + timeout_s
        if self._timer is None or self._until_s < self._timer_s:
            self._set_timer()
        return self._waiting

    def wake(self) -> None:
        """End the wait, if there is one."""
        waiting, self._waiting = self._waiting, None
        if waiting is not None and not waiting.done():
            waiting.set_result(None)

    def _set_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer_s = self._until_s
        self._timer = self._loop.call_at(self._timer_s, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        if self._waiting is not None and self._until_s > self._timer_s:
            self._set_timer()
        else:
            self.wake()
