"""A core node as request handlers see it: its parts, without the sockets."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from tidegate_core.cluster.groups.coordinator_link import CoordinatorLink
from tidegate_core.cluster.groups.service import GroupService
from tidegate_core.cluster.metadata.controller import Controller
from tidegate_core.cluster.metadata.controller_link import ControllerLink, ProducerIds
from tidegate_core.cluster.metadata.image import MetadataImage
from tidegate_core.cluster.replication.election.leader_directory import LeaderDirectory
from tidegate_core.cluster.replication.placement.leader_balancer import LeaderBalancer
from tidegate_core.cluster.replication.placement.quorum import VoterChanges
from tidegate_core.cluster.replication.replicas import ReplicaManager
from tidegate_core.front.access.rights import Needs, RefusalLog, Rights, all_operations
from tidegate_core.partition.log_manager import LogManager
from tidegate_core.partition.partition import Partition
from tidegate_core.partition.scrubber import ScrubStats
from tidegate_core.protocol.error_codes import KafkaError
from tidegate_core.protocol.translate import THIS_NODE
from tidegate_core.settings import CoreSettings
from tidegate_runtime.address import Address
from tidegate_runtime.observability.metric import Histogram
from tidegate_wire.identifiers import NodeId
from tidegate_wire.kafka.acls import CLUSTER, Operation, ResourceType
from tidegate_wire.kafka.messages import ErrorCode


@dataclass(slots=True)
class ApiStats:
    """The requests of one API, by its key."""

    seconds: Histogram = field(default_factory=Histogram)
    """From a request's last byte to its answer; a Fetch that waits for records waits in here. Its count is the number
    of requests that were answered."""
    request_bytes: int = 0
    response_bytes: int = 0

    def answered(self, seconds: float, request_bytes: int, response_bytes: int) -> None:
        """Count a request."""
        self.seconds.observe(seconds)
        self.request_bytes += request_bytes
        self.response_bytes += response_bytes


@dataclass(slots=True)
class RequestStats:
    """Since the start. Only APIs that are served get in, so there are no more of them than the core has."""

    by_api: dict[int, ApiStats] = field(default_factory=dict)
    errors: Counter[tuple[int, int]] = field(default_factory=Counter)
    """Answers that hold an error, by API key and the first error's code."""

    def of(self, api_key: int) -> ApiStats:
        """The requests of one API."""
        found = self.by_api.get(api_key)
        if found is None:
            found = self.by_api[api_key] = ApiStats()
        return found


@dataclass(slots=True, kw_only=True)
class Node:
    """What a handler may use."""

    node_id: NodeId
    cluster_id: str
    settings: CoreSettings
    logs: LogManager
    replicas: ReplicaManager
    caretaker: LeaderBalancer
    image: MetadataImage
    """The metadata, as far as this node has it."""
    controller: Controller
    groups: GroupService
    coordinators: CoordinatorLink
    """The way to whoever keeps a group."""
    advertised: Address
    """Where clients are told to connect to."""
    listeners: dict[str, Address] = field(default_factory=dict)
    """The same for the clients of each further listener, by its name."""
    clock_ms: Callable[[], int]
    """Unix time."""
    link: ControllerLink
    """The way to the controller."""
    voter_changes: VoterChanges
    """Of the metadata, if this node is the controller."""
    producer_ids: ProducerIds
    in_line: Callable[[], Awaitable[None]]
    """Returns when this node knows all metadata that there was when it started."""
    refusals: RefusalLog
    """Who was not allowed what."""
    scrub: ScrubStats
    """What the background check of all logs has done."""
    stats: RequestStats = field(default_factory=RequestStats)

    @property
    def leaders(self) -> LeaderDirectory:
        """Who leads which partition."""
        return self.replicas.leaders

    def address_of(self, node_id: NodeId, listener: str) -> Address | None:
        """Where the clients of a listener reach a node; None if it has told of no such listener."""
        if node_id == self.node_id:
            return self.listeners.get(listener) if listener else self.advertised
        if listener:
            return self.image.listeners.get(node_id, {}).get(listener)
        info = self.image.nodes.get(node_id)
        return None if info is None else Address(info.host, info.port)

    def rights_of(self, principal: str, host: str) -> Rights:
        """What a client may do who is no superuser, by the ACLs that this node knows."""
        return Rights(principal, host, self.image.acls, self.refusals)

    def partition(self, topic: str, index: int, leader_epoch: int = -1) -> Partition:
        """A partition that this node leads.

        `leader_epoch` is the one the client knows, -1 where it knows none (KIP-320).

        Raises:
            KafkaError: there is no such partition, another node leads it, or the client's epoch is not the current one.
        """
        partition = self.replicas.partitions.get((topic, index))
        if partition is None:
            raise self._missing(topic, index)
        if 0 <= leader_epoch != partition.leader_epoch:
            if leader_epoch < partition.leader_epoch:
                raise KafkaError(ErrorCode.fenced_leader_epoch, f"the leader epoch is {partition.leader_epoch} by now")
            raise KafkaError(ErrorCode.unknown_leader_epoch, f"the leader epoch is still {partition.leader_epoch}")
        if not partition.is_leader:
            if partition.failure is not None:
                raise partition.failure.with_traceback(None)
            raise KafkaError(ErrorCode.not_leader_or_follower, f"{topic}-{index} is led by another node, or by nobody")
        return partition

    def _missing(self, topic: str, index: int) -> KafkaError:
        known = self.image.topics.get(topic)
        if known is None or not 0 <= index < known.partition_count:
            return KafkaError(
                ErrorCode.unknown_topic_or_partition, f"there is no partition {index} of a topic {topic!r}"
            )
        if self.node_id in known.hosts(index):
            return KafkaError(
                ErrorCode.kafka_storage_error, f"{topic}-{index} is not there; see the log of node {self.node_id}"
            )
        return KafkaError(ErrorCode.not_leader_or_follower, f"{topic}-{index} is on other nodes")


