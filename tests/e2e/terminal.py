"""A terminal of the test's own, in tmux: a program runs in it, keys are pressed, and its screen is read."""

import re
import shlex
import subprocess
import uuid
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Self

from tests.support.peers import require_peer
from tests.support.waiting import wait_until


class Terminal:
    """Runs `command` in a window of `columns` x `rows`; the window stays when the program ends."""

    def __init__(
        self,
        command: Sequence[str],
        directory: Path,
        environment: Mapping[str, str],
        *,
        columns: int = 80,
        rows: int = 40,
    ) -> None:
        self._tmux = [require_peer("tmux"), "-L", f"test-{uuid.uuid4().hex[:12]}", "-f", "/dev/null"]
        self._code = directory / "exit-code"
        script = directory / "run.sh"
        # The window's size is its own, whatever the one is called in which the tests run.
        kept = {name: value for name, value in environment.items() if name not in {"COLUMNS", "LINES"}}
        variables = "\n".join(f"export {name}={shlex.quote(value)}" for name, value in kept.items())
        script.write_text(
            f"trap : INT\n{variables}\n{shlex.join(command)}\necho $? > {shlex.quote(str(self._code))}\nsleep 600\n"
        )
        size = ["-x", str(columns), "-y", str(rows)]
        self._run("new-session", "-d", *size, "env", "-i", "TERM=screen-256color", "/bin/sh", str(script))

    def screen(self, *, colours: bool = False) -> str:
        """What it shows now; with `colours`, the control sequences for them as well."""
        return self._run("capture-pane", "-p", *(["-e"] if colours else []))

    def press(self, *keys: str) -> None:
        """Press keys, by tmux's names: q, C-c, Enter."""
        self._run("send-keys", *keys)

    def wait_for(self, text: str, timeout_s: float = 60.0) -> str:
        """Wait until the screen shows `text`; returns the screen."""
        return self.wait_for_match(re.escape(text), f"the screen shows {text!r}", timeout_s)

    def wait_for_match(self, pattern: str, what: str, timeout_s: float = 60.0) -> str:
        """The first screen on which `pattern` is found: the next one may be half drawn."""
        return wait_until(self.screen, timeout_s, what, every_s=0.1, holds=re.compile(pattern).search)

    def exit_code(self, timeout_s: float = 60.0) -> int:
        """Wait for the program to end."""
        wait_until(lambda: self._code.exists() and self._code.read_text().endswith("\n"), timeout_s, "the program ends")
        return int(self._code.read_text())

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._run("kill-server")

    def _run(self, *arguments: str) -> str:
        return subprocess.run([*self._tmux, *arguments], check=True, capture_output=True, text=True, timeout=20).stdout
