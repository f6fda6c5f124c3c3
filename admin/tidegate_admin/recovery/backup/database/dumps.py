"""Reads and writes a database's part of a backup, and finds the dumps that a restore uses.

BACKUP/database-N/database.json   what was dumped, and the checksums
BACKUP/database-N/database.dump   the output of `pg_dump --format=custom`
BACKUP/database-N/roles.sql       the output of `pg_dumpall --roles-only`
BACKUP/database-N/protected       an empty file, added if the next dump lacks many of this one's rows
"""

import hashlib
import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, fields
from pathlib import Path
from typing import Final, Self

from tidegate_admin.recovery.backup.database.row_counts import RowCounts
from tidegate_admin.recovery.backup.database.selection import Contents, Sibling, search_order, substitutes
from tidegate_admin.recovery.backup.folder import ServerBackup, backups_of, digest_of
from tidegate_admin.units import utc
from tidegate_runtime.files import replace_file
from tidegate_wire.errors import IntegrityError

FOLDER_PREFIX: Final = "database-"
ARCHIVE_NAME: Final = "database.dump"
PROTECTED_NAME: Final = "protected"
ROLES_NAME: Final = "roles.sql"
_RECORD_NAME: Final = "database.json"
_REMEDY: Final = "give the folder of an older backup, or add --without-database"


@dataclass(frozen=True, slots=True, kw_only=True)
class Record:
    """What a dump holds."""

    name: str
    port: int
    is_pooled: bool
    """Whether the sinks reach the database through a pooler, and so know it by another port and perhaps name."""
    sinks: Sequence[str]
    time_ms: int
    major_version: int
    extensions: Mapping[str, str]
    """Their versions, by name."""
    preloaded: Mapping[str, str] = field(default_factory=dict)
    """The libraries that the server preloaded, in their order, each with its extension in this database, or ''."""
    database_settings: Sequence[str] = field(default_factory=list)
    """The extensions' settings that named this database. Both fields are empty if they are unknown."""
    identity: str
    """It changes when the database or the sinks' tables are created again."""
    has_events: bool
    tables: Mapping[str, RowCounts]
    """The sinks' tables of events, values and hourly summaries, by name."""
    database_bytes: int
    size_bytes: int
    sha256s: Mapping[str, str]

    @property
    def key(self) -> str:
        """Tells the databases of a machine apart."""
        return f"{self.name} at port {self.port}"

    @property
    def contents(self) -> Contents:
        """The database and its sinks."""
        return Contents(self.key, self.sinks)

    @property
    def moment(self) -> str:
        """`time_ms` as readable text."""
        return utc(self.time_ms, "%Y-%m-%d %H:%M:%S UTC")


@dataclass(frozen=True, slots=True)
class Dump:
    """One dump. Its methods raise `IntegrityError` if it is damaged, and `OSError` if it can't be read."""

    path: Path
    record: Record

    @classmethod
    def open(cls, path: Path) -> Self:
        """Read the record."""
        with suppress(ValueError, KeyError, TypeError, AttributeError, FileNotFoundError):
            values = json.loads((path / _RECORD_NAME).read_bytes())
            if values.pop("sha256") == digest_of(values):
                return cls(path, Record(**{one.name: values[one.name] for one in fields(Record) if one.name in values}))
        raise IntegrityError(f"{path / _RECORD_NAME} is missing or damaged", hint=_REMEDY)

    def complete(self) -> None:
        """Write the record of a new dump."""
        values = asdict(self.record)
        replace_file(self.path / _RECORD_NAME, json.dumps(values | {"sha256": digest_of(values)}).encode(), mode=0o600)

    def check(self) -> None:
        """Verify both files."""
        for name in (ARCHIVE_NAME, ROLES_NAME):
            with suppress(FileNotFoundError), (self.path / name).open("rb") as file:
                if hashlib.file_digest(file, "sha256").hexdigest() == self.record.sha256s[name]:
                    continue
            raise IntegrityError(f"{self.path / name} is missing or damaged", hint=_REMEDY)


def dumps_in(backup: Path) -> Iterator[Dump]:
    """Yield a backup's dumps whose record is intact."""
    for path in sorted(backup.glob(f"{FOLDER_PREFIX}*")):
        with suppress(IntegrityError):
            yield Dump.open(path)


def dumps_for(backup: ServerBackup) -> list[Dump]:
    """Return the dumps to restore with a backup: its own, or else those of the next newer or older backup.

    Raises:
        IntegrityError, OSError: a dump that the backup had is gone, and no other backup has that database.
    """
    restored, *siblings = (
        Sibling(sibling.path, sibling.manifest.order, sibling.cluster_id)
        for sibling in (backup, *backups_of(backup.path.parent, backup.manifest.host))
    )
    found = list(map(Dump.open, sorted(backup.path.glob(f"{FOLDER_PREFIX}*"))))
    others = {dump.path: dump for path in search_order(restored, siblings) for dump in dumps_in(path)}
    offered = {path: dump.record.contents for path, dump in others.items()}
    found += [others[path] for path in substitutes([dump.record.contents for dump in found], offered)]
    if lacking := {*backup.manifest.dumped_sinks}.difference(*(dump.record.sinks for dump in found)):
        raise IntegrityError(
            f"{backup.path} no longer has the database of {min(lacking)}, and no backup beside it has",
            hint="restore from the folder with all the backups, or add --without-database",
        )
    return found
