"""Defines the change set, and chooses the one that a restore applies. Nothing here reads or writes a file.

A change set is a complete copy of a server's files at one revision, and not a difference. So a restore needs only one
of them, and can do without those that are damaged. The docstring of this package explains the terms.
"""

import hashlib
import json
import tomllib
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final, NamedTuple

from tidegate_admin.recovery.backup.folder import FORMAT_VERSION, Entry, has_encrypted, pack_entries, unpack_entries
from tidegate_admin.recovery.backup.last import KeptChanges, LastBackup
from tidegate_admin.recovery.backup.revisions import LostRevision, is_lost
from tidegate_admin.trust.ca.folder import CA_CERTIFICATE, CaFolder
from tidegate_runtime.tls.certificates import pem_blocks
from tidegate_runtime.tls.rotations import Step
from tidegate_wire.errors import ConfigError, IntegrityError

ETC: Final = "etc/tidegate"
CA, CA_KEY = map(str, CaFolder(Path(ETC, "pki")).ca)
CONTEXTS: Final = f"{ETC}/contexts.toml"
SETTINGS_ENCODING: Final = "utf-8-sig"
"""An editor may have put a byte order mark before the settings."""
_UPGRADE_HINT: Final = "upgrade Tidegate on this machine"


@dataclass(frozen=True, slots=True)
class ChangeSet:
    """A server's files at one revision."""

    revision: int
    time_ms: int
    root: str
    """The machine's root directory, which the paths in the settings start with."""
    entries: Sequence[Entry]
    services: Sequence[str] = ()
    """The installed services. Versions up to 0.4.0 recorded them only in a backup's manifest."""

    def content(self, name: str) -> bytes:
        """Return a file's content, which is empty if the file is missing."""
        return next((entry.content or b"" for entry in self.entries if entry.name == name), b"")

    def encode(self) -> bytes:
        """Return the content of `later-files.REVISION`: one line of JSON, and then an archive like `files.tar`."""
        version = FORMAT_VERSION if has_encrypted(self.entries) else 1
        head = {"format_version": version, "order": self.revision, "time_ms": self.time_ms, "root": self.root}
        head["services"] = list(self.services)
        archive = pack_entries(self.entries)
        return b"%s\n%s" % (json.dumps(head | {"sha256": _digest(head, archive)}).encode(), archive)


def decode_change_set(content: bytes, file: Path) -> ChangeSet:
    """The reverse of `encode`. Raises `IntegrityError`, or `ConfigError` if a later version has written `file`."""
    line, _, archive = content.partition(b"\n")
    with suppress(ValueError, KeyError, TypeError, AttributeError):
        head = json.loads(line)
        if head.pop("sha256") == _digest(head, archive):
            if head["format_version"] not in (1, FORMAT_VERSION):
                raise ConfigError(f"a later version has written {file}", hint=_UPGRADE_HINT)
            entries = unpack_entries(archive, file)
            return ChangeSet(head["order"], head["time_ms"], head["root"], entries, head.get("services", ()))
    raise IntegrityError(f"{file} is damaged")


def _digest(head: object, archive: bytes) -> str:
    return hashlib.sha256(json.dumps(head, sort_keys=True).encode() + archive).hexdigest()


def relocated(files: ChangeSet, root: Path) -> ChangeSet:
    """Adapt the paths in the settings to a machine with another root directory."""

    def adapted(entry: Entry) -> Entry:
        if entry.content is None or not entry.name.endswith((".toml", ".properties")):
            return entry
        content = entry.content
        for top in (ETC, "var/lib/tidegate"):
            content = content.replace(bytes(Path(files.root, top)), bytes(root / top))
        return entry._replace(content=content)

    return replace(files, root=str(root), entries=list(map(adapted, files.entries)))


def can_follow(newer: ChangeSet, older: ChangeSet) -> bool:
    """Whether `newer` may replace `older`: it is of the same gateway, and has not lost the CA's folder.

    A host name doesn't identify a gateway, because a server that is set up anew keeps its name. The CA does. After a
    rotation the two change sets have different CAs, and the rotation's signed steps link them.
    """
    new_cas, old_cas = _authorities(newer), _authorities(older)
    is_same_gateway = new_cas == old_cas or not new_cas.isdisjoint(old_cas)
    return is_same_gateway and bool(newer.content(CA) or not older.content(CA))


def _authorities(files: ChangeSet) -> set[bytes]:
    """Return the CAs that the server trusts, and those that it has replaced."""
    found = set(pem_blocks(files.content(CA) or files.content(f"{ETC}/tls/{CA_CERTIFICATE}")))
    for entry in files.entries:
        if entry.content and entry.name.endswith(("/pki/rotations", ".trust")):
            with suppress(ValueError):
                steps = map(Step.unverified, entry.content.decode().split())
                found |= {der for step in steps for der in (step.old.main, step.new.main)}
    return found


