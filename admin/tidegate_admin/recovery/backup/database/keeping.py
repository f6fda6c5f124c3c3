"""Adds the databases to a new backup, within the room that the folder's disk can spare."""

from __future__ import annotations

import shutil
from collections.abc import Iterable, Sequence
from heapq import nlargest
from pathlib import Path

from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.notices import Notice
from tidegate_admin.recovery.backup.database import room
from tidegate_admin.recovery.backup.database.coverage import sinks_to_cover
from tidegate_admin.recovery.backup.database.dumps import PROTECTED_NAME, Dump, Record, dumps_in
from tidegate_admin.recovery.backup.database.row_counts import lost_rows
from tidegate_admin.recovery.backup.folder import PARTIAL_SUFFIX
from tidegate_admin.recovery.backup.last import Coverage
from tidegate_runtime.disks.room import room_bytes
from tidegate_runtime.files import replace_file


class FolderDumps:
    """The dumps in one server's backups. Its methods raise `OSError`."""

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
        return [sink for sink, one in self.coverage.items() if one.is_failure]

    def make_room(self, lacking_bytes: int) -> None:
        """Delete older dumps, so that the copy of the core fits."""
        self._trim(sum(one.record.size_bytes for one in self._dumps) - lacking_bytes)

    def write(self, layout: ServerLayout, staging: Path, copies_bytes: Sequence[int], keep: int) -> list[str]:
        """Dump the databases into a backup that has everything else. Return the sinks whose database it then has."""
        if sinks := sinks_to_cover(layout):
            from tidegate_admin.recovery.backup.database.dumping import dump_databases  # noqa: PLC0415 # it needs psycopg

            self._budget_bytes = room.budget_bytes(
                room_bytes=room_bytes(staging), dumps=self._dumps, copies_bytes=copies_bytes, keep=keep
            )
            self._trim(self._budget_bytes)
            self.coverage = dump_databases(layout, sinks, staging, self._budget_bytes)
            self.notices += [Notice("warning", "; ".join(one.told(sink))) for sink, one in self._left_out().items()]
        return [sink for sink in sinks if sink not in self._left_out()]

    def added(self, backup: Path) -> set[Path]:
        """Take note of the finished backup. Return the earlier ones that must stay, because of a dump in them."""
        for dump in dumps_in(backup):
            self._update_protection(dump.record)
            self._dumps.append(dump)
        lost, newest = self._protected(), {one.record.key: one.record for one in self._dumps}
        for dump in lost:
            tables = ", ".join(lost_rows(newest[dump.record.key].tables, dump.record.tables)) or "its tables"
            self.losses.append(
                f"the database {dump.record.name} has lost rows of {tables} since {dump.path.parent}; "
                "--keep leaves that backup alone: delete it if that was meant, such as by a remap, "
                "or else restore it with --only-database --replace"
            )
        self.notices += [Notice("warning", text) for text in self.losses]
        last = [one for one in room.newest(self._dumps) if set(self.failed_sinks).intersection(one.record.sinks)]
        return {one.path.parent for one in (*lost, *last)}

    def trim_to_budget(self) -> None:
        """Delete the oldest dumps that are too many, once the oldest backups are gone."""
        self._dumps = [one for one in self._dumps if one.path.exists()]
        if self._budget_bytes is not None:
            self._trim(self._budget_bytes)

    def _protected(self) -> list[Dump]:
        return [one for one in self._dumps if (one.path / PROTECTED_NAME).exists()]

    def _update_protection(self, new: Record) -> None:
        """Protect the dumps from before the largest and the latest loss, so that daily losses don't fill the disk."""
        earlier = [one for one in self._dumps if one.record.key == new.key]
        candidates = [*(one for one in self._protected() if one in earlier), *earlier[-1:]]
        rows = {one.path: sum(lost_rows(new.tables, one.record.tables).values()) for one in candidates}
        lacking = [path for path in rows if rows[path]]
        protected = {*lacking[-1:], *nlargest(1, lacking[:-1], key=rows.__getitem__)}
        for path in protected:
            replace_file(path / PROTECTED_NAME, b"", mode=0o600)
        for path in rows.keys() - protected:
            (path / PROTECTED_NAME).unlink(missing_ok=True)

    def _left_out(self) -> dict[str, Coverage]:
        return {sink: one for sink, one in self.coverage.items() if one.reason}

    def _trim(self, limit_bytes: int) -> None:
        for dump in room.surplus(self._dumps, limit_bytes, self._protected()):
            shutil.rmtree(dump.path.rename(dump.path.with_name(f".{dump.path.name}{PARTIAL_SUFFIX}")))
            self._dumps.remove(dump)
            self.notices.append(
                Notice("note", f"deleted {dump.path} for lack of room; a newer backup has that database")
            )
