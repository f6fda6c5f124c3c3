"""Makes SIGTERM work in process 1 of a container, for which the kernel drops every signal that has no handler.

This module is loaded before all others, so it imports next to nothing.
"""

import os
import signal

_STOPPING = (signal.SIGTERM, signal.SIGINT)


def exit_at_signals() -> None:
    """In process 1, let SIGTERM end the process as it ends any other, and deliver the signals that were held."""
    if os.getpid() == 1:
        if signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
            signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _STOPPING)


def hold_signals() -> None:
    """In process 1, keep the signals pending over an exec, until the new program calls `exit_at_signals`."""
    if os.getpid() == 1:
        signal.pthread_sigmask(signal.SIG_BLOCK, _STOPPING)