def other_nodes(files: ChangeSet) -> set[str]:
    """Return the addresses of the other nodes that the server's commands use. Its own address may change."""
    own = None
    with suppress(ValueError):
        own = tomllib.loads(files.content(f"{ETC}/core.toml").decode(SETTINGS_ENCODING)).get("advertise")
    with suppress(ValueError, KeyError, TypeError, AttributeError):
        contexts = tomllib.loads(files.content(CONTEXTS).decode())["contexts"].values()
        of_server = (context for context in contexts if "tls_certificate" in context)
        return {address for context in of_server for address in context["core"].split(",")} - {own}
    return set()


class Stored(NamedTuple):
    """The change sets in the folder of a server's backups."""

    of_backups: Collection[int]
    """The revisions of the backups' own files."""
    later: Collection[int]
    """The revisions that were written into a backup afterwards."""
    read: Callable[[int], ChangeSet | None]
    """Returns a revision's change set, or None if it is damaged. One can have tens of megabytes."""


class Machine(NamedTuple):
    """What the machine that is being restored knows. A new machine has empty records, and no files."""

    last_backup: LastBackup
    changes: KeptChanges
    read: Callable[[int], ChangeSet | None]
    """Returns the machine's files under the given revision, or None if they are damaged."""


class Choice(NamedTuple):
    """The change set that a restore applies."""

    files: ChangeSet
    highest_revision: int
    """The restored server continues after this, so that nothing in the folder looks like a lost revision to it."""
    undoes_rollback: bool
    """Whether the change set brings a lost revision back."""
    still_lost: LostRevision | None = None
    """The lost revision, if the change set lacks it too. The restored server goes on warning about it."""


def choose(base: ChangeSet, lost_at_backup: LostRevision | None, stored: Stored, machine: Machine) -> Choice:
    """Choose among the backup's own files (`base`), the newer change sets in its folder, and the machine's files.

    The stored change set with the highest revision wins, unless it is damaged or of another gateway. The machine's
    files may be newer still, because the backups' disk may have been offline. They win unless a rollback is the reason
    why they differ. `lost_at_backup` is the lost revision that the backup's manifest names.

    For example, Monday's backup has revision 100, and Tuesday's has 200 and a later change set 250:

        the machine remembers    the restore of either backup takes
        nothing                  250
        100, 200, 250, 260       the machine's files, because 260 has not reached the backup
        100, 200, 260            250, because the machine was rolled back, and made 260 from outdated files
    """
    revisions = {base.revision, *stored.of_backups, *stored.later}
    newer = (stored.read(revision) for revision in sorted(revisions, reverse=True) if revision > base.revision)
    newest = next((files for files in newer if files and can_follow(files, base)), base)
    lost = max(filter(None, (machine.changes.forgotten, lost_at_backup)), default=None)
    # A server issues revisions only for later change sets. A backup's own files are ranked by the backup's time.
    was_issued = newest.revision in stored.later
    if lost:
        undoes_rollback = newest.revision >= lost.revision
    else:  # perhaps no command has noticed the rollback yet
        undoes_rollback = was_issued and is_lost(newest.revision, machine.changes.issued)
    if undoes_rollback:
        return Choice(newest, max(revisions), undoes_rollback)
    return Choice(_own_files(machine, newest, was_issued=was_issued) or newest, max(revisions), undoes_rollback, lost)


def _own_files(machine: Machine, newest: ChangeSet, *, was_issued: bool) -> ChangeSet | None:
    """Return the machine's files if they include `newest`."""
    last, issued = machine.last_backup, machine.changes.issued
    if not last.newest_time_ms:  # a restore deletes the record first, so this may be half of an interrupted restore
        return None
    if is_lost(newest.revision, issued) if was_issued and issued else last.newest_time_ms < newest.time_ms:
        return None
    own = machine.read(newest.revision)
    if own is None or not can_follow(own, newest):
        return None
    return replace(
        own,
        time_ms=newest.time_ms if last.standby else own.time_ms,  # a standby knows only what the backup had
        services=own.services or newest.services,  # `server uninstall` leaves only the files
    )


def choose_lost(
    own: ChangeSet, lost: LostRevision, revisions: Iterable[int], read: Callable[[int], ChangeSet | None]
) -> Choice | None:
    """Choose the change set that gives a running server its lost revision back, or None if there is none.

    Only the newest one counts. An older one would end the warning about the rollback, and still lack a revocation.
    """
    newest = max((revision for revision in revisions if revision >= lost.revision), default=None)
    if newest is not None and (files := read(newest)) and can_follow(files, own):
        return Choice(files, newest, undoes_rollback=True)
    return None
