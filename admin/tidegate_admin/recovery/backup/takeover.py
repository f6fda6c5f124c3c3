"""Keeps a restored server from writing to the old server's backups until it has taken that server's place.

This module reads and writes the files. `standby.py` explains the standby, and makes the decisions.
"""

from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from tidegate_admin.install import systemd
from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.recovery.backup import standby
from tidegate_admin.recovery.backup.last import LastBackup, Standby
from tidegate_admin.trust.ca.inventory import Inventory
from tidegate_runtime.awaited_sites import ARRIVED_NAME, AWAITED_NAME
from tidegate_runtime.files import replace_file
from tidegate_runtime.readiness import WORKING
from tidegate_wire.errors import RefusedError, TidegateError


def marker_files(layout: ServerLayout, *names: str) -> list[Path]:
    """Return the paths at which the bridge may have its list of awaited sites, and its marker that one has arrived.

    The bridge's state directory depends on whether systemd starts it, so each name has two paths.
    """
    folders = (layout.root / "var/lib/tidegate" / name for name in ("bridge", "bridge-tls"))
    return [folder / name for folder in folders for name in names or (AWAITED_NAME, ARRIVED_NAME)]


def is_own_backup(layout: ServerLayout, backup: Path) -> bool:
    """Return whether this machine is the server that has been making this backup and those beside it."""
    is_on_standby = settle(layout) is not None
    return standby.is_own_backup(backup, LastBackup.read(layout.etc).paths, is_on_standby=is_on_standby)


def await_sites(layout: ServerLayout) -> None:
    """Have the bridge record the first of the present sites that connects from now on. Raises `OSError`.

    A marker from an earlier restore is deleted, because it would end the new standby at once.
    """
    names: list[str] = []
    with suppress(TidegateError):
        names = sorted(Inventory(layout.pki).sites()) if layout.pki.is_dir() else []
    for file in marker_files(layout, AWAITED_NAME):
        if file.parent.is_dir():
            file.with_name(ARRIVED_NAME).unlink(missing_ok=True)
            replace_file(file, "\n".join(names).encode(), mode=0o644)


def settle(layout: ServerLayout, *, is_declared: bool = False) -> Standby | None:
    """End the standby if the server serves sites, or if the operator declares so. Return it if it goes on.

    Raises:
        OSError: the server's own files can't be changed.
    """
    last = LastBackup.read(layout.etc)
    if last.standby is None or not standby.has_taken_over(
        is_declared=is_declared,
        has_site_connected=any(map(Path.exists, marker_files(layout, ARRIVED_NAME))),
        rejoins_cluster=last.standby.rejoins_cluster,
        is_core_working=_is_core_working(layout),
    ):
        return last.standby
    replace(last, standby=None).write(layout.etc)
    for file in marker_files(layout):
        file.unlink(missing_ok=True)
    return None


def _is_core_working(layout: ServerLayout) -> bool:
    with suppress(RefusedError):
        return systemd.is_booted(layout.root) and systemd.service_state("tidegate-core.service").status == WORKING
    return False


def check_may_write(layout: ServerLayout, folder: Path) -> None:
    """Raise `RefusedError` if a server on standby is about to add a backup to those of the old server."""
    if (state := settle(layout)) and not standby.may_write_to(
        folder,
        has_backups=any(folder.glob("*/server-backup.json")),
        restored_from=state.backup,
        last_backups=LastBackup.read(layout.etc).paths,
    ):
        raise RefusedError(
            f"no backup was made, because no site has connected since this server was restored, and the backups in "
            f"{folder} may belong to a server that still runs",
            hint="wait for a site, or choose an empty folder; if the old server is gone for good, add --take-over",
        )
