"""What a terminal is shown: colour where it is wanted, devices' bytes made harmless, the progress of long work."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final, TextIO

import typer

from tidegate_cli.commands.failures import say


def is_live(stream: TextIO) -> bool:
    """Whether what is written may be drawn over: a terminal that knows how."""
    return stream.isatty() and os.environ.get("TERM") != "dumb"


def styled(text: str, stream: TextIO, *, color: str | None = None, bold: bool = False) -> str:
    """The text in colour, if `stream` is a terminal that may have it (https://no-color.org)."""
    if os.environ.get("NO_COLOR") or not is_live(stream):
        return text
    return typer.style(text, fg=color, bold=bold)


def printable(data: bytes | str) -> str:
    """The text with everything escaped that a terminal might obey, or that would change how the rest reads.

    That is whatever Unicode does not call printable: control characters, line separators, direction overrides; and
    bytes that are not UTF-8.
    """
    text = data if isinstance(data, str) else data.decode(errors="backslashreplace")
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else _escaped(char) for char in text)


def _escaped(char: str) -> str:
    return char.encode("unicode_escape").decode("ascii")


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
