"""Keeps a copy of what operators have changed in the core beside its settings, and hands it to a restored node.

`core-metadata/CLUSTER_ID` has the users, ACLs and streams, and `CLUSTER_ID.records` has the operators' records in the
internal streams. Both are in the folder of the settings. So they outlive the data disk, and they are part of a server's
backup and of the changes that are kept with it.
"""

import hashlib
import json
import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from tidegate_core.cluster.metadata.image import MetadataImage
from tidegate_core.cluster.metadata.later_records import (
    RESTORED_RECORDS_NAME,
    Marks,
    decode_copy,
    encode_copy,
    logs_in,
    updated,
)
from tidegate_core.cluster.metadata.metadata_log import encode_snapshot
from tidegate_core.cluster.metadata.restored import (
    METADATA_DIRECTORY,
    RESTORED_METADATA_NAME,
    decode_image,
    newest_of,
    read_image,
    winning_copy,
)
from tidegate_core.errors import PartitionDamaged
from tidegate_core.log.files import PARTIAL_SUFFIX
from tidegate_core.partition.data_dir import META_NAME
from tidegate_runtime.files import replace_file, sync_folder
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
    return newest_of(images)


def save_copy(data_dir: Path, etc: Path) -> None:
    """Bring the copy up to date, unless the node's data is gone or rolled back. Raises `OSError`."""
    cluster_id, node_id = _owner(data_dir)
    if not cluster_id or (image := newest_image(cluster_id, node_id, data_dir, [etc])) is None:
        return
    _save(etc / FOLDER_NAME / cluster_id, encode_snapshot(image))


def _save(file: Path, content: bytes) -> None:
    if not file.exists() or file.read_bytes() != content:
        file.parent.mkdir(mode=0o700, exist_ok=True)
        replace_file(file, content, mode=0o600)


def _records_file(etc: Path, cluster_id: str) -> Path:
    return etc / FOLDER_NAME / f"{cluster_id}.records"


def newest_records(data_dir: Path, etc: Path, cluster_id: str = "", marks: dict[str, Marks] | None = None) -> bytes:
    """Return the copy of the records with the data directory's news. The default cluster is that directory's."""
    owner, copy, marks = _owner(data_dir)[0], {}, {} if marks is None else marks
    with suppress(*_UNREADABLE):
        copy = decode_copy(_records_file(etc, cluster_id or owner).read_bytes())
    for stream, directory in logs_in(data_dir).items() if cluster_id in ("", owner) else ():
        try:
            copy[stream] = updated(stream, copy.get(stream, ()), directory, marks.setdefault(stream, {}))
        except _UNREADABLE:  # the node is compacting the log, or reports its damage
            del marks[stream]
    return encode_copy(copy)


def save_records(data_dir: Path, etc: Path, cache: Path) -> None:
    """Bring the copy of the records up to date. The file `cache` saves reading the logs again. Raises `OSError`."""
    if not (cluster_id := _owner(data_dir)[0]):
        return
    file, marks = _records_file(etc, cluster_id), {}
    with suppress(*_UNREADABLE):
        marks = json.loads(cache.read_bytes())[hashlib.sha256(file.read_bytes()).hexdigest()]
    _save(file, content := newest_records(data_dir, etc, marks=marks))
    _save(cache, json.dumps({hashlib.sha256(content).hexdigest(): marks}).encode())


def copy_to_apply(data_dir: Path, etc: Path, *, undoes_rollback: bool) -> MetadataImage | None:
    """Return the copy of the metadata, if it is to replace the node's. `winning_copy` explains when it is."""
    cluster_id, node_id = _owner(data_dir)
    try:
        copy = decode_image((etc / FOLDER_NAME / cluster_id).read_bytes(), node_id)
    except _UNREADABLE:
        return None
    return winning_copy(copy, newest_image(cluster_id, node_id, data_dir, []), undoes_rollback=undoes_rollback)


def prefer_copy(data_dir: Path, etc: Path) -> None:
    """Give a restored node the copy's users and ACLs, even if its own have changed later. Raises `OSError`."""
    if (copy := copy_to_apply(data_dir, etc, undoes_rollback=True)) is not None:
        hand_over(copy, data_dir)


def hand_over(image: MetadataImage, data_dir: Path) -> None:
    """Give a node metadata that may be newer than its own. Raises `OSError`."""
    _give(data_dir / RESTORED_METADATA_NAME, encode_snapshot(image))


def hand_over_records(content: bytes, data_dir: Path) -> None:
    """Give a node the result of `newest_records`, after the metadata. Raises `OSError`."""
    _give(data_dir / RESTORED_RECORDS_NAME, content)


def is_waiting(data_dir: Path) -> bool:
    """Whether the node has yet to apply what it was given."""
    return any((data_dir / name).exists() for name in (RESTORED_METADATA_NAME, RESTORED_RECORDS_NAME))


def _give(file: Path, content: bytes) -> None:
    """A running node must be able to read the file as soon as it appears."""
    replace_file(draft := file.with_suffix(PARTIAL_SUFFIX), content, mode=0o600)
    if os.geteuid() == 0:
        os.chown(draft, (owner := file.parent.stat()).st_uid, owner.st_gid, follow_symlinks=False)
    draft.replace(file)
    sync_folder(file.parent)
