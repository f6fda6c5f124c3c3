"""The file `seal`, by which a node notices at its start that its data directory is from the past (docs/adr/0023).

Raft trusts a disk to keep what it confirmed. One that was put back from a backup has forgotten records and votes, and
could help to elect a leader that lacks them. So the seal names

- an empty file beside it (`seal.0` and `seal.1` in turn) and that file's ctime, which no program can copy;
- how much of each shared log was committed and on this disk.

With them go the feature levels that other nodes showed last, which have to be known while those are down.
It is written anew every few seconds while that changes, and when the node stops. JSON, format version 1.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Final, NamedTuple
from uuid import UUID

from tidegate_core.log.files import replace_file, storage_error, sync_directory
from tidegate_core.partition import Partition
from tidegate_core.raft.messages import ReplicaKey
from tidegate_wire.identifiers import LeaderEpoch, NodeId, Offset
from tidegate_wire.records import BatchHeader, iter_batches

FORMAT_VERSION: Final = 1

COPY_BYTES: Final = 1024 * 1024
"""Of diverged records, read at once."""


class Committed(NamedTuple):
    """Every leader from `epoch` on has to have what a log has before `offset`."""

    epoch: LeaderEpoch
    offset: Offset


NOTHING_COMMITTED: Final = Committed(LeaderEpoch(0), Offset(0))


class Seal:
    """Of one data directory; used by one thread at a time."""

    def __init__(self, directory: Path) -> None:
        """Read it. A directory without one is new, or of a node that shares nothing, and is trusted."""
        self._path = directory / "seal"
        self._turn = 0
        self.committed: dict[ReplicaKey, Committed] = {}
        self.feature_levels: dict[NodeId, int] = {}
        self.is_broken = False
        """The files are not those that the node wrote, but copies, of which nobody knows the age."""
        if not self._path.exists():
            return
        try:
            sealed = json.loads(self._path.read_bytes())
            self._turn = int(sealed["turn"]) % 2
            self.committed = {
                ReplicaKey(UUID(str(topic_id)), index): Committed(LeaderEpoch(int(epoch)), Offset(int(offset)))
                for topic_id, index, epoch, offset in sealed["committed"]
            }
            self.feature_levels = {NodeId(int(node)): int(level) for node, level in sealed["feature_levels"]}
            self.is_broken = changed_ns(self._mark(self._turn)) != sealed["changed_ns"]
        except (OSError, ValueError, KeyError, TypeError):
            self.is_broken = True

    def renew(self, committed: Mapping[ReplicaKey, Committed], feature_levels: Mapping[NodeId, int]) -> None:
        """Write a new seal; a crash leaves the old one or the new one, whole.

        Raises:
            OSError: one of the two stands.
        """
        turn = 1 - self._turn
        mark = self._mark(turn)
        mark.unlink(missing_ok=True)
        with mark.open("xb") as file:
            os.fsync(file.fileno())
        sync_directory(mark.parent)
        sealed = {
            "format_version": FORMAT_VERSION,
            "turn": turn,
            "changed_ns": changed_ns(mark),
            "committed": [[key.topic_id.hex, key.partition, *known] for key, known in committed.items()],
            "feature_levels": list(feature_levels.items()),
        }
        replace_file(self._path, json.dumps(sealed).encode(), durable=True)
        self._turn, self.committed, self.feature_levels = turn, dict(committed), dict(feature_levels)
        self.is_broken = False
        self._mark(1 - turn).unlink(missing_ok=True)  # or an older seal that is copied over this one would hold

    def _mark(self, turn: int) -> Path:
        return self._path.with_suffix(f".{turn}")


def changed_ns(path: Path) -> int:
    """When the kernel last saw the file made or changed."""
    return path.stat().st_ctime_ns


def keep_diverged(partition: Partition, offset: Offset) -> Path:
    """Copy the batches from `offset` on, which are about to be cut, into a file in the data directory; returns it.

    Raises:
        PartitionError: they can't be read or written.
    """
    directory = partition.log.directory
    path = directory.with_name(f"{partition.key.topic_id}-{partition.index}-{partition.last_epoch}-{offset}.diverged")
    try:
        with path.open("wb") as file:
            while batches := b"".join(partition.read_for_replica(offset, COPY_BYTES)):
                file.write(batches)
                *_, last = iter_batches(batches)
                offset = Offset(BatchHeader.parse(last).last_offset + 1)
            file.flush()
            os.fdatasync(file.fileno())
        sync_directory(path.parent)
    except OSError as error:
        raise storage_error(error, f"{path} can't be written") from error
    return path
