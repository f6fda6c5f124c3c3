"""Decides whether `tidegate server install` may begin a new cluster, and prepares the services for one."""

from collections.abc import Mapping
from pathlib import Path

from pydantic import BaseModel

from tidegate_admin.install.preflight import UNCHANGED
from tidegate_admin.install.rollback import Rollback
from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.recovery.backup.last import LastBackup
from tidegate_admin.recovery.lost_data import bridge_refusal, forget_cluster, known_cluster, obstacle_to_node
from tidegate_wire.errors import IntegrityError, RefusedError
lazy from tidegate_core.log.identity import METADATA_TOPIC
lazy from tidegate_core.partition.data_dir import META_NAME


def check_has_data(layout: ServerLayout, settings: BaseModel) -> None:
    """Raise the `obstacle_to_node`, for a command that has not changed anything yet."""
    if error := obstacle_to_node(layout, settings):
        raise IntegrityError(f"{error}; {UNCHANGED}", hint=error.hint)


def give_up_cluster(
    layout: ServerLayout, settings: Mapping[str, BaseModel], rollback: Rollback, *, only_if_lost: bool
) -> None:
    """Make the services with these settings forget their cluster. No data is deleted.

    Raises:
        RefusedError: the node has its data, or so much of it that it can't begin anew.
    """
    if node := settings.get("core"):
        known, data_dir = known_cluster(layout, node), dict(node)["data_dir"]
        if obstacle_to_node(layout, node) and _is_partly_lost(data_dir):
            raise RefusedError(
                f"{data_dir} still holds a part of the old cluster's data; {UNCHANGED}",
                hint="move that folder's content away, and run this command again",
            )
        if known.foreign_data() or known.lost_data() or (only_if_lost and bridge_refusal(layout)):
            # The last backup is of the old cluster.
            rollback.protect(LastBackup.file(layout.etc))
            LastBackup(former_time_ms=LastBackup.read(layout.etc).newest_time_ms).write(layout.etc)
        elif only_if_lost and known.cluster_id:
            raise RefusedError(
                f"--new-cluster is for a server that has lost its data, but {data_dir} has it; {UNCHANGED}",
                hint="leave out --new-cluster",
            )
    for name, values in settings.items():
        if layout.has_service(name):
            rollback.stop(layout.installation(name))  # a running bridge could write its file again
        forget_cluster(layout, name, values, rollback)


def _is_partly_lost(data_dir: Path) -> bool:
    """Whether a data directory has some of a node's files, but not all that it needs to start on them."""
    has_meta = (data_dir / META_NAME).exists()
    return not any((data_dir / f"{METADATA_TOPIC}-0").glob("*")) if has_meta else any(data_dir.glob("*-[0-9]*/*"))
