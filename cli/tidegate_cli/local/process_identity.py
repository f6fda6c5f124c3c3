"""Processes known from an earlier run: which process it was, whether it is still that one, and how it is ended.

A pid alone may belong to somebody else by now; pid, start time and boot together name one process for good (proc(5)).
Between looking and killing, a pidfd keeps the pid from changing hands (pidfd_open(2)).
"""

from __future__ import annotations

import os
import select
import signal
import time
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

TERMINATE_S: Final = 5.0
"""From SIGTERM to SIGKILL."""

KILL_S: Final = 5.0
"""From SIGKILL until the process has to be gone; only a hanging disk takes longer."""

_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")
_STATE_FIELD: Final = 0
_START_FIELD: Final = 19
"""Fields of /proc/PID/stat, counted from behind the program's name."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ProcessIdentity:
    """One process, told from every other one before and after it."""

    pid: int
    started: str
    """When: in clock ticks since which boot."""


def identify(pid: int) -> ProcessIdentity | None:
    """The process that has `pid` now; None if there is none, or only its exit code is left (a zombie)."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text(encoding="ascii", errors="replace")
    except OSError:
        return None
    fields = stat[stat.rindex(")") + 2 :].split()
    if fields[_STATE_FIELD] in "ZX":
        return None
    return ProcessIdentity(pid=pid, started=f"{fields[_START_FIELD]}@{_BOOT_ID.read_text(encoding='ascii').strip()}")


def own_identity() -> ProcessIdentity:
    """This process."""
    me = identify(os.getpid())
    assert me is not None, "whoever asks runs"
    return me


def own_age_s() -> float:
    """For how long this process has been there, from before its interpreter started; to 10 ms."""
    ticks = int(own_identity().started.partition("@")[0])
    return time.clock_gettime(time.CLOCK_BOOTTIME) - ticks / os.sysconf("SC_CLK_TCK")


def is_running(process: ProcessIdentity) -> bool:
    """Whether this very process is still there."""
    return identify(process.pid) == process


def end_all(processes: Iterable[ProcessIdentity]) -> list[ProcessIdentity]:
    """End those that still run, by SIGTERM and then SIGKILL; returns them. Blocks until they are gone."""
    handles = {process: handle for process in processes if (handle := _open(process)) is not None}
    try:
        _signal(handles.values(), signal.SIGTERM)
        left = _wait(handles.values(), TERMINATE_S)
        _signal(left, signal.SIGKILL)
        _wait(left, KILL_S)
    finally:
        for handle in handles.values():
            os.close(handle)
    return list(handles)


def wait_for_end(process: ProcessIdentity, timeout_s: float) -> None:
    """Block until the process is gone, or the time is over."""
    handle = _open(process)
    if handle is not None:
        _wait([handle], timeout_s)
        os.close(handle)


def _open(process: ProcessIdentity) -> int | None:
    try:
        handle = os.pidfd_open(process.pid)
    except ProcessLookupError:
        return None
    if is_running(process):
        return handle
    os.close(handle)
    return None


def _signal(handles: Iterable[int], number: signal.Signals) -> None:
    for handle in handles:
        try:
            signal.pidfd_send_signal(handle, number)
        except ProcessLookupError:
            continue


def _wait(handles: Iterable[int], timeout_s: float) -> list[int]:
    """Wait for processes to end; returns those that did not."""
    left = set(handles)
    deadline_s = time.monotonic() + timeout_s
    poll = select.poll()
    for handle in left:
        poll.register(handle, select.POLLIN)
    while left and (rest_s := deadline_s - time.monotonic()) > 0:
        for handle, _ in poll.poll(rest_s * 1000):
            poll.unregister(handle)
            left.discard(handle)
    return list(left)
