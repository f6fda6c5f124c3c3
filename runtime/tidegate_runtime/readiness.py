"""Reports that a component is ready (in a JSON file and to systemd), and feeds systemd's watchdog.

`systemctl status` shows the status text, and `tidegate COMPONENT install` reads from it whether the service works.
"""

import asyncio
import errno
import faulthandler
import json
import os
import socket
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from tidegate_runtime.observability.metric import Readiness
from tidegate_wire.errors import TidegateError

WAITING_S: Final = 20.0
"""After this long, systemd is told "ready" anyway, so that `systemctl start` does not wait for voters or a broker."""
REPORTING_S: Final = 600.0
"""How long after its start a component reports what it is waiting for."""

WORKING: Final = "started, and has passed its readiness check"
WAITING: Final = "waiting: "
EXITED: Final = "exited: "
"""The status texts. A reason follows the last two."""

_is_announced = False
_receivers: list[Callable[[str], None]] = []
_obstacles_of_others: list[Callable[[], Sequence[str]]] = []
_facts_of_others: dict[str, list[str]] = {}


def report_to(receiver: Callable[[str], None]) -> None:
    """Give each message for systemd to a function. A container uses this."""
    _receivers.append(receiver)


def report_with_others(obstacles: Callable[[], Sequence[str]], *, ready_files: Sequence[Path]) -> None:
    """Make the service's reports cover the processes that this one starts. The ready file then names theirs."""
    _obstacles_of_others.append(obstacles)
    _facts_of_others["further_ready_files"] = list(map(str, ready_files))


def announce_ready(path: Path | None, **facts: Any) -> None:
    """Tell systemd that the component is ready, and write `facts` atomically to `path` as JSON, unless it is None.

    Raises:
        OSError: the file can't be written. On a full disk, the component runs without it.
    """
    global _is_announced  # noqa: PLW0603 # systemd knows one state for each process
    _is_announced = True
    _notify("READY=1\nSTATUS=ready")
    if path is None:
        return
    partial = path.with_name(f"{path.name}.{os.getpid()}.partial")
    try:
        partial.write_text(json.dumps(facts | _facts_of_others) + "\n", encoding="utf-8")
        partial.replace(path)
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        partial.unlink(missing_ok=True)


async def report_start(check: Callable[[], Awaitable[Readiness]]) -> None:
    """Report to systemd what the component is waiting for, until it works. Return at once without systemd."""
    if not _is_heard():
        return
    clock_s, pause_s = asyncio.get_running_loop().time, 0.1
    deadline_s = clock_s() + REPORTING_S
    while _receivers or clock_s() < deadline_s:  # a container's setup asks until the service works
        await asyncio.sleep(pause_s := min(1.5 * pause_s, 2.0))
        if missing := [*(await check()).missing, *(text for others in _obstacles_of_others for text in others())]:
            _set_status(WAITING + "; ".join(missing))
        elif _is_announced:
            _set_status(WORKING)
            return
    _set_status("see the log")


@contextmanager
def exit_reported() -> Iterator[None]:
    """Give systemd the error with which the component exits."""
    try:
        yield
    except TidegateError as error:
        _set_status(EXITED + "; ".join(filter(None, [str(error), error.hint])))
        raise


def _set_status(text: str) -> None:
    _notify("STATUS=" + "".join(one if one.isprintable() else " " for one in text[:1_000]))


async def feed_watchdog() -> None:
    """Keep telling systemd that the event loop is running, until cancelled. Return at once if there is no watchdog."""
    asked, pid = os.environ.get("WATCHDOG_USEC", ""), str(os.getpid())
    if _is_heard():
        asyncio.get_running_loop().call_later(WAITING_S, _notify, "READY=1")
        _notify("STATUS=starting, or waiting for others: see the log")
    if not asked.isdecimal() or not int(asked) or os.environ.get("WATCHDOG_PID", pid) != pid:
        return
    faulthandler.enable()  # the watchdog kills with SIGABRT, and the log then shows where the process hung
    while True:
        _notify("WATCHDOG=1")
        await asyncio.sleep(int(asked) / 4e6)


def _is_heard() -> bool:
    return bool(_receivers) or "NOTIFY_SOCKET" in os.environ


def _notify(state: str) -> None:
    """Send a state as sd_notify(3) does. An address that starts with `@` is abstract."""
    for receive in _receivers:
        receive(state)
    if address := os.environ.get("NOTIFY_SOCKET"):
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as systemd:
            systemd.sendto(state.encode(), "\0" + address[1:] if address.startswith("@") else address)
