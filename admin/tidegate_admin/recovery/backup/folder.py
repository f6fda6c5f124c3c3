"""Reads and writes the folder of one server backup.

FOLDER/HOST-TIME/server-backup.json   the manifest, which is written last
FOLDER/HOST-TIME/files.tar            settings, certificates, the CA's folder, and what the services have learned
FOLDER/HOST-TIME/node-N/              the core node's data, as `tidegate cluster backup` writes it
FOLDER/HOST-TIME/database-N/          a PostgreSQL database (see `database/dumps.py`)
FOLDER/HOST-TIME/later-files.ORDER    a change set: those files at the revision ORDER (see `change_sets.py`)
"""

import hashlib
import io
import json
import os
import tarfile
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, fields
from pathlib import Path, PurePosixPath
from typing import Final, NamedTuple, Self

from tidegate_admin.recovery.backup.selection import Place, newest_of_each_server, restore_candidates
from tidegate_admin.units import size, utc
from tidegate_runtime.files import replace_file
from tidegate_runtime.hints import by_platform
from tidegate_wire.errors import ConfigError, IntegrityError
lazy from tidegate_core.cluster.backup import NodeCopy, check, read_copies

FORMAT_VERSION: Final = 2
"""The format of a backup or a change set with encrypted files. Any other has format 1, which earlier versions read."""
ENCRYPTED: Final = "encrypted-files"
"""The entry that holds those files (see `encryption.py`)."""
MANIFEST_NAME: Final = "server-backup.json"
PARTIAL_SUFFIX: Final = ".partial"
_FILES_NAME: Final = "files.tar"
_OLDER: Final = "give the folder of an older backup"


class Entry(NamedTuple):
    """A file, a directory or a symbolic link."""

    name: str
    """Its path below the machine's root."""
    mode: int
    content: bytes | None = None
    """None for a directory or a link."""
    link: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Manifest:
    """What a backup holds."""

    host: str
    time_ms: int
    """When copying began."""
    software: str
    root: str
    """The machine's root directory, which the paths in the settings start with."""
    services: Sequence[str]
    """The installed components."""
    has_ca_key: bool
    files_sha256: str
    previous_order: int = 0
    """The `order` of the server's newest backup in the same folder when this one was made."""
    history: str = ""
    number: int = 0
    """The id of its history, and its number there. They show which backups it may replace (see `selection.py`)."""
    forgotten_order: int = 0
    forgotten_folder: str = ""
    """If the server was rolled back, these two are the revision that it has lost, and the folder that has it."""
    dumped_sinks: Sequence[str] = ()
    """The sinks whose database was dumped into this backup."""
    failed_sinks: Sequence[str] = ()
    """Those whose database is on the server, and could not be dumped."""
    is_encrypted: bool = False
    """Whether its secrets open only with the CA's key."""

    @property
    def place(self) -> Place:
        """The backup's place in its history."""
        return Place(self.history, self.number)

    @property
    def files_order(self) -> int:
        """The revision of the backup's own files. It is below a lost revision, so that a restore prefers that one."""
        return self.forgotten_order - 1 if self.forgotten_order else self.order

    @property
    def order(self) -> int:
        """Sorts a server's backups as they were made. It is `time_ms`, unless the clock has been set back."""
        return max(self.time_ms, self.previous_order + 1)

    @property
    def name(self) -> str:
        """The name of the backup's folder."""
        return f"{self.host.replace(':', '_')}-{utc(self.time_ms, '%Y%m%dT%H%M%SZ')}"

    @property
    def moment(self) -> str:
        """`time_ms` as readable text, rounded down."""
        return utc(self.time_ms, "%Y-%m-%d %H:%M:%S UTC")


@dataclass(frozen=True, slots=True)
class ServerBackup:
    """One backup. Its methods raise `IntegrityError` if it is damaged, and `OSError` if it can't be read."""

    path: Path
    manifest: Manifest

    @classmethod
    def open(cls, path: Path) -> Self:
        """Read the manifest. Raises `ConfigError` if a later version has written it."""
        try:
            values = json.loads((path / MANIFEST_NAME).read_bytes())
            if (version := values["format_version"]) not in (1, FORMAT_VERSION):
                raise ConfigError(
                    f"{path} has format {version}, but this version reads formats up to {FORMAT_VERSION}",
                    hint=f"install Tidegate {values.get('software')} or later",
                )
            if values.pop("sha256") == digest_of(values):
                known = {field.name for field in fields(Manifest)} & values.keys()
                return cls(path, Manifest(**{name: values[name] for name in known}))
        except ValueError, KeyError, TypeError, FileNotFoundError:
            pass
        raise IntegrityError(f"{path / MANIFEST_NAME} is missing or damaged", hint=_OLDER)

    def entries(self) -> list[Entry]:
        """Verify and return the files."""
        file = self.path / _FILES_NAME
        content = file.read_bytes() if file.exists() else b""
        if hashlib.sha256(content).hexdigest() != self.manifest.files_sha256:
            raise IntegrityError(f"{file} is missing or damaged", hint=_OLDER)
        return unpack_entries(content, file)

    def node_copy(self) -> NodeCopy | None:
        """Return the manifest of the core node's data, if the server had a node."""
        if "core" not in self.manifest.services:
            return None
        try:
            return read_copies(self.path)[0]
        except (ConfigError, IntegrityError) as error:
            raise IntegrityError(str(error), hint=_OLDER) from error

    @property
    def cluster_id(self) -> str:
        """The cluster of the core node's data. It is empty without a node, or if that node's manifest is damaged."""
        with suppress(IntegrityError, OSError):
            return copy.cluster_id if (copy := self.node_copy()) else ""
        return ""

    def with_newer(self) -> list[Path]:
        """Return the folder of this backup, and those of the server's newer ones."""
        others = backups_of(self.path.parent, self.manifest.host)
        return [self.path, *(other.path for other in others if other.manifest.order > self.manifest.order)]

    def check(self) -> None:
        """Verify every file."""
        self.entries()
        if copy := self.node_copy():
            try:
                check(self.path, copy)
            except IntegrityError as error:
                raise IntegrityError(str(error), hint=_OLDER) from error


