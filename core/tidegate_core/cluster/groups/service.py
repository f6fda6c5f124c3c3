"""Runs the groups that this node coordinates, with a shard for each `__consumer_offsets` partition that it leads."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Final
from uuid import UUID

import structlog

from tidegate_core.cluster.groups.coordinator import Coordinator, CoordinatorLimits
from tidegate_core.cluster.groups.records import (
    OFFSETS_TOPIC,
    CommittedOffset,
    GroupRecordError,
    OffsetsTopic,
    partition_of,
)
from tidegate_core.cluster.groups.rules import GroupRules
from tidegate_core.cluster.groups.shard import GroupShard, ShardState
from tidegate_core.cluster.groups.topic_patterns import TopicPatterns
from tidegate_core.errors import PartitionError
from tidegate_core.log.identity import id_of_old_topic
from tidegate_core.partition.partition import Partition
from tidegate_core.protocol.error_codes import KafkaError, refusal_of
from tidegate_runtime.tasks import spawn, spawn_awaited
from tidegate_wire.identifiers import NodeId
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.records import BatchError

EXPIRY_INTERVAL_S: Final = 600.0
"""Kafka's default (offsets.retention.check.interval.ms). The retention itself is measured in days."""

_log = structlog.get_logger()


class GroupService:
    """Holds the shards by partition. The replication layer calls `on_leader` and `on_follower`."""

    def __init__(
        self,
        rules: GroupRules,
        limits: CoordinatorLimits,
        topic: OffsetsTopic,
        is_deleted: Callable[[UUID], bool],
    ) -> None:
        self.patterns = TopicPatterns(rules.image)
        self._rules = rules
        self._limits = limits
        self._topic = topic
        self._is_deleted = is_deleted
        """Returns whether the topic with this id is known to be deleted. False for an unknown id."""
        self._shards: dict[int, GroupShard] = {}
        self._loads: dict[int, asyncio.Task[None]] = {}
        self._one_load = asyncio.Lock()
        """Partitions are loaded one at a time, so that other work can run between chunks."""
        self._tasks: dict[asyncio.Task[None], None] = {}
        """All short-lived background tasks."""
        self._creation: asyncio.Task[None] | None = None
        self._expiry = spawn(self._expire_offsets(), name="offsets-expiry")

    async def close(self) -> None:
        """Stop all tasks and unload all shards. No committed data is lost."""
        self._expiry.cancel()
        for shard in self.shards:
            self._unload(shard)
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(self._expiry, *self._tasks, return_exceptions=True)

    # Leadership changes.

    def on_leader(self, partition: Partition) -> None:
        """Load the groups of a `__consumer_offsets` partition once this node leads it and knows its commit point."""
        if partition.topic != OFFSETS_TOPIC:
            return
        before = self._shards.get(partition.index)
        if before is not None:
            self._unload(before)
        shard = GroupShard(partition, Coordinator(self._rules, self._limits), self._rules.wall_clock_ms)
        self._shards[partition.index] = shard
        self._loads[partition.index] = self._spawn(self._load(shard), "groups-load")

    def on_follower(self, partition: Partition) -> None:
        """Unload the groups of a partition that this node no longer leads, and fail their waiting requests."""
        shard = self._shards.get(partition.index)
        if shard is not None and shard.partition is partition:
            self._unload(shard)

    async def loaded(self) -> None:
        """Wait until every partition that this node now leads has loaded or failed to load."""
        await asyncio.gather(*self._loads.values(), return_exceptions=True)

    async def _load(self, shard: GroupShard) -> None:
        try:
            async with self._one_load:
                await shard.load()
        except (GroupRecordError, BatchError, PartitionError) as error:
            shard.fail()
            _log.error("groups_not_loaded", topic=OFFSETS_TOPIC, partition=shard.partition.index, error=str(error))
        except Exception:
            shard.fail()
            raise
        else:
            self._spawn(self._forget_offsets(shard), "groups-forget")

    def _unload(self, shard: GroupShard) -> None:
        index = shard.partition.index
        del self._shards[index]
        self._loads.pop(index).cancel()
        shard.unload()
        self._spawn(shard.ended(), "groups-unload")
        if shard.coordinator.groups:
            _log.info("groups_unloaded", partition=index, groups=len(shard.coordinator.groups))

    def _spawn(self, job: Coroutine[None, None, None], name: str) -> asyncio.Task[None]:
        task = spawn(job, name=name)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task

    def new_member_id(self, prefix: str) -> str:
        """Return a unique member id, for a client that does not create its own."""
        return self._rules.new_member_id(prefix)

    # Finding groups.

    def shard_of(self, group_id: str) -> GroupShard:
        """Return the shard that coordinates a group.

        Raises KafkaError with INVALID_GROUP_ID, with NOT_COORDINATOR if another node may be the coordinator, or with
        COORDINATOR_LOAD_IN_PROGRESS or COORDINATOR_NOT_AVAILABLE if this node is but can't serve the group.
        """
        shard = self._shards.get(self._index_of(group_id))
        if shard is None:
            raise KafkaError(ErrorCode.not_coordinator, f"this node is not the coordinator of group {group_id!r}")
        shard.check_active()
        return shard

    def _index_of(self, group_id: str) -> int:
        if not group_id:
            raise KafkaError(ErrorCode.invalid_group_id, "the group id must not be empty")
        count = self._topic.partition_count
        return partition_of(group_id, count) if count else -1

    def serves(self, group_id: str) -> bool:
        """Return whether this node coordinates the group and is ready. Raise KafkaError for an invalid id."""
        shard = self._shards.get(self._index_of(group_id))
        return shard is not None and shard.state is ShardState.ACTIVE

    def leader_of(self, group_id: str) -> NodeId | None:
        """Return the leader of the group's partition, or None if unknown. Raise KafkaError for an invalid id."""
        leadership = self._topic.leader_of(self._index_of(group_id))
        return None if leadership is None else leadership.leader

    async def coordinator_of(self, group_id: str) -> NodeId:
        """Return the group's coordinator. The first call creates `__consumer_offsets`.

        Raises KafkaError with INVALID_GROUP_ID, or with COORDINATOR_NOT_AVAILABLE if no coordinator is known.
        """
        index = self._index_of(group_id)
        if index < 0:
            await self.make_topic()
            index = self._index_of(group_id)
        shard = self._shards.get(index)
        leader = self.leader_of(group_id)
        if leader is None or (shard is not None and shard.state is ShardState.FAILED):
            raise KafkaError(
                ErrorCode.coordinator_not_available, f"group {group_id!r} has no coordinator at the moment; try again"
            )
        return leader

    async def make_topic(self) -> None:
        """Create `__consumer_offsets` if it is missing. Concurrent callers share one attempt.

        Raises KafkaError with COORDINATOR_NOT_AVAILABLE and the reason if it can't be created now.
        """
        if self._topic.partition_count:
            return
        if self._creation is None:
            self._creation = spawn_awaited(self._topic.create(), name="groups-create-topic")
            self._tasks[self._creation] = None
            self._creation.add_done_callback(self._created)
        try:
            await asyncio.shield(self._creation)
        except Exception as error:  # the client should retry after any error
            reason = refusal_of(error).message
            raise KafkaError(
                ErrorCode.coordinator_not_available, f"could not create {OFFSETS_TOPIC}: {reason}"
            ) from error

    def _created(self, task: asyncio.Task[None]) -> None:
        del self._tasks[task]
        self._creation = None
        if not task.cancelled() and task.exception() is not None:
            _log.warning("offsets_topic_not_made", error=str(task.exception()))

    @property
    def shards(self) -> list[GroupShard]:
        """All shards of this node, in any state."""
        return list(self._shards.values())

    # Deleting offsets.

    def is_gone(self, topic: str, committed: CommittedOffset) -> bool:
        """Return whether an offset belongs to a deleted topic, even if a new topic has the same name."""
        return self._is_deleted(committed.topic_id or id_of_old_topic(topic))

    def on_topics_deleted(self) -> None:
        """Delete the committed offsets of deleted topics, for the groups that this node coordinates."""
        for shard in self._shards.values():
            if shard.state is ShardState.ACTIVE:  # the others do so when they are loaded
                self._spawn(self._forget_offsets(shard), "groups-forget")

    async def _forget_offsets(self, shard: GroupShard) -> None:
        try:
            await shard.forget_offsets(self.is_gone)
        except KafkaError as error:
            if error.code is not ErrorCode.not_coordinator:  # or else the next coordinator does it
                _log.warning("offsets_not_forgotten", partition=shard.partition.index, error=str(error))

    async def _expire_offsets(self) -> None:
        while True:
            await asyncio.sleep(EXPIRY_INTERVAL_S)
            for shard in self.shards:
                if shard.state is ShardState.ACTIVE:
                    try:
                        await shard.expire()
                    except KafkaError as error:
                        _log.warning("offsets_not_expired", partition=shard.partition.index, error=str(error))
