"""Reads and writes `partition.metadata`, which identifies the partition that a directory holds.

The file is written before the first record. A topic that is deleted and recreated has a new id, so its partitions never
continue with the old topic's records.
"""

import json
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final
from uuid import UUID, uuid5

from tidegate_core.log.files import DamagedFile, replace_file, seal_twice, unseal_either
from tidegate_wire.identifiers import NodeId

IDENTITY_NAME: Final = "partition.metadata"
_KIND: Final = b"TGPARTI1"
_NAMESPACE: Final = UUID("6f6d1d52-4f0e-5b0e-9f0a-7469646567a7")

METADATA_TOPIC: Final = "__cluster_metadata"
METADATA_TOPIC_ID: Final = UUID(int=1)


def id_of_old_topic(topic: str) -> UUID:
    """The id of a topic that was made before topics had ids."""
    return METADATA_TOPIC_ID if topic == METADATA_TOPIC else uuid5(_NAMESPACE, topic)


@dataclass(frozen=True, slots=True)
class PartitionIdentity:
    """The content of the file."""

    topic_id: UUID
    voters: tuple[NodeId, ...]
    """The partition's initial voters. Later ones are in the log."""
    stands_in: bool = False
    """Whether this log replaces a damaged one and has not caught up yet."""
    was_shared: bool = False
    """Whether the log has ever listed other nodes as voters. Those records may have been deleted."""

    @property
    def is_shared(self) -> bool:
        """Whether another node is or ever was a voter."""
        return self.was_shared or self.stands_in or len(self.voters) > 1

    def is_alone_with(self, node_id: NodeId) -> bool:
        """Return whether that node is the only voter that the partition has ever had."""
        return self.voters == (node_id,) and not self.is_shared


def write_identity(directory: Path, identity: PartitionIdentity) -> None:
    """Write the file; the caller syncs the directory.

    Raises:
        OSError: it was not written.
    """
    content = {
        "topic_id": str(identity.topic_id),
        "voters": list(identity.voters),
        "stands_in": identity.stands_in,
        "was_shared": identity.was_shared,
        "directory": directory.name,
    }
    replace_file(directory / IDENTITY_NAME, seal_twice(_KIND, json.dumps(content).encode() + b"\n"), durable=True)


def load_identity(directory: Path) -> PartitionIdentity:
    """Read the file. Raise OSError if it is missing or unreadable, and DamagedFile if it is invalid."""
    content = _load(directory)
    try:
        voters = tuple(NodeId(int(voter)) for voter in content["voters"])
        topic_id, stands_in, was_shared = UUID(content["topic_id"]), content["stands_in"], content["was_shared"]
        return PartitionIdentity(topic_id, voters, bool(stands_in), bool(was_shared))
    except (ValueError, KeyError, TypeError) as error:
        raise DamagedFile(f"{directory / IDENTITY_NAME}: {error!r}") from error


def load_directory_name(directory: Path) -> str:
    """What the directory was called when the file was written.

    Raises:
        OSError, DamagedFile: as `load_identity`.
    """
    return str(_load(directory)["directory"])


def _load(directory: Path) -> dict[str, Any]:
    data = (directory / IDENTITY_NAME).read_bytes()
    try:
        content: dict[str, Any] = json.loads(unseal_either(_KIND, data))
    except ValueError as error:
        raise DamagedFile(f"{directory / IDENTITY_NAME}: {error}") from error
    return content
