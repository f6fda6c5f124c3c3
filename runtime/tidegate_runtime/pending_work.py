"""Describes where each thread and each asyncio task of this process is, for the log of a stop that hangs."""

import asyncio
import sys
import threading
import traceback
from collections import Counter
from collections.abc import Iterable, Iterator
from types import FrameType
from typing import Any, Final

_FRAMES_MAX: Final = 8
_TASKS_MAX: Final = 30


def threads() -> list[str]:
    """One line for each other thread, with its innermost call first."""
    frames = sys._current_frames()
    return [
        f"{thread.name}: {_places(frame for frame, _ in traceback.walk_stack(frames[thread.ident]))}"
        for thread in threading.enumerate()
        if thread.ident in frames and thread is not threading.current_thread()
    ]


def tasks(loop: asyncio.AbstractEventLoop) -> list[str]:
    """One line for each place at which tasks wait. Cancelled tasks come first, because a stop waits for those."""
    found = sorted(asyncio.all_tasks(loop), key=lambda task: not task.cancelling())
    places = Counter(_places(reversed(list(_awaiting(task.get_coro())))) for task in found)
    return [place if count == 1 else f"{count} tasks: {place}" for place, count in places.items()][:_TASKS_MAX]


def _awaiting(coroutine: Any) -> Iterator[FrameType]:
    """Follow the chain of awaits, of which `Task.get_stack` returns only the first link."""
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        yield frame
        coroutine = coroutine.cr_await


def _places(frames: Iterable[FrameType]) -> str:
    places = [f"{one.f_globals.get('__name__')}.{one.f_code.co_qualname}:{one.f_lineno}" for one in frames]
    return " < ".join(places[:_FRAMES_MAX])
