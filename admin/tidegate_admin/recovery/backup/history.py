"""Counts a server's backups, and warns of backups of data that the server no longer has.

This module reads and writes the files. `selection.py` explains histories, and makes the decisions.
"""

import json
import secrets
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from tidegate_admin.notices import Notice
from tidegate_admin.recovery.backup import selection
from tidegate_admin.recovery.backup.folder import MANIFEST_NAME, ServerBackup, backups_of
from tidegate_admin.recovery.backup.selection import Place, Summary
from tidegate_admin.recovery.backup.share import orders_in, with_siblings
from tidegate_admin.trust.ca.folder import CA_CERTIFICATE
from tidegate_admin.units import number_of
from tidegate_runtime.files import replace_file
from tidegate_wire.errors import IntegrityError

FILE_NAME: Final = "backup-history.json"
_TRUSTED_CAS: Final = f"etc/tidegate/tls/{CA_CERTIFICATE}"


def last_place(data_folder: Path, older: Sequence[ServerBackup]) -> Place:
    """Read the server's count of its backups, and return the place of the backup that the next one continues."""
    remembered = Place()
    with suppress(OSError, ValueError, KeyError, TypeError):
        fields = json.loads((data_folder / FILE_NAME).read_bytes())
        remembered = Place(str(fields["history"]), int(fields["number"]))
    return selection.place_to_continue(remembered, (backup.manifest.place for backup in older))


def take_place(data_folder: Path, older: Sequence[ServerBackup]) -> Place:
    """Count a new backup, and return its place.

    Call this before the data is copied. The backup then holds its own number, and a server that is restored from it
    continues the history.
    """
    last = last_place(data_folder, older)
    place = selection.place_after(last, secrets.token_hex(8))
    try:
        replace_file(data_folder / FILE_NAME, json.dumps(place._asdict()).encode(), mode=0o644)
    except OSError:  # a disk that is full or read-only needs its backup most
        return last
    return place


def summarize(backups: Sequence[ServerBackup]) -> list[Summary]:
    """Read what is needed to compare these backups. Their archives are read only if a backup has no history."""
    needs_cas = not all(backup.manifest.history for backup in backups)
    return [
        Summary(
            backup.path,
            backup.manifest.place,
            backup.cluster_id,
            _trusted_cas(backup) if needs_cas else None,
            orders_in(backup.path),
        )
        for backup in backups
    ]


def _trusted_cas(backup: ServerBackup) -> bytes | None:
    with suppress(IntegrityError, OSError):
        return b"".join(entry.content or b"" for entry in backup.entries() if entry.name == _TRUSTED_CAS)
    return None


def notices_about(older: Sequence[Summary], new: Summary) -> list[Notice]:
    """Warn of those of the server's older backups that the new one does not continue, and so will never delete."""
    others = [backup for backup in older if not selection.is_predecessor(backup, new)]
    foreign = [backup for backup in others if selection.is_of_other_cluster(backup, new)]
    rolled_back = [backup for backup in others if backup not in foreign]
    groups = (foreign, "of another cluster"), (rolled_back, "from before this server was rolled back or set up again")
    return [
        Notice(
            "warning",
            f"{new.path.parent} also has {number_of(len(backups), 'backups')} {whose}, which may hold events that "
            f"this one lacks; the newest is {backups[-1].path.name}. --keep never deletes those: restore that one, or "
            "delete them when you no longer need them",
        )
        for backups, whose in groups
        if backups
    ]


def notices_about_choice(backup: ServerBackup) -> list[Notice]:
    """Warn of the backups beside the one that is to be restored, which may be the better choice."""
    chosen, *in_folder = summarize([backup, *backups_of(backup.path.parent, backup.manifest.host)])
    texts = (
        f"{other.path} is a backup of "
        + ("this cluster, with a rollback in between" if other.cluster_id == chosen.cluster_id else "another cluster")
        + ", and may hold events that the chosen one lacks; to restore it instead, give its path"
        for other in selection.alternatives(in_folder, chosen)
    )
    return [Notice("warning", text) for text in texts]


def other_backups(backup: ServerBackup) -> list[Path] | None:
    """Return the server's other backups, also damaged ones. None means that it has made some that are not here."""
    found = {path for path in with_siblings(backup.path) if (path / MANIFEST_NAME).exists()}
    found |= {other.path for other in backups_of(backup.path.parent, backup.manifest.host)}
    return selection.all_other_backups(backup.manifest.place, found - {backup.path})
