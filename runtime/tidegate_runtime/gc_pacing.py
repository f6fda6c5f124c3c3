"""Makes Python's garbage collections rarer as the heap grows, for a process with thousands of connections.

By default, a full collection runs whenever the heap has grown by a quarter, and blocks the event loop meanwhile. That
took a sixth of a bridge's time in a reconnect storm. A fixed higher threshold would let the garbage of a small process
grow without need, so the threshold follows the size of the heap.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

BLOCKS_PER_THRESHOLD: Final = 200
"""About a hundred young collections lead to a full one, which therefore runs when the heap has roughly doubled."""

_OLDEST: Final = 2


@contextmanager
def paced_collections() -> Iterator[None]:
    """Set the threshold now, and again after each full collection."""
    usual = gc.get_threshold()

    def pace() -> None:
        gc.set_threshold(max(usual[0], sys.getallocatedblocks() // BLOCKS_PER_THRESHOLD))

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
