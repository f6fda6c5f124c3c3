"""Implements `tidegate server backup`.

A backup is written into the folder HOST.partial, and gets its name only once it is complete and has been read back.
Older backups are deleted only after that. `selection.py` decides which, and `database/room.py` decides on their dumps.
"""

import fcntl
import os
import shutil
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from importlib import metadata
from pathlib import Path
from typing import Any

from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.install.server.record import ServerRecord
from tidegate_admin.install.service_manager import is_in_containers
from tidegate_admin.notices import Notice
from tidegate_admin.recovery.backup import selection
from tidegate_admin.recovery.backup.changes import find_lost_revision, give_up_lost_revision
from tidegate_admin.recovery.backup.collecting import collect, has_ca_key, protected
from tidegate_admin.recovery.backup.database.dumps import ARCHIVE_NAME, FOLDER_PREFIX, Dump, dumps_in
from tidegate_admin.recovery.backup.database.keeping import FolderDumps
from tidegate_admin.recovery.backup.folder import (
    PARTIAL_SUFFIX,
    Entry,
    Manifest,
    ServerBackup,
    backups_of,
    has_encrypted,
    write_files,
    write_manifest,
)
from tidegate_admin.recovery.backup.history import last_place, notices_about, summarize, take_place
from tidegate_admin.recovery.backup.last import LastBackup, ca_digest
from tidegate_admin.recovery.backup.schedule import Schedule
from tidegate_admin.recovery.backup.takeover import check_may_write, settle
from tidegate_admin.recovery.lost_data import bridge_refusal, known_cluster
from tidegate_admin.units import size
from tidegate_runtime.address import Address
from tidegate_runtime.disks.room import disk_of, headroom_bytes, room_bytes
from tidegate_runtime.disks.usage import BackupUsage
from tidegate_runtime.files import read_text, sync_folder
from tidegate_wire.errors import ConfigError, IntegrityError, RefusedError, TidegateError
lazy from tidegate_admin.recovery.node_backup import back_up_node


