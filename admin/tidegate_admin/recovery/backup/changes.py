"""Keeps the server's changes with its last backup, so that a restore undoes none of them (ADR 0056).

Sites resend the events that a backup lacks, but nobody resends an operator's changes. A restore of last night's backup
would give access again to a device that was removed this morning. A journal of commands would miss a file that was
edited by hand, and a change that was made from another machine. So this module copies state, in two steps:

1. What operators have changed in the core is copied from the node's logs into /etc/tidegate (`later_metadata.py`): the
   users, ACLs and streams, and their records in the internal streams. Now every change is a change of a file.
2. If any of the server's files has changed, all of them are written into the last backup, and into the last daily one.
   Each such change set has a revision, which is called `order` on disk. It comes from the clock, in milliseconds, and
   always rises (`revisions.py`). A restore applies the change set with the highest revision.

That happens after each command, and each minute if backups are daily. The server records the revisions that it has
issued. If a backup has a revision that the server does not know, the server's disk was rolled back. Its files are then
older than the backup's, although a new revision would rank them higher. So it writes none until it has recovered.

For example, with small numbers: a backup is made at 200. At 900, `device remove` changes the CA's folder, and the
backup gets `later-files.900`. At 950, `mapping set` writes a record, step 1 copies it, and the backup gets
`later-files.950`, which has both changes. Then the server is rolled back to a disk image from 920. At its next change,
it finds 950 in the backup, but the last revision that it remembers is 900. It leaves the backup as it is, and warns.
"""

import fcntl
import hashlib
import os
import time
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from tidegate_admin.install.bridges.plan import FILE_PREFIX
from tidegate_admin.install.server.layout import LEARNED_STATE, ServerLayout
from tidegate_admin.notices import Notice
from tidegate_admin.recovery.backup.database.coverage import update_coverage
from tidegate_admin.recovery.backup.errors import LostCaError, UnrestorableError
from tidegate_admin.recovery.backup.last import KeptChanges, LastBackup, Problem
from tidegate_admin.recovery.backup.revisions import LostRevision, newest_lost, without_lost
from tidegate_admin.recovery.backup.share import Found, Share, ShareHangsError, run_folder
from tidegate_admin.recovery.backup.takeover import settle
from tidegate_admin.trust.ca.folder import CaFolder
from tidegate_runtime.enrolment import recover_hint
from tidegate_runtime.hints import as_root
from tidegate_wire.errors import RefusedError, TidegateError, UnreachableError
lazy from tidegate_admin.recovery.backup.collecting import protected
lazy from tidegate_admin.recovery.backup.later import own_files
lazy from tidegate_admin.recovery.later_metadata import save_copy, save_records

TIMEOUT_S: Final = 4.0
"""How long a command waits for the share."""
_ROLLED_BACK: Final = "rolled back"
_BACKUP_TIMEOUT_S: Final = 15.0
"""How long a backup or a restore waits for the share's first answer. A disk may have to spin up."""
_TURN_TIMEOUT_S: Final = 120.0
"""How long a backup waits for another command that is writing changes."""


def check_share_answers(layout: ServerLayout, folder: Path, *, only_reads: bool = False) -> None:
    """Raise `UnreachableError` if the folder of the backups hangs."""
    share = Share(folder, root=layout.root, timeout_s=_BACKUP_TIMEOUT_S)
    try:
        if only_reads or LastBackup.read(layout.etc).standby:
            share.read()
        else:
            share.touch()
    except ShareHangsError:
        raise UnreachableError(
            f"{folder} hangs: it has not answered within {_BACKUP_TIMEOUT_S:g} s",
            hint="check the file server or the disk, and mount it again",
        ) from None
    except OSError:  # a user without root may check a backup
        return


