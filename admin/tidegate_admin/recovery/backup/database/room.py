"""Decides how much of the backups' disk the database dumps may take, and which are deleted. It does no I/O.

A dump can be far larger than the rest of a backup, and its size is not known until it is written. So dumps don't follow
`--keep`. The copies of the core get their room first, including those that `--keep` will still add. The dumps get half
of what is left, so that the next dump fits beside them before any of them has to go. The oldest dumps beyond that
budget are deleted, and the rest of their backups stays.

Two kinds of dump are never deleted, even if they exceed the budget: the newest one of each database, and a *protected*
one. A dump is protected while the newest dump lacks many of its rows (see `row_counts.py`). Without that, a table that
was emptied by mistake would be dumped every night, until no backup had its rows.

For example, `--keep` is 3, and 50 GB may still be written. The folder has two backups and the new one, each with a
10 GB copy of the core, and three dumps of 16 GB would be there after tonight:

    copies of the core   4 x 10 GB, because the next one is written before the oldest is deleted; 10 GB are yet to come
    budget               (50 GB of room + 32 GB in the two older dumps - 10 GB) / 2 = 36 GB
    after the backup     48 GB of dumps exceed that, so the oldest goes; if it is protected, the second goes instead

The functions take dumps oldest first.
"""

from collections.abc import Collection, Sequence
from pathlib import Path

from tidegate_admin.recovery.backup.database.row_counts import lost_rows
lazy from tidegate_admin.recovery.backup.database.dumps import Dump


def total_bytes(dumps: Sequence[Dump]) -> int:
    """Return the size of these dumps together."""
    return sum(dump.record.size_bytes for dump in dumps)


def budget_bytes(*, room_bytes: int, dumps: Sequence[Dump], copies_bytes: Sequence[int], keep: int) -> int:
    """Return how large all dumps together may be.

    `room_bytes` is what may still be written. `copies_bytes` has the size of each backup without its dumps, and ends
    with the new one. Future copies are assumed to be as large as that one.
    """
    future_bytes = max(0, (keep + 1) * copies_bytes[-1] - sum(copies_bytes[-keep - 1 :]))
    return max(0, room_bytes + total_bytes(dumps) - future_bytes) // 2


def surplus(dumps: Sequence[Dump], limit_bytes: int, protected: Collection[Dump]) -> list[Dump]:
    """Return the oldest dumps that exceed a limit, except the protected ones and the newest of each database."""
    needed, found = [*newest(dumps), *protected], []
    excess_bytes = total_bytes(dumps) - limit_bytes
    for dump in dumps:
        if excess_bytes > 0 and dump not in needed:
            found.append(dump)
            excess_bytes -= dump.record.size_bytes
    return found


def newest(dumps: Sequence[Dump]) -> list[Dump]:
    """Return the last dump of each database."""
    return list({dump.record.key: dump for dump in dumps}.values())


def protection_after(new: Dump, earlier: Sequence[Dump], protected: Collection[Dump]) -> dict[Path, bool]:
    """Return, by path, whether each dump whose protection the new one may change is protected from now on.

    The new dump is compared with its database's previous dump, and with the protected ones. A dump loses its protection
    once its rows are back or have expired. A table that is emptied every day would fill the disk with protected dumps,
    so only two stay protected: the one from before the latest loss, and among the older ones that from before the
    largest. If nightly dumps have 10, 500, 30, 20 and 0 rows, each time different ones, those are 500 and 20.
    """
    of_database = [dump for dump in earlier if dump.record.key == new.record.key]
    compared = [dump for dump in of_database if dump in protected or dump == of_database[-1]]
    lost = {dump.path: sum(lost_rows(new.record.tables, dump.record.tables).values()) for dump in compared}
    before_losses = [path for path, rows in lost.items() if rows]
    latest, largest = before_losses[-1:], sorted(before_losses[:-1], key=lost.__getitem__, reverse=True)[:1]
    return {path: path in latest or path in largest for path in lost}


def needed_backups(dumps: Sequence[Dump], protected: Collection[Dump], failed_sinks: Collection[str]) -> set[Path]:
    """Return the backups that `--keep` must not delete, because no newer backup replaces a dump in them.

    They have a protected dump, or the last dump of a sink whose database could not be dumped this time.
    """
    last_good = [dump for dump in newest(dumps) if any(sink in failed_sinks for sink in dump.record.sinks)]
    return {dump.path.parent for dump in (*protected, *last_good)}
