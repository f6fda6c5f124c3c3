"""Writes the files of a backup to a machine, in a way that a `Rollback` can undo."""

import os
import shutil
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Final

from tidegate_admin.install.rollback import Rollback
from tidegate_admin.install.server.layout import LEARNED_STATE, ServerLayout
from tidegate_admin.recovery.backup.folder import Entry, ServerBackup, backups_of
from tidegate_admin.recovery.backup.overwriting import deleted_by_restore
from tidegate_admin.trust.ca.folder import CaFolder
from tidegate_admin.trust.ca.lost_joins import doubt_joins
from tidegate_runtime.enrolment.signing import read_pem
from tidegate_runtime.enrolment.site_list import REVOCATIONS, SiteRecord, StoredSiteList
from tidegate_wire.errors import IntegrityError, RefusedError
from tidegate_wire.uplink.topics import is_edge_id

LATER_NODES: Final = "later-nodes"
_LATER_SITE_LIST: Final = "later-site-list"
_LATER_SITES: Final = "later-sites"
"""Versions up to 0.3.0 added these three files to a backup, where later ones keep all changes."""


def read_amendment(name: str, backup: ServerBackup) -> set[str]:
    """Return the words in a file that an earlier version has added to this backup, or to a newer one."""
    files = filter(Path.exists, (path / name for path in backup.with_newer()))
    return {word for file in files for word in file.read_text(encoding="utf-8", errors="replace").split()}


def site_lists_on(layout: ServerLayout) -> list[Path]:
    """Return the machine's copies of the site list: the CA's and the bridge's."""
    own = CaFolder(layout.pki).site_list
    of_bridges = layout.bridge_site_lists()
    return [own, *of_bridges] if own.exists() else of_bridges


def later_records(layout: ServerLayout, backup: ServerBackup) -> list[bytes]:
    """Return the site list's records from everything that may be newer than the backup, without verifying them."""
    newer = backup.with_newer()
    # After the restore of an older backup, that one has received the revocations.
    every = [backup.path, *(other.path for other in backups_of(backup.path.parent, backup.manifest.host))]
    files = [*site_lists_on(layout), *(path / _LATER_SITE_LIST for path in every)]
    lines = [line for file in files if file.exists() for line in file.read_bytes().splitlines()]
    for path in newer[1:]:  # an operator may restore an older backup, or the newest may be damaged
        with suppress(IntegrityError):
            name = CaFolder(layout.pki).site_list.name
            copies = (file.content or b"" for file in ServerBackup.open(path).entries() if file.name.endswith(name))
            lines += b"\n".join(copies).splitlines()
    return list(dict.fromkeys(lines))


def add_records(layout: ServerLayout, lines: Iterable[bytes], *, with_bridges: bool = True) -> None:
    """Add the records that the restored CA has signed to each copy of the site list, so that they count at once."""
    ca, records = CaFolder(layout.pki), []
    if not layout.authorities.exists():
        return
    authorities = read_pem(layout.authorities)
    for line in lines:
        with suppress(RefusedError):
            records.append(SiteRecord.decode(line, authorities))
    of_ca = [ca.site_list] if ca.has_ca else []
    for file in {*site_lists_on(layout), *of_ca} if with_bridges else of_ca:
        stored = StoredSiteList(file)
        for record in records:
            stored.add(record)
        stored.save()


def lost_revocations(layout: ServerLayout, lines: Iterable[bytes]) -> set[str]:
    """Return the names whose revocations `add_records` has left out, because a later CA has signed them."""
    if not (ca := CaFolder(layout.pki)).has_ca:
        return set()
    until_s, names = StoredSiteList(ca.site_list).revoked.until_s, set()
    for line in lines:
        with suppress(RefusedError):
            statement = SiteRecord.decode(line, None).statement
            if statement.kind in REVOCATIONS and until_s.get(statement.name, 0) < statement.starts_s:
                names.add(statement.name)
    return names


