"""Progress of long work, on stderr: a bar where it can be drawn, a plain line every few seconds everywhere else."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from tidegate_cli.commands.failures import say
from tidegate_cli.commands.terminal import is_live

PLAIN_INTERVAL_S: Final = 2.0
"""Without a terminal, a line at most this often; work that is done sooner says nothing."""

Show = Callable[[str, int, int | None], None]
"""Takes what is being done, how much of it is done, and how much there is, where that is known."""


@contextmanager
def progress_shown(unit: str) -> Iterator[Show]:
    """While long work goes on, which says how far it is; `unit` is what it counts: entries, events."""
    if not is_live(sys.stderr):
        yield _plain(unit)
        return
    # Here, because only terminals need it, and it takes a tenth of a second to load.
    from rich.console import Console  # noqa: PLC0415
    from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn, TimeRemainingColumn  # noqa: PLC0415

    columns = (
        TextColumn("{task.description}", markup=False),
        BarColumn(),
        TextColumn("{task.fields[counts]}", markup=False),
        TimeElapsedColumn(),
        TimeRemainingColumn(),
    )
    with Progress(*columns, console=Console(stderr=True, highlight=False), transient=True) as bars:
        task = bars.add_task("", total=None, counts="")

        def draw(doing: str, done: int, total: int | None) -> None:
            bars.update(task, description=doing, completed=done, total=total, counts=_counts(done, total, unit))

        yield draw


def _plain(unit: str) -> Show:
    shown_s = time.monotonic()

    def show(doing: str, done: int, total: int | None) -> None:
        nonlocal shown_s
        now_s = time.monotonic()
        if now_s - shown_s >= PLAIN_INTERVAL_S:
            shown_s = now_s
            share = f" ({done * 100 // total} %)" if total else ""
            say(f"{doing}: {_counts(done, total, unit)}{share}")

    return show


def _counts(done: int, total: int | None, unit: str) -> str:
    return f"{done:,} {unit}" if total is None else f"{done:,} of {total:,} {unit}"
