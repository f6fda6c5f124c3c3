"""Reads change sets from the backups' folder and from the machine, for the decisions of a restore.

`change_sets.py` chooses one of them, and `combining.py` combines it with the files of the backup.
"""

import json
import os
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from tidegate_admin.install.installation import SECRETS
from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.notices import Notice
from tidegate_admin.recovery.backup.change_sets import (
    CA_KEY,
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
from tidegate_admin.recovery.backup.encryption import decrypted
from tidegate_admin.recovery.backup.folder import ENCRYPTED, Entry, ServerBackup, backups_of, has_encrypted
from tidegate_admin.recovery.backup.last import KeptChanges, LastBackup
from tidegate_admin.recovery.backup.revisions import LostRevision
from tidegate_admin.recovery.backup.schedule import Schedule
from tidegate_admin.recovery.backup.share import LATER_FILES, orders_in, run_folder, with_siblings
from tidegate_admin.trust.ca.folder import CaFolder
from tidegate_runtime.files import read_bytes, replace_file
from tidegate_runtime.hints import as_root
from tidegate_wire.errors import ConfigError, IntegrityError, RefusedError, TidegateError

_KEY_BYTES_MAX: Final = 1024 * 1024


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


def files_to_restore(
    layout: ServerLayout, backup: ServerBackup, *, keeps_settings: bool = False, key_files: Sequence[Path] = ()
) -> Combined:
    """Return the files to restore, with the paths of this machine. Raises `TidegateError` or `OSError`.

    With `keeps_settings`, the settings files that the machine has are left out. Encrypted files are opened with
    `key_files`, with the machine's own CA key, or with the one that the backup has or links to.
    """
    keys = _keys(layout, key_files, backup.entries())
    manifest, base, damaged = backup.manifest, _files_of(backup, layout, keys), []
    backups = {other.manifest.files_order: other for other in backups_of(backup.path.parent, manifest.host)}
    later = _later_files(with_siblings(backup.path))  # they count even if their backup is damaged

    def read_stored(revision: int) -> ChangeSet | None:
        try:
            if revision in later:
                return _read(later[revision], layout, keys)
            return _files_of(backups[revision], layout, keys)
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
    if has_encrypted(choice.files.entries):  # an older change set is no substitute: it may admit a revoked site
        raise _needs_key(backup.path, key_files, "add `--ca-key FILE` to `tidegate server restore`")
    if has_encrypted(base.entries):
        base = replace(base, entries=[entry for entry in base.entries if entry.name != ENCRYPTED])
        text = "no key here opens the backup's own keys and passwords, so only the newest ones are restored"
        damaged.append(Notice("note", text))
    combined = combine(
        layout, base, choice, Path.exists, staying_services=layout.installed() if keeps_settings else None
    )
    return replace(combined, notices=damaged + combined.notices)


def check_key_opens(backup: ServerBackup, key: Path) -> None:
    """Raise as `files_to_restore` does, unless a new machine could restore the backup's files with this key."""
    files_to_restore(ServerLayout(backup.path / "no-machine"), backup, key_files=[key])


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
    keys = _keys(layout, (), ())
    with suppress(IntegrityError):
        if choice := choose_lost(own, lost, later, lambda revision: _read(later[revision], layout, keys)):
            if has_encrypted(choice.files.entries):
                restore = as_root(f"tidegate server restore {folder} --replace --ca-key FILE")
                raise _needs_key(folder, (), f"mount the drive with that key, or run `{restore}`")
            return combine(layout, own, choice, Path.exists)
    raise IntegrityError(
        f"the newer accounts in {folder} are missing, damaged, or those of another gateway; nothing was changed",
        hint="mount the backup's disk; if they are lost, repeat your removals since the snapshot, and run "
        f"`{as_root('tidegate server backup')} {folder} --use-own-accounts`",
    )


def _later_files(backups: Iterable[Path]) -> dict[int, Path]:
    """Return the change sets that were written into these backups afterwards, by revision."""
    return {revision: path / f"{LATER_FILES}{revision}" for path in backups for revision in orders_in(path)}


def _read(file: Path, layout: ServerLayout, keys: Sequence[bytes]) -> ChangeSet:
    files = decode_change_set(file.read_bytes(), file)
    return relocated(replace(files, entries=decrypted(files.entries, keys, file)), layout.root)


def _files_of(backup: ServerBackup, layout: ServerLayout, keys: Sequence[bytes]) -> ChangeSet:
    manifest, entries = backup.manifest, decrypted(backup.entries(), keys, backup.path)
    files = ChangeSet(manifest.files_order, manifest.time_ms, manifest.root, entries, manifest.services)
    return relocated(files, layout.root)


def own_key_files(layout: ServerLayout) -> list[Path]:
    """Return those files of the machine's CA key, and of a rotation's new key, that this user can read."""
    folder = CaFolder(layout.pki)
    return [file for file in (folder.ca.key, folder.next_ca) if os.access(file, os.R_OK)]


def _keys(layout: ServerLayout, given: Iterable[Path], entries: Iterable[Entry]) -> list[bytes]:
    """Return all that may be the CA's key. Raises `ConfigError` if a given file can't be read."""
    keys = [read_bytes(file, bytes_max=_KEY_BYTES_MAX) for file in given]
    in_backup = [entry for entry in entries if entry.name == CA_KEY]
    linked = [(layout.root / CA_KEY).parent / entry.link for entry in in_backup if entry.link]
    for file in (*own_key_files(layout), *linked):
        with suppress(ConfigError):
            keys.append(read_bytes(file, bytes_max=_KEY_BYTES_MAX))
    return keys + [entry.content for entry in in_backup if entry.content]


def _needs_key(backup: Path, given: Sequence[Path], how: str) -> TidegateError:
    text = f"the newest keys in {backup} are encrypted, and"
    if given:
        hint = "give the key of this gateway's CA; after a CA rotation, that is the new key"
        return ConfigError(f"{text} {given[0]} does not open them; nothing was changed", hint=hint)
    return RefusedError(f"{text} only the CA's key opens them; nothing was changed", hint=how)
