"""Defines what request handlers see: the node's components, its request statistics, and the requesting client."""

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
from tidegate_core.partition.growth import GrowthMeter
from tidegate_core.partition.log_manager import LogManager
from tidegate_core.partition.partition import Partition
from tidegate_core.partition.scrubber import ScrubStats
from tidegate_core.protocol.error_codes import KafkaError
from tidegate_core.protocol.translate import THIS_NODE
from tidegate_core.settings import CoreSettings
from tidegate_runtime.address import Address
from tidegate_runtime.failures import detached
from tidegate_runtime.observability.metric import Histogram
from tidegate_wire.identifiers import NodeId
from tidegate_wire.kafka.acls import CLUSTER, Operation, ResourceType
from tidegate_wire.kafka.messages import ErrorCode


@dataclass(slots=True)
class ApiStats:
    """Request statistics for one API."""

    seconds: Histogram = field(default_factory=Histogram)
    """The time from a request's last byte to its response, including a Fetch's wait for records.

    Its count is the number of answered requests.
    """
    request_bytes: int = 0
    response_bytes: int = 0

    def answered(self, seconds: float, request_bytes: int, response_bytes: int) -> None:
        """Count a request."""
        self.seconds.observe(seconds)
        self.request_bytes += request_bytes
        self.response_bytes += response_bytes


@dataclass(slots=True)
class RequestStats:
    """Request statistics since startup. Only supported APIs are counted, which bounds their number."""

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
    """The components of a core node that request handlers may use."""

    node_id: NodeId
    cluster_id: str
    settings: CoreSettings
    logs: LogManager
    replicas: ReplicaManager
    balancer: LeaderBalancer
    image: MetadataImage
    """The metadata, as far as this node has it."""
    controller: Controller
    groups: GroupService
    coordinators: CoordinatorLink
    """Forwards requests to group coordinators."""
    advertised: Address
    """Where clients are told to connect to."""
    listeners: dict[str, Address] = field(default_factory=dict)
    """The advertised address of each additional listener, by name."""
    clock_ms: Callable[[], int]
    """Unix time."""
    link: ControllerLink
    """Forwards requests to the controller."""
    voter_changes: VoterChanges
    """Changes the metadata's voters while this node is the controller."""
    producer_ids: ProducerIds
    metadata_caught_up: Callable[[], Awaitable[None]]
    """Waits until this node has caught up with the metadata that existed when it started."""
    refusals: RefusalLog
    """Logs authorization failures."""
    holds_since_ms: int
    """When this node's retention first waited for sinks."""
    growth: GrowthMeter
    scrub: ScrubStats
    """What the background check of all logs has done."""
    stats: RequestStats = field(default_factory=RequestStats)

    @property
    def leaders(self) -> LeaderDirectory:
        """Who leads which partition."""
        return self.replicas.leaders

    def address_of(self, node_id: NodeId, listener: str) -> Address | None:
        """Return a node's advertised address for a listener, or None if it has registered none."""
        if node_id == self.node_id:
            return self.listeners.get(listener) if listener else self.advertised
        if listener:
            return self.image.listeners.get(node_id, {}).get(listener)
        info = self.image.nodes.get(node_id)
        return None if info is None else Address(info.host, info.port)

    def rights_of(self, principal: str, host: str) -> Rights:
        """Return the permissions of a client that is not a superuser, based on the ACLs that this node knows."""
        return Rights(principal, host, self.image.acls, self.refusals)

    def partition(self, topic: str, index: int, leader_epoch: int = -1) -> Partition:
        """Return a partition that this node leads.

        `leader_epoch` is the epoch that the client knows, or -1 (KIP-320). Raises KafkaError if the partition does not
        exist, another node leads it, or the client's epoch is not the current one.
        """
        partition = self.replicas.partitions.get((topic, index))
        if partition is None:
            raise self._missing(topic, index)
        if 0 <= leader_epoch != partition.leader_epoch:
            if leader_epoch < partition.leader_epoch:
                raise KafkaError(
                    ErrorCode.fenced_leader_epoch, f"the leader epoch has advanced to {partition.leader_epoch}"
                )
            raise KafkaError(ErrorCode.unknown_leader_epoch, f"the leader epoch is still {partition.leader_epoch}")
        if not partition.is_leader:
            if partition.failure is not None:
                raise detached(partition.failure)
            raise KafkaError(ErrorCode.not_leader_or_follower, f"this node is not the leader of {topic}-{index}")
        return partition

    def _missing(self, topic: str, index: int) -> KafkaError:
        known = self.image.topics.get(topic)
        if known is None or not 0 <= index < known.partition_count:
            return KafkaError(
                ErrorCode.unknown_topic_or_partition, f"there is no partition {index} of a topic {topic!r}"
            )
        if self.node_id in known.hosts(index):
            return KafkaError(
                ErrorCode.kafka_storage_error,
                f"{topic}-{index} could not be opened; see the log of node {self.node_id}",
            )
        return KafkaError(ErrorCode.not_leader_or_follower, f"{topic}-{index} is on other nodes")


