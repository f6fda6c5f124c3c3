"""Makes a node that hangs look like one that died (docs/adr/0023).

The kernel keeps the connections of a process that is stopped, or stuck in its disk, so clients wait on them for a
minute while other nodes lead long since. A second process (`watchdog_process`) has a copy of each socket, and ends the
connections when the node's beats stay away. The node is left alive, and goes on as a follower when it can.
"""

from __future__ import annotations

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

ALONE_POLL_S: Final = 0.25
"""Between two looks at whether there are other nodes."""

RESTART_S: Final = 10.0
"""Before another process is started for one that ended, or could not be started."""

_log = structlog.get_logger()


class HasDescriptor(Protocol):
    """A socket, or what asyncio shows of one."""

    def fileno(self) -> int:
        """-1 once it is closed."""


class Watchdog:
    """Owned by the server. A node hangs if it is stopped, or its event loop is blocked for `timeout_s`."""

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._held: dict[int, HasDescriptor] = {}
        self._untold: dict[int, None] = {}
        """Keys that were held or released, and found no room in the channel yet."""
        self._channel: socket.socket | None = None
        self._task: asyncio.Task[None] | None = None

    def start(self, has_peers: Callable[[], bool]) -> None:
        """Watch as soon as there are other nodes: the clients of a single one have nobody else to turn to."""
        self._task = asyncio.create_task(self._run(has_peers), name="watchdog")

    async def close(self) -> None:
        """End the process; nobody else has the node's sockets when this returns."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    def hold(self, owner: object, held: HasDescriptor) -> None:
        """Watch over a connection, or a listening socket. It stays open until `release`, even if the node closes it."""
        self._held[id(owner)] = held
        self._tell(id(owner))

    def release(self, owner: object) -> None:
        """The node closes the socket."""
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
                            raise ConnectionError("its process ended")
                        _log.warning(
                            "node_hung",
                            hint="its connections were closed meanwhile; was it stopped, or its disk stuck?",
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
                start_new_session=True,  # what stops the node's process group leaves it running
            )
