"""Remembers the server's last backup, and adds to it what must not be lost with the server.

A restore must not let a revoked site back in, or make a grown cluster's first node believe that it is alone. So
revocations, new nodes and the names of new sites are written into the last backup, and into the last daily one, at once
if their folders can be reached.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Final, Self

from tidegate_admin.ca.folder import CA_CERTIFICATE, CaFolder
from tidegate_runtime.files import replace_file

LATER_SITE_LIST: Final = "later-site-list"
LATER_NODES: Final = "later-nodes"
LATER_SITES: Final = "later-sites"
_NAME: Final = "last-backup.json"


@dataclass(frozen=True, slots=True, kw_only=True)
class LastBackup:
    """The state of a server's backups. Every user may read it."""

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

    @classmethod
    def read(cls, etc: Path) -> Self:
        """Read the record in /etc/tidegate. One that is missing or damaged means that no backup is known."""
        with suppress(OSError, ValueError, KeyError, TypeError, AttributeError):
            values = json.loads(cls.file(etc).read_bytes())
            names = ("path", "ca_sha256", "failure", "daily_path", "daily_mount")
            texts = {name: str(values.get(name, "")) for name in names}
            return cls(time_ms=int(values["time_ms"]), daily_time_ms=int(values.get("daily_time_ms", 0)), **texts)
        return cls()

    def followed_by(self, path: Path, time_ms: int, ca_sha256: str, *, is_daily: bool) -> Self:
        """Return the record after a good backup. If it `is_daily`, it is in the timer's folder."""
        last = replace(self, path=str(path), time_ms=time_ms, ca_sha256=ca_sha256, failure="")
        if not is_daily:
            return last
        mount = next(filter(Path.is_mount, path.resolve().parents))
        return replace(last, daily_path=str(path), daily_time_ms=time_ms, daily_mount=str(mount))

    @staticmethod
    def file(etc: Path) -> Path:
        """The record's file."""
        return etc / _NAME

    def write(self, etc: Path) -> None:
        """Replace the record."""
        replace_file(self.file(etc), json.dumps(asdict(self)).encode(), mode=0o644)


def ca_digest(etc: Path) -> str:
    """Return a text that changes when the server's trusted CAs do."""
    with suppress(OSError):
        return hashlib.sha256((etc / "tls" / CA_CERTIFICATE).read_bytes()).hexdigest()
    return ""


def add_site_list(ca_dir: Path) -> str:
    """Copy the CA's site list into the last backups, if there are any. Return why that failed, or an empty text."""
    problems = []
    for path in _last_backups(ca_dir):
        try:
            replace_file(Path(path, LATER_SITE_LIST), CaFolder(ca_dir).site_list.read_bytes(), mode=0o600)
        except OSError as error:
            problems.append(f"the backup {path} can't be written: {error.strerror}")
    return "; ".join(problems)


def _last_backups(ca_dir: Path) -> list[str]:
    last = LastBackup.read(ca_dir.absolute().parent)
    return sorted({last.path, last.daily_path} - {""})


def add_later(ca_dir: Path, kind: str, names: Iterable[str]) -> None:
    """Note new sites, or the addresses of new nodes, in the last backups, if that is possible."""
    for path in _last_backups(ca_dir):
        with suppress(OSError):
            lines = sorted({*read_later(kind, [Path(path)]), *names})
            replace_file(Path(path, kind), "".join(f"{line}\n" for line in lines).encode(), mode=0o600)


def read_later(kind: str, backups: Iterable[Path]) -> set[str]:
    """Return what `add_later` has noted in these backups."""
    files = filter(Path.exists, (backup / kind for backup in backups))
    return {line for file in files for line in file.read_text(encoding="utf-8", errors="replace").split()}
