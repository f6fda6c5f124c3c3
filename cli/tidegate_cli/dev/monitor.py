"""`tidegate tui` as a child that has the terminal to itself, and gives it back as it was."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import termios
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final

from tidegate_cli.local.processes import die_with
from tidegate_wire.errors import ConfigError

STOP_TIMEOUT_S: Final = 3.0

_RESET: Final = "\x1b[?1000l\x1b[?1003l\x1b[?1006l\x1b[?2004l\x1b[?1049l\x1b[?25h\x1b[0m"
"""No mouse reports, no bracketed paste, the usual screen, a cursor, no colour: for a monitor that could not tidy up."""


def require_terminal() -> None:
    """Raise ConfigError where the monitor has no terminal to draw on."""
    if not (sys.stdin.isatty() and sys.stdout.isatty()):
        raise ConfigError("--tui needs a terminal", hint="leave --tui away, and use `tidegate tui --web PORT`")


async def run_monitor(core: str) -> None:
    """Show the monitor until it is left, or until cancelled.

    Raises:
        ConfigError: it did not start, or ended with an error.
    """
    with _terminal_kept():
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "tidegate", "tui", "--core", core),
            preexec_fn=partial(die_with, os.getpid(), signal.SIGTERM),
        )
        try:
            code = await process.wait()
        except asyncio.CancelledError:
            process.terminate()
            try:
                async with asyncio.timeout(STOP_TIMEOUT_S):
                    await process.wait()
            except TimeoutError:
                process.kill()
                await process.wait()
            raise
    if code != 0:
        raise ConfigError(
            f"the monitor ended with exit code {code}", hint=f"try `tidegate tui --core {core}` by itself"
        )


@contextmanager
def _terminal_kept() -> Iterator[None]:
    descriptor = sys.stdin.fileno()
    attributes = termios.tcgetattr(descriptor)
    try:
        yield
    finally:
        termios.tcsetattr(descriptor, termios.TCSADRAIN, attributes)
        sys.stdout.write(_RESET)
        sys.stdout.flush()
