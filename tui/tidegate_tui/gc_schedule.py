"""Schedules Python's full garbage collections for moments when the user is not typing.

A full collection pauses the program, and the monitor has many objects. With CPython's defaults, 500 edges and a full
tail caused pauses of 100 ms during key presses. So the objects that exist at start-up are excluded (`gc.freeze`),
young objects are collected as usual, and the whole heap is collected only when the keyboard is idle. If the keyboard
is never idle, the collection runs right after a key press has been drawn.
"""

from __future__ import annotations

import gc
from collections.abc import Callable
from typing import Final

from rich.segment import Segment

TICK_S: Final = 1.0
YOUNG_OBJECTS: Final = 5_000
"""More made than freed since the last search among the young: one that takes about a millisecond."""
YOUNG_SEARCHES: Final = 5
"""Then those that outlived a search are searched once more."""
_NEVER: Final = 1_000_000_000
QUIET_MS: Final = 2_000
"""Without a key for so long, a person reads, and does not see a tenth of a second pass."""
SEARCH_MS_MIN: Final = 15_000
SEARCH_MS_MAX: Final = 30_000
"""However much is typed: what Textual leaves behind in cycles is then a few MB."""


class IdleGarbageCollector:
    """Runs full garbage collections while the keyboard is idle. `now_ms` may be any clock."""

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self._thresholds = gc.get_threshold()
        self._pressed_ms = self._searched_ms = now_ms()

    def start(self) -> None:
        """The monitor has started: what is there stays."""
        gc.collect(1)
        gc.freeze()
        gc.set_threshold(YOUNG_OBJECTS, YOUNG_SEARCHES, _NEVER)
        self._searched_ms = self._now_ms()

    def stop(self) -> None:
        """Leave everything as it was found."""
        gc.set_threshold(*self._thresholds)
        gc.unfreeze()

    def key_pressed(self) -> None:
        """A person is at work."""
        self._pressed_ms = self._now_ms()

    def tick(self) -> bool:
        """Search the whole heap if it is time and nobody types; whether it did."""
        return self._now_ms() - self._pressed_ms >= QUIET_MS and self._search_after(SEARCH_MS_MIN)

    def key_answered(self) -> bool:
        """Search the whole heap if that was put off for too long, now that a key has been drawn; whether it did."""
        return self._search_after(SEARCH_MS_MAX)

    def _search_after(self, passed_ms: int) -> bool:
        if self._now_ms() - self._searched_ms < passed_ms:
            return False
        _forget_cut_text()
        gc.collect()
        self._searched_ms = self._now_ms()
        return True


def _forget_cut_text() -> None:
    """Rich remembers 16,384 texts that it had to cut in two, with the halves: in a tail none of them comes again, and
    in a quarter of an hour they were 15 MB. Its cache has no public name, so it may be gone in a later release.
    """
    clear = getattr(getattr(Segment, "_split_cells", None), "cache_clear", None)
    if clear is not None:
        clear()
