"""What a terminal may be given: colour where one looks on and did not say NO_COLOR, plain text everywhere else."""

from __future__ import annotations

import os
from typing import TextIO

import typer


def is_live(stream: TextIO) -> bool:
    """Whether what is written may be drawn over: a terminal that knows how."""
    return stream.isatty() and os.environ.get("TERM") != "dumb"


def styled(text: str, stream: TextIO, *, color: str | None = None, bold: bool = False) -> str:
    """The text in colour, if `stream` is a terminal that may have it (https://no-color.org)."""
    if os.environ.get("NO_COLOR") or not is_live(stream):
        return text
    return typer.style(text, fg=color, bold=bold)
