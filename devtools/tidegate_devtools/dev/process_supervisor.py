"""Keeps one process running: starts it, restarts it with backoff when it exits, and kills it on request."""

import asyncio
import os
import shutil
import time
from collections.abc import Callable
from enum import StrEnum
from pathlib import Path
from typing import Final

from tidegate_devtools.local.processes import ComponentFailedError, Process, ProcessIdentity, identify
from tidegate_runtime.address import Address
from tidegate_runtime.backoff import Backoff

RESTART_S: Final = Backoff(first=0.5, longest=30.0)
STEADY_S: Final = 60.0
"""A process that has run this long has recovered, so its next exit starts the backoff again."""


class Restarts:
    """Computes the backoff between restarts. It doubles until the process runs steadily again."""

    def __init__(self) -> None:
        self.count = 0
        """How often it was started again."""
        self._pause_s = RESTART_S.first

    def after(self, ran_s: float) -> float:
        """Return the pause before a restart, for a process that ran for `ran_s`."""
        self.count += 1
        if ran_s >= STEADY_S:
            self._pause_s = RESTART_S.first
        pause_s = self._pause_s
        self._pause_s = RESTART_S.after(pause_s)
        return pause_s


LOG_BYTES_MAX: Final = 8 * 1024 * 1024
"""The largest log, which holds weeks of a healthy component. Each component keeps this log and the previous one."""


def bound_log(path: Path) -> None:
    """Rotate a log that has grown too large. The old content is kept as PATH.1 until the next rotation."""
    if not path.exists() or path.stat().st_size <= LOG_BYTES_MAX:
        return
    shutil.copyfile(path, path.with_name(f"{path.name}.1"))
    os.truncate(path, 0)


Tell = Callable[[str], None]


class ProcessState(StrEnum):
    """Names the states of a supervised process."""

    STARTING = "starting"
    UP = "up"
    KILLED = "killed"
    """The process was killed on request, and will be restarted."""
    ENDED = "ended"
    """The process exited by itself, and will be restarted after a pause."""
    STOPPED = "stopped"


class ProcessSupervisor:
    """Keeps one process running.

    Args:
        part: The process.
        what: The role of the process, for `tidegate dev status`.
        tell: Shows a message to the user.
        changed: Called after each start.
        on_ready: Called with the address on which the process listens, after each start.
    """

    def __init__(
        self,
        part: Process,
        *,
        what: str,
        tell: Tell,
        changed: Callable[[], None],
        on_ready: Callable[[Address], None] | None = None,
    ) -> None:
        self.part = part
        self.what = what
        self.state = ProcessState.STARTING
        self.address: Address | None = None
        self.identity: ProcessIdentity | None = None
        self.up = asyncio.Event()
        """Set while it is up."""
        self._tell = tell
        self._changed = changed
        self._on_ready = on_ready
        self._restarts = Restarts()
        self._down_s: float | None = None
        """For how long it stays down after the kill that was asked for."""
        self._since_s = time.monotonic()

    @property
    def restarts(self) -> int:
        """How often it was started again."""
        return self._restarts.count

    @property
    def state_s(self) -> float:
        """For how long it has been in its state."""
        return time.monotonic() - self._since_s

    async def run(self) -> None:
        """Keep it running until cancelled.

        Raises:
            ComponentFailedError: it did not start the first time, so a restart would not help.
        """
        first = True
        while True:
            started_s = time.monotonic()
            try:
                await self._start()
            except ComponentFailedError:
                if first:
                    raise
                self.part.kill()
            else:
                if not first:
                    self._tell(f"{self.part.name} is up again")
                first = False
            code = await self.part.ended()
            self.up.clear()
            await asyncio.sleep(self._pause_s(code, time.monotonic() - started_s))

    async def kill(self, down_s: float) -> float:
        """Kill the process with SIGKILL, and restart it after `down_s`. Return the monotonic time of the kill."""
        self._down_s = down_s
        killed_s = time.monotonic()
        self.part.kill()
        self.up.clear()
        self._enter(ProcessState.KILLED)
        return killed_s

    async def stop(self) -> None:
        """Stop the process with SIGTERM. Cancel `run` first."""
        await self.part.stop()
        self._enter(ProcessState.STOPPED)

    async def _start(self) -> None:
        self._enter(ProcessState.STARTING)
        bound_log(self.part.log_path)
        self.part.start()
        self.identity = identify(self.part.pid)
        self._changed()
        self.address = await self.part.ready()
        if self.address is not None and self._on_ready is not None:
            self._on_ready(self.address)
        self._enter(ProcessState.UP)
        self.up.set()

    def _pause_s(self, code: int, ran_s: float) -> float:
        if self._down_s is not None:
            pause_s, self._down_s = self._down_s, None
            self._tell(f"{self.part.name} was killed with kill -9, as requested; restarting in {pause_s:.1f} s")
            return pause_s
        pause_s = self._restarts.after(ran_s)
        self._enter(ProcessState.ENDED)
        how = f"signal {-code}" if code < 0 else f"exit code {code}"
        self._tell(f"{self.part.name} exited ({how}; see {self.part.log_path}); restarting in {pause_s:.1f} s")
        return pause_s

    def _enter(self, state: ProcessState) -> None:
        self.state = state
        self._since_s = time.monotonic()
