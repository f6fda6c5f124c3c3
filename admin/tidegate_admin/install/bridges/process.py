"""Keeps one further bridge running, as systemd would: it hears sd_notify(3), restarts it, and kills it if it hangs."""

import asyncio
import ctypes
import os
import signal
import socket
import struct
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

import structlog

from tidegate_admin.install.bridges.files import BridgeFiles
from tidegate_admin.install.bridges.plan import FurtherBridge
from tidegate_runtime.readiness import EXITED, WAITING, WORKING
from tidegate_wire.errors import ConfigError

RESTART_S: Final = 5.0
WATCHDOG_S: Final = 120.0
"""The bridge's unit has the same two values."""

_PR_SET_PDEATHSIG: Final = 1
_CREDENTIALS: Final = struct.Struct("iII")
"""The pid, the user and the group of a message's sender."""

_log = structlog.get_logger()


class BridgeProcess:
    """One further bridge. It is `tidegate bridge` with a settings file of its own."""

    def __init__(self, bridge: FurtherBridge, files: BridgeFiles) -> None:
        self.name, self.files = bridge.name(files.first.name), files
        self._bridge = bridge
        self.failure = ""
        """Why the bridge has exited, until it listens again."""
        self._status = ""
        self._heard_s = 0.0

    @property
    def obstacle(self) -> str:
        """Why the bridge does not work yet, or an empty text if it does."""
        if self._status == WORKING:
            return ""
        if self._status.startswith(WAITING):
            return f"{self.name}: {self._status.removeprefix(WAITING)}"
        return f"{self.name} {self.failure or 'is starting'}"

    async def run(self) -> None:
        """Run until cancelled, and then wait until the bridge has stopped. Its failures never end the first bridge."""
        while True:
            try:
                code = await self._run_once(await asyncio.to_thread(self.files.write, self._bridge))
                has_reason = self._status.startswith(EXITED)
                self.failure = f"has {self._status}" if has_reason else f"has exited with the code {code}"
            except (OSError, ConfigError) as error:
                self.failure = f"can't be started: {error}"
            self._status = ""
            _log.error("further_bridge_failed", reason=self.obstacle, restart_s=RESTART_S)
            await asyncio.sleep(RESTART_S)

    async def _run_once(self, config: Path) -> int:
        loop, prctl = asyncio.get_running_loop(), ctypes.CDLL(None).prctl
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as notifications:
            notifications.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
            notifications.bind("")  # the kernel chooses an abstract address
            process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-m", "tidegate", "bridge", "--config", str(config)),
                stdin=asyncio.subprocess.DEVNULL,
                env=_environment(os.environ, "@" + notifications.getsockname()[1:].decode()),
                # If the first bridge is killed, this one has to release its port for the next start, even if it hangs.
                preexec_fn=lambda: prctl(_PR_SET_PDEATHSIG, int(signal.SIGKILL)),
            )
            _log.info("further_bridge_started", name=self.name, listen=str(self._bridge.listen), pid=process.pid)
            self._heard_s = loop.time()
            loop.add_reader(notifications, self._receive, notifications, process.pid)
            try:
                return await self._watch(process)
            finally:
                self._receive(notifications, process.pid)
                loop.remove_reader(notifications)
                notifications.close()
                with suppress(ProcessLookupError):
                    process.terminate()
                await process.wait()
                if ready_file := self.files.ready_file:
                    ready_file.unlink(missing_ok=True)

    async def _watch(self, process: asyncio.subprocess.Process) -> int:
        """Wait for the exit. A silence counts only while this process runs, because the machine may have paused."""
        silences = 0
        while silences < 4:
            heard_s = self._heard_s
            with suppress(TimeoutError):
                async with asyncio.timeout(WATCHDOG_S / 4):
                    return await process.wait()
            silences = silences + 1 if heard_s == self._heard_s else 0
        self._status = f"{EXITED}it hung for {WATCHDOG_S:g} s, and was killed"
        process.send_signal(signal.SIGABRT)  # its log then shows where it hung
        process.send_signal(signal.SIGCONT)
        return await process.wait()

    def _receive(self, notifications: socket.socket, pid: int) -> None:
        with suppress(BlockingIOError):
            while True:
                message, senders, _, _ = notifications.recvmsg(8_192, socket.CMSG_SPACE(_CREDENTIALS.size))
                if any(_CREDENTIALS.unpack_from(data)[0] == pid for _, _, data in senders):
                    fields = dict(line.partition("=")[::2] for line in message.decode(errors="replace").split("\n"))
                    self._status = fields.get("STATUS", self._status)
                    self.failure = "" if "READY" in fields else self.failure
                    self._heard_s = asyncio.get_running_loop().time()


def _environment(own: Mapping[str, str], notify_socket: str) -> dict[str, str]:
    """The first bridge's variables are already in the settings file, and would override its differences."""
    kept = {name: value for name, value in own.items() if not name.startswith(("TIDEGATE_BRIDGE_", "WATCHDOG_"))}
    return kept | {"NOTIFY_SOCKET": notify_socket, "WATCHDOG_USEC": f"{WATCHDOG_S * 1e6:.0f}", "PYTHONSAFEPATH": "1"}
