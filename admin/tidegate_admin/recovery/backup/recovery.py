"""Implements `tidegate site sync --recover`: gives a running server the changes that a rollback has undone.

If the whole server was rolled back, they come from its backup. If only the core's data was, they come from the copy
beside the settings. The events stay as they are, and the sites resend those that are missing.
"""

import time
from pathlib import Path
from typing import Final

from tidegate_admin.install.installation import Installation
from tidegate_admin.install.rollback import Rollback
from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.notices import Notice
from tidegate_admin.recovery.backup import unpacking
from tidegate_admin.recovery.backup.changes import check_share_answers, core_data, give_up_lost_revision, keep_changes
from tidegate_admin.recovery.backup.folder import Entry
from tidegate_admin.recovery.backup.last import KeptChanges, LastBackup
from tidegate_admin.recovery.backup.later import files_to_recover
from tidegate_admin.recovery.backup.later_settings import install_newest
from tidegate_admin.recovery.backup.overwriting import deleted_by_recovery, outdated_services
from tidegate_admin.recovery.backup.revisions import LostRevision
from tidegate_admin.recovery.backup.schedule import Schedule
from tidegate_admin.recovery.backup.share import with_siblings
from tidegate_admin.trust.ca.folder import CaFolder
from tidegate_runtime.hints import no_service_manager, restart
from tidegate_wire.errors import TidegateError, UnreachableError
lazy from tidegate_admin.recovery import later_metadata
lazy from tidegate_admin.recovery.backup.node import streams_not_repeated

_NODE_TIMEOUT_S: Final = 90.0
_SHARE_TIMEOUT_S: Final = 15.0


def recover(layout: ServerLayout, notices: list[Notice]) -> None:
    """Do what must precede the sync of the site list. Raises `TidegateError` or `OSError`, and can then be repeated."""
    last = LastBackup.read(layout.etc)
    backups = [Path(path) for path in (last.path, last.daily_path) if path]
    keep_changes(layout, probe=True, timeout_s=_SHARE_TIMEOUT_S)
    lost = KeptChanges.read(layout.etc).forgotten
    if not backups:
        text = "this server has no backup; if the whole server was rolled back, repeat your changes since the "
        notices.append(Notice("warning", text + "snapshot now, above all each `site revoke` and `reader remove`"))
    elif not (lost or any(_is_mounted(layout, backup) for backup in backups)):
        raise UnreachableError(
            f"no backup is in {backups[0].parent}, so it is not known whether a rollback has undone a revocation",
            hint="mount its disk, and run this again; if the backup is lost, leave out --recover, and repeat your "
            "changes since the snapshot",
        )
    outdated = _take_files(layout, lost, backups[0], notices) if lost and backups else []
    for service in outdated:
        if service.component == "core":
            _restart(service, notices)
    try:
        if layout.has_service("core") and (data_dir := core_data(layout)):
            _update_node(layout, data_dir, notices, is_rolled_back=lost is not None)
    finally:
        for service in outdated:
            if service.component != "core":
                _restart(service, notices)
    if lost:
        give_up_lost_revision(layout)  # the server's own files now include the lost revision


def _is_mounted(layout: ServerLayout, backup: Path) -> bool:
    check_share_answers(layout, backup.parent)
    return backup.parent.is_dir() and any(map(Path.is_dir, with_siblings(backup)))


def _take_files(layout: ServerLayout, lost: LostRevision, backup: Path, notices: list[Notice]) -> list[Installation]:
    """Write the files of the lost revision, and return the services that have to start again."""
    check_share_answers(layout, Path(lost.folder))
    combined = files_to_recover(layout, lost, backup.name)
    ca, schedule, installed = CaFolder(layout.pki), Schedule(layout.root), layout.installed()
    recovered = {layout.root / entry.name: entry for entry in combined.entries}
    site_lists = {path: entry for path, entry in recovered.items() if path.name.endswith(ca.site_list.name)}
    records = [line for entry in site_lists.values() for line in (entry.content or b"").splitlines()]
    records += [line for file in unpacking.site_lists_on(layout) for line in file.read_bytes().splitlines()]
    of_bridge = site_lists.keys() - {ca.site_list}  # the running bridge owns them
    changed = {path: entry for path, entry in recovered.items() if path not in of_bridge and _differs(path, entry)}
    daily = changed.pop(schedule.service, None)
    outdated = [layout.installation(name) for name in outdated_services(layout, combined.services, installed, changed)]
    with Rollback() as rollback:
        aside = unpacking.copy_settings(layout, rollback)
        files = {path: path.resolve() for path in ca.all_files()}
        unpacking.delete(deleted_by_recovery(files, recovered, changed, ca.ca.key, ca.next_ca), rollback)
        unpacking.unpack(layout.root, changed.values(), rollback)
        unpacking.add_records(layout, records, with_bridges=False)
        notices += install_newest(outdated, combined.earlier_settings, rollback.install, rollback)
    for name in installed:
        if name not in combined.services:
            layout.installation(name).uninstall()
            notices.append(Notice("note", f"tidegate-{name} is uninstalled, as it was before the rollback"))
    if daily is not None:
        schedule.install((daily.content or b"").decode())
    notices += [*combined.notices, Notice("note", f"the files that were in {layout.etc} are now in {aside}")]
    notices += [Notice("warning", f"not repeated: {line}") for line in combined.not_repeated]
    return outdated


def _differs(path: Path, entry: Entry) -> bool:
    return not path.exists() or (entry.content is not None and path.read_bytes() != entry.content)


def _update_node(layout: ServerLayout, data_dir: Path, notices: list[Notice], *, is_rolled_back: bool) -> None:
    image = later_metadata.copy_to_apply(data_dir, layout.etc, undoes_rollback=is_rolled_back)
    if image is not None:
        lines = streams_not_repeated(layout.installation("core"), image)
        notices += [Notice("warning", f"not repeated: {line}") for line in lines]
        later_metadata.hand_over(image, data_dir)
    later_metadata.hand_over_records(later_metadata.newest_records(data_dir, layout.etc), data_dir)
    deadline_s = time.monotonic() + _NODE_TIMEOUT_S
    while later_metadata.is_waiting(data_dir):
        if time.monotonic() > deadline_s:
            raise UnreachableError(
                f"the core node has not applied the newer readers and mappings within {_NODE_TIMEOUT_S:g} s",
                hint=f"{restart('core')}, and then this command again",
            )
        time.sleep(0.1)


def _restart(service: Installation, notices: list[Notice]) -> None:
    """A sink that does not start must not keep the bridge closed."""
    if not service.is_managed:
        text = f"{no_service_manager()}, so start or restart this yourself: {' '.join(service.command)}"
        notices.append(Notice("warning", text))
        return
    try:
        if service.component == "bridge":  # it would forget why it is closed, and admit revoked sites until the sync
            service.stop()
            lists = unpacking.site_lists_on(layout := ServerLayout(service.root))
            unpacking.add_records(layout, [line for file in lists for line in file.read_bytes().splitlines()])
        service.start()
    except TidegateError as error:
        notices.append(Notice("warning", f"{error}; {error.hint}"))
