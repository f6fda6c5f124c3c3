"""Reads change sets from the backups' folder and from the machine, for the decisions of a restore.

`change_sets.py` chooses one of them, and `combining.py` combines it with the files of the backup.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from tidegate_admin.install.installation import SECRETS
from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.notices import Notice
from tidegate_admin.recovery.backup.change_sets import (
    ETC,
    ChangeSet,
    Machine,
    Stored,
    choose,
    choose_lost,
    decode_change_set,
    relocated,
)
from tidegate_admin.recovery.backup.collecting import collect
from tidegate_admin.recovery.backup.combining import Combined, combine
from tidegate_admin.recovery.backup.folder import Entry, ServerBackup, backups_of
from tidegate_admin.recovery.backup.last import KeptChanges, LastBackup
from tidegate_admin.recovery.backup.revisions import LostRevision
from tidegate_admin.recovery.backup.schedule import Schedule
from tidegate_admin.recovery.backup.share import LATER_FILES, orders_in, run_folder, with_siblings
from tidegate_runtime.files import replace_file
from tidegate_runtime.hints import as_root
from tidegate_wire.errors import ConfigError, IntegrityError, TidegateError


def own_files(layout: ServerLayout, revision: int, *, with_ca_key: bool) -> ChangeSet:
    """Read this server's files as a change set. Raises `OSError`, and `TidegateError` if they are damaged.

    The last valid version stands in for a broken settings file, which must not keep other changes from the backup.
    """
    settings, contents = {}, {}
    for name in layout.installed():
        service = layout.installation(name)
        valid = run_folder(layout.root) / service.config.name
        try:
            settings[name] = dict(service.settings())
            _check_files_exist(layout, settings[name], valid)
            replace_file(valid, service.config.read_bytes(), mode=0o600)
        except ConfigError:
            if not (valid.exists() and service.config.exists()):
                raise
            settings[name], contents[f"{ETC}/{name}.toml"] = dict(service.settings(valid)), valid.read_bytes()
    found = collect(layout, settings, with_ca_key=with_ca_key)[0]
    entries = [entry._replace(content=contents.get(entry.name, entry.content)) for entry in found]
    if (schedule := Schedule(layout.root)).timer.exists():
        entries.append(Entry(str(schedule.service.relative_to(layout.root)), 0o644, schedule.service.read_bytes()))
    return ChangeSet(revision, time.time_ns() // 1_000_000, str(layout.root), entries, list(settings))


def _check_files_exist(layout: ServerLayout, settings: Mapping[str, Any], valid: Path) -> None:
    """A mistyped path breaks a settings file too. If the file itself is lost, `collect` reports that."""
    paths = filter(None, map(settings.get, (*SECRETS, "tls_certificate", "tls_authorities")))
    if valid.exists() and any(path.is_relative_to(layout.root) and not path.exists() for path in paths):
        raise ConfigError(f"{valid.name} names a file that does not exist")


def files_to_restore(layout: ServerLayout, backup: ServerBackup, *, keeps_settings: bool = False) -> Combined:
    """Return the files to restore, with the paths of this machine. Raises `TidegateError` or `OSError`.

    With `keeps_settings`, the settings files that the machine has are left out.
    """
    manifest, base, damaged = backup.manifest, _files_of(backup, layout), []
    backups = {other.manifest.files_order: other for other in backups_of(backup.path.parent, manifest.host)}
    later = _later_files(with_siblings(backup.path))  # they count even if their backup is damaged

    def read_stored(revision: int) -> ChangeSet | None:
        try:
            return _read(later[revision], layout) if revision in later else _files_of(backups[revision], layout)
        except (IntegrityError, OSError) as error:
            damaged.append(Notice("warning", f"{error}, so its changes are lost; check who has been removed lately"))
            return None

    def read_own(revision: int) -> ChangeSet | None:
        with suppress(TidegateError, OSError):
            return own_files(layout, revision, with_ca_key=True)
        return None

    lost = LostRevision(manifest.forgotten_order, manifest.forgotten_folder) if manifest.forgotten_order else None
    machine = Machine(LastBackup.read(layout.etc), KeptChanges.read(layout.etc), read_own)
    choice = choose(base, lost, Stored(backups, later, read_stored), machine)
    combined = combine(
        layout, base, choice, Path.exists, staying_services=layout.installed() if keeps_settings else None
    )
    return replace(combined, notices=damaged + combined.notices)


def hosts_of(layout: ServerLayout, backup: ServerBackup) -> set[str]:
    """Return all names that the server has after a restore of this backup. Raises as `files_to_restore`."""
    hosts = {backup.manifest.host}
    for entry in files_to_restore(layout, backup).entries:
        if layout.root / entry.name == layout.record:
            with suppress(ValueError, KeyError, TypeError):
                hosts.update(json.loads(entry.content or b"")["hosts"])
    return hosts


def files_to_recover(layout: ServerLayout, lost: LostRevision, backup_name: str) -> Combined:
    """Return the files of a rolled-back server with its lost revision. Raises `TidegateError` or `OSError`."""
    folder, own = Path(lost.folder), own_files(layout, 0, with_ca_key=True)
    later = _later_files(with_siblings(folder / backup_name) if folder.is_dir() else [])
    with suppress(IntegrityError):
        if choice := choose_lost(own, lost, later, lambda revision: _read(later[revision], layout)):
            return combine(layout, own, choice, Path.exists)
    raise IntegrityError(
        f"the newer accounts in {folder} are missing, damaged, or those of another gateway; nothing was changed",
        hint="mount the backup's disk; if they are lost, repeat your removals since the snapshot, and run "
        f"`{as_root('tidegate server backup')} {folder} --use-own-accounts`",
    )


def _later_files(backups: Iterable[Path]) -> dict[int, Path]:
    """Return the change sets that were written into these backups afterwards, by revision."""
    return {revision: path / f"{LATER_FILES}{revision}" for path in backups for revision in orders_in(path)}


def _read(file: Path, layout: ServerLayout) -> ChangeSet:
    return relocated(decode_change_set(file.read_bytes(), file), layout.root)


def _files_of(backup: ServerBackup, layout: ServerLayout) -> ChangeSet:
    manifest = backup.manifest
    files = ChangeSet(manifest.files_order, manifest.time_ms, manifest.root, backup.entries(), manifest.services)
    return relocated(files, layout.root)