class _PausedError(RefusedError):
    """The backup would take the room that the core needs."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MadeBackup:
    """A new backup."""

    backup: ServerBackup
    size_bytes: int
    deleted: Sequence[Path]
    """The oldest backups, which `keep` did not allow."""
    notices: Sequence[Notice]
    is_doubtful: bool = False
    """Whether it follows backups of another cluster, and is the first of its own or holds no events."""
    dumps: Sequence[Dump] = ()


def back_up_server(
    layout: ServerLayout,
    folder: Path,
    *,
    keep: int,
    with_ca_key: bool,
    daily: bool = False,
    use_own_accounts: bool = False,
    take_over: bool = False,
) -> MadeBackup:
    """Write a new backup into `folder`, and then delete all but the newest `keep` of this server's history.

    With `daily`, a timer then repeats this. On a server that was rolled back, the newer changes in the earlier backups
    stay and still count at a restore, unless `use_own_accounts` gives them up. A restored server that no site
    has reached needs `take_over` for the old server's folder.

    Raises:
        TidegateError, OSError: no backup was made, and the earlier ones are unchanged.
    """
    if not (layout.has_service("core") or layout.has_service("bridge")):
        raise ConfigError(
            f"this machine has no core node and no bridge: nothing is installed in {layout.etc}",
            hint="run this on a gateway's server; for an edge, use `tidegate edge backup`",
        )
    if take_over:
        settle(layout, is_declared=True)
    check_may_write(layout, folder)
    schedule = Schedule(layout.root)
    unit = read_text(schedule.service) if schedule.timer.exists() else ""
    unit = schedule.service_text(folder, keep=keep, with_ca_key=with_ca_key) if daily else unit
    of_timer = [Entry(str(schedule.service.relative_to(layout.root)), 0o644, unit.encode())] if unit else []
    is_daily = schedule.writes_to(unit, folder)
    try:
        if is_daily and not daily:
            _check_mounted(LastBackup.read(layout.etc).daily_mount, folder)
        with _locked(folder), ExitStack() as cleanup:
            made = _back_up(
                layout,
                folder,
                of_timer,
                cleanup,
                keep=keep,
                with_ca_key=with_ca_key,
                is_daily=is_daily,
                use_own_accounts=use_own_accounts,
            )
    except (TidegateError, OSError) as error:
        with suppress(OSError):
            is_paused = isinstance(error, _PausedError)
            replace(LastBackup.read(layout.etc), failure=str(error), is_paused=is_paused).write(layout.etc)
        if isinstance(error, TidegateError):
            raise
        raise ConfigError(
            f"no backup was made: {error}", hint=f"check that {folder} is mounted and has room"
        ) from error
    if daily or (unit and not schedule.changes_timer.exists()):
        schedule.install(unit)
    return made


def _check_mounted(mount: str, folder: Path) -> None:
    """Refuse a daily backup whose disk is not mounted, because it would go to the disk below the mount point.

    The systemd unit waits only for a disk that is in /etc/fstab.
    """
    if mount and not Path(mount).is_mount():
        raise RefusedError(
            f"no backup was made, because the disk of the daily backups is not mounted at {mount}",
            hint=f"mount it, and add it to /etc/fstab; to use {folder} as it is now, add --daily",
        )


@contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """Wait for other backups into this folder. The parent has to exist, because it may be a disk that is missing."""
    folder.mkdir(mode=0o700, exist_ok=True)
    with open(folder / ".tidegate-lock", "ab", opener=lambda path, flags: os.open(path, flags, 0o600)) as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def _back_up(
    layout: ServerLayout,
    folder: Path,
    further: list[Entry],
    cleanup: ExitStack,
    *,
    keep: int,
    with_ca_key: bool,
    is_daily: bool,
    use_own_accounts: bool,
) -> MadeBackup:
    services = layout.installed()
    settings = {name: dict(layout.installation(name).settings()) for name in services}
    host, data_dir = _host(layout, settings), settings.get("core", {}).get("data_dir")
    if data_dir:
        _check_has_cluster(layout, has_own_bridge=not settings.get("bridge", {}).get("client_properties"))
    staging = _make_staging(layout, folder / f"{host.replace(':', '_')}{PARTIAL_SUFFIX}", data_dir, cleanup)
    older = backups_of(folder, host)
    places = {backup.path: backup.manifest.place for backup in older}
    own = selection.in_history(last_place(data_dir or layout.etc, older), places)
    dumps, shares_disk = FolderDumps(own), (data_dir or layout.etc).stat().st_dev == folder.stat().st_dev
    dumps.make_room((needed_bytes := _size_of(data_dir) if data_dir else 0) - room_bytes(folder))
    _check_room(folder, needed_bytes, shares_disk=shares_disk)

    lost = find_lost_revision(layout, folder)
    lacks = None if use_own_accounts else lost
    if any(backup.manifest.time_ms // 1000 == int(time.time()) for backup in older):
        time.sleep(1)  # the name has whole seconds
    place = take_place(data_dir or layout.etc, older)
    time_ms, ca_sha256 = time.time_ns() // 1_000_000, ca_digest(layout.etc)
    entries, notices = collect(layout, settings, with_ca_key=with_ca_key)
    stored = protected(layout, entries + further, is_asked=not with_ca_key)
    if not (with_ca_key or has_encrypted(stored)):
        notices.append(
            Notice("warning", f"the backup is not encrypted, because {layout.authorities} has no CA of Tidegate's")
        )
    manifest = Manifest(
        host=host,
        time_ms=time_ms,
        software=metadata.version("tidegate"),
        root=str(layout.root),
        services=services,
        has_ca_key=has_ca_key(entries),
        is_encrypted=has_encrypted(stored),
        files_sha256=write_files(staging, stored),
        previous_order=older[-1].manifest.order if older else 0,
        history=place.history,
        number=place.number,
        forgotten_order=lacks.revision if lacks else 0,
        forgotten_folder=lacks.folder if lacks else "",
    )
    if data_dir:
        back_up_node(staging, data_dir, layout.installation("core").config)
    # The dump comes second, so it has every event that the core's retention may delete before a restore.
    dumped_sinks = dumps.write(layout, staging, [_size_of(path) for path in (*own, staging)], keep)
    made = _complete(staging, replace(manifest, dumped_sinks=dumped_sinks, failed_sinks=dumps.failed_sinks))
    last = LastBackup.read(layout.etc)
    last = last if further else LastBackup(standby=last.standby)  # without a timer, no backup is the daily one
    replace(last, databases=dumps.coverage).followed_by(made.path, time_ms, ca_sha256, is_daily=is_daily).write(
        layout.etc
    )
    if lost and use_own_accounts:
        give_up_lost_revision(layout)
        notices.append(Notice("note", f"this server's accounts now replace the newer ones in {lost.folder}"))

    *earlier, new = summarize([*older, made])
    notices += notices_about(earlier, new)
    needed = dumps.added(made.path)
    replace(LastBackup.read(layout.etc), losses=dumps.losses).write(layout.etc)
    deleted = selection.surplus(earlier, new, keep=keep, needed=needed, lost_revision=lacks.revision if lacks else None)
    for path in deleted:  # a half-deleted backup must not look like a complete one
        shutil.rmtree(path.rename(staging))
    dumps.trim_to_budget()
    own_dumps = list(dumps_in(made.path))
    dumps_bytes = sum(dump.record.size_bytes for dump in own_dumps)
    if is_daily and (disk := disk_of(folder)):
        continued = [backup.path for backup in earlier if selection.is_predecessor(backup, new)]
        sizes = tuple(_size_of(path) for path in (*continued, made.path) if path not in deleted)
        usage = BackupUsage(made.cluster_id, disk, shares_disk, keep, with_ca_key, sizes)
        replace(LastBackup.read(layout.etc), daily_usage=usage, daily_dumps_bytes=dumps_bytes).write(layout.etc)
    if shares_disk:
        notices.append(Notice("warning", f"{folder} is on the server's own disk; copy the backup to another machine"))
    return MadeBackup(
        backup=made,
        size_bytes=_size_of(made.path) + dumps_bytes,
        deleted=deleted,
        notices=notices + dumps.notices,
        is_doubtful=selection.is_doubtful(earlier, new, has_events=_has_events(made)),
        dumps=own_dumps,
    )


def _make_staging(layout: ServerLayout, staging: Path, data_dir: Path | None, cleanup: ExitStack) -> Path:
    folder = staging.parent
    for own in (layout.etc, layout.root / "var/lib/tidegate", *filter(None, [data_dir])):
        if folder.resolve().is_relative_to(own.resolve()):
            raise ConfigError(f"{folder} is inside {own}, which is backed up", hint="keep a backup on another disk")
    if is_in_containers(layout.root) and folder.resolve().is_relative_to(layout.root.resolve()):
        raise ConfigError(
            f"{folder} is in the volume that all services mount, so they could read the backup's keys",
            hint="use /backups, or another folder that only the container admin mounts",
        )
    shutil.rmtree(staging, ignore_errors=True)  # an interrupted backup has left it
    cleanup.callback(shutil.rmtree, staging, ignore_errors=True)
    staging.mkdir(mode=0o700)
    if staging.stat().st_mode & 0o077:
        raise ConfigError(
            f"other users could read a backup in {folder}, because its file system ignores permissions",
            hint="mount it with umask=077 (FAT, exFAT, NTFS) or dir_mode=0700,file_mode=0600 (SMB)",
        )
    return staging


def _complete(staging: Path, manifest: Manifest) -> ServerBackup:
    """Read a new backup back from its disk, and give it its name."""
    write_manifest(staging, manifest)
    _drop_from_cache(staging)
    ServerBackup.open(staging).check()
    for path in staging.glob(f"{FOLDER_PREFIX}*"):
        Dump.open(path).check()
    made = ServerBackup(staging.rename(staging.with_name(manifest.name)), manifest)
    sync_folder(staging.parent)
    return made


def _check_has_cluster(layout: ServerLayout, *, has_own_bridge: bool) -> None:
    known = known_cluster(layout, layout.installation("core").settings())
    if error := known.foreign_data() or known.lost_data() or (bridge_refusal(layout) if has_own_bridge else None):
        raise IntegrityError(f"no backup was made, because {error}", hint=error.hint)


def _has_events(backup: ServerBackup) -> bool:
    logs = copy.logs if (copy := backup.node_copy()) else {}
    return any(log.records for name, log in logs.items() if not name.startswith(("tidegate.", "__")))


def _host(layout: ServerLayout, settings: Mapping[str, Mapping[str, Any]]) -> str:
    """Return the name at which other machines reach this server, or did before its main name changed."""
    if record := ServerRecord.of_renamed(layout.record):
        return record.backup_host
    own = settings.get("bridge") or settings["core"]
    host = Address.parse(own["advertise"]).host if own["advertise"] else ""
    return host or os.uname().nodename


def _size_of(folder: Path) -> int:
    """Return the size of a node's data, or of a backup without its dumps."""
    total = 0
    for path in (*folder.glob("*"), *folder.glob("*/*"), *folder.glob("node-*/*/*")):
        with suppress(FileNotFoundError):  # the running node deletes files
            total += path.stat().st_size if path.is_file() and path.name != ARCHIVE_NAME else 0
    return total


def _check_room(folder: Path, needed_bytes: int, *, shares_disk: bool) -> None:
    disk = shutil.disk_usage(folder)
    text = f"no backup was made: it needs {size(needed_bytes)} in {folder}, and {size(disk.free)} is free"
    hint = "use a larger disk, or make room on it; if it has several backups, delete the oldest and lower --keep"
    if shares_disk and needed_bytes + (kept_bytes := headroom_bytes(disk.total)) > disk.free:
        raise _PausedError(f"{text}, but {size(kept_bytes)} must stay free for the core", hint=hint)
    if needed_bytes > disk.free:
        raise RefusedError(text, hint=hint)


def _drop_from_cache(folder: Path) -> None:
    """Make the next read come from the disk. All files have been synced."""
    for path in filter(Path.is_file, folder.rglob("*")):
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
