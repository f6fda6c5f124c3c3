"""Formats output for terminals: colour, escaping of untrusted text, and progress bars."""

import os
import sys
import time
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import Final, TextIO

import typer
lazy from rich.console import Console
lazy from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn, TimeRemainingColumn

from tidegate_cli.commands.failures import say


def is_live(stream: TextIO) -> bool:
    """Whether the stream is a terminal on which lines can be redrawn."""
    return stream.isatty() and os.environ.get("TERM") != "dumb"


def styled(text: str, stream: TextIO, *, color: str | None = None, bold: bool = False) -> str:
    """Colour the text if `stream` is a terminal and colour is not turned off (https://no-color.org)."""
    if os.environ.get("NO_COLOR") or not is_live(stream):
        return text
    return typer.style(text, fg=color, bold=bold)


def printable(data: bytes | str) -> str:
    """Escape everything that a terminal might interpret, or that would change how the rest of the line reads.

    That covers invalid UTF-8 and whatever Unicode does not call printable, such as control characters, line separators
    and direction overrides.
    """
    text = data if isinstance(data, str) else data.decode(errors="backslashreplace")
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else _escaped(char) for char in text)


def _escaped(char: str) -> str:
    return char.encode("unicode_escape").decode("ascii")


def number(value: int | None) -> str:
    """Format a number for a table, where `-` means that it is not known."""
    return "-" if value is None else f"{value:,}"


def iso_time(time_ms: int) -> str | None:
    """Format a time as ISO 8601 in UTC. Return None if it is outside the years that can be represented."""
    try:
        return datetime.fromtimestamp(time_ms / 1000, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
    except OverflowError, ValueError, OSError:
        return None


def table(header: Sequence[str], rows: Iterable[Sequence[object]], *, right: Container[str] = ()) -> str:
    """Lay out rows in columns, and escape their text. Columns whose header is in `right` are aligned to the right."""
    cells = [[printable(str(cell)) for cell in row] for row in (header, *rows) if row]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    pads = [str.rjust if name in right else str.ljust for name in header or [""] * len(widths)]
    return "\n".join(
        "  ".join(pad(cell, width) for pad, cell, width in zip(pads, row, widths, strict=True)).rstrip()
        for row in cells
    )


PLAIN_INTERVAL_S: Final = 2.0
"""The shortest time between progress lines without a terminal. Work that finishes sooner prints none."""

Show = Callable[[str, int, int | None], None]
"""Reports progress: the current activity, the amount done, and the total if it is known."""


@contextmanager
def progress_shown(unit: str) -> Iterator[Show]:
    """Show the progress of long work. `unit` names what is counted, such as entries or events."""
    if not is_live(sys.stderr):
        yield _plain(unit)
        return
    # Imported here because only terminals need it, and it takes a tenth of a second to load.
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
