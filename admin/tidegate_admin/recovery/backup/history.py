"""Tells a server's own backups from those of data that it no longer has, which a new backup must never push out.

A server counts its backups in a file that lies with its data. A rolled-back disk or VM has an older count than the
folder's backups, and a new cluster has none. In both cases a new history begins, with a new id.
"""

from __future__ import annotations

import json
import secrets
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from tidegate_admin.notices import Notice
from tidegate_admin.recovery.backup.folder import MANIFEST_NAME, Entry, ServerBackup, backups_of
from tidegate_admin.recovery.backup.share import with_siblings
from tidegate_admin.trust.ca.folder import CA_CERTIFICATE
from tidegate_admin.units import number_of
from tidegate_runtime.files import replace_file
from tidegate_wire.errors import IntegrityError

FILE_NAME: Final = "backup-history.json"
_AUTHORITIES: Final = f"etc/tidegate/tls/{CA_CERTIFICATE}"


class Place(NamedTuple):
    """A backup's place in a history. The id is empty if the server can't keep count."""

    history: str = ""
    number: int = 0


def last_place(data_folder: Path, older: Sequence[ServerBackup]) -> Place:
    """Return the place of the backup that the next one continues, if there is one."""
    last = Place()
    with suppress(OSError, ValueError, KeyError, TypeError):
        fields = json.loads((data_folder / FILE_NAME).read_bytes())
        last = Place(str(fields["history"]), int(fields["number"]))
    if any(one.manifest.history == last.history and one.manifest.number > last.number for one in older):
        return Place()
    return last


def take_place(data_folder: Path, older: Sequence[ServerBackup]) -> Place:
    """Count a new backup, before the data is copied, so that a server that is restored from it goes on from there."""
    last = last_place(data_folder, older)
    place = Place(last.history or secrets.token_hex(8), last.number + 1)
    try:
        replace_file(data_folder / FILE_NAME, json.dumps(place._asdict()).encode(), mode=0o644)
    except OSError:  # a disk that is full or read-only needs its backup most
        return last
    return place


def is_predecessor(old: ServerBackup, new: ServerBackup) -> bool:
    """Whether the new backup continues the old one, so that it may replace it."""
    if old.cluster_id not in ("", new.cluster_id):
        return False
    if old.manifest.history:
        return old.manifest.history == new.manifest.history
    with suppress(IntegrityError, OSError):  # a backup of version 0.3.0 or earlier has no history
        return bool(old.cluster_id) or _authorities(old.entries()) == _authorities(new.entries())
    return False


def _authorities(entries: Sequence[Entry]) -> bytes | None:
    return next((entry.content for entry in entries if entry.name == _AUTHORITIES), None)


def notices_about(others: Sequence[ServerBackup], backup: ServerBackup) -> list[Notice]:
    """Describe the backups of the same server that `backup` does not continue, given oldest first."""
    foreign = [one for one in others if one.cluster_id not in ("", backup.cluster_id)]
    groups = (
        (foreign, "of another cluster"),
        ([one for one in others if one not in foreign], "from before this server was rolled back or set up again"),
    )
    return [
        Notice(
            "warning",
            f"{backup.path.parent} also has {number_of(len(some), 'backups')} {whose}, which may hold events that "
            f"this one lacks; the newest is {some[-1].path.name}. --keep never deletes those: restore that one, or "
            "delete them when you no longer need them",
        )
        for some, whose in groups
        if some
    ]


def notices_about_choice(backup: ServerBackup) -> list[Notice]:
    """Describe the backups beside the one that is to be restored, which may be the better choice."""
    newest: dict[tuple[str, str], ServerBackup] = {}
    for one in backups_of(backup.path.parent, backup.manifest.host):
        if not (is_predecessor(one, backup) or is_predecessor(backup, one) or one == backup):
            newest[one.cluster_id, one.manifest.history] = one
    texts = (
        f"{one.path} is a backup of "
        + ("this cluster, with a rollback in between" if cluster == backup.cluster_id else "another cluster")
        + ", and may hold events that the chosen one lacks; to restore it instead, give its path"
        for (cluster, _), one in newest.items()
    )
    return [Notice("warning", text) for text in texts]


def other_backups(backup: ServerBackup) -> list[Path] | None:
    """Return the server's other backups, also damaged ones. None means that it has made some that are not here."""
    others = [one for one in with_siblings(backup.path) if one != backup.path and (one / MANIFEST_NAME).exists()]
    others += [one.path for one in backups_of(backup.path.parent, backup.manifest.host) if one.path != backup.path]
    return sorted(set(others)) if others or backup.manifest.number == 1 else None
