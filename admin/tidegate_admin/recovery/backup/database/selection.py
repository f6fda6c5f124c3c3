"""Decides which database dumps a restore uses, and for which sinks. It does no I/O.

A backup may lack a database: its dump has failed, or was deleted for room (see `room.py`). Another backup's dump then
takes its place, because a sink finds its position in the stream from a dump of any age. A newer dump is preferred. An
older one lacks the rows since, and the streams may no longer have those events.

For example, Monday's, Thursday's and Friday's backups have a dump, and Tuesday's is restored. The backups are searched
in the order Wednesday, Thursday, Friday, Monday, so Thursday's dump is used.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple


class Sibling(NamedTuple):
    """One of a server's backups."""

    path: Path
    order: int
    """A later backup has a higher order."""
    cluster_id: str


class Contents(NamedTuple):
    """What a dump holds."""

    database: str
    sinks: Collection[str]
    """The sinks that write to that database."""


def search_order(restored: Sibling, siblings: Sequence[Sibling]) -> list[Path]:
    """Return the other backups of the same cluster, given oldest first, in the order in which their dumps are tried."""
    of_cluster = [backup for backup in siblings if backup.cluster_id == restored.cluster_id]
    newer = [backup.path for backup in of_cluster if backup.order > restored.order]
    older = [backup.path for backup in of_cluster if backup.order < restored.order]
    return [*newer, *reversed(older)]


def substitutes(own: Iterable[Contents], others: Mapping[Path, Contents]) -> list[Path]:
    """Return the other dumps that a restore adds to the backup's own. The first one for a database or a sink wins."""
    used, paths = list(own), []
    for path, offered in others.items():
        if not any(dump.database == offered.database or set(dump.sinks) & set(offered.sinks) for dump in used):
            used.append(offered)
            paths.append(path)
    return paths


def sinks_to_load(
    dumped: Iterable[str], *, is_older: bool, waiting: Collection[str], covered: Collection[str]
) -> list[str]:
    """Return the sinks for which a dump is loaded, among those whose database it has.

    `waiting` are the sinks that have no dump yet. A dump that is older than the restored backup counts only for the
    `covered` sinks, which are installed and have no backup elsewhere. The dumps of other sinks stopped on purpose.
    """
    return [sink for sink in dumped if sink in (covered if is_older else waiting)]
