"""Restores a server's core node, as `overwriting.plan_node` decides after the other nodes have been asked."""

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any

from tidegate.kafka_admin import ClusterInfo, KafkaAdmin
from tidegate_admin.install.installation import Installation
from tidegate_admin.install.rollback import Rollback
from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.recovery.backup.folder import ServerBackup
from tidegate_admin.recovery.backup.history import other_backups
from tidegate_admin.recovery.backup.not_repeated import stream_changes
from tidegate_admin.recovery.backup.overwriting import RestoredNode, plan_node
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


def restore_node(
    node: Installation,
    backup: ServerBackup,
    copy: NodeCopy,
    rollback: Rollback,
    *,
    joined_since: Sequence[str],
    replace: bool,
    undoes_rollback: bool,
) -> RestoredNode:
    """Restore the data of an installed node that is not running. Raises `TidegateError` or `OSError`.

    `joined_since` has the addresses of the nodes that have joined after the backup. With `undoes_rollback`, a cluster's
    only node gets the users and ACLs of the restored files, even if it has changed its own since.
    """
    settings = dict(node.settings())
    cluster = _surviving_cluster(settings, joined_since)
    replicas_at_backup = [replicas for _, replicas in copy.placement.values()]
    result = plan_node(copy.node_id, replicas_at_backup, joined_since, _partitions(cluster) if cluster else None)
    if cluster:
        voters = {**cluster.nodes, copy.node_id: settings["advertise"] or settings["listen"]}
        listed = ",".join(f"{node_id}@{address}" for node_id, address in sorted(voters.items()))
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


def _partitions(cluster: ClusterInfo) -> list[tuple[str, Sequence[int]]]:
    return [(topic.name, partition.replicas) for topic in cluster.topics.values() for partition in topic.partitions]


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


def _surviving_cluster(settings: dict[str, Any], joined_since: Iterable[str]) -> ClusterInfo | None:
    """Return the cluster, if the other nodes have elected a controller among themselves."""
    learned = LearnedAddresses(settings["voters_file"], ",".join(settings["voters"])).entries
    learned = [node for node in learned if not str(node).startswith(f"{settings['node_id']}@")]  # its name may be gone
    addresses = {str(voter).rpartition("@")[2] for voter in (*settings["voters"], *learned, *joined_since)}
    addresses -= {settings["advertise"], settings["listen"]}
    identity = TlsIdentity.of(settings["tls_certificate"], settings["tls_key"], settings["tls_authorities"])

    async def describe() -> ClusterInfo:
        async with KafkaAdmin(",".join(sorted(addresses)), tls=identity) as admin:
            return await admin.describe_cluster()

    with suppress(UnreachableError):
        if addresses and (cluster := asyncio.run(describe())).controller not in (None, settings["node_id"]):
            return cluster
    return None
