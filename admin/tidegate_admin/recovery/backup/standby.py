"""Decides whether a restored server may take over the folder of the old server's backups (ADR 0078). It does no I/O.

A restore onto another machine may be a rehearsal. That machine has the real server's name, keys and timer, so its
backups would continue the real server's history and delete the real server's backups. Its account changes would be
applied at the next real restore. Nothing on the machine itself shows whether it is a rehearsal, so it starts on
*standby*, and writes nothing into that folder until there is evidence that it has replaced the old server.

For example, a spare machine is restored from /mnt/backup/gw-20260301T020000Z:

- Its timer's backup into /mnt/backup is refused. So is one into any other folder that holds a server's backup.
- A backup into the empty folder /mnt/spare is allowed, and so are further ones there, because they are its own.
- When one of the gateway's sites connects, the server's name leads to this machine, so the standby ends.
"""

from collections.abc import Iterable
from pathlib import Path


def is_own_backup(backup: Path, last_backups: Iterable[str], *, is_on_standby: bool) -> bool:
    """Return whether this machine has been making the backups beside `backup`, so that its restore needs no standby.

    `last_backups` are the paths of the machine's latest backups. Each ends in HOST-TIME, and only the time may differ.
    """
    folder_and_host = str(backup).rpartition("-")[0]
    return not is_on_standby and any(path.rpartition("-")[0] == folder_and_host for path in last_backups)


def has_taken_over(
    *, is_declared: bool, has_site_connected: bool, rejoins_cluster: bool, is_core_working: bool
) -> bool:
    """Return whether the standby ends. With `is_declared`, the operator has stated that the old server is gone.

    A node that rejoins a larger cluster may never see a site, because sites may use another server's bridge. But its
    core works only once the other nodes have accepted it. The core of a single server works in a rehearsal too.
    """
    return is_declared or has_site_connected or (rejoins_cluster and is_core_working)


def may_write_to(folder: Path, *, has_backups: bool, restored_from: str, last_backups: Iterable[str]) -> bool:
    """Return whether a server on standby may add a backup to this folder.

    `last_backups` are the paths of the backups that it has made since the restore. The folder that it was restored
    from is refused even if it looks empty, because its disk may not be mounted.
    """
    is_own_folder = any(Path(path).parent == folder for path in last_backups)
    return is_own_folder or not (has_backups or folder == Path(restored_from).parent)
