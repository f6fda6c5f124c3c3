"""Handles the discovery that this node's disk, or another node's, was rolled back (ADR 0023)."""

import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

import structlog

from tidegate_core.cluster.replication.hosted_replica import Committed, HostedReplica
from tidegate_core.log.files import storage_error, sync_directory
from tidegate_core.partition.partition import Partition
from tidegate_core.raft.messages import ReplicaKey, Role
from tidegate_wire.identifiers import Offset
from tidegate_wire.records import BatchHeader, iter_batches

COPY_BYTES: Final = 1024 * 1024
"""How much of the diverged records is read at a time."""

_log = structlog.get_logger()


class RollbackDetector:
    """Reacts to rolled-back disks. `halt` takes a replica out of elections, and `settle` ends a replica's step."""

    def __init__(
        self,
        hosted: Mapping[ReplicaKey, HostedReplica],
        *,
        settle: Callable[[HostedReplica], None],
        halt: Callable[[HostedReplica], None],
    ) -> None:
        self.times_found = 0
        """How often since startup this node's disk was found to be a copy or to lack acknowledged records."""
        self.records_diverged = 0
        """How many locally committed records a later leader lacked since startup. They are saved in separate files."""
        self._hosted = hosted
        self._settle = settle
        self._halt = halt

    def report(self, evidence: str) -> None:
        """Log and count the evidence that this node's disk was rolled back."""
        self.times_found += 1
        _log.warning(
            "disk_from_the_past",
            evidence=evidence,
            hint="until it has caught up, this node helps to elect a leader only if all replicas agree: start them all",
        )

    def found_behind(self, hosted: HostedReplica) -> None:
        """Handle a leader's report that a replica has lost acknowledged records.

        The node's other replicas may have lost some too, so their votes are restricted as well.
        """
        if not hosted.replica.may_vote:
            return
        partition = hosted.partition
        self.report(f"it lacks records of {partition.topic}-{partition.index} that it had acknowledged to its leader")
        for one in list(self._hosted.values()):
            if one.replica.role not in (Role.LEADER, Role.HALTED):
                one.replica.forget_log()
                one.replica.on_synced()  # it may have caught up already
                self._settle(one)

    def may_truncate(self, hosted: HostedReplica, offset: Offset) -> bool:
        """Return whether a log may be truncated where it diverges from the leader's.

        Divergence within the committed prefix means that other disks lost records, so those records are saved first.
        Raises PartitionError if they can't be saved.
        """
        partition, sealed = hosted.partition, hosted.sealed
        where = {"topic": partition.topic, "partition": partition.index, "leader": hosted.replica.leader}
        if offset < partition.high_watermark:
            _log.error("committed_records_differ", **where, diverges_at=offset, high_watermark=partition.high_watermark)
            self._halt(hosted)
            self._settle(hosted)
            return False
        if offset < sealed.offset and hosted.replica.epoch >= sealed.epoch:
            path = _keep_diverged(partition, offset)
            hosted.sealed = Committed(sealed.epoch, offset)
            self.records_diverged += sealed.offset - offset
            _log.error(
                "committed_records_diverged",
                **where,
                diverges_at=offset,
                records=sealed.offset - offset,
                kept_in=str(path),
                hint=(
                    "another node's disk was rolled back; `tidegate manual operate/rolled-back-node` shows how to "
                    "produce these records again"
                ),
            )
        return True


def _keep_diverged(partition: Partition, offset: Offset) -> Path:
    """Copy the batches from `offset` on into a file in the data directory, and return its path.

    Raises PartitionError if they can't be read or written.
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
