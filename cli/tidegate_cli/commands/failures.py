"""How a command runs and ends: signals, exit codes, one line of what happened and one of what to do.

0 ok   1 our own bug   2 usage   3 unreachable   4 refused   5 integrity failure   130 interrupted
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
"""What a shell reports for a program that Ctrl-C ended."""


USAGE_ERROR: Final[type[Any]] = next(kind for kind in typer.BadParameter.__mro__ if kind.__name__ == "UsageError")
"""What typer raises for words that are no call of a command; it has no public name for it."""

Debug = Annotated[bool, typer.Option("--debug", help="Show the traceback of an error.")]


def say(line: str) -> None:
    """One line of talk, on stderr; stdout belongs to data."""
    typer.echo(line, err=True)


def write_data_whole() -> None:
    """Where PYTHONUNBUFFERED is set, as in many containers, Python drops the rest of a write that a signal interrupts:
    Ctrl-Z on a full pipe would cost lines. A buffer that is emptied at each line writes as soon, and all of it.
    """
    stdout = sys.__stdout__
    if stdout is not None and stdout is sys.stdout and isinstance(stdout.buffer, io.RawIOBase):
        whole = io.BufferedWriter(io.FileIO(stdout.fileno(), "w", closefd=False))
        sys.stdout = io.TextIOWrapper(whole, stdout.encoding, stdout.errors, line_buffering=True)


@contextmanager
def failures_reported(*, debug: bool, prints_data: bool = False) -> Iterator[None]:
    """Turn the errors that people may see into their lines and exit code; our own bugs keep their traceback.

    With `prints_data`, a closed stdout is no error: whoever read our output has seen enough.
    """
    try:
        yield
    except KeyboardInterrupt:
        _silence_stdout()
        raise typer.Exit(EXIT_INTERRUPTED) from None
    except OSError as error:  # the disk, mostly; what was wrong is in its words, not in our code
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
    """Say what was wrong with the words of a call, with an example that works, and return the exit code.

    A command that does nothing by itself shows its help instead.
    """
    context = error.ctx
    if context is None or type(error).__name__ == "NoArgsIsHelpError":
        error.show()
        return int(error.exit_code)
    message = " ".join(error.format_message().replace("Value error, ", "").split()).removesuffix(".")
    say(f"error: {message[:1].lower()}{message[1:]}")
    lines = (line.strip() for line in (context.command.help or "").splitlines())
    example = next((f"`{line}`, for example; " for line in lines if line.startswith("tidegate ")), "")
    say(f"hint: {example}`{context.command_path} --help` says more")
    return int(error.exit_code)


def _first_failure(error: BaseException) -> TidegateError | None:
    """The first error for people in what a task group raised; None if it holds a bug of ours as well."""
    if isinstance(error, BaseExceptionGroup):
        failures = [_first_failure(member) for member in error.exceptions]
        return None if None in failures else failures[0]
    return error if isinstance(error, TidegateError) else None


def _silence_stdout() -> None:
    """What is still buffered can't be written either, and must not raise again when Python exits."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


# Telling people which extra to install where an import fails.


@contextmanager
def extra_required(command: str, extra: str) -> Iterator[None]:
    """Around an import: another project's package that is missing is said in one line; ours missing is a bug.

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


# Imports without the optional packages that libraries load wherever they find them: half of a part's start.


@contextmanager
def left_out(*packages: str) -> Iterator[None]:
    """What is imported in here finds `packages` not installed, unless they are loaded already."""
    absent = [package for package in packages if package not in sys.modules]
    for package in absent:
        sys.modules[package] = None  # type: ignore[assignment] # how the import system is told that there is none
    try:
        yield
    finally:
        for package in absent:
            del sys.modules[package]


T = TypeVar("T")


def run_until_stopped(job: Coroutine[Any, Any, T]) -> T | None:
    """Run `job` to its end; SIGTERM and Ctrl-C cancel it, so that it shuts down cleanly.

    A second Ctrl-C ends the process at once; a second SIGTERM changes nothing, as init systems and impatient scripts
    may send several.

    Returns:
        What `job` returned; None where a signal ended it.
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
