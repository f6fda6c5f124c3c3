"""Creates, configures and deletes this node's replicas so that they match the metadata.

Nothing is created or deleted based on metadata that may be stale: until the node has caught up after its start, it only
serves what it has. A directory is never deleted just because the metadata does not mention it.
"""

import asyncio
from collections.abc import Callable, Mapping
from typing import Final

import structlog

from tidegate_core.cluster.metadata.assignments import WantedReplica
from tidegate_core.cluster.replication.election.vote_store import VoteStore
from tidegate_core.cluster.replication.hosted_replica import HostedReplica
from tidegate_core.cluster.replication.replicas import ReplicaManager
from tidegate_core.cluster.replication.transport.messages import METADATA_KEY
from tidegate_core.errors import PartitionExists, StorageError
from tidegate_core.partition.log_manager import LogManager
from tidegate_core.raft.messages import BeginEpoch, ReplicaKey, Role, VoteState
from tidegate_wire.identifiers import LeaderEpoch

BUSY_S: Final = 0.01
"""The longest that creating replicas may block the event loop at a time."""

_log = structlog.get_logger()


class Reconciler:
    """Reconciles the replicas on disk with the metadata. Calls must not overlap."""

    def __init__(self, replicas: ReplicaManager, logs: LogManager, votes: VoteStore) -> None:
        self._replicas = replicas
        self._logs = logs
        self._votes = votes
        self._loop = asyncio.get_running_loop()
        self._was_reconciled = False
        """Whether a reconciliation has succeeded since startup.

        A replica that is missing after that is new, not lost.
        """
        self._reported: set[ReplicaKey] = set()

    async def reconcile(
        self,
        wanted: Mapping[tuple[str, int], WantedReplica],
        is_gone: Callable[[ReplicaKey], bool],
        *,
        is_complete: bool,
    ) -> bool:
        """Make the replicas on disk match the metadata, and return whether they do.

        `is_gone` says whether a partition is known to be deleted or to have no replica here. `is_complete` says whether
        the node has caught up with the metadata since it started.
        """
        replicas = self._replicas
        began_s = self._loop.time()
        is_reconciled = is_complete
        for (topic, index), want in wanted.items():
            hosted = replicas.hosted(want.key)
            if hosted is None and is_complete:
                hosted = self._make(topic, index, want, is_gone)
            if hosted is None:
                is_reconciled = False
                continue
            self._reported.discard(want.key)
            replicas.adopt(topic, index, hosted.partition)
            if hosted.partition.log.config != want.config:
                hosted.partition.log.config = want.config
                if want.config.erased:
                    self._logs.hasten_upkeep()
            if self._loop.time() - began_s > BUSY_S:  # creating a replica waits for the disk, so yield to other tasks
                await asyncio.sleep(0)
                began_s = self._loop.time()
        if is_complete:
            self._remove(wanted, is_gone)
            self._was_reconciled = True
        await self._note_alone(wanted)
        return is_reconciled

    # --- making

    def _make(
        self, topic: str, index: int, want: WantedReplica, is_gone: Callable[[ReplicaKey], bool]
    ) -> HostedReplica | None:
        is_alone = want.voters == (self._replicas.node_id,)
        try:
            self._clear_the_way(topic, index, is_gone)
            if is_alone and not want.is_learner and self._votes.get(want.key) is not None:
                raise StorageError("its directory is gone, and no other node has the records", hint="restore it")  # noqa: TRY301
            partition = self._logs.create(topic, index, want.config, want.key.topic_id, want.voters)
        except (StorageError, PartitionExists, OSError) as error:
            if want.key not in self._reported:
                self._reported.add(want.key)
                _log.error("replica_not_made", topic=topic, partition=index, error=str(error))
            return None
        is_new = self._was_reconciled or is_alone
        hosted = self._replicas.host(partition, is_new=not want.is_learner, is_lost=not is_new)
        self._follow_known_leader(hosted)
        return hosted

    def _follow_known_leader(self, hosted: HostedReplica) -> None:
        """Follow a leader that announced itself before this replica existed."""
        leadership = self._replicas.leaders.get(hosted.key)
        if leadership is not None and leadership.leader != self._replicas.node_id:
            begin = BeginEpoch(leadership.leader, leadership.epoch)
            hosted.replica.on_begin_epoch(begin, self._replicas.now_ms())
            self._replicas.settle(hosted)

    def _clear_the_way(self, topic: str, index: int, is_gone: Callable[[ReplicaKey], bool]) -> None:
        """Remove a directory that a deleted topic of the same name left."""
        old = self._logs.partitions.get((topic, index))
        if old is None:
            return
        if not is_gone(old.key):
            raise PartitionExists(
                f"{old.log.directory} holds records of a topic that the metadata does not know",
                hint="move it out of the data directory, and start the node again",
            )
        self._delete(topic, index, old.key)

    async def _note_alone(self, wanted: Mapping[tuple[str, int], WantedReplica]) -> None:
        """Record that sole replicas exist, so that one that vanishes is not silently recreated empty."""
        node_id = self._replicas.node_id
        made = {
            want.key: VoteState(LeaderEpoch(0))
            for want in wanted.values()
            if want.voters == (node_id,) and self._votes.get(want.key) is None and self._replicas.hosted(want.key)
        }
        if not made:
            return
        try:
            await self._votes.save(made)
        except StorageError as error:
            _log.warning("replicas_not_noted", partitions=len(made), error=str(error))

    # --- removing

    def _remove(self, wanted: Mapping[tuple[str, int], WantedReplica], is_gone: Callable[[ReplicaKey], bool]) -> None:
        keys = {want.key for want in wanted.values()}
        for hosted in list(self._replicas.hosted_replicas):
            key, partition = hosted.key, hosted.partition
            if key in keys or key == METADATA_KEY:
                continue
            if is_gone(key):
                self._delete(partition.topic, partition.index, key)
            elif hosted.replica.role is not Role.HALTED:
                hosted.replica.halt()
                self._replicas.settle(hosted)
                _log.warning("partition_unknown", topic=partition.topic, partition=partition.index, hint="left alone")

    def _delete(self, topic: str, index: int, key: ReplicaKey) -> None:
        hosted = self._replicas.hosted(key)
        if hosted is not None:
            self._replicas.drop(hosted)
        try:
            self._logs.delete(topic, index)
        except (StorageError, OSError) as error:
            _log.error("replica_not_deleted", topic=topic, partition=index, error=str(error))
