"""Adds the database dumps to a new backup, and deletes and protects older dumps as `room.py` decides."""

import shutil
from collections.abc import Iterable, Sequence
from pathlib import Path

from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.notices import Notice
from tidegate_admin.recovery.backup.database import room
from tidegate_admin.recovery.backup.database.coverage import sinks_to_cover
from tidegate_admin.recovery.backup.database.dumps import PROTECTED_NAME, Dump, dumps_in
from tidegate_admin.recovery.backup.database.row_counts import lost_rows
from tidegate_admin.recovery.backup.folder import PARTIAL_SUFFIX
from tidegate_admin.recovery.backup.last import Coverage
from tidegate_runtime.disks.room import room_bytes
from tidegate_runtime.files import replace_file
lazy from tidegate_admin.recovery.backup.database.dumping import dump_databases


class FolderDumps:
    """The dumps in one server's backups, while a new backup is made.

    Call `make_room`, `write`, `added` and `trim_to_budget`, in that order. They raise `OSError`.
    """

    def __init__(self, backups: Iterable[Path]) -> None:
        """The backups are those that a new one may replace, oldest first."""
        self._dumps = [dump for backup in backups for dump in dumps_in(backup)]
        self._budget_bytes: int | None = None
        self.coverage: dict[str, Coverage] = {}
        self.notices: list[Notice] = []
        self.losses: list[str] = []
        """Describes each backup that is protected, once the new one is `added`."""

    @property
    def failed_sinks(self) -> list[str]:
        """The sinks whose database is on this machine, and could not be dumped."""
        return [sink for sink, coverage in self.coverage.items() if coverage.is_failure]

    def make_room(self, lacking_bytes: int) -> None:
        """Delete older dumps to free this many bytes for the copy of the core. Zero or less deletes none."""
        self._trim(room.total_bytes(self._dumps) - lacking_bytes)

    def write(self, layout: ServerLayout, staging: Path, copies_bytes: Sequence[int], keep: int) -> list[str]:
        """Dump the databases into a backup that has everything else. Return the sinks whose database it then has."""
        if sinks := sinks_to_cover(layout):
            self._budget_bytes = room.budget_bytes(
                room_bytes=room_bytes(staging), dumps=self._dumps, copies_bytes=copies_bytes, keep=keep
            )
            self._trim(self._budget_bytes)
            self.coverage = dump_databases(layout, sinks, staging, self._budget_bytes)
            self.notices += [Notice("warning", "; ".join(why.told(sink))) for sink, why in self._left_out().items()]
        return [sink for sink in sinks if sink not in self._left_out()]

    def added(self, backup: Path) -> set[Path]:
        """Compare the finished backup's dumps with the earlier ones. Return the backups that must stay for a dump."""
        for dump in dumps_in(backup):
            self._update_protection(dump)
            self._dumps.append(dump)
        lost, newest = self._protected(), {dump.record.key: dump.record for dump in self._dumps}
        for dump in lost:
            tables = ", ".join(lost_rows(newest[dump.record.key].tables, dump.record.tables)) or "its tables"
            self.losses.append(
                f"the database {dump.record.name} has lost rows of {tables} since {dump.path.parent}; "
                "--keep leaves that backup alone: delete it if that was meant, such as by a remap, "
                "or else restore it with --only-database --replace"
            )
        self.notices += [Notice("warning", text) for text in self.losses]
        return room.needed_backups(self._dumps, lost, self.failed_sinks)

    def trim_to_budget(self) -> None:
        """Delete the oldest dumps beyond the budget. Call this after `--keep` has deleted the oldest backups."""
        self._dumps = [dump for dump in self._dumps if dump.path.exists()]
        if self._budget_bytes is not None:
            self._trim(self._budget_bytes)

    def _protected(self) -> list[Dump]:
        return [dump for dump in self._dumps if (dump.path / PROTECTED_NAME).exists()]

    def _update_protection(self, new: Dump) -> None:
        """Write the new markers before the old ones are deleted, so that a crash in between unprotects nothing."""
        protection = room.protection_after(new, self._dumps, self._protected())
        for path in (path for path, is_protected in protection.items() if is_protected):
            replace_file(path / PROTECTED_NAME, b"", mode=0o600)
        for path in (path for path, is_protected in protection.items() if not is_protected):
            (path / PROTECTED_NAME).unlink(missing_ok=True)

    def _left_out(self) -> dict[str, Coverage]:
        return {sink: coverage for sink, coverage in self.coverage.items() if coverage.reason}

    def _trim(self, limit_bytes: int) -> None:
        for dump in room.surplus(self._dumps, limit_bytes, self._protected()):
            shutil.rmtree(dump.path.rename(dump.path.with_name(f".{dump.path.name}{PARTIAL_SUFFIX}")))
            self._dumps.remove(dump)
            self.notices.append(
                Notice("note", f"deleted {dump.path} for lack of room; a newer backup has that database")
            )
