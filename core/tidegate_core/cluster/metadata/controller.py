"""Implements the controller, which changes the cluster's metadata by appending one change at a time to its log.

Only the leader of `__cluster_metadata` acts as controller, and only after it has committed a record of its own epoch,
so that it knows all earlier changes. It only writes records. Each node creates and deletes its own replica directories
when the committed record reaches it.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from random import Random
from typing import Final
from uuid import UUID

import structlog

from tidegate_core.cluster.metadata.assignments import (
    check_assignment,
    check_count,
    check_room,
    config_of,
    place_partitions,
)
from tidegate_core.cluster.metadata.image import (
    MetadataImage,
    MetadataRecord,
    NodeInfo,
    Replicas,
    Topic,
    acl_added,
    acl_removed,
    listeners_registered,
    node_registered,
    node_unregistered,
    producer_ids_taken,
    topic_deleted,
    user_changed,
)
from tidegate_core.cluster.metadata.metadata_log import MetadataLog
from tidegate_core.cluster.metadata.restored import access_batches, later_topics
from tidegate_core.cluster.metadata.topic_settings import (
    check_min_insync_replicas,
    check_topic_name,
    ignored_settings,
    kept_settings,
)
from tidegate_core.errors import NotLeader
from tidegate_core.log.leaps import first_producer_id
from tidegate_core.protocol.error_codes import KafkaError
from tidegate_core.raft.messages import ReplicaKey
from tidegate_runtime.address import Address
from tidegate_wire.identifiers import NodeId, Offset, ProducerId
from tidegate_wire.kafka.acls import Acl, AclFilter
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.kafka.scram import Credential, Scram
from tidegate_wire.records import RecordBatchBuilder

PRODUCER_ID_BLOCK: Final = 1000
"""The number of ids that one record reserves, as in Kafka. Each block starts at the clock (ADR 0055)."""

COMMIT_TIMEOUT_S: Final = 5.0
"""How long to wait for a commit. It outlasts an election, but does not keep clients waiting for a lost majority."""

ACLS_MAX: Final = 10_000
"""Each ACL takes about 500 bytes of memory on every node, and is part of every metadata snapshot."""

USERS_MAX: Final = 20_000
"""Limited for the same reason as ACLs. Each user takes about a kilobyte."""

RECORDS_AT_ONCE: Final = 500
"""The most ACL records in one batch. With the longest names, the batch is still below a megabyte."""

_log = structlog.get_logger()


@dataclass(frozen=True, slots=True, kw_only=True)
class NewTopic:
    """A request to create a topic. Without `assignment`, the controller chooses the nodes."""

    name: str
    partition_count: int
    replication_factor: int | None = None
    """None takes the default."""
    assignment: tuple[Replicas, ...] | None = None
    settings: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class ControllerRules:
    """The node settings that the controller uses."""

    default_settings: Mapping[str, str]
    """The default topic settings that differ from Kafka's defaults."""
    default_replication_factor: int
    partitions_max: int
    """The most replicas on one node."""


