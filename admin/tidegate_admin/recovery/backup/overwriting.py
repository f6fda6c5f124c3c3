"""Decides what a restore overwrites or deletes on the machine, and when it refuses to. It does no I/O."""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.recovery.backup.folder import Entry
from tidegate_runtime.tls.rotations import Step
from tidegate_wire.errors import RefusedError

_QUORUM_NODES: Final = 3
"""With fewer nodes, the first one is the only voter."""
_SECOND_CLUSTER: Final = (
    "this backup is from before {nodes} joined, and those nodes don't answer; restored alone, this node would become "
    "a second cluster"
)
_SECOND_CLUSTER_HINT: Final = "start them; if they are lost too, add --without-later-nodes"


def may_refill(
    backup_cluster: str,
    own_cluster: str,
    *,
    has_lost_data: bool,
    has_foreign_data: bool,
    has_same_ca: Callable[[], bool],
) -> bool:
    """Whether a restore may give a node the backup's data without `--replace`, because nothing would be overwritten.

    The node must have lost its data, and belong to the backup's gateway. A cluster id is empty if it is not known. If
    the node does not remember its cluster, the CA identifies the gateway.
    """
    if not backup_cluster or has_foreign_data or not has_lost_data:
        return False
    return own_cluster == backup_cluster if own_cluster else has_same_ca()


def revives_replaced_ca(restored_cas: Collection[bytes], steps: Sequence[Step]) -> bool:
    """Whether the restored files trust a CA that this machine's rotations have left, and not the current one.

    Sites that have the current CA would be locked out, and the old CA may have been replaced because it was stolen.
    """
    if not any(step.old.main in restored_cas for step in steps):
        return False
    last = steps[-1]
    return (last.old if last.abandons else last.new).main not in restored_cas


def deleted_by_restore(
    files: Mapping[Path, Path], ca_keys: Collection[Path], own_ca: bytes | None, restored_ca: bytes | None
) -> list[Path]:
    """Return which of the machine's certificates, keys and learned state must go before a restore writes its own.

    `files` maps each one to its path without links, as `ca_keys` has it. All of them go, because they would mix with
    the backup's. Only the keys of the same CA stay, because a backup may lack them.
    """
    is_same_ca = own_ca is not None and own_ca == restored_ca
    return [path for path, resolved in files.items() if not (is_same_ca and resolved in ca_keys)]


def deleted_by_recovery(
    files: Mapping[Path, Path], recovered: Collection[Path], changed: Mapping[Path, Entry], key: Path, next_key: Path
) -> list[Path]:
    """Return the files of a rolled-back CA's folder that had been deleted before the rollback.

    `files` maps each file to its path without links, as `next_key` has it. `recovered` are all files that the server
    should have, and `changed` those that get another content. A change set may lack the CA's keys, so they stay. The
    key of a rotation goes only if it has become the CA's key.
    """
    has_new_key = key in changed and changed[key].content
    removed = (path for path in files if path not in recovered and path != key)
    return [path for path in removed if has_new_key or files[path] != next_key]


def outdated_services(
    layout: ServerLayout, services: Sequence[str], installed: Collection[str], changed: Collection[Path]
) -> list[str]:
    """Return the services that a recovery installs again: those that are missing, or whose files have changed.

    A file or folder in /etc/tidegate belongs to the service that it is named after. All services share the TLS folder.
    """
    if any(path.is_relative_to(layout.tls) for path in changed):
        return list(services)
    owners = {path.relative_to(layout.etc).parts[0].partition(".")[0] for path in changed if layout.etc in path.parents}
    return [name for name in services if name in owners or name not in installed]


@dataclass(frozen=True, slots=True, kw_only=True)
class RestoredNode:
    """Where a restored node's data comes from."""

    is_replicated: bool = False
    """Whether the other nodes kept working, and have newer data than the backup."""
    waits_for: frozenset[int] = frozenset()
    """The other nodes, if they don't answer."""
    only_here: tuple[str, ...] = ()
    """With `is_replicated`, the streams with a partition that no other node has."""
    is_empty: bool = False
    """Whether the backup's data was left out."""
    not_repeated: tuple[str, ...] = ()
    """The later changes to streams that the node does not get, each with its command."""
    offset_lines: list[str] = field(default_factory=list)
    """Where readers of offset ranges continue."""


def plan_node(
    node_id: int,
    replicas_at_backup: Iterable[Sequence[int]],
    joined_since: Sequence[str],
    partitions_now: Iterable[tuple[str, Sequence[int]]] | None,
) -> RestoredNode:
    """Decide whether a node gets the backup's data, or starts empty and copies the data of the other nodes.

    `partitions_now` has the stream and the replicas of each partition, if the other nodes have kept working. They
    then have newer data, and the backup is only needed for partitions that this node alone had. But in a backup of
    fewer than three nodes, this node may be the only voter. With that metadata it would elect itself, and found a
    second cluster beside the nodes that have `joined_since`. So such a backup's data is never used beside them.

    Raises:
        RefusedError: the cluster has grown to a quorum since such a backup, and the other nodes don't answer.
    """
    nodes = {node_id}.union(*replicas_at_backup)
    had_one_voter = len(nodes) < _QUORUM_NODES
    if partitions_now is None:
        if had_one_voter and len(nodes) + len(joined_since) >= _QUORUM_NODES:
            raise RefusedError(_SECOND_CLUSTER.format(nodes=" and ".join(joined_since)), hint=_SECOND_CLUSTER_HINT)
        return RestoredNode(waits_for=frozenset(nodes - {node_id}))
    only_here = tuple(sorted({stream for stream, replicas in partitions_now if tuple(replicas) == (node_id,)}))
    return RestoredNode(is_replicated=True, only_here=only_here, is_empty=had_one_voter or not only_here)
