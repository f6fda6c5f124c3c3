"""Gives a restored cluster the users, ACLs and topics that it got after its backup.

A restore puts the newest known image of the metadata into the data directory. Before the node serves a client, it has
the controller write what the cluster lacks. Users and ACLs are replaced only by newer ones, so the nodes of a cluster
may bring different images, in any order. No topic is deleted and no retention is shortened, because a restore is also
how an operator undoes those.
"""

import copy
import os
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Final

from tidegate_core.cluster.metadata.assignments import config_of
from tidegate_core.cluster.metadata.image import (
    MetadataImage,
    MetadataRecord,
    Topic,
    access_changed,
    acl_added,
    acl_removed,
    user_changed,
)
from tidegate_core.cluster.metadata.metadata_log import decode_snapshot
from tidegate_core.log.identity import METADATA_TOPIC
from tidegate_core.log.segment import SEGMENT_SUFFIX, crc_fits, read_forward
from tidegate_core.log.snapshots import load_app_state
from tidegate_wire.identifiers import NodeId
from tidegate_wire.records import read_records

RESTORED_METADATA_NAME: Final = "restored-metadata"
"""A snapshot in the data directory. The node deletes it once the cluster has it."""
METADATA_DIRECTORY: Final = f"{METADATA_TOPIC}-0"


def read_image(directory: Path, node_id: NodeId) -> MetadataImage:
    """Read the metadata's directory, even that of a running node. Raises `PartitionDamaged` or `OSError`."""
    offset, snapshot = load_app_state(directory) or (0, b"")
    image = decode_image(snapshot, node_id) if snapshot else MetadataImage(node_id)
    for segment in sorted(directory.glob(f"*{SEGMENT_SUFFIX}")):
        with segment.open("rb") as file:
            for _, header, batch in read_forward(file.fileno(), 0, os.fstat(file.fileno()).st_size):
                if not crc_fits(header, batch):  # it is being written
                    return image
                for record in () if header.is_control else read_records(batch):
                    if record.offset >= offset:
                        image.apply(record.key, record.value, record.timestamp_ms)
    return image


def decode_image(snapshot: bytes | memoryview, node_id: NodeId) -> MetadataImage:
    """Return the image in a snapshot. Raises `PartitionDamaged` if it is malformed."""
    image = MetadataImage(node_id)
    image.begin_anew(decode_snapshot(snapshot))
    return image


def newest_of(images: Iterable[MetadataImage]) -> MetadataImage | None:
    """Return the first image with the newest users and ACLs. An image without nodes and topics doesn't count."""
    used = (image for image in images if image.nodes or image.topics)
    return max(used, key=lambda image: image.access_changed_ms, default=None)


def winning_copy(saved: MetadataImage, own: MetadataImage | None, *, undoes_rollback: bool) -> MetadataImage | None:
    """Return the saved copy of the metadata, if its users and ACLs are to replace the node's own.

    After a rollback, any change makes a cluster's only node look newer, although it has readers that were removed. So
    with `undoes_rollback`, the copy wins anyway. It then gets a later time, so that the controller accepts it.
    """
    if own is None or saved.access_changed_ms > own.access_changed_ms:
        return saved
    if not undoes_rollback or len(own.nodes) > 1:
        return None
    renewed = copy.copy(saved)
    renewed.access_changed_ms = own.access_changed_ms + 1
    return renewed


def access_batches(image: MetadataImage, later: MetadataImage, changes_max: int) -> list[list[MetadataRecord]]:
    """Return the batches that give `image` the users and ACLs of `later`, if those are newer.

    Each batch ends with one record that sets `access_changed_ms`. Only the last batch advances that time. So if the
    writing is interrupted, `later` is still newer, and the next attempt writes the rest.
    """
    if later.access_changed_ms <= image.access_changed_ms:
        return []
    changes, old_time = access_changes(image, later), access_changed(image.access_changed_ms)
    batches = [[*changes[begin : begin + changes_max], old_time] for begin in range(0, len(changes), changes_max)]
    return [*batches, [access_changed(later.access_changed_ms)]]


def access_changes(image: MetadataImage, later: MetadataImage) -> list[MetadataRecord]:
    """Return the records that give `image` the users and ACLs of `later`."""
    names = sorted(image.users.keys() | later.users.keys())
    users = [name for name in names if image.users.get(name) != later.users.get(name)]
    return [
        *(acl_removed(acl) for acl in image.acls if acl not in later.acls),
        *(user_changed(name, later.users.get(name, {})) for name in users),
        *(acl_added(acl) for acl in later.acls if acl not in image.acls),
    ]


def later_topics(
    image: MetadataImage, later: MetadataImage, defaults: Mapping[str, str]
) -> Iterator[tuple[Topic, int]]:
    """Yield each topic that `later` may add or change, with its new settings, and the partition count that it needs.

    A topic that was deleted and created again has another id. The restored topic of that name stays as it is.
    If `later` has older users and ACLs than `image`, its topics are outdated too.
    """
    if later.access_changed_ms < image.access_changed_ms:
        return
    for wanted in later.topics.values():
        if (topic := image.topics.get(wanted.name)) is None:
            if not image.is_deleted(wanted.topic_id):
                yield replace(wanted, replicas=(), reassigning={}, leaving={}), wanted.partition_count
        elif topic.topic_id == wanted.topic_id:
            yield (
                replace(topic, settings=settings_keeping_data(topic.settings, wanted.settings, defaults)),
                wanted.partition_count,
            )


def settings_keeping_data(
    own: Mapping[str, str], wanted: Mapping[str, str], defaults: Mapping[str, str]
) -> dict[str, str]:
    """Return the wanted settings of a topic, without the changes that would delete records.

    The limits in force are compared, so removing a setting counts as shortening it if the default is shorter. A limit
    of -1 means none. The cleanup policy never changes, because each policy deletes records that the other one keeps.
    """
    before, after = config_of(own, defaults), config_of(wanted, defaults)
    limits = {
        "retention.ms": (before.retention_ms, after.retention_ms),
        "retention.bytes": (before.retention_bytes, after.retention_bytes),
    }
    unchanged = {"cleanup.policy", *(name for name, (old, new) in limits.items() if new >= 0 and not 0 <= old <= new)}
    settings = {name: value for name, value in wanted.items() if name not in unchanged}
    return settings | {name: value for name, value in own.items() if name in unchanged}
