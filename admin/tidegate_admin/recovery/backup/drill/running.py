"""Runs the drill's process in isolation, passes on what it reports, and deletes all that it has written."""

import fcntl
import json
import os
import select
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Final

from tidegate_admin.install.server.progress import OnProgress, RestoreStep
from tidegate_admin.recovery.backup.database.dumps import dumps_for
from tidegate_admin.recovery.backup.drill.isolation import PATH, another_disk_hint, isolating_command
from tidegate_admin.recovery.backup.folder import ServerBackup
from tidegate_admin.units import size
from tidegate_runtime.container import VARIABLE, is_container
from tidegate_runtime.disks.room import room_bytes
from tidegate_wire import errors
from tidegate_wire.errors import ConfigError, RefusedError, TidegateError

_PREFIX: Final = "tidegate-drill-"
_ERRORS: Final = (ConfigError, errors.UnreachableError, RefusedError, errors.IntegrityError)
_ROOM_INTERVAL_S: Final = 0.5
_POSTGRES_BYTES: Final = 128 * 1024**2
"""An empty server, and its write-ahead log."""


def run_drill(
    backup: ServerBackup,
    *,
    ca_key: Path | None,
    other_keys: Sequence[Path],
    with_database: bool,
    on_progress: OnProgress,
) -> None:
    """Rehearse the restore of a backup. Raises `TidegateError` or `OSError` unless it works."""
    isolating = isolating_command(backup.path)
    with _work_folder() as work, (work / "drill.log").open("w+", errors="replace") as log:
        _check_room(backup, work.parent, with_database=with_database)
        task = {"backup": str(backup.path), "ca_key": ca_key and str(ca_key.absolute()), "with_database": with_database}
        keys = [str(file.absolute()) for file in other_keys]
        program = [sys.executable, "-m", f"{__package__}.rehearsal", json.dumps(task | {"other_keys": keys})]
        environment = {name: os.environ[name] for name in ("PYTHONPATH", VARIABLE) if name in os.environ}
        environment |= {"PATH": f"{PATH}:{os.environ.get('PATH', '')}", "HOME": str(work), "LC_ALL": "C.UTF-8"}
        environment["TIDEGATE_ROOT"] = str(work / "root")
        environment["TMPDIR"] = str(work)  # a container's /tmp may be read-only
        with subprocess.Popen(
            [*isolating, *program],
            start_new_session=True,
            bufsize=0,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=log,
            env=environment,
            cwd=work,
        ) as process:
            assert process.stdout is not None
            try:
                while line := _next_line(process.stdout, work.parent):
                    _pass_on(json.loads(line), work, on_progress)
                os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)  # the group's id stays reserved
            finally:
                os.killpg(process.pid, signal.SIGKILL)
                process.communicate()  # the pipe closes when the drill's first process has died
        if process.returncode:
            log.seek(0)
            reason = "".join(log.read().splitlines()[-1:]) or f"exit code {process.returncode}"
            hint = "in a container, it needs CAP_SYS_ADMIN" if isolating else ""
            raise RefusedError(f"the drill could not run: {reason}", hint=hint)


def _next_line(output: IO[bytes], folder: Path) -> bytes:
    """Wait for a line while the disk has room. A running gateway may need the rest of it."""
    while True:
        readable, _, _ = select.select([output], [], [], _ROOM_INTERVAL_S)
        if room_bytes(folder) < 0:
            raise RefusedError(f"the drill has stopped: the disk of {folder} is nearly full", hint=another_disk_hint())
        if readable:
            return output.readline()


def _pass_on(report: dict[str, str], work: Path, on_progress: OnProgress) -> None:
    text = report["text"].replace(str(work / "root"), "")
    if "exit_code" in report:
        kind = next((one for one in _ERRORS if str(one.exit_code) == report["exit_code"]), TidegateError)
        raise kind(f"the drill has failed: {text}", hint=report["hint"])
    on_progress(RestoreStep(text))


@contextmanager
def _work_folder() -> Iterator[Path]:
    """Yield a new folder, which is locked while it is in use. Those of drills that were killed are deleted."""
    volume = os.environ.get("TIDEGATE_ROOT") if is_container() else None
    parent = Path(volume or os.environ.get("TMPDIR") or "/var/tmp").resolve()
    for folder in parent.glob(f"{_PREFIX}*"):
        with suppress(OSError):
            if folder.lstat().st_uid == os.geteuid() and any(folder.iterdir()):
                with _deleted_afterwards(folder):
                    pass
    with _deleted_afterwards(work := Path(tempfile.mkdtemp(prefix=_PREFIX, dir=parent))):
        (work / "root").mkdir(mode=0o700)
        work.chmod(0o711)  # PostgreSQL does not run as root
        yield work


@contextmanager
def _deleted_afterwards(folder: Path) -> Iterator[None]:
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        try:
            yield
        finally:
            shutil.rmtree(folder, ignore_errors=True)
    finally:
        os.close(descriptor)


def _check_room(backup: ServerBackup, folder: Path, *, with_database: bool) -> None:
    dumps = dumps_for(backup) if with_database else []
    needed_bytes = copy.size_bytes if (copy := backup.node_copy()) else 0
    needed_bytes += sum(one.record.database_bytes + _POSTGRES_BYTES for one in dumps)
    if needed_bytes > (spare_bytes := max(0, room_bytes(folder))):
        raise RefusedError(
            f"the drill needs {size(needed_bytes)} in {folder}, whose disk can spare {size(spare_bytes)}",
            hint=another_disk_hint(),
        )
