"""Runs what the package's scripts and systemd's timers run elsewhere: the setup, and then the backups.

Each job is the operator's own command, in a process of its own.
"""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from pathlib import Path
from typing import Final

from tidegate_admin.install.containers.database import DatabaseWatch
from tidegate_admin.install.containers.failure import SetupFailure
from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.recovery.backup.last import LastBackup
from tidegate_admin.recovery.backup.schedule import Schedule
from tidegate_runtime.readiness import announce_ready
from tidegate_wire.errors import ConfigError

_BACKUP_HOUR: Final = 2
_BACKUP_TIMEOUT_S: Final = 20 * 3600
_CHANGES_TIMEOUT_S: Final = 600
_CHANGES_EVERY_S: Final = 60
"""These four are as in packaging/systemd/."""
_BACKUP_RETRY_S: Final = 3600
_SETUP_RETRY_S: Final = 20


def is_backup_due(last_ms: int, now_s: float) -> bool:
    """Whether the last daily backup is from before the last 02:00, or from a clock that was far ahead."""
    now = datetime.fromtimestamp(now_s)  # noqa: DTZ006 # the night is in local time
    night = (now - timedelta(hours=_BACKUP_HOUR)).replace(hour=_BACKUP_HOUR, minute=0, second=0, microsecond=0)
    return not min(night.timestamp(), now_s) <= last_ms / 1000 <= now_s + 24 * 3600


def run_jobs(layout: ServerLayout, ready_file: Path) -> int:
    """Run until the process is stopped. Return an exit code if the options of a new gateway are wrong.

    After any other failure the container stays up, so that the backups go on and the operator can run commands in it.
    If PostgreSQL loses its volume, the engine does not restart this container, so the setup is run again from here.
    """
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))  # the exception makes `subprocess.run` end the current job
    is_set_up, next_backup_s, database = False, 0.0, DatabaseWatch(layout)
    while True:
        if not is_set_up:
            exit_code = _run(layout, ["server", "setup"], None)
            if exit_code == ConfigError.exit_code and not layout.record.exists():
                return exit_code
            if is_set_up := not exit_code:
                announce_ready(ready_file, metrics=None)
            elif not (failure := SetupFailure(layout.root)).file.exists():  # it had no chance to give a reason
                failure.write(f"`tidegate server setup` has exited with code {exit_code}")
        if database.finds_loss_within(_CHANGES_EVERY_S if is_set_up else _SETUP_RETRY_S):
            is_set_up = False
            ready_file.unlink(missing_ok=True)
            continue
        last, backup = LastBackup.read(layout.etc), Schedule(layout.root).arguments()
        if backup and time.monotonic() >= next_backup_s and is_backup_due(last.daily_time_ms, time.time()):
            _run(layout, backup, _BACKUP_TIMEOUT_S)
            next_backup_s = time.monotonic() + _BACKUP_RETRY_S
        elif backup and last.path:
            _run(layout, ["server", "backup-changes"], _CHANGES_TIMEOUT_S)
        with suppress(ChildProcessError):  # process 1 inherits the children that commands leave behind
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass


def _run(layout: ServerLayout, arguments: Sequence[str], timeout_s: float | None) -> int:
    command = [sys.executable, "-P", "-m", "tidegate", *arguments, f"--root={layout.root}"]
    try:
        return subprocess.run(command, timeout=timeout_s, check=False).returncode
    except subprocess.TimeoutExpired:  # `status` reports a backup that is overdue
        return 1
