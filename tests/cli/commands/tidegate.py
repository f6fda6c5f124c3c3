"""Runs `tidegate` as a process, and collects its exit code and output."""

import re
import signal
import subprocess
from pathlib import Path

from typer.testing import CliRunner, Result

from tests.support.forking.client import COMMAND
from tests.support.homes import clean_environment
from tidegate_cli.commands import make_app


def tidegate(
    *arguments: str, env: dict[str, str] | None = None, cwd: Path | None = None, timeout_s: float = 90, typed: str = ""
) -> subprocess.CompletedProcess[str]:
    """A worker's first command also waits for the fork server's imports, while all other servers do theirs."""
    environment = clean_environment()
    return subprocess.run(
        [*COMMAND, *arguments],
        capture_output=True,
        text=True,
        check=False,
        timeout=timeout_s,
        input=typed,
        env=environment | (env or {}),
        cwd=cwd,
    )


def in_process(*arguments: str, typed: str = "") -> Result:
    """Run a command in the test's own process, which saves the start-up time."""
    handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}
    try:
        return CliRunner().invoke(make_app(called=arguments), arguments, input=typed, catch_exceptions=False)
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)


def without_progress(stderr: str) -> str:
    """On a busy machine any work may take long enough to tell of its progress."""
    return re.sub(r"^.*: [\d,]+ of [\d,]+ \w+ \(\d+ %\)\n", "", stderr, flags=re.MULTILINE)