def add_sites(layout: ServerLayout, backup: ServerBackup, rollback: Rollback) -> None:
    """Record the sites that were added after the backup, and those that may have joined since."""
    if (ca := CaFolder(layout.pki)).has_ca:
        known = StoredSiteList(ca.site_list)
        for name in {*read_amendment(_LATER_SITES, backup), *known.joined} - known.removed:
            if is_edge_id(name):
                rollback.protect(ca.join_in_doubt(name).parent)
                ca.add_site(name)
        rollback.protect(*map(ca.join_in_doubt, ca.sites_with_tokens()))
        doubt_joins(ca, known)


def copy_settings(layout: ServerLayout, rollback: Rollback) -> Path:
    """Copy /etc/tidegate, and return the copy."""
    aside = _copy_beside(layout.etc, rollback)
    if layout.pki.is_symlink() and CaFolder(layout.pki).has_files:  # the CA's key stays on its own disk
        (link := aside / layout.pki.name).unlink()
        link.symlink_to(_copy_beside(layout.pki.resolve(), rollback))
    return aside


def _copy_beside(folder: Path, rollback: Rollback) -> Path:
    aside = next(path for number in count(1) if not (path := Path(f"{folder}.replaced.{number}")).exists())
    rollback.protect(aside)
    return shutil.copytree(folder, aside, symlinks=True)


def set_aside(layout: ServerLayout, entries: Sequence[Entry], rollback: Rollback) -> Path:
    """Copy /etc/tidegate, delete the files that would mix with those of the backup, and return the copy."""
    aside = copy_settings(layout, rollback)
    folder = CaFolder(layout.pki)
    certificate, keys = folder.ca.certificate, (folder.ca.key.resolve(), folder.next_ca)
    own_ca = certificate.read_bytes() if certificate.exists() else None
    restored_ca = {layout.root / entry.name: entry.content for entry in entries}.get(certificate)
    for top in (layout.pki, layout.tls, *(layout.root / "var/lib/tidegate" / name for name in LEARNED_STATE)):
        files = {path: path.resolve() for path in top.rglob("*") if path.is_file() or path.is_symlink()}
        delete(deleted_by_restore(files, keys, own_ca, restored_ca), rollback)
    return aside


def delete(files: Iterable[Path], rollback: Rollback) -> None:
    """Delete files in a way that the rollback can undo."""
    for path in files:
        rollback.protect(path)
        path.unlink()


def state_directory(root: Path, name: str, rollback: Rollback) -> Path:
    """Create a service's directory where systemd keeps it, because a dedicated disk may be mounted there."""
    public, private = (root / top / name for top in ("var/lib/tidegate", "var/lib/private/tidegate"))
    rollback.protect(public)
    if private.parent.is_dir() and not os.path.lexists(public):
        rollback.protect(private)
        private.mkdir(mode=0o700, exist_ok=True)
        public.parent.mkdir(parents=True, exist_ok=True)
        public.symlink_to(os.path.relpath(private, public.parent))
    public.mkdir(parents=True, exist_ok=True)
    return public


def unpack(root: Path, entries: Iterable[Entry], rollback: Rollback) -> None:
    """Write the files, folders and links. A file belongs to the owner of its folder, who may be a service."""
    layout = ServerLayout(root)
    for entry in entries:
        path = root / entry.name
        if path.parent == root / "var/lib/tidegate":
            state_directory(root, path.name, rollback)
            continue
        rollback.protect(path)
        path.parent.mkdir(parents=True, exist_ok=True)
        if entry.link:
            if not os.path.lexists(path):
                path.symlink_to(entry.link)
        elif entry.content is None:
            path.mkdir(mode=entry.mode, exist_ok=True)
        else:
            rollback.protect(layout.place_of(path))
            path.unlink(missing_ok=True)
            # A file that its group could read becomes private, because this machine may have other groups.
            layout.write(path, entry.content, mode=entry.mode if entry.mode & 0o004 else entry.mode & 0o700)
            if os.geteuid() == 0:
                os.chown(path, (owner := path.parent.stat()).st_uid, owner.st_gid)
