"""The drill's own process. It restores the backup, starts the services, and reports each step as a line of JSON."""

import json
import os
import subprocess
import sys
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from tidegate_admin.install.installation import Installation
from tidegate_admin.install.server.progress import Progress, RestoreStep
from tidegate_admin.notices import Notice
from tidegate_admin.recovery.backup.database.coverage import sinks_to_cover
from tidegate_admin.recovery.backup.database.dumps import dumps_for
from tidegate_admin.recovery.backup.drill.sandbox import Sandbox
from tidegate_admin.recovery.backup.folder import ServerBackup
from tidegate_admin.recovery.backup.last import LastBackup
from tidegate_admin.recovery.backup.restoring import Restored, restore_server
from tidegate_admin.recovery.backup.starting import open_bridge
from tidegate_admin.trust.ca.inventory import Inventory
from tidegate_admin.units import number_of, utc
from tidegate_runtime.container import is_container
from tidegate_runtime.hints import as_root
from tidegate_wire.errors import IntegrityError, RefusedError, TidegateError
lazy from tidegate_admin.recovery.backup.drill.postgres import describe_tables, start_servers

_START_TIMEOUT_S: Final = 600.0
_COPY_TIMEOUT_S: Final = 6 * 3600.0


def _report(text: str, **further: str) -> None:
    print(json.dumps({"text": text, **further}), file=sys.__stdout__, flush=True)


def _report_progress(event: Progress) -> None:
    if isinstance(event, RestoreStep):
        _report(event.text)


def _report_notices(notices: Iterable[Notice]) -> None:
    for notice in notices:
        _report(f"{notice.kind}: {notice.text}")


def _rehearse(backup: ServerBackup, ca_key: Path | None, other_keys: list[Path], *, with_database: bool) -> None:
    sandbox = Sandbox(Path.cwd(), backup)
    sandbox.enter()
    if with_database and (dumps := dumps_for(backup)):
        start_servers(sandbox, dumps)
    restored = restore_server(
        sandbox.layout,
        backup,
        ca_key=ca_key,
        replace=False,
        on_progress=_report_progress,
        with_later_nodes=False,
        with_database=with_database,
        adapted=sandbox.adapted,
        other_keys=other_keys,
    )
    LastBackup.file(sandbox.layout.etc).unlink()  # this server never takes over
    _report_notices(restored.notices)
    if restored.failures:
        raise RefusedError(str(restored.failures[0]))
    _report(f"the settings and accounts are as they were at {utc(restored.changes_ms, '%Y-%m-%d %H:%M:%S UTC')}")
    for service in restored.services:
        _try_service(sandbox, service, restored, backup.manifest.host)
        if str(service.name) in restored.loaded_sinks:
            for line in describe_tables(sandbox.layout, str(service.name)):
                _report(line)
    if with_database and (failed := set(backup.manifest.failed_sinks).intersection(sinks_to_cover(sandbox.layout))):
        raise IntegrityError(
            f"the database of {min(failed)} could not be dumped into this backup, so a restore would lack readings",
            hint=f"`{as_root('tidegate status')}` on the server gives the reason",
        )


def _try_service(sandbox: Sandbox, service: Installation, restored: Restored, host: str) -> None:
    name, settings = service.unit.stem, dict(service.settings())
    if not restored.is_self_contained:
        _report(f"{name} has valid settings, but is not started, because it needs the cluster's other machines")
    elif service.component == "core":
        _run(service, sandbox.layout.root)
        _report(f"{name} has started with the backup's data")
    elif service.component == "bridge" and settings["listen"] and settings["join_listen"]:
        _run(service, sandbox.layout.root)
        notices: list[Notice] = []
        open_bridge(sandbox.layout, host, notices)
        _report_notices(notices)
        sites = Inventory(sandbox.layout.pki).sites() if sandbox.layout.pki.is_dir() else {}
        _report(f"{name} has started, and is ready for {number_of(len(sites), 'sites')}")
    elif str(service.name) in restored.loaded_sinks:
        _run(service, sandbox.layout.root, until_end=True)
        _report(f"{name} has continued in the restored database")
    else:
        _report(f"{name} has valid settings, but is not started, because it would need the network or its destination")


def _run(service: Installation, folder: Path, *, until_end: bool = False) -> None:
    """Wait until a service is ready, or until a sink has copied everything."""
    ready, log = folder / f"{service.name}.ready", folder / f"{service.name}.log"
    command = [str(service.program), *service.command[1:], "--until-end" if until_end else f"--ready-file={ready}"]
    with log.open("wb") as output:
        process = subprocess.Popen(command, stdout=output, stderr=output)
    deadline_s = time.monotonic() + (_COPY_TIMEOUT_S if until_end else _START_TIMEOUT_S)
    while not ready.exists() and process.poll() is None and time.monotonic() < deadline_s:
        time.sleep(0.1)
    if not (process.returncode == 0 if until_end else ready.exists()):
        lines = log.read_text(encoding="utf-8", errors="replace").splitlines()[-5:]
        raise RefusedError("\n".join([f"{service.unit.stem} does not work; its log ends with:", *lines]))


def _main() -> None:
    if os.getpid() != 1 and not is_container():
        sys.exit("run `tidegate server restore FOLDER --drill` instead, which isolates this process")
    task, sys.stdout = json.loads(sys.argv[1]), sys.stderr
    try:
        ca_key = task["ca_key"] and Path(task["ca_key"])
        other_keys = list(map(Path, task["other_keys"]))
        _rehearse(ServerBackup.open(Path(task["backup"])), ca_key, other_keys, with_database=task["with_database"])
    except (TidegateError, OSError) as error:
        _report(str(error), hint=getattr(error, "hint", ""), exit_code=str(getattr(error, "exit_code", 1)))


if __name__ == "__main__":
    _main()