class Controller:
    """Validates and writes metadata changes. Every node has one, but only the metadata leader's `is_active`."""

    def __init__(
        self,
        metadata: MetadataLog,
        *,
        rules: ControllerRules,
        is_settled: Callable[[], bool],
        is_alive: Callable[[NodeId], bool],
        random: Random,
        clock_ms: Callable[[], int],
    ) -> None:
        self.rules = rules
        self._metadata = metadata
        self._is_settled = is_settled
        """Returns whether this node leads the metadata and has established its high watermark."""
        self._is_alive = is_alive
        self._random = random
        self._clock_ms = clock_ms
        self._changing = asyncio.Lock()
        self._has_allocated = False

    @property
    def is_active(self) -> bool:
        """Whether this node may change the metadata."""
        return self._is_settled()

    @property
    def image(self) -> MetadataImage:
        """The committed metadata, as far as this node has applied it."""
        return self._metadata.image

    @property
    def nodes(self) -> set[NodeId]:
        """All nodes that may host replicas. Voters count even before they have registered."""
        return {*self._metadata.partition.voters, *self.image.nodes}

    # --- topics

    async def check_topic(self, wanted: NewTopic) -> Topic:
        """Validate like `create_topic`, and return the topic without creating it."""
        async with self._turn():
            return self._plan_topic(wanted)

    async def create_topic(self, wanted: NewTopic) -> Topic:
        """Create a topic. Each node creates its replicas when the record reaches it.

        Raises KafkaError or InvalidLogConfig if the request is invalid, and PartitionError if the disk failed.
        """
        async with self._turn():
            topic = self._plan_topic(wanted)
            await self._write(topic.to_record())
        _log.info("topic_created", topic=topic.name, topic_id=str(topic.topic_id), partitions=topic.partition_count)
        _warn_of_ignored(topic.name, wanted.settings)
        return topic

    def _plan_topic(self, wanted: NewTopic) -> Topic:
        check_topic_name(wanted.name)
        if wanted.name in self.image.topics:
            raise KafkaError(ErrorCode.topic_already_exists, f"topic {wanted.name!r} exists")
        settings = kept_settings(wanted.settings)
        config_of(settings, self.rules.default_settings)
        topic = Topic(name=wanted.name, topic_id=self._new_id(), replicas=(), settings=settings)
        factor = wanted.replication_factor
        if factor is None:
            factor = min(self.rules.default_replication_factor, len(self.nodes))
        topic = self._grown(topic, wanted.partition_count, factor, wanted.assignment)
        check_min_insync_replicas(topic.settings, min(map(len, topic.replicas)))
        return topic

    def _new_id(self) -> UUID:
        return UUID(int=self._random.getrandbits(128), version=4)

    async def delete_topic(self, name: str) -> None:
        """Delete a topic and everything in it.

        Raises:
            KafkaError: there is no topic with this name.
            PartitionError: the disk failed.
        """
        async with self._turn():
            self._known(name)
            await self._write(topic_deleted(name))
        _log.info("topic_deleted", topic=name)

    async def check_partitions(
        self, name: str, partition_count: int, assignment: tuple[Replicas, ...] | None = None
    ) -> Topic:
        """Validate like `add_partitions`, and return the resulting topic without changing it."""
        async with self._turn():
            return self._plan_partitions(name, partition_count, assignment)

    async def add_partitions(
        self, name: str, partition_count: int, assignment: tuple[Replicas, ...] | None = None
    ) -> Topic:
        """Grow a topic to `partition_count` partitions. `assignment` covers only the new ones.

        Raises KafkaError if the topic is unknown, already has that many, or the nodes can't host them. Raises
        PartitionError if the disk failed.
        """
        async with self._turn():
            topic = self._plan_partitions(name, partition_count, assignment)
            await self._write(topic.to_record())
        _log.info("partitions_added", topic=name, partitions=partition_count)
        return topic

    def _plan_partitions(self, name: str, partition_count: int, assignment: tuple[Replicas, ...] | None) -> Topic:
        topic = self._known(name)
        added = partition_count - topic.partition_count
        if added <= 0:
            raise KafkaError(
                ErrorCode.invalid_partitions,
                f"{name!r} has {topic.partition_count} partitions; their number can only grow, and {partition_count} "
                "is not more",
            )
        return self._grown(topic, added, len(topic.replicas[0]), assignment)

    def _grown(
        self, topic: Topic, added: int, replication_factor: int, assignment: tuple[Replicas, ...] | None
    ) -> Topic:
        if added < 1:
            raise KafkaError(ErrorCode.invalid_partitions, "a topic has at least one partition")
        nodes = self.nodes
        placed = list(self._placed())
        if assignment is None:
            check_count(placed, added, replication_factor, len(nodes), self.rules.partitions_max)
            assignment = place_partitions(
                nodes,
                added,
                replication_factor,
                in_topic=topic.replicas,
                in_all=placed,
                is_alive=self._is_alive,
            )
        if len(assignment) != added:
            raise KafkaError(
                ErrorCode.invalid_replica_assignment,
                f"{added} partitions are added, but the assignment has replicas for {len(assignment)}",
            )
        for replicas in assignment:
            check_assignment(nodes, replicas)
        if len({len(replicas) for replicas in (*topic.replicas[:1], *assignment)}) > 1:
            raise KafkaError(
                ErrorCode.invalid_replica_assignment, "all partitions must have the same number of replicas"
            )
        check_room([*placed, *assignment], self.rules.partitions_max)
        return replace(topic, replicas=(*topic.replicas, *assignment))

    def _placed(self, instead: Topic | None = None) -> Iterator[Replicas]:
        """Yield the nodes of every partition, with `instead` replacing the topic of the same name."""
        for topic in self.image.topics.values():
            now = instead if instead is not None and instead.name == topic.name else topic
            yield from map(now.hosts, range(now.partition_count)) if now.reassigning else now.replicas

    async def check_settings(self, name: str, settings_of: Callable[[Mapping[str, str]], Mapping[str, str]]) -> Topic:
        """Validate like `configure_topic`, and return the resulting topic without changing it."""
        async with self._turn():
            return self._plan_settings(name, settings_of(self._known(name).settings))

    async def configure_topic(self, name: str, settings_of: Callable[[Mapping[str, str]], Mapping[str, str]]) -> None:
        """Replace a topic's settings with `settings_of(current settings)`.

        Raises KafkaError or InvalidLogConfig for an unknown topic or invalid setting, and PartitionError if the disk
        failed.
        """
        async with self._turn():
            wanted = settings_of(self._known(name).settings)
            topic = self._plan_settings(name, wanted)
            if topic != self.image.topics[name]:
                await self._write(topic.to_record())
        _log.info("topic_configured", topic=name, settings=dict(topic.settings))
        _warn_of_ignored(name, wanted)

    def _plan_settings(self, name: str, wanted: Mapping[str, str]) -> Topic:
        topic = replace(self._known(name), settings=kept_settings(wanted))
        config_of(topic.settings, self.rules.default_settings)
        check_min_insync_replicas(topic.settings, min(map(len, topic.replicas)))
        return topic

    def _known(self, name: str) -> Topic:
        topic = self.image.topics.get(name)
        if topic is None:
            raise KafkaError(ErrorCode.unknown_topic_or_partition, f"there is no topic {name!r}")
        return topic

    # --- moving partitions

    async def reassign(
        self, name: str, index: int, target: Replicas | None, *, allows_other_factor: bool = True
    ) -> None:
        """Start reassigning a partition to `target`, preferred leader first. None cancels a reassignment.

        The partition's leader carries it out, and reports through `moved`. Raises KafkaError for an unknown partition,
        node or reassignment, and PartitionError if the disk failed.
        """
        async with self._turn():
            topic = self._known(name)
            if not 0 <= index < topic.partition_count:
                raise KafkaError(
                    ErrorCode.unknown_topic_or_partition, f"there is no partition {index} of a topic {name!r}"
                )
            if target is None:
                if topic.reassigning.get(index, topic.replicas[index]) == topic.replicas[index]:
                    raise KafkaError(ErrorCode.no_reassignment_in_progress, f"{name}-{index} is not being reassigned")
                target = topic.replicas[index]
            elif not self._is_move(topic, index, target, allows_other_factor=allows_other_factor):
                return
            await self._write(topic.moving(index, target).to_record())
        _log.info("partition_moves", topic=name, partition=index, target=target)

    def _is_move(self, topic: Topic, index: int, target: Replicas, *, allows_other_factor: bool) -> bool:
        check_assignment(self.nodes, target)
        if not allows_other_factor and len(target) != len(topic.replicas[index]):
            raise KafkaError(
                ErrorCode.invalid_replication_factor,
                f"{topic.name}-{index} has {len(topic.replicas[index])} replicas, and the request does not allow "
                "that number to change",
            )
        check_min_insync_replicas(topic.settings, len(target))
        check_room(self._placed(topic.moving(index, target)), self.rules.partitions_max)
        return topic.reassigning.get(index, topic.replicas[index]) != target

    async def moved(self, key: ReplicaKey, voters: Iterable[NodeId]) -> None:
        """Complete a reassignment if the voters that the partition's leader reports match its target.

        Raises KafkaError or PartitionError if the write fails. The leader then reports again.
        """
        async with self._turn():
            topic = self.image.topic_by_id(key.topic_id)
            target = None if topic is None else topic.reassigning.get(key.partition)
            if topic is None or target is None or set(target) != set(voters):
                return  # the topic was deleted, or the target has changed
            await self._write(topic.moved(key.partition).to_record())
        _log.info("partition_moved", topic=topic.name, partition=key.partition, replicas=target)

    # --- nodes

    async def register_node(self, node_id: NodeId, info: NodeInfo) -> None:
        """Record a node's addresses. Raise KafkaError or PartitionError if the write fails, so that it retries."""
        async with self._turn():
            if self.image.nodes.get(node_id) == info:
                return
            await self._write(node_registered(node_id, info))
        _log.info("node_registered", node_id=node_id, host=info.host, port=info.port)

    async def unregister_node(self, node_id: NodeId) -> None:
        """Remove a node that is permanently gone and has no replicas.

        Raises KafkaError if the node is unknown or still needed, and PartitionError if the disk failed.
        """
        async with self._turn():
            if node_id not in self.image.nodes:
                raise KafkaError(ErrorCode.broker_id_not_registered, f"there is no node {node_id}")
            if node_id in self._metadata.partition.voters:
                raise KafkaError(
                    ErrorCode.policy_violation,
                    f"node {node_id} is a voter of the metadata quorum: remove it from the voters first",
                )
            for topic in self.image.topics.values():
                for index in range(topic.partition_count):
                    if node_id in topic.hosts(index):
                        raise KafkaError(
                            ErrorCode.policy_violation, f"node {node_id} has a replica of {topic.name}-{index}: move it"
                        )
            await self._write(node_unregistered(node_id))
        _log.info("node_unregistered", node_id=node_id)

    async def register_listeners(self, node_id: NodeId, listeners: Mapping[str, Address]) -> None:
        """Record a node's additional listeners. Raises the same errors as `register_node`."""
        async with self._turn():
            if self.image.listeners.get(node_id, {}) != listeners:
                await self._write(listeners_registered(node_id, listeners))

    # --- users and ACLs

    async def change_user(self, name: str, changes: Mapping[Scram, Credential | None]) -> None:
        """Set a user's credentials, and delete those that are None.

        Raises:
            KafkaError: there is no such credential to delete, or there would be too many users.
            PartitionError: the disk failed.
        """
        async with self._turn():
            before = self.image.users.get(name, {})
            for scram, credential in changes.items():
                if credential is None and scram not in before:
                    raise KafkaError(ErrorCode.resource_not_found, f"{name!r} has no password for {scram.mechanism}")
            if not before and len(self.image.users) >= USERS_MAX:
                raise KafkaError(
                    ErrorCode.policy_violation, f"the limit of {USERS_MAX} users is reached; remove unused users"
                )
            after = {scram: one for scram, one in {**before, **changes}.items() if one is not None}
            await self._write(user_changed(name, after))
        _log.info("user_changed", user=name, mechanisms=[scram.mechanism for scram in after])

    async def add_acls(self, acls: Iterable[Acl]) -> None:
        """Add ACLs, ignoring those that exist.

        Raises KafkaError, and adds none, if the limit would be exceeded. Raises PartitionError if the disk failed.
        """
        async with self._turn():
            added = [acl for acl in dict.fromkeys(acls) if acl not in self.image.acls]
            if len(self.image.acls) + len(added) > ACLS_MAX:
                raise KafkaError(
                    ErrorCode.policy_violation,
                    f"the cluster holds at most {ACLS_MAX} ACLs: combine some with a prefixed pattern or User:*",
                )
            await self._write_many([acl_added(acl) for acl in added])
        for acl in added:
            _log.info("acl_added", acl=acl.to_words())

    async def remove_acls(self, wanted: AclFilter) -> list[Acl]:
        """Remove and return the ACLs that match a filter. Raise KafkaError or PartitionError if the write fails."""
        async with self._turn():
            removed = [acl for acl in self.image.acls if wanted.takes(acl)]
            await self._write_many([acl_removed(acl) for acl in removed])
        for acl in removed:
            _log.info("acl_removed", acl=acl.to_words())
        return removed

    # --- producer ids

    async def allocate_producer_ids(self) -> range:
        """Reserve a block of unused producer ids. Raise KafkaError or PartitionError if the write fails."""
        async with self._turn():
            first = first_producer_id(
                self.image.next_producer_id, self._clock_ms(), may_have_lost=not self._has_allocated
            )
            end = ProducerId(first + PRODUCER_ID_BLOCK)
            await self._write(producer_ids_taken(end))
            self._has_allocated = True
        return range(first, end)

    # --- after a restore

    async def catch_up(self, later: MetadataImage) -> None:
        """Write what a restored cluster lacks of `later`. Raise KafkaError or PartitionError if a write fails."""
        async with self._turn():
            if batches := access_batches(self.image, later, RECORDS_AT_ONCE):
                for batch in batches:
                    await self._write(*batch)
                _log.info("later_access_restored", records=sum(len(batch) - 1 for batch in batches))
            for topic, count in later_topics(self.image, later, self.rules.default_settings):
                factor = min(len((topic.replicas or later.topics[topic.name].replicas)[0]), len(self.nodes))
                try:
                    added = count - topic.partition_count
                    wanted = self._grown(topic, added, factor, None) if added > 0 else topic
                    check_min_insync_replicas(wanted.settings, factor)
                except KafkaError as error:
                    _log.warning("later_topic_not_restored", topic=topic.name, reason=str(error))
                    continue
                if wanted != self.image.topics.get(topic.name):
                    await self._write(wanted.to_record())
                    _log.info("later_topic_restored", topic=topic.name, partitions=wanted.partition_count)

    # --- writing

    @asynccontextmanager
    async def _turn(self) -> AsyncIterator[None]:
        """Serialize changes, and first wait for all earlier writes, including those whose callers timed out."""
        async with self._changing:
            self._check_active()
            try:
                await self._committed(self._metadata.partition.log_end_offset)
            except (TimeoutError, NotLeader) as error:
                raise KafkaError(
                    ErrorCode.not_controller, "an earlier metadata change is not committed yet; try again"
                ) from error
            self._check_active()
            yield

    def _check_active(self) -> None:
        if not self.is_active:
            raise KafkaError(ErrorCode.not_controller, "this node is not the controller")

    async def _write_many(self, records: Sequence[MetadataRecord]) -> None:
        for begin in range(0, len(records), RECORDS_AT_ONCE):
            await self._write(*records[begin : begin + RECORDS_AT_ONCE])

    async def _write(self, *records: MetadataRecord) -> None:
        """Write records atomically, and return once they are applied to the image."""
        now_ms = self._clock_ms()
        builder = RecordBatchBuilder()
        for record in records:
            builder.append(now_ms, *record)
        try:
            result = self._metadata.partition.append_as_leader(memoryview(bytearray(builder.build())), now_ms)
        except NotLeader as error:
            raise KafkaError(ErrorCode.not_controller, str(error)) from error
        try:
            await self._committed(result.end_offset)
        except (TimeoutError, NotLeader) as error:
            raise KafkaError(
                ErrorCode.request_timed_out,
                "the change was written but is not committed yet; it may take effect once a controller is elected",
            ) from error

    async def _committed(self, offset: Offset) -> None:
        metadata = self._metadata
        async with asyncio.timeout(COMMIT_TIMEOUT_S):
            await metadata.partition.committed(offset)
            await metadata.applied(offset)


def _warn_of_ignored(topic: str, settings: Mapping[str, str]) -> None:
    for name, reason in ignored_settings(settings).items():
        _log.warning("topic_setting_ignored", topic=topic, setting=name, value=settings[name], reason=reason)
