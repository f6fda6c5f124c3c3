"""Real processes for tests: started on free ports, watched, killed by their pid, their output shown on failure."""

import os
import signal
import socket
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from types import TracebackType
from typing import ClassVar, Self

from tests.support.forking.client import fork
from tests.support.ports import free_port
from tests.support.waiting import wait_until
from tidegate_devtools.local import processes

READY_TIMEOUT_S = processes.READY_TIMEOUT_S


def of_threads(pid: int, name: str) -> list[str]:
    """A file in /proc of each of a process's threads; one that ends meanwhile is left out."""
    texts = []
    for task in Path(f"/proc/{pid}/task").iterdir():
        with suppress(FileNotFoundError, ProcessLookupError):
            texts.append((task / name).read_text(encoding="utf-8"))
    return texts


def accepts_connections(port: int) -> bool:
    """Whether something listens on 127.0.0.1:`port`."""
    with socket.socket() as probe:
        probe.settimeout(0.5)
        return probe.connect_ex(("127.0.0.1", port)) == 0


class Process(processes.Process):
    """A program under test: it runs at once, and no longer than its `with`."""

    def __init__(self, command, log_path, env=None) -> None:
        super().__init__(command, log_path, env)
        self.start(own_session=False)

    def start(self, *, own_session: bool = True) -> None:
        with Path(os.devnull).open("rb") as nothing, self.log_path.open("ab") as log:
            streams = nothing.fileno(), log.fileno(), log.fileno()
            forked = fork(self.command, os.environ | self._env, streams, outlives_caller=True)
        if forked:
            self._started = forked
        else:
            super().start(own_session=own_session)

    def output(self) -> str:
        return self.log_path.read_text(encoding="utf-8", errors="replace")

    def wait_for_log(self, words: str, timeout_s: float, times: int = 1) -> None:
        """Wait until the log has these words so many times. Fail at once if the process exits without them."""

        def is_logged() -> bool:
            return self.output().count(words) >= times

        what = f"{self.name} logs {words!r} {times} times"
        wait_until(lambda: is_logged() or not self.running(), timeout_s, what, show=lambda: self.output()[-4000:])
        assert is_logged(), f"{what}: it has exited\n{self.output()[-4000:]}"

    def terminate(self, timeout_s: float = 20.0) -> int:
        """SIGTERM, as an init system sends it; returns the exit code, and fails if the process does not end."""
        self.send_signal(signal.SIGTERM)
        return self.wait(timeout_s)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self.running():
            self.kill()
        if error is not None:
            sys.stderr.write(f"--- output of {' '.join(self.command)}\n{self.output()[-8000:]}\n")


class TidegatePart(processes.ComponentProcess, Process):
    """`tidegate core|bridge|edge|sim ...` under test."""

    source: ClassVar[dict[str, str]] = {}
    """The variables that make it another commit's: see `commits.parts_of`."""

    def __init__(self, arguments, directory, *, env=None, **options) -> None:
        super().__init__(arguments, directory, env={**self.source, **(env or {})}, **options)


@contextmanager
def mosquitto_broker(
    program: str, directory: Path, *, port: int | None = None, allow_anonymous: bool = True, extra_config: str = ""
) -> Iterator[int]:
    """A mosquitto of the test's own on a port of 127.0.0.1, by default a free one; yields the port."""
    port = port or free_port()
    config = directory / "mosquitto.conf"
    anonymous = "true" if allow_anonymous else "false"
    config.write_text(f"listener {port} 127.0.0.1\nallow_anonymous {anonymous}\npersistence false\n{extra_config}\n")
    with Process([program, "-c", str(config)], directory / "mosquitto.log"):
        wait_until(lambda: accepts_connections(port), 10, "mosquitto listens")
        yield port
