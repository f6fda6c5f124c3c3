"""Keeps a copy of what was sent on this machine, because a restore takes the core's journal back to the backup.

cluster          the id of the cluster that the next two kinds of keys are from
open/ID          the raise of an open alarm
cleared/ID       the clear of a recent alarm, which may be open in a backup
outbox/KEY/ID    an entry of a recipient's outbox, as in the journal's state

The active instance updates the copy before it sends a message. A standby copies only the outboxes. recall.py decides
what the next active instance takes from its copy.
"""

import asyncio
import sqlite3
from collections.abc import Iterable, Mapping
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

import structlog

from tidegate.alarms import Alarm
from tidegate.errors import PayloadError
from tidegate_alarms.stored_state import OUTBOX_PREFIX

CLEARS_MAX: Final = 10_000
"""An alarm whose clear is older is cleared once more, when its site has resent the events."""
_CLUSTER: Final = "cluster"
_OPEN: Final = "open/"
_CLEARED: Final = "cleared/"

_log = structlog.get_logger()


class LocalCopy:
    """The copy is in memory, and in a file in `folder`. A file that can't be written stops no alarm."""

    def __init__(self, folder: Path | None = None) -> None:
        self.values: dict[str, bytes] = {}
        self._path = folder / "sent.sqlite" if folder else None
        self._unwritten: dict[str, bytes | None] = {}
        self._lock, self._has_failed = asyncio.Lock(), False
        if self._path and self._path.exists():
            try:
                with closing(sqlite3.connect(self._path)) as database:
                    self.values = dict(database.execute("SELECT key, value FROM copy ORDER BY rowid"))
            except sqlite3.Error as error:
                _log.warning("alarms_copy_unreadable", file=str(self._path), reason=str(error))
                with suppress(OSError):
                    self._path.unlink()

    def records(self, cluster_id: str) -> list[Alarm]:
        """Return the raises of the open alarms and the recent clears, unless they are another cluster's."""
        records = []
        for key, value in self.values.items() if self.values.get(_CLUSTER) == cluster_id.encode() else ():
            if key.startswith((_OPEN, _CLEARED)):
                with suppress(PayloadError):
                    records.append(Alarm.decode(value))
        return records

    async def take_records(self, records: Iterable[Alarm]) -> None:
        """Take raises and clears that the journal has stored."""
        changes: dict[str, bytes | None] = {}
        for record in records:
            own, other = (_OPEN, _CLEARED) if record.state == "raised" else (_CLEARED, _OPEN)
            changes |= {own + record.id: record.encode(), other + record.id: None}
        clears = [key for key, value in (self.values | changes).items() if value and key.startswith(_CLEARED)]
        await self._store(changes | dict.fromkeys(clears[:-CLEARS_MAX]))

    async def take_state(self, changes: Mapping[str, bytes | None]) -> None:
        """Take changes that the journal's state has stored."""
        await self._store(_entries_in(changes))

    async def replace(self, cluster_id: str, state: Mapping[str, bytes], open_alarms: Iterable[Alarm] = ()) -> None:
        """Take the journal's whole state and its open alarms. The same cluster's clears stay."""
        is_same = self.values.get(_CLUSTER) == cluster_id.encode()
        outdated = dict.fromkeys(key for key in self.values if not (is_same and key.startswith(_CLEARED)))
        raises = {_OPEN + one.id: one.encode() for one in open_alarms}
        await self._store({**outdated, _CLUSTER: cluster_id.encode(), **raises, **_entries_in(state)})

    async def _store(self, changes: Mapping[str, bytes | None]) -> None:
        """After an error, the next call tries again."""
        async with self._lock:
            for key, value in changes.items():
                if value != self.values.get(key):
                    self._unwritten[key] = value
                    self.values.pop(key, None)
                    self.values |= {key: value} if value else {}
            try:
                if self._path and self._unwritten:
                    await asyncio.to_thread(_write, self._path, dict(self._unwritten))
                self._unwritten, self._has_failed = {}, False
            except (sqlite3.Error, OSError) as error:
                if not self._has_failed:
                    _log.warning("alarms_copy_not_stored", file=str(self._path), reason=str(error))
                self._has_failed = True


def _entries_in(state: Mapping[str, bytes | None]) -> dict[str, bytes | None]:
    """Leave out the recipients' positions, which mean nothing in a restored stream."""
    return {key: value for key, value in state.items() if key.startswith(OUTBOX_PREFIX) and key.count("/") > 1}


def _write(path: Path, changes: Mapping[str, bytes | None]) -> None:
    path.touch(0o600)
    with closing(sqlite3.connect(path)) as database, database:
        database.execute("CREATE TABLE IF NOT EXISTS copy (key TEXT PRIMARY KEY, value BLOB NOT NULL)")
        database.executemany("DELETE FROM copy WHERE key = ?", [(key,) for key in changes])
        database.executemany("INSERT INTO copy VALUES (?, ?)", [pair for pair in changes.items() if pair[1]])
