"""Decides when a long-running process collects garbage. No other module sets the collector's thresholds.

Python collects after a number of allocations. That is too often for a large heap: it took a sixth of a bridge's time in
a reconnect storm. So the threshold follows the size of the heap. It is also too rare for a quiet process, in which a
few unreachable objects can hold megabytes in OpenSSL or librdkafka. So full collections also run by the clock.

A full collection stops a bridge with 10,000 sites for 0.4 s, and finds nothing while they stay connected. So a bridge
with a large heap collects only its young objects by the clock. It collects all when its memory has grown, and hourly.
"""

import asyncio
import gc
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

BLOCKS_PER_THRESHOLD: Final = 200
"""About a hundred young collections lead to a full one, which therefore runs when the heap has roughly doubled."""

BATCH_OBJECTS: Final = 500_000
"""A batch of events is up to this many objects without cycles. A lower threshold would scan each batch many times."""

INTERVAL_S_MIN: Final = 10.0
INTERVAL_S_MAX: Final = 600.0
CPU_SHARE: Final = 0.002
"""Between those limits, the interval is such that the timed collections take this share of one core."""

HARMLESS_PAUSE_S: Final = 0.02
GROWTH_MAX: Final = 1.1
POSTPONED_S_MAX: Final = 3600.0
"""A longer full collection than the harmless one waits until memory has grown by that factor, or for this long."""
PAUSED_SHARE_MAX: Final = 0.02
"""Memory grows all through a reconnect storm. Unless it has doubled, the pauses take at most this share of the time."""

_OLDEST: Final = 2
_NO_FULL_COLLECTIONS: Final = (5, 1_000_000_000)


async def keep_collecting(*, reads_batches: bool) -> None:
    """Pace a service's garbage collections until cancelled."""
    with paced_collections(young_objects_min=BATCH_OBJECTS if reads_batches else 0):
        cpu_s = 0.0
        while True:
            await asyncio.sleep(interval_s(cpu_s))
            cpu_s = collect()


async def keep_collecting_with_few_pauses() -> None:
    """Pace the garbage collections of a service with many long-lived connections, until cancelled."""
    with paced_collections(is_interactive=True):
        least, allowed_s, due_s = _Memory.now(), 0.0, 0.0
        while True:
            await asyncio.sleep(INTERVAL_S_MIN)
            gc.collect(_OLDEST - 1)
            memory, now_s = _Memory.now(), time.monotonic()
            least = _Memory(*map(min, least, memory, strict=True))
            if memory.has_outgrown(least, GROWTH_MAX if now_s >= allowed_s else 2) or now_s >= due_s:
                due_s = now_s + (POSTPONED_S_MAX if collect() > HARMLESS_PAUSE_S else 0)
                least, allowed_s = _Memory.now(), now_s + (time.monotonic() - now_s) / PAUSED_SHARE_MAX


class _Memory(NamedTuple):
    """Python's blocks reveal many small objects, and resident pages reveal a few objects with large buffers."""

    blocks: int
    pages: int

    @classmethod
    def now(cls) -> _Memory:
        pages = 0
        with suppress(OSError):  # there is no /proc, or no free file descriptor
            pages = int(Path("/proc/self/statm").read_bytes().split()[1])
        return cls(sys.getallocatedblocks(), pages)

    def has_outgrown(self, earlier: _Memory, factor: float) -> bool:
        return self.blocks > factor * earlier.blocks or self.pages > factor * earlier.pages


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

    In an interactive program those calls are the only full collections, so that none delays a key press or an answer.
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