def keep_changes(
    layout: ServerLayout, *, probe: bool = False, with_records: bool = True, timeout_s: float = TIMEOUT_S
) -> list[Notice]:
    """Write what has changed into the last backups, and warn of those that lack it.

    With `probe`, they are checked even if nothing has changed. Nothing happens for a user who may not change the
    server, or while another command is changing it, because that one does this when it has finished. A command that
    writes to no internal stream saves time without `with_records`.
    """
    if not (LastBackup.read(layout.etc).path and os.access(layout.etc, os.W_OK) and layout.installed()):
        return []
    try:
        if not _is_at_rest(layout, timeout_s / 2):
            if with_records:  # the other command reads the internal streams only if it has written to them itself
                with _locked(run_folder(layout.root), timeout_s) as is_alone:
                    if is_alone:
                        copy_core_metadata(layout, with_records=True)
            if not _is_at_rest(layout, 0):  # if it has finished meanwhile, it may have missed that copy
                return []
        with _locked(run_folder(layout.root), timeout_s) as is_alone:
            if not is_alone:
                text = "another command is still busy with the backup's folder, so changes are not with the backup yet"
                return [Notice("warning", f"{text}; see `{as_root('tidegate status')}`")]
            update_coverage(layout)
            standby, order = settle(layout), KeptChanges.read(layout.etc).order
            backups = LastBackup.read(layout.etc).paths
            kept = _keep(layout, backups, probe=probe, with_records=with_records, timeout_s=timeout_s)
            if standby and not (backups or probe or kept.problems) and kept.order != order:
                return [Notice("warning", "; ".join(standby.told()))]
    except OSError as error:
        return [Notice("warning", f"this server's changes are not with its backup: {error}")]
    return [Notice("warning", f"{problem.text}; {problem.hint}") for problem in kept.problems.values()]


def _is_at_rest(layout: ServerLayout, timeout_s: float) -> bool:
    """Wait until no command is changing the CA's folder. Return False if one still is."""
    with _locked(layout.pki, timeout_s) as is_locked:
        return is_locked


def check_not_rolled_back(layout: ServerLayout) -> None:
    """Raise `RefusedError` if the backup has changes that this server has forgotten, such as a revocation."""
    keep_changes(layout, probe=True)
    for problem in KeptChanges.read(layout.etc).problems.values():
        if problem.kind == _ROLLED_BACK:
            raise RefusedError(f"{problem.text}, so a sync could admit a revoked site", hint=problem.hint)


def find_lost_revision(layout: ServerLayout, folder: Path) -> LostRevision | None:
    """Find and record the changes that this server lacks, before a backup into `folder`. Raises `OSError`."""
    with _record(layout) as kept:
        for path in map(Path, LastBackup.read(layout.etc).paths):
            timeout_s = _BACKUP_TIMEOUT_S if path.parent == folder else TIMEOUT_S
            try:
                newest = Share(path, root=layout.root, timeout_s=timeout_s).look().newest
                kept.forgotten = newest_lost(kept.forgotten, newest, str(path.parent), kept.issued)
            except OSError as error:  # a new backup is the remedy for one that is missing or damaged
                if isinstance(error, ShareHangsError) and path.parent == folder:
                    raise ShareHangsError(f"{folder} hangs") from None
        return kept.forgotten


def give_up_lost_revision(layout: ServerLayout) -> None:
    """Make this server's files count as newer than the changes that it lacks. Raises `OSError`."""
    with _record(layout) as kept:
        if kept.forgotten:
            kept.issued, kept.files_stamp = without_lost(kept.issued, kept.forgotten), ""
            kept.forgotten, kept.problems = None, {}


@contextmanager
def _record(layout: ServerLayout) -> Iterator[KeptChanges]:
    with _locked(run_folder(layout.root), _TURN_TIMEOUT_S) as is_alone:
        if not is_alone:
            raise ShareHangsError("another command is still waiting for the backup share")
        yield (kept := KeptChanges.read(layout.etc))
        kept.write(layout.etc)


def _rolled_back(folder: str) -> Problem:
    return Problem(
        _ROLLED_BACK,
        f"the backup in {folder} has newer accounts than this server, which was probably rolled back; removed devices, "
        "readers and sites may have access again, and new changes are not kept with the backup",
        recover_hint(),
    )


def copy_core_metadata(layout: ServerLayout, *, with_records: bool = False) -> None:
    """Update the copy of what operators have changed in the core, if this machine has a node. Raises `OSError`."""
    if data_dir := core_data(layout):
        if with_records:
            save_records(data_dir, layout.etc, run_folder(layout.root) / "records-read.json")
        save_copy(data_dir, layout.etc)


