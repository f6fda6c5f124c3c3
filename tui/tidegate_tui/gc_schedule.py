"""Schedules Python's full garbage collections for moments when the user is not typing.

A full collection pauses the program, and the monitor has many objects. With CPython's defaults, 500 edges and a full
tail caused pauses of 100 ms during key presses. So the objects that exist at start-up are excluded (`gc.freeze`),
young objects are collected as usual, and the whole heap is collected only when the keyboard is idle. If the keyboard
is never idle, the collection runs right after a key press has been drawn.
"""

import gc
from collections.abc import Callable
from contextlib import ExitStack
from typing import Final

from rich.segment import Segment

from tidegate_runtime import gc_pacing

TICK_S: Final = 1.0
YOUNG_OBJECTS: Final = 5_000
"""The allocations that trigger a collection of young objects, which then takes about a millisecond."""
QUIET_MS: Final = 2_000
"""After this long without a key, the user is reading and won't notice a pause of a tenth of a second."""
SEARCH_MS_MIN: Final = 15_000
SEARCH_MS_MAX: Final = 30_000
"""The longest time between full collections, however much is typed. Textual's garbage cycles are then a few MB."""


class IdleGarbageCollector:
    """Runs full garbage collections while the keyboard is idle. `now_ms` may be any clock."""

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self._pacing = ExitStack()
        self._pressed_ms = self._searched_ms = now_ms()

    def start(self) -> None:
        """Exclude the objects that exist at start-up from collections."""
        gc.collect(1)
        gc.freeze()
        self._pacing.enter_context(gc_pacing.paced_collections(young_objects_min=YOUNG_OBJECTS, is_interactive=True))
        self._searched_ms = self._now_ms()

    def stop(self) -> None:
        """Restore the garbage collector's settings."""
        self._pacing.close()
        gc.unfreeze()

    def key_pressed(self) -> None:
        """Note that the user has pressed a key."""
        self._pressed_ms = self._now_ms()

    def tick(self) -> bool:
        """Run a full collection if one is due and the keyboard is idle. Return whether it ran."""
        return self._now_ms() - self._pressed_ms >= QUIET_MS and self._search_after(SEARCH_MS_MIN)

    def key_answered(self) -> bool:
        """Run a full collection if one is overdue, now that a key press has been drawn. Return whether it ran."""
        return self._search_after(SEARCH_MS_MAX)

    def _search_after(self, passed_ms: int) -> bool:
        if self._now_ms() - self._searched_ms < passed_ms:
            return False
        _forget_cut_text()
        gc_pacing.collect()
        self._searched_ms = self._now_ms()
        return True


def _forget_cut_text() -> None:
    """Clear Rich's cache of 16,384 split texts.

    In a tail none of them recurs, and they took 15 MB in a quarter of an hour. The cache has no public name, so a later
    release of Rich may lack it.
    """
    clear = getattr(getattr(Segment, "_split_cells", None), "cache_clear", None)
    if clear is not None:
        clear()
