"""Reads and writes a server's two records about its backups, which are in /etc/tidegate and in no backup.

`last-backup.json` says where and when the last backup was made. `last-changes.json` lists the revisions that the server
has issued, and says which of them each backup has. On disk, a revision is called `order`, and a lost one `forgotten`.
"""

import hashlib
import json
import shlex
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import ClassVar, NamedTuple, Self

from tidegate_admin.recovery.backup.revisions import LostRevision, with_next_revision
from tidegate_admin.service_names import ServiceName
from tidegate_admin.trust.ca.folder import CA_CERTIFICATE
from tidegate_runtime.disks.usage import BackupUsage, usage_in
from tidegate_runtime.files import replace_file
from tidegate_runtime.hints import as_root


class Coverage(NamedTuple):
    """Whether the last backup has a sink's database."""

    reason: str = ""
    """Why it does not. It is empty if it does."""
    remedy: str = ""
    is_failure: bool = False
    """Whether the database is on this machine, and so would be lost with it."""

    def told(self, sink: str) -> tuple[str, str]:
        """Return the problem and its remedy in words."""
        declare = f"{ServiceName.parse(sink).install_command} --set backed_up_elsewhere=true"
        text = f"the PostgreSQL database of {sink} is not in the backup, because {self.reason}"
        return text, f"{self.remedy}; if it has a backup of its own, run `{declare}`"


class Standby(NamedTuple):
    """A restored server that is not known to have taken the old server's place (see `takeover.py`)."""

    backup: str
    """The backup that it was restored from."""
    since_ms: int
    rejoins_cluster: bool

    def told(self) -> tuple[str, str]:
        """Return the state and its remedy in words."""
        folder = str(Path(self.backup).parent)
        text = f"no site has connected since the restore, so this server writes neither changes nor backups to {folder}"
        command = as_root(f"tidegate server backup {shlex.quote(folder)} --take-over")
        return text, f"that ends with the first site, or with `{command}` if the old server is gone for good"


@dataclass(frozen=True, slots=True, kw_only=True)
class LastBackup:
    """The state of a server's backups. Every user may read it."""

    NAME: ClassVar[str] = "last-backup.json"

    path: str = ""
    """The last good backup. It is empty if there is none."""
    time_ms: int = 0
    ca_sha256: str = ""
    """`ca_digest` at that time."""
    failure: str = ""
    """Why the latest attempt failed, if it did."""
    daily_path: str = ""
    """The last good backup in the timer's folder. A single backup to another folder does not change it."""
    daily_time_ms: int = 0
    daily_mount: str = ""
    """The mount point of the disk that `daily_path` is on."""
    daily_usage: BackupUsage | None = None
    is_paused: bool = False
    """Whether `failure` is that the backup would have taken the room of the core."""
    former_time_ms: int = 0
    """The time of the last backup of a cluster that the server has given up. Its accounts are newer than that."""
    databases: dict[str, Coverage] = field(default_factory=dict)
    """For each PostgreSQL sink whose database is not backed up elsewhere."""
    losses: list[str] = field(default_factory=list)
    """Describes each earlier backup that is kept because a database has lost rows since."""
    daily_dumps_bytes: int = 0
    """The size of the dumps in the last daily backup. `daily_usage` leaves them out, because they give way."""
    standby: Standby | None = None

    @classmethod
    def read(cls, etc: Path) -> Self:
        """Read the record in /etc/tidegate. One that is missing or damaged means that no backup is known."""
        with suppress(OSError, ValueError, KeyError, TypeError, AttributeError):
            values = json.loads(cls.file(etc).read_bytes())
            names = ("path", "ca_sha256", "failure", "daily_path", "daily_mount")
            texts = {name: str(values.get(name, "")) for name in names}
            daily_ms, former_ms = (int(values.get(name, 0)) for name in ("daily_time_ms", "former_time_ms"))
            return cls(
                time_ms=int(values["time_ms"]),
                daily_time_ms=daily_ms,
                former_time_ms=former_ms,
                daily_usage=usage_in(BackupUsage, values.get("daily_usage")),
                is_paused=values.get("is_paused") is True,
                databases={name: Coverage(*row) for name, row in values.get("databases", {}).items()},
                losses=list(map(str, values.get("losses", ()))),
                daily_dumps_bytes=int(values.get("daily_dumps_bytes", 0)),
                standby=Standby(*values["standby"]) if values.get("standby") else None,
                **texts,
            )
        return cls()

    @property
    def newest_time_ms(self) -> int:
        """The time of the server's last backup of any cluster, or 0."""
        return self.time_ms or self.former_time_ms

    def followed_by(self, path: Path, time_ms: int, ca_sha256: str, *, is_daily: bool) -> Self:
        """Return the record after a good backup. If it `is_daily`, it is in the timer's folder."""
        last = replace(self, path=str(path), time_ms=time_ms, ca_sha256=ca_sha256, failure="", is_paused=False)
        if not is_daily:
            return last
        mount = next(filter(Path.is_mount, path.resolve().parents))
        return replace(last, daily_path=str(path), daily_time_ms=time_ms, daily_mount=str(mount))

    @property
    def paths(self) -> list[str]:
        """The backups that get the server's changes: the last one, and the last daily one."""
        return sorted({self.path, self.daily_path} - {"", self.standby.backup if self.standby else ""})

    @classmethod
    def file(cls, etc: Path) -> Path:
        """The record's file."""
        return etc / cls.NAME

    def write(self, etc: Path) -> None:
        """Replace the record."""
        replace_file(self.file(etc), json.dumps(asdict(self)).encode(), mode=0o644)


