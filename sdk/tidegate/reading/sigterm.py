"""Lets consumers leave their groups before SIGTERM ends the process.

A member that just disappears keeps its partitions until its session times out, 45 s by default. The handler here is
only installed while the application has none of its own, and the process still ends by the signal, as it would have.
"""

import os
import signal
import threading
import time
from collections.abc import Callable
from typing import Final

LEAVE_TIMEOUT_S: Final = 5.0
"""Docker sends SIGKILL 10 s after SIGTERM."""

_leavers: list[Callable[[], None]] = []
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_leavers.clear)  # a child does not have the consumers' threads


def register(leave: Callable[[], None]) -> None:
    """Call `leave` at SIGTERM, on another thread, while the main thread is blocked."""
    _leavers.append(leave)
    if _is_main_thread() and signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
        signal.signal(signal.SIGTERM, _leave_and_exit)


def unregister(leave: Callable[[], None]) -> None:
    """Undo `register`, if it was called."""
    if leave in _leavers:
        _leavers.remove(leave)
    if not _leavers and _is_main_thread() and signal.getsignal(signal.SIGTERM) is _leave_and_exit:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


def _leave_and_exit(number: int, _frame: object) -> None:
    signal.signal(number, signal.SIG_DFL)  # a second SIGTERM ends the process at once
    threads = [threading.Thread(target=leave, name="tidegate-consumer-leave", daemon=True) for leave in _leavers]
    for thread in threads:
        thread.start()
    end_s = time.monotonic() + LEAVE_TIMEOUT_S
    for thread in threads:
        thread.join(max(end_s - time.monotonic(), 0.0))
    signal.raise_signal(number)
    os._exit(128 + number)  # process 1 of a container ignores a signal that has no handler