def has_encrypted(entries: Iterable[Entry]) -> bool:
    """Whether some of these files are encrypted."""
    return any(entry.name == ENCRYPTED for entry in entries)


def unpack_entries(content: bytes, file: Path) -> list[Entry]:
    """Return the entries of an archive that was read from `file`. Raises `IntegrityError` if one is out of bounds."""
    with tarfile.open(fileobj=io.BytesIO(content)) as archive:
        entries = [_entry(archive, member) for member in archive]
    for entry in entries:
        if entry.name.startswith("/") or ".." in PurePosixPath(entry.name).parts:
            raise IntegrityError(f"{file} names {entry.name!r}, which is outside of the machine's root")
    return entries


def _entry(archive: tarfile.TarFile, member: tarfile.TarInfo) -> Entry:
    file = archive.extractfile(member) if member.isfile() else None
    return Entry(member.name, member.mode, None if file is None else file.read(), member.linkname)


def write_files(path: Path, entries: Iterable[Entry]) -> str:
    """Write the files of a new backup, and return their checksum."""
    replace_file(path / _FILES_NAME, content := pack_entries(entries), mode=0o600)
    return hashlib.sha256(content).hexdigest()


def pack_entries(entries: Iterable[Entry]) -> bytes:
    """Return an archive of the entries."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for entry in entries:
            member = tarfile.TarInfo(entry.name)
            member.mode, member.size, member.linkname = entry.mode, len(entry.content or b""), entry.link
            if entry.content is None:
                member.type = tarfile.SYMTYPE if entry.link else tarfile.DIRTYPE
            archive.addfile(member, io.BytesIO(entry.content or b""))
    return buffer.getvalue()


def write_manifest(path: Path, manifest: Manifest) -> None:
    """Write the manifest of a new backup, with a checksum. All other files must have been written."""
    values = {"format_version": FORMAT_VERSION if manifest.is_encrypted else 1, **asdict(manifest)}
    replace_file(path / MANIFEST_NAME, json.dumps(values | {"sha256": digest_of(values)}).encode(), mode=0o600)


def digest_of(values: object) -> str:
    """Return the checksum of what a file of JSON holds."""
    return hashlib.sha256(json.dumps(values, sort_keys=True).encode()).hexdigest()


def finished_backups(folder: Path) -> list[Path]:
    """Return the finished backups in a folder, readable or not. Those of one server are ordered by time."""
    paths = sorted(folder.glob("*-" + "[0-9]" * 8 + "T" + "[0-9]" * 6 + "Z"))
    return [path for path in paths if path.is_dir()]


def backups_of(folder: Path, host: str) -> list[ServerBackup]:
    """Return one server's backups whose manifest this version can read, oldest first."""
    found = []
    for path in finished_backups(folder):
        with suppress(ConfigError, IntegrityError):
            found.append(ServerBackup.open(path))
    own = [backup for backup in found if backup.manifest.host == host]
    return sorted(own, key=lambda backup: backup.manifest.order)


def find_backup(path: Path, cluster_id: str = "") -> ServerBackup:
    """Return the backup at this path, or the newest one in this folder. A damaged one is never passed over.

    If the folder has backups of several clusters, the newest one of `cluster_id` is returned.

    Raises:
        ConfigError: there is none, or the folder has those of several servers, or of several other clusters.
        IntegrityError: its manifest is damaged.
    """
    if not os.access(path, os.R_OK | os.X_OK):
        how = by_platform(packages="use sudo", container="let the container's user read it")
        raise ConfigError(f"{path} is not a folder that you may read", hint=f"mount the backup's disk, and {how}")
    if path.suffix != PARTIAL_SUFFIX and ((path / MANIFEST_NAME).exists() or (path / _FILES_NAME).exists()):
        return ServerBackup.open(path)
    complete = finished_backups(path)
    newest = newest_of_each_server(complete)
    if not newest:
        is_of_nodes = any(path.glob("node-*/backup.json")) and path.suffix != PARTIAL_SUFFIX
        hint = "this is for `tidegate cluster restore`" if is_of_nodes else "is the backup's disk mounted?"
        raise ConfigError(f"{path} holds no finished backup of a server", hint=hint)
    if len(newest) > 1:
        choices = " or ".join(map(str, newest))
        raise ConfigError(f"{path} holds the backups of {len(newest)} servers", hint=f"give {choices}")
    backups = {backup.path: backup for backup in backups_of(path, ServerBackup.open(newest[0]).manifest.host)}
    candidates = restore_candidates({backup.path: backup.cluster_id for backup in backups.values()}, cluster_id)
    if len(candidates) > 1:
        choices = " or ".join(_with_size(backups[candidate]) for candidate in candidates)
        raise ConfigError(
            f"{path} holds the backups of {len(candidates)} clusters, because the server has started anew at some "
            "time; the newest backup may lack the events that you want",
            hint=f"give {choices}",
        )
    for later in complete[complete.index(candidates[0]) + 1 :]:  # a damaged one among these may be the newest
        ServerBackup.open(later).node_copy()
    return backups[candidates[0]]


def _with_size(backup: ServerBackup) -> str:
    copy = backup.node_copy()
    return f"{backup.path} (cluster {backup.cluster_id}, {size(copy.size_bytes if copy else None)})"