def _keep(
    layout: ServerLayout, backups: list[str], *, probe: bool, with_records: bool, timeout_s: float
) -> KeptChanges:
    kept = KeptChanges.read(layout.etc)
    metadata = [data_dir / "__cluster_metadata-0"] if (data_dir := core_data(layout)) else []
    if (stamp := _stamp(metadata)) != kept.metadata_stamp or with_records:
        copy_core_metadata(layout, with_records=with_records)
    kept.metadata_stamp = stamp
    stamp = _stamp([layout.etc, *(layout.root / "var/lib/tidegate" / name for name in LEARNED_STATE)])
    stamp = " ".join([stamp, *layout.installed()])
    if stamp != kept.files_stamp or not kept.orders.keys() >= set(backups):
        kept.changed(stamp, max(time.time_ns() // 1_000_000, LastBackup.read(layout.etc).time_ms + 1))
    kept.orders = {path: kept.orders.get(path, 0) for path in backups}
    known, kept.problems = kept.problems, {}
    for path in backups:
        if not kept.forgotten and (probe or path in known or kept.orders[path] != kept.order):
            kept.write(layout.etc)  # the order counts as this server's, even if the command is killed now
            if problem := _bring_up_to_date(layout, kept, path, timeout_s):
                kept.problems[path] = problem
    if kept.forgotten:
        kept.problems[kept.forgotten.folder] = _rolled_back(kept.forgotten.folder)
    kept.write(layout.etc)
    return kept


def _bring_up_to_date(layout: ServerLayout, kept: KeptChanges, path: str, timeout_s: float) -> Problem | None:
    share, folder = Share(Path(path), root=layout.root, timeout_s=timeout_s), Path(path).parent
    lacks = f"a restore from {folder} would undo this server's latest changes, such as a removed device or reader"
    try:
        kept.orders[path] = (found := share.look()).order
        kept.forgotten = newest_lost(kept.forgotten, found.newest, str(folder), kept.issued)
        if not kept.forgotten and kept.orders[path] != kept.order:
            share.write(kept.order, _packed(layout, kept, Path(path), found))
            kept.orders[path] = kept.order
    except ShareHangsError:
        text = f"the backup share {folder} hangs"
        if kept.orders[path] != kept.order:
            text += ", and the latest changes are not with the backup yet"
        return Problem("hangs", text, "check the file server; changes are written to it once it answers again")
    except LostCaError as error:
        return Problem("changes", f"{error.reason}, so later changes are not kept with the backup", error.hint)
    except TidegateError as error:
        reason = error.reason if isinstance(error, UnrestorableError) else str(error)
        return Problem("changes", f"{lacks}, because {reason}", "repair that, and then make a new backup")
    except OSError as error:
        if kept.orders[path] != kept.order:
            text = f"{lacks}, because {path} can't be written: {error}"
            hint = f"mount its disk and run `{as_root('tidegate status')}`, or make a new backup now"
            return Problem("changes", text, hint)
    return None


def _packed(layout: ServerLayout, kept: KeptChanges, backup: Path, found: Found) -> bytes:
    has_ca = CaFolder(layout.pki).has_ca
    if kept.backup_with_ca == str(backup) and not has_ca:
        raise LostCaError(f"the CA's folder {layout.pki} is gone")
    kept.backup_with_ca = str(backup) if has_ca else ""
    files = own_files(layout, kept.order, with_ca_key=found.has_ca_key)
    return replace(files, entries=protected(layout, files.entries, is_asked=found.is_encrypted)).encode()


def core_data(layout: ServerLayout) -> Path | None:
    """Return the data directory of this machine's node, even if its settings have just been broken."""
    if (config := layout.etc / "core.toml").exists():
        for is_own in (True, False):
            with suppress(OSError, ValueError, KeyError, TypeError):
                file = config if is_own else run_folder(layout.root) / config.name  # see `own_files`
                return Path(tomllib.loads(file.read_text(encoding="utf-8-sig"))["data_dir"])
    return None


def _stamp(tops: list[Path]) -> str:
    """Return a text that changes when a file below these folders does."""
    digest = hashlib.sha256()
    for folder, folders, names in (step for top in tops for step in os.walk(top, followlinks=True)):
        folders.sort()
        digest.update(os.fsencode(folder))
        kept = {name for name in names if not name.startswith(FILE_PREFIX)} - {LastBackup.NAME, KeptChanges.NAME}
        for name in sorted(kept):
            with suppress(FileNotFoundError):
                status = os.lstat(f"{folder}/{name}")
                digest.update(ascii((name, status.st_ino, status.st_size, status.st_ctime_ns)).encode())
    return digest.hexdigest()


@contextmanager
def _locked(folder: Path, timeout_s: float) -> Iterator[bool]:
    """Yield whether the folder could be locked in time. One that does not exist counts as locked."""
    if not folder.is_dir():
        yield True
        return
    descriptor, deadline_s = os.open(folder, os.O_RDONLY), time.monotonic() + timeout_s
    try:
        while not (is_locked := _try_lock(descriptor)) and time.monotonic() < deadline_s:
            time.sleep(0.05)
        yield is_locked
    finally:
        os.close(descriptor)


def _try_lock(descriptor: int) -> bool:
    with suppress(BlockingIOError):
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return True
    return False
