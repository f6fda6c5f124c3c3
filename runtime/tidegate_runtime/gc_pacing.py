"""Decides when a long-running process collects garbage. No other module sets the collector's thresholds.

Python collects after a number of allocations. That is too often for a large heap: it took a sixth of a bridge's time in
a reconnect storm. So the threshold follows the size of the heap. It is also too rare for a quiet process, in which a
few unreachable objects can hold megabytes in OpenSSL or librdkafka. So full collections also run by the clock.
"""

from __future__ import annotations

import asyncio
import gc
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

BLOCKS_PER_THRESHOLD: Final = 200
"""About a hundred young collections lead to a full one, which therefore runs when the heap has roughly doubled."""

BATCH_OBJECTS: Final = 500_000
"""A batch of events is up to this many objects without cycles. A lower threshold would scan each batch many times."""

INTERVAL_S_MIN: Final = 10.0
INTERVAL_S_MAX: Final = 600.0
CPU_SHARE: Final = 0.002
"""Between those limits, the interval is such that the timed collections take this share of one core."""

_OLDEST: Final = 2
_NO_FULL_COLLECTIONS: Final = (5, 1_000_000_000)


async def keep_collecting(*, reads_batches: bool) -> None:
    """Pace a service's garbage collections until cancelled."""
    with paced_collections(young_objects_min=BATCH_OBJECTS if reads_batches else 0):
        cpu_s = 0.0
        while True:
            await asyncio.sleep(interval_s(cpu_s))
            cpu_s = collect()


def interval_s(cpu_s: float) -> float:
    """Return the time until the next full collection, given the CPU time of the last one."""
    return min(max(cpu_s / CPU_SHARE, INTERVAL_S_MIN), INTERVAL_S_MAX)


def collect() -> float:
    """Run a full collection now, and return its CPU time in seconds."""
    began_s = time.thread_time()
    gc.collect()
    return time.thread_time() - began_s


@contextmanager
def paced_collections(*, young_objects_min: int = 0, is_interactive: bool = False) -> Iterator[None]:
    """Set the threshold now, and again after each full collection. The caller must call `collect` at intervals.

    In an interactive program those calls are the only full collections, so that none delays a key press.
    """
    usual = gc.get_threshold()
    older = _NO_FULL_COLLECTIONS if is_interactive else usual[1:]

    def pace() -> None:
        gc.set_threshold(max(usual[0], young_objects_min, sys.getallocatedblocks() // BLOCKS_PER_THRESHOLD), *older)

    def collected(phase: str, info: dict[str, int]) -> None:
        if phase == "stop" and info["generation"] == _OLDEST:
            pace()

    pace()
    gc.callbacks.append(collected)
    try:
        yield
    finally:
        gc.callbacks.remove(collected)
        gc.set_threshold(*usual)
