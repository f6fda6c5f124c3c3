"""Estimates the most memory that an edge needs, and keeps its process from holding memory that it has freed."""

import asyncio
import ctypes
import mmap
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from tidegate_broker.budget import memory_plan
from tidegate_edge.settings import EdgeSettings

DEFAULT_PEAK_BYTES: Final = 480 * 2**20
"""The resident memory of an edge with all default limits reached at once, with a margin. A long test measures it."""

_CHECK_INTERVAL_S: Final = 0.25
_GROWTH_BYTES: Final = 8 * 2**20
_M_ARENA_MAX: Final = -8


def peak_bytes(limits: Mapping[str, Any]) -> int:
    """Return the measured peak with default limits, adjusted by what these settings change in the broker's plan."""
    own, usual = (
        sum(memory_plan(EdgeSettings.model_construct(**one).endpoint_limits).values()) for one in (limits, {})
    )
    return DEFAULT_PEAK_BYTES + own - usual


async def keep_returning_freed_memory() -> None:
    """Whenever the process has grown, make glibc give the free pages inside its heap back to the kernel.

    Large messages leave holes between long-lived objects, which took 150 MB with 1,000 TLS connections. A low mmap
    threshold would prevent them, but it doubles the CPU time of a large message.
    """
    libc = ctypes.CDLL(None)
    if not hasattr(libc, "malloc_trim") or not _resident_bytes():
        return
    libc.mallopt(_M_ARENA_MAX, 1)  # every thread can then reuse what the others have freed
    trimmed_bytes = 0  # the start leaves free pages too
    while True:
        await asyncio.sleep(_CHECK_INTERVAL_S)
        if _resident_bytes() > trimmed_bytes + _GROWTH_BYTES:
            libc.malloc_trim(0)
            trimmed_bytes = _resident_bytes()


def _resident_bytes() -> int:
    """Return 0 if the kernel does not report it, or the process can't open another file."""
    try:
        return int(Path("/proc/self/statm").read_bytes().split()[1]) * mmap.PAGESIZE
    except OSError:
        return 0
