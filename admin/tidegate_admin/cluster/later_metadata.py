"""Keeps a copy of the core's users, ACLs and streams beside its settings, and hands it to a restored node.

The copy is `core-metadata/CLUSTER_ID` in the folder of the settings. So it outlives the data disk, and it is part of
a server's backup and of the changes that are kept with it.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from tidegate_core.cluster.metadata.image import MetadataImage
from tidegate_core.cluster.metadata.metadata_log import encode_snapshot
from tidegate_core.cluster.metadata.restored import METADATA_DIRECTORY, RESTORED_METADATA_NAME, decode_image, read_image
from tidegate_core.errors import PartitionDamaged
from tidegate_core.partition.data_dir import META_NAME
from tidegate_runtime.files import replace_file
from tidegate_wire.identifiers import NodeId
from tidegate_wire.records import BatchError

FOLDER_NAME: Final = "core-metadata"
_UNREADABLE: Final = (OSError, ValueError, KeyError, TypeError, PartitionDamaged, BatchError)


def _owner(data_dir: Path) -> tuple[str, NodeId]:
    """Return the cluster and the node of a data directory. The cluster is empty if it is not known."""
    with suppress(*_UNREADABLE):
        meta = json.loads((data_dir / META_NAME).read_bytes())
        return Path(meta["cluster_id"]).name, NodeId(meta["node_id"])
    return "", NodeId(0)


def newest_image(
    cluster_id: str, node_id: int, data_dir: Path, etcs: Iterable[Path], copies: Iterable[Path] = ()
) -> MetadataImage | None:
    """Return a cluster's newest metadata in a data directory, in folders of settings, or in copies of the directory.

    Of those with equally new users and ACLs, the first counts.
    """
    # A restored node that has not started yet has both.
    is_same_cluster = _owner(data_dir)[0] == cluster_id
    own = [data_dir / RESTORED_METADATA_NAME, data_dir / METADATA_DIRECTORY] if is_same_cluster else []
    copied = (one / METADATA_DIRECTORY for one in copies if _owner(one)[0] == cluster_id)
    images, node = [], NodeId(node_id)
    for path in (*own, *(etc / FOLDER_NAME / cluster_id for etc in etcs), *copied):
        with suppress(*_UNREADABLE):
            images.append(read_image(path, node) if path.is_dir() else decode_image(path.read_bytes(), node))
    return max((one for one in images if one.nodes or one.topics), key=_access_ms, default=None)


def _access_ms(image: MetadataImage) -> int:
    return image.access_changed_ms


def save_copy(data_dir: Path, etc: Path) -> None:
    """Bring the copy up to date, unless the node's data is gone or rolled back. Raises `OSError`."""
    cluster_id, node_id = _owner(data_dir)
    if not cluster_id or (image := newest_image(cluster_id, node_id, data_dir, [etc])) is None:
        return
    file, content = etc / FOLDER_NAME / cluster_id, encode_snapshot(image)
    if not file.exists() or file.read_bytes() != content:
        file.parent.mkdir(mode=0o700, exist_ok=True)
        replace_file(file, content, mode=0o600)


def prefer_copy(data_dir: Path, etc: Path) -> None:
    """Give a restored node the copy's users and ACLs, even if its own have changed later. Raises `OSError`.

    After a rollback, any change makes the node's own look newer, although they include readers that were removed.
    """
    cluster_id, node_id = _owner(data_dir)
    try:
        copy = decode_image((etc / FOLDER_NAME / cluster_id).read_bytes(), node_id)
    except _UNREADABLE:
        return
    if (own := newest_image(cluster_id, node_id, data_dir, [])) and own.access_changed_ms > copy.access_changed_ms:
        copy.access_changed_ms = own.access_changed_ms + 1
        hand_over(copy, data_dir)


def hand_over(image: MetadataImage, data_dir: Path) -> None:
    """Give a restored node metadata that may be newer than its own. Raises `OSError`."""
    replace_file(file := data_dir / RESTORED_METADATA_NAME, encode_snapshot(image), mode=0o600)
    if os.geteuid() == 0:
        os.chown(file, (owner := data_dir.stat()).st_uid, owner.st_gid)
