"""Runs an installed service as a container's own process, and starts it anew when a command asks for that.

A service that fails or hangs ends the process. Restarting it is the job of the container engine. A requested restart
is no exit, because that would depend on the restart policy, and Kubernetes would delay it for up to five minutes.
"""

import faulthandler
import os
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from tidegate_admin.install.containers.requests import Containers, Report, ServiceFiles
from tidegate_admin.install.installation import Installation
from tidegate_runtime.readiness import report_to
from tidegate_runtime.signals import replace_process, stop_for_restart_after
from tidegate_wire.errors import ConfigError

_POLL_S: Final = 0.25
_WATCHDOG_S: Final = 120


def enter(root: Path, ready_file: Path) -> None:
    """Mark the container as not ready, and create the folder for requests. Raises `ConfigError`."""
    ready_file.unlink(missing_ok=True)
    try:
        Containers(root).folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(
            f"{root} can't be written: {error.strerror}",
            hint=f"mount a volume there; a folder of the host needs `chown {os.geteuid()}:{os.getegid()}`",
        ) from error


def run_on_request(service: Installation, run: Callable[[], None], on_waiting: Callable[[], None]) -> None:
    """Wait until the service is to run, and call `run`, which SIGTERM ends."""
    files = Containers(service.root).files(service.unit.name)
    files.path("lock").touch()
    if not files.request():
        on_waiting()
    while not files.request():
        time.sleep(_POLL_S)
    with files.running():
        if not (request := files.request()):  # it was stopped before it had the lock
            replace_process({})
        report_to(_Reporter(files, request).receive)
        _provide_what_the_unit_does(service)
        try:
            stop_for_restart_after(lambda: _wait_for_change(files, request))
            run()
        finally:
            if files.request() != request:
                replace_process({})


def _provide_what_the_unit_does(service: Installation) -> None:
    folders = [service.state, *([service.renewed.parent] if service.component in ("core", "bridge") else [])]
    os.umask(0o077)
    for folder in folders:
        folder.mkdir(parents=True, exist_ok=True)
    os.environ.update(STATE_DIRECTORY=":".join(map(str, folders)), WATCHDOG_USEC=str(_WATCHDOG_S * 1_000_000))


class _Reporter:
    """Receives the messages of sd_notify(3)."""

    def __init__(self, files: ServiceFiles, request: str) -> None:
        self._files, self._report = files, Report(request, os.getpid())
        files.write_report(self._report)

    def receive(self, message: str) -> None:
        fields = dict(line.split("=", 1) for line in message.split("\n"))
        is_ready, before = self._report.is_ready or "READY" in fields, self._report
        self._report = before._replace(is_ready=is_ready, status=fields.get("STATUS", before.status))
        if self._report != before:
            self._files.write_report(self._report)
        if is_ready:  # Docker restarts no container for being unhealthy
            faulthandler.dump_traceback_later(_WATCHDOG_S, exit=True)


def _wait_for_change(files: ServiceFiles, request: str) -> None:
    while True:
        time.sleep(_POLL_S)
        with suppress(OSError):  # such as too many open files
            if files.request() != request:
                return
