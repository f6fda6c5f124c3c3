"""Decides which server backups a new one deletes, and which one a restore uses. It does no I/O.

The obvious rule, "keep the newest N", destroys data. Suppose that a server's VM is rolled back to a snapshot. The
backups from after the snapshot are then the only copy of some events, but the timer goes on, and would replace all of
them within N nights. The same happens if the server is set up again with an empty cluster.

So a backup may only replace those that it continues. A *history* is an unbroken line of backups of the same data. It
has a random id, and its backups are numbered from 1. The server stores the id and the last number with its data, so a
rollback of the data rolls the number back too. If the folder has a higher number than the server remembers, or the
server remembers nothing, a new history begins. A new backup never deletes one of another history or another cluster.

For example, with `--keep 2`:

    night   the server remembers   new backup   deleted   in the folder afterwards
    1       nothing                A1                     A1
    2       A1                     A2                     A1 A2
    3       A2                     A3           A1        A2 A3
            (the VM is rolled back to a snapshot from before night 2)
    4       A1, but A3 exists      B1                     A2 A3 B1
    5       B1                     B2                     A2 A3 B1 B2
    6       B2                     B3           B1        A2 A3 B2 B3

Age plays no part, so a wrong clock deletes nothing. Lack of room deletes only database dumps (see `database/room.py`).
The functions here get one server's finished backups, oldest first, as `folder.backups_of` returns them. Unfinished
backups, those with a damaged manifest, and those of other servers are not among them, and so are never deleted.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple


class Place(NamedTuple):
    """A backup's place in a history."""

    history: str = ""
    """The history's id. It is empty if version 0.3.0 or earlier made the backup, or if the count can't be stored."""
    number: int = 0


class Summary(NamedTuple):
    """What the decisions need to know about one backup."""

    path: Path
    place: Place
    cluster_id: str
    """It is empty if the server has no core node, or if the manifest of the node's data is damaged."""
    trusted_cas: bytes | None
    """The server's CA certificates, or None if they are unknown. They identify a backup that has no other id."""
    revisions: Collection[int]
    """The revisions of the change sets that are stored with this backup (see `revisions.py`)."""


def place_to_continue(remembered: Place, in_folder: Iterable[Place]) -> Place:
    """Return the place that the server remembers, or no place if the folder shows that the server was rolled back."""
    is_rolled_back = any(
        place.history == remembered.history and place.number > remembered.number for place in in_folder
    )
    return Place() if is_rolled_back else remembered


def place_after(last: Place, unused_id: str) -> Place:
    """Return the place of the next backup. If there is no history to continue, one with `unused_id` begins."""
    return Place(last.history or unused_id, last.number + 1)


def in_history(last: Place, places: Mapping[Path, Place]) -> list[Path]:
    """Return the backups of the history that the server continues. Only their dumps may be deleted for room."""
    return [path for path, place in places.items() if last.history and place.history == last.history]


def is_of_other_cluster(old: Summary, new: Summary) -> bool:
    """Return whether the old backup is known to hold the data of a cluster that the new one does not hold."""
    return bool(old.cluster_id) and old.cluster_id != new.cluster_id


def is_predecessor(old: Summary, new: Summary) -> bool:
    """Return whether the new backup continues the old one, so that it may replace it."""
    if is_of_other_cluster(old, new):
        return False
    if old.place.history:
        return old.place.history == new.place.history
    return bool(old.cluster_id) or (old.trusted_cas is not None and old.trusted_cas == new.trusted_cas)


def surplus(
    older: Sequence[Summary], new: Summary, *, keep: int, needed: Collection[Path], lost_revision: int | None
) -> list[Path]:
    """Return the backups to delete once `new` is complete, so that `keep` of its history remain, including itself.

    Two kinds of predecessor stay although they are the oldest. The `needed` ones have a database dump that no newer
    backup replaces. They count towards `keep`, so a newer backup goes in their place. The others have the
    `lost_revision`, which this server lacks because it was rolled back. They stay in addition to `keep`.
    """
    continued = [backup for backup in older if is_predecessor(backup, new)]
    excess = max(0, len(continued) + 1 - keep)
    oldest = [backup for backup in continued if backup.path not in needed][:excess]
    return [backup.path for backup in oldest if lost_revision not in backup.revisions]


def is_doubtful(older: Sequence[Summary], new: Summary, *, has_events: bool) -> bool:
    """Return whether the new backup may be of a cluster that was started by mistake, after its data was lost.

    That is so if the folder has another cluster's backups, and the new one is its history's first or has no events.
    """
    is_established = has_events and any(is_predecessor(backup, new) for backup in older)
    return not is_established and any(is_of_other_cluster(backup, new) for backup in older)


def newest_of_each_server(finished: Iterable[Path]) -> list[Path]:
    """Return each server's last backup, given folders that are named HOST-TIME and sorted by name."""
    return list({path.name.rpartition("-")[0]: path for path in finished}.values())


def restore_candidates(cluster_ids: Mapping[Path, str], own_cluster_id: str) -> list[Path]:
    """Return the backup to restore. If the operator has to choose a cluster, return the newest backup of each.

    `cluster_ids` has the cluster of each of a server's backups, and `own_cluster_id` is the one that this machine
    remembers. With several clusters, the newest backup may be of an empty cluster that replaced the lost one.
    """
    newest = {cluster_id: path for path, cluster_id in cluster_ids.items() if cluster_id}
    if len(newest) <= 1:
        return list(cluster_ids)[-1:]
    return [newest[own_cluster_id]] if own_cluster_id in newest else list(newest.values())


def alternatives(backups: Iterable[Summary], chosen: Summary) -> list[Summary]:
    """Return the newest backup of each other history or cluster. It may hold events that the chosen one lacks."""
    newest = {
        (backup.cluster_id, backup.place.history): backup
        for backup in backups
        if not (backup.path == chosen.path or is_predecessor(backup, chosen) or is_predecessor(chosen, backup))
    }
    return list(newest.values())


def all_other_backups(restored: Place, found: Iterable[Path]) -> list[Path] | None:
    """Return the backups that were `found` beside the restored one, or None if the server's others must be elsewhere.

    A backup that is alone in its folder, and is not its history's first, is probably a copy.
    """
    others = sorted(set(found))
    return others if others or restored.number == 1 else None
