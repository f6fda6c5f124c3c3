"""Decides whether a restored core node gets the backup's data or copies that of the other nodes, and restores it."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

from tidegate.kafka_admin import ClusterInfo, KafkaAdmin
from tidegate_admin.install.installation import Installation
from tidegate_admin.install.rollback import Rollback
from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.recovery.backup.folder import ServerBackup
from tidegate_admin.recovery.backup.history import other_backups
from tidegate_admin.recovery.backup.not_repeated import stream_changes
from tidegate_admin.recovery.later_metadata import hand_over_records, newest_image, newest_records, prefer_copy
from tidegate_admin.recovery.lost_data import forget_cluster, known_cluster
from tidegate_admin.recovery.node_backup import Backup
from tidegate_core.cluster.backup import NodeCopy
from tidegate_core.cluster.metadata.image import MetadataImage
from tidegate_core.cluster.metadata.restored import METADATA_DIRECTORY, read_image
from tidegate_core.partition.data_dir import read_meta
from tidegate_runtime.learned_addresses import LearnedAddresses
from tidegate_runtime.tls.identity import TlsIdentity
from tidegate_wire.errors import RefusedError, UnreachableError
from tidegate_wire.identifiers import NodeId

_QUORUM_NODES: Final = 3
"""With fewer nodes, the first one is the only voter."""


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


def restore_node(
    node: Installation,
    backup: ServerBackup,
    copy: NodeCopy,
    rollback: Rollback,
    *,
    later: Sequence[str],
    replace: bool,
    undoes_rollback: bool,
) -> RestoredNode:
    """Restore the data of an installed node that is not running. Raises `TidegateError` or `OSError`.

    `later` are the addresses of the nodes that have joined after the backup. With `undoes_rollback`, a cluster's only
    node gets the users and ACLs of the restored files, even if it has changed its own since.
    """
    settings = dict(node.settings())
    knew = {one for _, replicas in copy.placement.values() for one in replicas} | {copy.node_id}
    cluster = _surviving_cluster(settings, later)
    if cluster is None:
        if len(knew) < _QUORUM_NODES <= len(knew) + len(later):
            raise RefusedError(
                f"this backup is from before {' and '.join(later)} joined, and those nodes don't answer; restored "
                "alone, this node would become a second cluster",
                hint="start them; if they are lost too, add --without-later-nodes",
            )
        result = RestoredNode(waits_for=frozenset(knew - {copy.node_id}))
    else:
        partitions = ((topic.name, part) for topic in cluster.topics.values() for part in topic.partitions)
        only_here = tuple(sorted({name for name, part in partitions if part.replicas == (copy.node_id,)}))
        is_empty = not only_here or len(knew) < _QUORUM_NODES
        result = RestoredNode(is_replicated=True, only_here=only_here, is_empty=is_empty)
        voters = {**cluster.nodes, copy.node_id: settings["advertise"] or settings["listen"]}
        listed = ",".join(f"{one}@{address}" for one, address in sorted(voters.items()))
        rollback.install(node, node.settings_with({"voters": listed}, {}))
    if not result.is_empty:
        newer = None if result.is_replicated else [path / copy.name for path in reversed(backup.with_newer())]
        data_dir, etc = settings["data_dir"], ServerLayout(node.root).etc
        records = newest_records(data_dir, etc, copy.cluster_id)
        source = Backup(backup.path, other_backups(backup))
        source.restore_node(copy.node_id, data_dir, node.config, replace=replace, newer=newer)
        if not result.is_replicated:
            if undoes_rollback and not result.waits_for:
                prefer_copy(data_dir, etc)
            image = newest_image(copy.cluster_id, copy.node_id, data_dir, [])
            lines = streams_not_repeated(node, image) if image else ()
            result = RestoredNode(waits_for=result.waits_for, not_repeated=lines)
        hand_over_records(records, data_dir)
        result.offset_lines.extend(source.offset_lines)
    elif (read_meta(settings["data_dir"], NodeId(copy.node_id)) or {}).get("cluster_id"):
        raise RefusedError(
            f"the other nodes have newer data than the backup, and {settings['data_dir']} is not empty",
            hint="a node that still has its data needs no restore; otherwise move that folder's content away",
        )
    _remember(node, copy.cluster_id, rollback)
    return result


def streams_not_repeated(node: Installation, later: MetadataImage) -> tuple[str, ...]:
    """Describe the changes to streams that the node will not take over from the later metadata."""
    settings = dict(node.settings())
    image = read_image(settings["data_dir"] / METADATA_DIRECTORY, settings["node_id"])
    return tuple(stream_changes(image, later, settings["topic_defaults"]))


def _remember(node: Installation, cluster_id: str, rollback: Rollback) -> None:
    """Make the node expect the restored cluster, whichever one this machine had since, and the bridge accept it."""
    layout = ServerLayout(node.root)
    if known_cluster(layout, node.settings()).cluster_id != cluster_id:
        forget_cluster(layout, "core", node.settings(), rollback)
    if layout.has_service("bridge"):
        settings = layout.installation("bridge").settings()
        if not dict(settings)["client_properties"]:
            forget_cluster(layout, "bridge", settings, rollback)


def _surviving_cluster(settings: dict[str, Any], later: Iterable[str]) -> ClusterInfo | None:
    """Return the cluster, if the other nodes have elected a controller among themselves."""
    learned = LearnedAddresses(settings["voters_file"], ",".join(settings["voters"])).entries
    learned = [one for one in learned if not str(one).startswith(f"{settings['node_id']}@")]  # its name may be gone
    addresses = {str(voter).rpartition("@")[2] for voter in (*settings["voters"], *learned, *later)}
    addresses -= {settings["advertise"], settings["listen"]}
    identity = TlsIdentity.of(settings["tls_certificate"], settings["tls_key"], settings["tls_authorities"])

    async def describe() -> ClusterInfo:
        async with KafkaAdmin(",".join(sorted(addresses)), tls=identity) as admin:
            return await admin.describe_cluster()

    with suppress(UnreachableError):
        if addresses and (cluster := asyncio.run(describe())).controller not in (None, settings["node_id"]):
            return cluster
    return None
