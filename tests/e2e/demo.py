"""Runs `tidegate demo`, and finds what it leaves behind."""

import os
import subprocess
import sys
import uuid
from pathlib import Path


class Demo:
    """`tidegate demo` as a process whose descendants can be found by a mark in their environment."""

    def __init__(self, directory: Path, *arguments: str, env: dict[str, str] | None = None) -> None:
        self.directory = directory
        self._mark = f"TIDEGATE_TEST_MARK={uuid.uuid4()}"
        name, _, value = self._mark.partition("=")
        self.process = subprocess.Popen(
            [sys.executable, "-m", "tidegate", "demo", *arguments],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            env=os.environ | {name: value, "TMPDIR": str(directory)} | (env or {}),
        )

    def finish(self, timeout_s: float = 240) -> tuple[int, str, str]:
        """Exit code, stdout and stderr."""
        try:
            stdout, stderr = self.process.communicate(timeout=timeout_s)
        except subprocess.TimeoutExpired:
            self.process.kill()
            stdout, stderr = self.process.communicate()
            raise AssertionError(f"the demo did not end in {timeout_s} s:\n{stdout}\n{stderr}") from None
        return self.process.returncode, stdout, stderr

    def processes(self) -> list[int]:
        """The pids of what the demo started, and its own."""
        found: list[int] = []
        for path in Path("/proc").glob("[0-9]*/environ"):
            try:
                environment = path.read_bytes()
            except OSError:
                continue
            if self._mark.encode() in environment.split(b"\0"):
                found.append(int(path.parent.name))
        return found

    def assert_nothing_left(self) -> None:
        assert self.processes() == []
        assert list(self.directory.iterdir()) == []
