"""Reports that a component is ready (in a JSON file and to systemd), and feeds systemd's watchdog."""

from __future__ import annotations

import asyncio
import faulthandler
import json
import os
import socket
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

WAITING_S: Final = 20.0
"""After this long, systemd is told "ready" anyway, so that `systemctl start` does not wait for voters or a broker."""


def announce_ready(path: Path | None, **facts: Any) -> None:
    """Tell systemd that the component is ready, and write `facts` atomically to `path` as JSON, unless it is None.

    Raises:
        OSError: the file can't be written.
    """
    _notify("READY=1\nSTATUS=ready")
    if path is None:
        return
    partial = path.with_name(f"{path.name}.{os.getpid()}.partial")
    partial.write_text(json.dumps(facts) + "\n", encoding="utf-8")
    partial.replace(path)


async def feed_watchdog() -> None:
    """Keep telling systemd that the event loop is running, until cancelled. Return at once if there is no watchdog."""
    asked, pid = os.environ.get("WATCHDOG_USEC", ""), str(os.getpid())
    if "NOTIFY_SOCKET" in os.environ:
        asyncio.get_running_loop().call_later(WAITING_S, _notify, "READY=1")
        _notify("STATUS=starting, or waiting for others: see the log")
    if not asked.isdecimal() or not int(asked) or os.environ.get("WATCHDOG_PID", pid) != pid:
        return
    faulthandler.enable()  # the watchdog kills with SIGABRT, and the log then shows where the process hung
    while True:
        _notify("WATCHDOG=1")
        await asyncio.sleep(int(asked) / 4e6)


def _notify(state: str) -> None:
    """Send a state as sd_notify(3) does. An address that starts with `@` is abstract."""
    if address := os.environ.get("NOTIFY_SOCKET"):
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as systemd:
            systemd.sendto(state.encode(), "\0" + address[1:] if address.startswith("@") else address)
