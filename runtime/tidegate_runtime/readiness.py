"""How a part tells whoever started it that it listens (a small JSON file; systemd), and that it still lives."""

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
"""A part that is not ready by then waits for others (voters, a broker), and `systemctl start` should not wait too."""


def announce_ready(path: Path | None, **facts: Any) -> None:
    """Write `facts` as one JSON object to `path` (nothing where it is None); readers never see half of it.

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
    """Tell systemd that the event loop turns, until cancelled; returns at once where it does not ask for that."""
    asked, pid = os.environ.get("WATCHDOG_USEC", ""), str(os.getpid())
    if "NOTIFY_SOCKET" in os.environ:
        asyncio.get_running_loop().call_later(WAITING_S, _notify, "READY=1")
        _notify("STATUS=starting, or waiting for others: see the log")
    if not asked.isdecimal() or not int(asked) or os.environ.get("WATCHDOG_PID", pid) != pid:
        return
    faulthandler.enable()  # the watchdog ends a part with SIGABRT: then the log shows where it hung
    while True:
        _notify("WATCHDOG=1")
        await asyncio.sleep(int(asked) / 4e6)


def _notify(state: str) -> None:
    """As sd_notify(3); `@` begins an abstract address."""
    if address := os.environ.get("NOTIFY_SOCKET"):
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as systemd:
            systemd.sendto(state.encode(), "\0" + address[1:] if address.startswith("@") else address)
