"""Lets a service's dynamic user read private files in place, through their groups.

A systemd credential is copied only when the service starts. An edge has to see a deleted account at once.
"""

import os
import stat
import subprocess
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from tidegate_runtime.hints import repeat_as_root
from tidegate_wire.errors import RefusedError

GROUP: Final = "tidegate"
"""The group of the files that had no group of their own. Only the service is in it."""


def groups_for(root: Path, files: Iterable[Path]) -> list[int]:
    """Return the groups that may read these private files. Root's group is never one, because it may read much more."""
    return sorted({status.st_gid for _, status, right in _private(root, files) if _has_group(status, right)})


def give_groups(root: Path, files: Iterable[Path]) -> None:
    """Give each private file a group that may read it, and each private folder above it one that may enter it.

    No other user gains access. A file of another service, such as mosquitto, keeps that service's own group.

    Raises:
        RefusedError, OSError: the group can't be created, or a file can't be changed.
    """
    if not (root / "etc/group").exists():  # the directory is no system, so it has no service users
        return
    for path, status, right in _private(root, files):
        if not _has_group(status, right):
            group = status.st_gid if _is_owners_group(root, status) else _service_group(root)
            os.chown(path, -1, group)
            path.chmod(stat.S_IMODE(status.st_mode) & ~stat.S_IRWXG | right)


def _private(root: Path, files: Iterable[Path]) -> Iterator[tuple[Path, os.stat_result, int]]:
    """Yield what other users may not read or enter, with the group's right that it needs."""
    for file in filter(Path.is_file, files):
        for path in dict.fromkeys(one.resolve() for one in (file, *file.parents, *file.resolve().parents)):
            status, right = path.stat(), stat.S_IXGRP if path.is_dir() else stat.S_IRGRP
            if root.resolve() in path.parents and not status.st_mode & right >> 3:
                yield path, status, right


def _has_group(status: os.stat_result, right: int) -> bool:
    return status.st_gid != 0 and bool(status.st_mode & right)


def _is_owners_group(root: Path, status: os.stat_result) -> bool:
    """Whether the file's group has only its owner, who is not root."""
    users = {row[2] for row in _rows(root / "etc/passwd") if row[3] == str(status.st_gid)}
    has_members = any(row[3] for row in _rows(root / "etc/group") if row[2] == str(status.st_gid))
    return status.st_gid != 0 and users == {str(status.st_uid)} and not has_members


def _service_group(root: Path) -> int:
    if not any(row[0] == GROUP for row in _rows(root / "etc/group")):
        prefix = [] if root == Path("/") else ["--prefix", str(root)]
        command = ["/usr/sbin/groupadd", "--system", *prefix, GROUP]
        if (done := subprocess.run(command, capture_output=True, text=True, check=False)).returncode:
            raise RefusedError(
                f"the group {GROUP} for the service's private files can't be created: {done.stderr.strip()}",
                hint=f"{repeat_as_root()}, or give the files a group that may read them",
            )
    return next(int(row[2]) for row in _rows(root / "etc/group") if row[0] == GROUP)


def _rows(file: Path) -> list[list[str]]:
    """Read a table of accounts. The modules `pwd` and `grp` would not read that of a mounted SD card."""
    lines = file.read_text(encoding="utf-8", errors="replace").splitlines() if file.exists() else []
    return [row for line in lines if len(row := line.split(":")) >= 4]
