"""Starts and stops the services in other containers, through files in the volume that they share.

UNIT.request   exists while the service is to run; a new content asks for a restart
UNIT.lock      is locked while the service runs
UNIT.report    the request that the service runs for, and what it would tell systemd
"""

import json
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple
lazy import fcntl

from tidegate_admin.install.systemd import ServiceState, exited
from tidegate_runtime.files import locked_folder, replace_file
from tidegate_runtime.readiness import EXITED
from tidegate_wire.errors import RefusedError

_TIMEOUT_S: Final = 120.0
"""Docker waits for up to a minute before it restarts a container that keeps exiting."""
_FIRST_SEEN_WITHIN_S: Final = 30.0
_POLL_S: Final = 0.1


class Report(NamedTuple):
    """What a service has last said of itself."""

    request: str = ""
    pid: int = 0
    is_ready: bool = False
    status: str = ""


@dataclass(frozen=True, slots=True)
class ServiceFiles:
    """The three files of one service."""

    folder: Path
    name: str

    def path(self, suffix: str) -> Path:
        """Return one of the files."""
        return self.folder / f"{self.name}.{suffix}"

    def request(self) -> str:
        """Return the current request, which is empty if the service is not to run."""
        with suppress(FileNotFoundError):
            return self.path("request").read_text(encoding="ascii", errors="replace")
        return ""

    def report(self) -> Report:
        """Return the last report, which outlasts the service."""
        with suppress(OSError, ValueError, TypeError):
            return Report(*json.loads(self.path("report").read_bytes()))
        return Report()

    def write_report(self, report: Report) -> None:
        """Replace the report. On a full disk, the service runs without it."""
        with suppress(OSError):
            self.path("partial").write_text(json.dumps(report), encoding="ascii")
            self.path("partial").replace(self.path("report"))

    @contextmanager
    def running(self) -> Iterator[None]:
        """Wait until no other container runs the service, and mark it as running."""
        with self.path("lock").open("ab") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield

    def is_running(self) -> bool:
        """Whether a process is inside `running`. The kernel releases the lock of one that was killed."""
        with suppress(FileNotFoundError), self.path("lock").open("rb") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                return True
        return False


@dataclass(frozen=True, slots=True)
class Containers:
    """The `ServiceManager` for containers that run `tidegate service`."""

    root: Path

    @property
    def folder(self) -> Path:
        """The folder of the files. The first such container creates it."""
        return self.root / "run/tidegate-services"

    def files(self, unit: str) -> ServiceFiles:
        """Return a service's files."""
        return ServiceFiles(self.folder, unit.removesuffix(".service"))

    @contextmanager
    def exclusively(self) -> Iterator[None]:
        """Keep the setup, which repeats itself after a failure, from running beside an operator's restore."""
        with locked_folder(self.folder) if self.folder.is_dir() else nullcontext():
            yield

    def start(self, unit: str) -> None:
        """Ask the service's container to start or restart it, and wait until it is ready."""
        files, request = self.files(unit), os.urandom(8).hex()
        replace_file(files.path("request"), request.encode(), mode=0o600)
        began_s = time.monotonic()
        while time.monotonic() < began_s + (_TIMEOUT_S if files.path("lock").exists() else _FIRST_SEEN_WITHIN_S):
            if (report := files.report()).request == request:
                if report.status.startswith(EXITED) or not files.is_running():
                    raise exited(unit, files.report().status)
                if report.is_ready:
                    return
            time.sleep(_POLL_S)
        name = files.name.removeprefix("tidegate-")
        raise RefusedError(
            f"no container has started {files.name}",
            hint=f"if its container is stopped, start it; otherwise run one with the command `service {name}` on this "
            "volume (`tidegate manual reference/compose`)",
        )

    def stop(self, unit: str) -> None:
        """Stop the service until the next `start`. Its container waits for that."""
        files, deadline_s = self.files(unit), time.monotonic() + _TIMEOUT_S
        files.path("request").unlink(missing_ok=True)
        while files.is_running():
            if time.monotonic() > deadline_s:
                raise RefusedError(f"{files.name} does not stop", hint="restart its container")
            time.sleep(_POLL_S)

    disable = stop

    def reload(self) -> None:
        """Do nothing, because no container reads the units."""

    def state(self, unit: str) -> ServiceState:
        """Return the service's state. The process id is the one inside its container."""
        files = self.files(unit)
        is_running, report = files.is_running(), files.report()
        return ServiceState(report.pid if is_running else 0, report.status)
