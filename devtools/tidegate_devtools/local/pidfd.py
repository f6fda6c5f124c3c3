"""Opens and signals a process by a descriptor, which never refers to a later process with the same pid (pidfd_open(2)).

conda-forge builds Python without `os.pidfd_open`, so this makes the system calls itself. Their numbers are the same on
x86, Arm and RISC-V.
"""

import ctypes
import os
from typing import Final

_SEND_SIGNAL: Final = 424
_OPEN: Final = 434
_libc = ctypes.CDLL(None, use_errno=True)


def pidfd_open(pid: int) -> int:
    """Return a descriptor that becomes readable when the process exits."""
    return _system_call(_OPEN, pid, 0)


def pidfd_send_signal(descriptor: int, number: int) -> None:
    """Send a signal to the descriptor's process."""
    _system_call(_SEND_SIGNAL, descriptor, number, 0, 0)


def _system_call(number: int, *arguments: int) -> int:
    result: int = _libc.syscall(*map(ctypes.c_long, (number, *arguments)))
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result