@dataclass(frozen=True, slots=True)
class Client:
    """The sender of a request, as known from its header and connection."""

    client_id: str
    host: str
    api_version: int
    """The request's version, for cases where its fields do not show what the client supports."""
    needs: Needs
    """The permissions that the request needs."""
    rights: Rights | None
    """None: the client may do everything."""
    listener: str = ""
    """The name of the listener that received the request. Empty for `listen`."""
    refusal: KafkaError | None = None
    """Set if the request needs the controller and the controller can't be reached."""

    @property
    def is_node(self) -> bool:
        """Whether a core node sent the request on its own behalf."""
        return self.host == THIS_NODE

    def check_controller(self) -> None:
        """Raise `refusal`, if there is one."""
        if self.refusal is not None:
            raise detached(self.refusal)

    # Authorization. `check_...` logs a refusal and raises KafkaError. `may_...` returns a boolean.

    def check_topic(self, name: str) -> None:
        """Check that the request is allowed on this topic."""
        self._check(self.needs.topic, ResourceType.TOPIC, name)

    def check_group(self, group_id: str) -> None:
        """Check that the request is allowed on this group."""
        self._check(self.needs.group, ResourceType.GROUP, group_id)

    def check_cluster(self) -> None:
        """Check that the request is allowed on the cluster."""
        self._check(self.needs.cluster, ResourceType.CLUSTER, CLUSTER)

    def check_new_topic(self, name: str) -> None:
        """Check that the client may create this topic."""
        if not self.may_new_topic(name):
            self._check(Operation.CREATE, ResourceType.TOPIC, name)

    def check_idempotent_write(self) -> None:
        """Check that the client may get a producer id. Write access to any topic is enough (KIP-679)."""
        if self.rights is not None and not self.rights.allow(Operation.WRITE, ResourceType.TOPIC, None):
            self.check_cluster()

    def topic_error(self, name: str) -> ErrorCode:
        """Run `check_topic` and return its error code, which is NONE if the request is allowed."""
        try:
            self.check_topic(name)
        except KafkaError as error:
            return error.code
        return ErrorCode.none

    def may_new_topic(self, name: str) -> bool:
        """Return whether the client has CREATE permission on the cluster or on this topic."""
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
        """Return the operations that the client may perform on a resource, as a bit field (KIP-430)."""
        return all_operations(resource) if self.rights is None else self.rights.operations(resource, name)

    def may(self, operation: Operation | None, resource: ResourceType, name: str) -> bool:
        """Whether the client may do this."""
        return self.rights is None or self.rights.allow(operation, resource, name)

    def _check(self, operation: Operation | None, resource: ResourceType, name: str) -> None:
        if self.rights is not None:
            self.rights.check(operation, resource, name)