def has_timer(etc: Path) -> bool:
    """Return whether the server makes daily backups."""
    return (etc.parent / "systemd/system/tidegate-backup.timer").exists()


def ca_digest(etc: Path) -> str:
    """Return a text that changes when the server's trusted CAs do."""
    with suppress(OSError):
        return hashlib.sha256((etc / "tls" / CA_CERTIFICATE).read_bytes()).hexdigest()
    return ""


class Problem(NamedTuple):
    """Why a backup lacks the server's changes, or could not be checked."""

    kind: str
    text: str
    hint: str


@dataclass(slots=True, kw_only=True)
class KeptChanges:
    """The revisions that the server has issued (see `revisions.py`), and how far each backup has them."""

    NAME: ClassVar[str] = "last-changes.json"

    issued: list[int] = field(default_factory=list)
    """The latest revisions, oldest first."""
    files_stamp: str = ""
    metadata_stamp: str = ""
    """These two change when the server's files or the core's metadata do."""
    backup_with_ca: str = ""
    """The backup that last got the CA's folder."""
    orders: dict[str, int] = field(default_factory=dict)
    """The revision of each backup's change set, by the backup's path."""
    problems: dict[str, Problem] = field(default_factory=dict)
    """By the backup's path."""
    forgotten: LostRevision | None = None
    """The lost revision. It stays until a restore or a recovery brings it back, or the operator gives it up."""

    @classmethod
    def read(cls, etc: Path) -> Self:
        """Read the record in /etc/tidegate. One that is missing or damaged means that no backup has the changes."""
        with suppress(OSError, ValueError, KeyError, TypeError, AttributeError):
            kept = cls(**json.loads((etc / cls.NAME).read_bytes()))
            kept.issued, kept.orders = [*map(int, kept.issued)], dict(kept.orders)
            kept.problems = {path: Problem(*row) for path, row in kept.problems.items()}
            kept.forgotten = LostRevision(*kept.forgotten) if kept.forgotten else None
            return kept
        return cls()

    def write(self, etc: Path) -> None:
        """Replace the record, if it has changed."""
        if self != self.read(etc):
            replace_file(etc / self.NAME, json.dumps(asdict(self)).encode(), mode=0o644)

    @property
    def order(self) -> int:
        """The newest revision, or 0."""
        return self.issued[-1] if self.issued else 0

    def changed(self, files_stamp: str, now_ms: int) -> None:
        """Issue a revision for a new state of the server's files."""
        self.files_stamp, self.issued = files_stamp, with_next_revision(self.issued, now_ms)
