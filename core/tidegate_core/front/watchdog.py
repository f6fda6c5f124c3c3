"""Closes the connections of a hung node, so that its clients fail over at once (ADR 0023).

The kernel keeps connections open when a process is stopped or blocked on its disk, so clients would wait for a minute
although other nodes already lead. A second process (`watchdog_process`) holds a copy of each socket, and shuts the
connections down when the node's heartbeats stop. The node is not killed, and continues as a follower if it recovers.
"""

import asyncio
import contextlib
import socket
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Final, Protocol

import structlog

from tidegate_core.front import watchdog_process
from tidegate_core.front.watchdog_process import BEAT, BEAT_S, MESSAGE
from tidegate_runtime.tasks import spawn

ALONE_POLL_S: Final = 0.25
"""How often to check whether the cluster has other nodes."""

RESTART_S: Final = 10.0
"""The delay before restarting a watchdog process that exited or failed to start."""

_log = structlog.get_logger()


class HasDescriptor(Protocol):
    """A socket, or asyncio's wrapper for one."""

    def fileno(self) -> int:
        """-1 once it is closed."""


class Watchdog:
    """Runs the watchdog process. A node counts as hung if it is stopped or its loop is blocked for `timeout_s`."""

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._held: dict[int, HasDescriptor] = {}
        self._untold: dict[int, None] = {}
        """The keys of held or released sockets that could not be sent yet because the channel was full."""
        self._channel: socket.socket | None = None
        self._task: asyncio.Task[None] | None = None

    def start(self, has_peers: Callable[[], bool]) -> None:
        """Start watching once there are other nodes. The clients of a single node have nowhere to fail over to."""
        self._task = spawn(self._run(has_peers), name="watchdog")

    async def close(self) -> None:
        """Stop the watchdog process. No copy of the node's sockets remains when this returns."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    def hold(self, owner: object, held: HasDescriptor) -> None:
        """Watch over a connection, or a listening socket. It stays open until `release`, even if the node closes it."""
        self._held[id(owner)] = held
        self._tell(id(owner))

    def release(self, owner: object) -> None:
        """Drop the watchdog's copy of a socket that the node is closing."""
        if self._held.pop(id(owner), None) is not None:
            self._tell(id(owner))

    def _tell(self, news: int) -> None:
        if self._channel is None:
            return
        self._untold[news] = None
        with contextlib.suppress(OSError):  # the next beat tries again, or finds that the process is gone
            while self._untold:
                key = next(iter(self._untold))
                descriptor = self._held[key].fileno() if key in self._held else -1
                socket.send_fds(self._channel, [MESSAGE.pack(key)], [descriptor] if descriptor >= 0 else [])
                del self._untold[key]

    async def _run(self, has_peers: Callable[[], bool]) -> None:
        while not has_peers():  # noqa: ASYNC110  # once in the life of a node
            await asyncio.sleep(ALONE_POLL_S)
        while True:
            try:
                await self._beat()
            except OSError as error:
                _log.warning("watchdog_gone", error=str(error), hint=f"another one is started in {RESTART_S:g} s")
            await asyncio.sleep(RESTART_S)

    async def _beat(self) -> None:
        channel, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with channel, self._spawn(theirs) as process:
            channel.setblocking(False)
            self._channel, self._untold = channel, dict.fromkeys(self._held)
            try:
                while True:
                    self._tell(BEAT)
                    await asyncio.sleep(BEAT_S)
                    with contextlib.suppress(BlockingIOError):
                        if not channel.recv(1):
                            raise ConnectionError("the watchdog process exited")
                        _log.warning(
                            "node_hung",
                            hint=(
                                "the watchdog closed this node's connections; check whether it was suspended or its "
                                "disk stalled"
                            ),
                        )
            finally:
                self._channel = None
                process.kill()

    def _spawn(self, channel: socket.socket) -> subprocess.Popen[bytes]:
        with channel, Path("/proc/thread-self/stat").open("rb") as stat:
            return subprocess.Popen(
                [sys.executable, "-I", "-S", watchdog_process.__file__, str(stat.fileno()), str(self._timeout_s)],
                stdin=channel.fileno(),
                stdout=subprocess.DEVNULL,
                pass_fds=[stat.fileno()],
                start_new_session=True,  # so that stopping the node's process group does not stop the watchdog
            )
