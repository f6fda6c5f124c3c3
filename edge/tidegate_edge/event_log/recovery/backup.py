"""Backs up an event log into one file, even while the edge runs, and restores such a file."""

import os
import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tidegate_edge.errors import EventLogDamaged, EventLogFailed
from tidegate_edge.event_log.opening import FILE_NAME, DirectoryLock, owner_of, prepare_directory, verify
from tidegate_edge.event_log.recovery.duplicates import mark_rolled_back
from tidegate_edge.event_log.recovery.epochs import disown_epochs
from tidegate_edge.event_log.storage.database import read_only
from tidegate_edge.event_log.storage.space import replace_database, sync_file
from tidegate_edge.event_log.storage.wal import wal_of
from tidegate_runtime.files import replace_file, sync_folder
from tidegate_runtime.private_files import create_private_file
from tidegate_wire.errors import ConfigError

DESIRED_NAME: Final = "wanted-settings.json"
"""The file of the desired configuration, which is beside the log. In a backup, it is the `meta` row with this name."""
KEPT_OPEN_NAME: Final = "device-accounts.open"
"""The file that says which listeners have stayed open since an upgrade. A backup holds it in the same way."""
_FILES_BESIDE: Final = (DESIRED_NAME, KEPT_OPEN_NAME)


@dataclass(frozen=True, slots=True, kw_only=True)
class Backup:
    """A summary of a backup's contents."""

    edge: str
    events: int
    size_bytes: int


def back_up(data_dir: Path, target: Path) -> Backup:
    """Write the log as of one commit to `target`, which appears whole or not at all.

    All pages are copied in one step. The sqlite3 shell's `.backup` copies a hundred at a time, and restarts at every
    commit.

    Raises:
        ConfigError: there is no log, or `target` is one of its files.
        EventLogDamaged, EventLogTooNew: the log could not be restored.
        EventLogFailed: it can't be read, or `target` can't be written.
    """
    path = data_dir / FILE_NAME
    with _copying(path, target) as partial:
        if not path.is_file():
            raise ConfigError(f"{data_dir} has no event log", hint="give the edge's --data-dir")
        if target.resolve().parent == data_dir.resolve() and target.name.startswith(f"{path.stem}."):
            raise ConfigError(
                f"{target} is a file name that the event log itself uses", hint="name a file on another disk"
            )
        create_private_file(partial)
        is_immutable = bool(os.statvfs(path).f_flag & os.ST_RDONLY) and not wal_of(path).exists()
        with closing(read_only(path, is_immutable=is_immutable)) as source, closing(sqlite3.connect(partial)) as copy:
            source.backup(copy)
            copy.execute("PRAGMA journal_mode = DELETE")  # one file, which can be read on a read-only medium
            for name in _FILES_BESIDE:
                with suppress(FileNotFoundError), copy:
                    copy.execute("REPLACE INTO meta VALUES (?, ?)", (name, (data_dir / name).read_bytes()))
        backup = _examine(partial, path)
        sync_file(partial)
        partial.replace(target)
        sync_folder(target.parent)
    return backup


def restore(source: Path, data_dir: Path, *, replace: bool = False, resend: bool = False) -> Backup:
    """Restore a backup as the event log of `data_dir`.

    With `replace`, an existing log moves to a folder `replaced-N`. With `resend`, the backup's backlog is sent even if
    it was delivered since. An existing desired configuration is kept, and so is the record of open listeners.

    Raises:
        EventLogInUse: an edge runs on the directory.
        ConfigError: there is no such backup, or the directory has a log and `replace` is not given.
        EventLogDamaged, EventLogTooNew: the backup can't be used.
        EventLogFailed: it can't be read, or the directory can't be written.
    """
    path = data_dir / FILE_NAME
    with _copying(source, path) as partial:
        if not source.is_file():
            raise ConfigError(f"{source} is not a file", hint="give a file that `tidegate edge backup` created")
        backup = _examine(source, source)
        prepare_directory(data_dir)
        lock = DirectoryLock(data_dir)
        try:
            if path.exists() and not replace:
                raise ConfigError(
                    f"{data_dir} has an event log, perhaps with events that the core does not have",
                    hint="--replace moves it aside",
                )
            create_private_file(partial)
            with closing(read_only(source)) as original, closing(sqlite3.connect(partial)) as copy:
                original.backup(copy)
                with copy:
                    beside = copy.execute("SELECT key, value FROM meta WHERE key IN (?, ?)", _FILES_BESIDE).fetchall()
                    copy.execute("DELETE FROM meta WHERE key IN (?, ?)", _FILES_BESIDE)
                    if resend:
                        disown_epochs(copy)
            files = [partial, lock.path]
            for name, content in beside:
                if not (data_dir / name).exists():
                    replace_file(data_dir / name, content, mode=0o600)
                    files.append(data_dir / name)
            if os.geteuid() == 0:  # the edge runs as whoever owns its directory
                owner = data_dir.stat()
                for made in files:
                    shutil.chown(made, owner.st_uid, owner.st_gid)
            mark_rolled_back(data_dir)
            replace_database(path, partial, "replaced")
        finally:
            lock.release()
    return backup


@contextmanager
def _copying(source: Path, target: Path) -> Iterator[Path]:
    """Yield a temporary path to write to, which is removed afterwards."""
    partial = target.parent / f"{target.name}.partial"
    try:
        try:
            partial.unlink(missing_ok=True)
            yield partial
        finally:
            partial.unlink(missing_ok=True)
    except (OSError, sqlite3.OperationalError) as error:
        raise EventLogFailed(
            f"{source} can't be copied to {target}: {error}",
            hint="check the permissions and the free space of both locations",
        ) from error
    except sqlite3.DatabaseError as error:
        raise EventLogDamaged(f"{source} is not a valid event log: {error}", hint="nothing was changed") from error


def _examine(path: Path, shown_as: Path) -> Backup:
    with closing(read_only(path)) as connection:
        edge = owner_of(connection, shown_as)
        events = verify(connection)
    return Backup(edge=edge, events=events, size_bytes=path.stat().st_size)
