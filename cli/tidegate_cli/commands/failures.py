"""Runs a command until a signal stops it, and turns its errors into an `error:` line, a `hint:` line and an exit code.

The exit codes are 0 success, 1 bug, 2 usage, 3 unreachable, 4 refused, 5 integrity failure and 130 interrupted.
"""

from __future__ import annotations

import asyncio
import io
import os
import signal
import sys
import traceback
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Annotated, Any, Final, TypeVar

import typer

from tidegate_wire.errors import ConfigError, TidegateError

EXIT_INTERRUPTED: Final = 130
"""The exit code that shells report for a program stopped by Ctrl-C."""


USAGE_ERROR: Final[type[Any]] = next(kind for kind in typer.BadParameter.__mro__ if kind.__name__ == "UsageError")
"""The exception that Typer raises for invalid arguments. Typer has no public name for it."""

Debug = Annotated[bool, typer.Option("--debug", help="Show the traceback of an error.")]


def say(line: str) -> None:
    """Print a message on stderr. Stdout is reserved for data."""
    typer.echo(line, err=True)


def write_data_whole() -> None:
    """Make sure that a signal can't truncate a write to stdout.

    If PYTHONUNBUFFERED is set, as in many containers, Python drops the rest of a write that a signal interrupts, so
    Ctrl-Z on a full pipe would lose lines. A line-buffered stream writes just as promptly, and writes everything.
    """
    stdout = sys.__stdout__
    if stdout is not None and stdout is sys.stdout and isinstance(stdout.buffer, io.RawIOBase):
        whole = io.BufferedWriter(io.FileIO(stdout.fileno(), "w", closefd=False))
        sys.stdout = io.TextIOWrapper(whole, stdout.encoding, stdout.errors, line_buffering=True)


@contextmanager
def failures_reported(*, debug: bool, prints_data: bool = False) -> Iterator[None]:
    """Print expected errors as messages and exit with their code. Bugs keep their traceback.

    With `prints_data`, a closed stdout is not an error: the reader, such as `head`, has seen enough.
    """
    try:
        yield
    except KeyboardInterrupt:
        _silence_stdout()
        raise typer.Exit(EXIT_INTERRUPTED) from None
    except OSError as error:  # usually a disk problem, which the message explains better than a traceback
        _silence_stdout()
        if prints_data and isinstance(error, BrokenPipeError):
            raise typer.Exit(0) from None
        if debug:
            traceback.print_exception(error, file=sys.stderr)
        say(f"error: {error}")
        raise typer.Exit(1) from None
    except (TidegateError, BaseExceptionGroup) as error:
        failure = _first_failure(error)
        if failure is None:
            raise
        if debug:
            traceback.print_exception(error, file=sys.stderr)
        for line in str(failure).splitlines():
            say(f"error: {line}")
        if failure.hint:
            say(f"hint: {failure.hint}")
        raise typer.Exit(failure.exit_code) from None


def report_usage(error: Any) -> int:
    """Print a usage error with a working example, and return the exit code.

    A command group that was called without a subcommand shows its help instead.
    """
    context = error.ctx
    if context is None or type(error).__name__ == "NoArgsIsHelpError":
        error.show()
        return int(error.exit_code)
    message = " ".join(error.format_message().replace("Value error, ", "").split()).removesuffix(".")
    say(f"error: {message[:1].lower()}{message[1:]}")
    lines = (line.strip() for line in (context.command.help or "").splitlines())
    example = next((f"for example `{line}`; " for line in lines if line.startswith("tidegate ")), "")
    say(f"hint: {example}`{context.command_path} --help` shows the usage")
    return int(error.exit_code)


def _first_failure(error: BaseException) -> TidegateError | None:
    """Return the first expected error in an exception group, or None if the group also contains a bug."""
    if isinstance(error, BaseExceptionGroup):
        failures = [_first_failure(member) for member in error.exceptions]
        return None if None in failures else failures[0]
    return error if isinstance(error, TidegateError) else None


def _silence_stdout() -> None:
    """Point stdout at /dev/null, so that flushing buffered output does not raise again when Python exits."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


# Missing optional dependencies.


@contextmanager
def extra_required(command: str, extra: str) -> Iterator[None]:
    """Wrap an import, and name the extra to install if a third-party package is missing.

    A missing Tidegate package is a bug, and keeps its traceback.

    Raises:
        ConfigError: a package of the extra is not installed.
    """
    try:
        yield
    except ModuleNotFoundError as error:
        package = (error.name or "").partition(".")[0]
        if package.startswith("tidegate"):
            raise
        raise ConfigError(
            f"tidegate {command} needs the package {package}, which is not installed: pip install 'tidegate[{extra}]'"
        ) from error


# Some libraries import optional packages whenever they are installed, which doubles a component's start-up time.


@contextmanager
def left_out(*packages: str) -> Iterator[None]:
    """Make `packages` look uninstalled to imports inside the block, unless they are already loaded."""
    absent = [package for package in packages if package not in sys.modules]
    for package in absent:
        sys.modules[package] = None  # type: ignore[assignment] # None makes the import fail
    try:
        yield
    finally:
        for package in absent:
            del sys.modules[package]


T = TypeVar("T")


def run_until_stopped(job: Coroutine[Any, Any, T]) -> T | None:
    """Run `job` until it finishes. SIGTERM and Ctrl-C cancel it, so that it shuts down cleanly.

    A second Ctrl-C kills the process immediately. A second SIGTERM is ignored, because init systems and scripts may
    send several.

    Returns:
        What `job` returned; None if a signal stopped it.
    """
    return asyncio.run(_run_until_stopped(job))


async def _run_until_stopped(job: Coroutine[Any, Any, T]) -> T | None:
    loop = asyncio.get_running_loop()
    task = loop.create_task(job)
    stopping = False

    # Plain signal handlers, not the loop's: they also run while the loop is blocked in a write to a stalled pipe.
    def stop(_number: int, _frame: FrameType | None) -> None:
        nonlocal stopping
        if not stopping:
            stopping = True
            signal.signal(signal.SIGINT, signal.SIG_DFL)
            loop.call_soon_threadsafe(task.cancel)

    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, stop)
    try:
        return await task
    except asyncio.CancelledError:
        if not stopping:
            raise
        return None
