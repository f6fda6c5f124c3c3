"""Turns a command's errors into an `error:` line, a `hint:` line and an exit code.

The exit codes are 0 success, 1 bug, 2 usage, 3 unreachable, 4 refused, 5 integrity failure and 130 interrupted.
"""

import codecs
import errno
import io
import json
import os
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, ClassVar, Final
lazy from collections.abc import Buffer

import typer

from tidegate_runtime.hints import as_root, by_platform
from tidegate_runtime.observability.journal import is_journal, with_priority
from tidegate_wire.errors import TidegateError

EXIT_INTERRUPTED: Final = 130
"""The exit code that shells report for a program stopped by Ctrl-C."""

_PIPE_CLOSED: Final = (errno.EPIPE, errno.EINVAL if os.name == "nt" else errno.ESHUTDOWN)

USAGE_ERROR: Final[type[Any]] = next(kind for kind in typer.BadParameter.__mro__ if kind.__name__ == "UsageError")
"""The exception that Typer raises for invalid arguments. Typer has no public name for it."""


def say(line: str) -> None:
    """Print a message on stderr. Stdout is reserved for data."""
    typer.echo(with_priority(line, line.partition(":")[0]) if is_journal() else line, err=True)


class ReaderLeftError(BrokenPipeError):
    """The program that read stdout, such as `head`, has seen enough."""


class _Stdout(io.FileIO):
    """Drops its output once the reader has left, so that a command still finishes its work, with a true exit code."""

    is_only_output: ClassVar[bool] = False

    def write(self, data: Buffer, /) -> int:
        try:
            return super().write(data)
        except OSError as error:
            if error.errno not in _PIPE_CLOSED:
                raise
            _silence(self.fileno())
            if self.is_only_output:
                raise ReaderLeftError from None
            return super().write(data)


def stop_when_reader_leaves() -> None:
    """End the command with exit code 0 when stdout is closed. It is for commands that would otherwise run forever."""
    _Stdout.is_only_output = True


def prepare_stdout() -> None:
    """Make sure that no closed pipe, signal or unencodable character spoils a write to stdout.

    If PYTHONUNBUFFERED is set, as in many containers, Python drops the rest of a write that a signal interrupts, so
    Ctrl-Z on a full pipe would lose lines. A line-buffered stream writes just as promptly, and writes everything.
    """
    stdout = sys.__stdout__
    if stdout is not None and stdout is sys.stdout:
        encoding = stdout.encoding
        if sys.platform == "win32":
            if stdout.isatty():  # a console shows Unicode only through Python's own stream
                return
            if "PYTHONIOENCODING" not in os.environ:  # the default code page can't encode most device names
                encoding = "utf-8"
        is_prompt = bool(stdout.line_buffering) or isinstance(stdout.buffer, io.RawIOBase)
        whole = io.BufferedWriter(_Stdout(stdout.fileno(), "w", closefd=False))
        errors = _escaping_after(stdout.errors or "strict")
        sys.stdout = io.TextIOWrapper(whole, encoding, errors, newline="\n", line_buffering=is_prompt)


def _escaping_after(errors: str) -> str:
    """Register an error handler that escapes the characters on which `errors` fails, and return its name.

    It uses JSON's escapes, so that the output of `--json` stays valid.
    """

    def escape(error: UnicodeError) -> tuple[str | bytes, int]:
        assert isinstance(error, UnicodeEncodeError)
        try:
            return codecs.lookup_error(errors)(error)
        except UnicodeEncodeError:
            return json.dumps(error.object[error.start : error.end])[1:-1], error.end

    codecs.register_error(name := f"{errors}-then-escape", escape)
    return name


@contextmanager
def failures_reported(*, is_debug: Callable[[], bool]) -> Iterator[None]:
    """Print expected errors as messages and exit with their code. Bugs keep their traceback."""
    try:
        yield
    except KeyboardInterrupt:
        _silence(sys.stdout.fileno())
        raise typer.Exit(EXIT_INTERRUPTED) from None
    except ReaderLeftError:
        raise typer.Exit(0) from None
    except OSError as error:  # usually a disk problem, which the message explains better than a traceback
        _silence(sys.stdout.fileno())
        if is_debug():
            traceback.print_exception(error, file=sys.stderr)
        say(f"error: {error}")
        if error.errno == errno.ENOSPC:
            how = by_platform(packages=", such as with `sudo apt clean`", container=" on the host")
            say(f"hint: `df -h` shows the disk; free 100 MB{how}, and repeat the command")
        raise typer.Exit(1) from None
    except (TidegateError, BaseExceptionGroup) as error:
        failure = _first_failure(error)
        if failure is None:
            raise
        if is_debug():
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
    calls = (line for line in lines if line.startswith(("tidegate ", as_root("tidegate "))))
    example = next((f"for example `{call}`; " for call in calls), "")
    say(f"hint: {example}`{context.command_path} --help` shows the usage")
    return int(error.exit_code)


def _first_failure(error: BaseException) -> TidegateError | None:
    """Return the first expected error in an exception group, or None if the group also contains a bug."""
    if isinstance(error, BaseExceptionGroup):
        failures = [_first_failure(member) for member in error.exceptions]
        return None if None in failures else failures[0]
    return error if isinstance(error, TidegateError) else None


def _silence(stdout: int) -> None:
    """Point stdout at /dev/null, so that flushing buffered output does not raise again when Python exits."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), stdout)
