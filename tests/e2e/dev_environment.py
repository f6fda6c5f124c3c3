"""Runs `tidegate dev` for tests, on free ports and in its own directory, with a marker that identifies its
processes.
"""

import json
import os
import signal
import subprocess
import sys
import time
import uuid
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from tests.support.forking.client import COMMAND
from tests.support.homes import clean_environment
from tests.support.ports import free_port
from tests.support.waiting import wait_until

READY_TIMEOUT_S = 60.0
"""On a machine that is busy with other tests."""


class Dev:
    """One data directory, and whatever `tidegate dev` is started on it."""

    def __init__(self, directory: Path, *, chooses_ports: bool = True) -> None:
        self.directory = directory
        self.data_dir = directory / "data"
        self.log_path = directory / "dev.log"
        self._mark = f"TIDEGATE_TEST_MARK={uuid.uuid4()}"
        environment = clean_environment()
        name, _, value = self._mark.partition("=")
        self.environment = environment | {
            name: value,
            "TIDEGATE_DEV_DATA_DIR": str(self.data_dir),
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        }
        if chooses_ports:
            ports = [free_port() for _ in range(6)]
            self.environment["TIDEGATE_DEV_KAFKA_PORTS"] = ",".join(map(str, ports[:3]))
            self.environment["TIDEGATE_DEV_MQTT_PORT"] = str(ports[3])
            self.environment["TIDEGATE_DEV_UPLINK_PORT"] = str(ports[4])
            self.environment["TIDEGATE_DEV_SECOND_MQTT_PORT"] = str(ports[5])
        self.process: subprocess.Popen[bytes] | None = None

    def start(self, *arguments: str) -> None:
        """Start it, without waiting; what it prints goes to the log."""
        with self.log_path.open("wb") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "tidegate", "dev", *arguments],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                env=self.environment,
            )

    def start_and_wait(self, *arguments: str) -> float:
        """Start it, and wait until it says that it runs; returns after how many seconds."""
        start_s = time.monotonic()
        self.start(*arguments)
        process = self.process
        assert process is not None
        wait_until(lambda: "Ctrl+C stops" in self.output() or process.poll() is not None, READY_TIMEOUT_S, "it runs")
        assert process.poll() is None, self.output()
        return time.monotonic() - start_s

    def output(self) -> str:
        return self.log_path.read_text(encoding="utf-8", errors="replace") if self.log_path.exists() else ""

    def command(self, *arguments: str, timeout_s: float = 90.0) -> subprocess.CompletedProcess[str]:
        """`tidegate dev ARGUMENTS`, as from another terminal."""
        return subprocess.run(
            [*COMMAND, "dev", *arguments],
            capture_output=True,
            text=True,
            check=False,
            timeout=timeout_s,
            stdin=subprocess.DEVNULL,
            env=self.environment,
        )

    def status(self) -> dict[str, Any]:
        result = self.command("status", "--json")
        assert result.returncode == 0, result.stderr
        fields: dict[str, Any] = json.loads(result.stdout)
        return fields

    def kill(self) -> None:
        """kill -9 of `tidegate dev` alone."""
        assert self.process is not None
        self.process.kill()
        self.process.wait(10)

    def interrupt(self, timeout_s: float = 40.0) -> int:
        """Ctrl+C; returns the exit code."""
        assert self.process is not None
        self.process.send_signal(signal.SIGINT)
        return self.process.wait(timeout_s)

    def pids(self) -> list[int]:
        """Everything that descends from this object, found by the mark in its environment."""
        found: list[int] = []
        for path in Path("/proc").glob("[0-9]*/environ"):
            try:
                environment = path.read_bytes()
            except OSError:
                continue
            if self._mark.encode() in environment.split(b"\0"):
                found.append(int(path.parent.name))
        return found

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self.process is not None and self.process.poll() is None:
            self.kill()
        if error is not None:
            sys.stderr.write(f"--- output of tidegate dev\n{self.output()[-8000:]}\n")
        wait_until(lambda: self.pids() == [], 20, "the processes are gone")