@dataclass(frozen=True, slots=True)
class Client:
    """What a request's header and connection say of its sender."""

    client_id: str
    host: str
    api_version: int
    """Of the request, where its fields alone do not say what the client understands."""
    needs: Needs
    """What the request takes to be allowed."""
    rights: Rights | None
    """None: the client may do everything."""
    listener: str = ""
    """The name of the listener that it came in by; empty for `listen`."""
    refusal: KafkaError | None = None
    """Why the controller can't be asked, if it would have to be and can't."""

    @property
    def is_node(self) -> bool:
        """Whether a node of the cluster asks for itself."""
        return self.host == THIS_NODE

    def check_controller(self) -> None:
        """Raise `refusal`, if there is one."""
        if self.refusal is not None:
            raise self.refusal

    # What the client may do. `check_...` raises KafkaError, and the operator hears of it; `may_...` says it.

    def check_topic(self, name: str) -> None:
        """Whether the request may be about this topic."""
        self._check(self.needs.topic, ResourceType.TOPIC, name)

    def check_group(self, group_id: str) -> None:
        """Whether the request may be about this group."""
        self._check(self.needs.group, ResourceType.GROUP, group_id)

    def check_cluster(self) -> None:
        """Whether the request may be about the cluster."""
        self._check(self.needs.cluster, ResourceType.CLUSTER, CLUSTER)

    def check_new_topic(self, name: str) -> None:
        """Whether the client may make this topic."""
        if not self.may_new_topic(name):
            self._check(Operation.CREATE, ResourceType.TOPIC, name)

    def check_idempotent_write(self) -> None:
        """Whether the client may have a producer id: it may if there is any topic that it may write to (KIP-679)."""
        if self.rights is not None and not self.rights.allow(Operation.WRITE, ResourceType.TOPIC, None):
            self.check_cluster()

    def topic_error(self, name: str) -> ErrorCode:
        """As `check_topic`, where an error code is wanted; NONE: it may."""
        try:
            self.check_topic(name)
        except KafkaError as error:
            return error.code
        return ErrorCode.none

    def may_new_topic(self, name: str) -> bool:
        """As `check_new_topic`; who may make any topic may make each."""
        may_any = self.may(Operation.CREATE, ResourceType.CLUSTER, CLUSTER)
        return may_any or self.may(Operation.CREATE, ResourceType.TOPIC, name)

    def may_topic(self, name: str) -> bool:
        """As `check_topic`."""
        return self.may(self.needs.topic, ResourceType.TOPIC, name)

    def may_group(self, group_id: str) -> bool:
        """As `check_group`."""
        return self.may(self.needs.group, ResourceType.GROUP, group_id)

    def may_cluster(self) -> bool:
        """As `check_cluster`."""
        return self.may(self.needs.cluster, ResourceType.CLUSTER, CLUSTER)

    def operations(self, resource: ResourceType, name: str = CLUSTER) -> int:
        """All that the client may do to something, as a bit field (KIP-430)."""
        return all_operations(resource) if self.rights is None else self.rights.operations(resource, name)

    def may(self, operation: Operation | None, resource: ResourceType, name: str) -> bool:
        """Whether the client may do this."""
        return self.rights is None or self.rights.allow(operation, resource, name)

    def _check(self, operation: Operation | None, resource: ResourceType, name: str) -> None:
        if self.rights is not None:
            self.rights.check(operation, resource, name)
