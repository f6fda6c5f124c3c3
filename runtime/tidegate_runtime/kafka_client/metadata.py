"""Builds Metadata requests, and turns their responses into plain values, without I/O."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from kio.schema.metadata.v8 import request as metadata
from kio.schema.metadata.v10 import request as metadata_with_ids
from kio.schema.types import TopicName

from tidegate_runtime.address import Address
from tidegate_wire.kafka.acls import Operation
from tidegate_wire.kafka.messages import ErrorCode, MessageError

_NOT_REPORTED: Final = -(2**31)


@dataclass(frozen=True, slots=True, kw_only=True)
class PartitionInfo:
    """A partition, as described in a Metadata response."""

    partition: int
    leader: int | None
    leader_epoch: int
    """The leader epoch, or -1 if the cluster does not report it."""
    replicas: tuple[int, ...]
    in_sync: tuple[int, ...]
    """The in-sync replicas (Kafka's ISR)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TopicInfo:
    """A topic, as described in a Metadata response."""

    name: str
    internal: bool
    partitions: tuple[PartitionInfo, ...]
    """The partitions, ordered by number."""
    topic_id: str = ""
    """In hexadecimal. It is empty unless the request was a `topic_ids_request`."""
    may_delete: bool = True
    """False if the request asked for the allowed operations, and Delete is not among them."""

    @property
    def leaders(self) -> list[int | None]:
        """The leader of each partition, or None where there is none now."""
        return [part.leader for part in self.partitions]

    @property
    def replicas(self) -> int:
        """The number of replicas of the partition that has the fewest."""
        return min((len(part.replicas) for part in self.partitions), default=0)


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterInfo:
    """A Metadata response."""

    cluster_id: str
    """Empty if the cluster has none."""
    controller: int | None
    nodes: Mapping[int, Address]
    """The nodes that are online."""
    topics: Mapping[str, TopicInfo]
    errors: Mapping[str, ErrorCode] = field(default_factory=dict)
    """The topics that were not described, such as those that don't exist or that ACLs hide."""

    @property
    def missing_nodes(self) -> frozenset[int]:
        """The nodes that have replicas but are offline."""
        hosts = {node for topic in self.topics.values() for part in topic.partitions for node in part.replicas}
        return frozenset(hosts - self.nodes.keys())

    def error_of(self, topic: str) -> ErrorCode:
        """Return why a topic that was asked for is not in `topics`, or the code `none` if it is."""
        return ErrorCode.none if topic in self.topics else self.errors.get(topic, ErrorCode.unknown_topic_or_partition)


def metadata_request(topics: Iterable[str] | None, *, with_operations: bool = False) -> metadata.MetadataRequest:
    """Ask for the nodes, the controller and the topics (None means all of them), without creating any topic.

    `with_operations` also asks what ACLs allow this client on the cluster and on the topics.
    """
    asked = [metadata.MetadataRequestTopic(name=TopicName(name)) for name in topics or ()]
    return metadata.MetadataRequest(
        topics=None if topics is None else tuple(asked),
        allow_auto_topic_creation=False,
        include_cluster_authorized_operations=with_operations,
        include_topic_authorized_operations=with_operations,
    )


def topic_ids_request(
    topics: Iterable[str] | None, *, with_operations: bool = False
) -> metadata_with_ids.MetadataRequest:
    """Ask as `metadata_request` does, and for topic ids, which Apache Kafka has only since 2.8 (KIP-516)."""
    asked = [metadata_with_ids.MetadataRequestTopic(topic_id=None, name=TopicName(name)) for name in topics or ()]
    return metadata_with_ids.MetadataRequest(
        topics=None if topics is None else tuple(asked),
        allow_auto_topic_creation=False,
        include_cluster_authorized_operations=False,
        include_topic_authorized_operations=with_operations,
    )


def read_metadata(response: Any) -> ClusterInfo:
    """Read the response to either request.

    Raises:
        MessageError: a topic's partitions are not numbered from 0.
    """
    errors = {str(one.name): one.error_code for one in response.topics if one.error_code is not ErrorCode.none}
    return ClusterInfo(
        cluster_id=response.cluster_id or "",
        controller=node_or_none(response.controller_id),
        nodes={int(broker.node_id): Address(broker.host, broker.port) for broker in response.brokers},
        topics={str(topic.name): _read_topic(topic) for topic in response.topics if topic.name not in errors},
        errors=errors,
    )


def _read_topic(topic: Any) -> TopicInfo:
    partitions = sorted(topic.partitions, key=lambda part: part.partition_index)
    if [part.partition_index for part in partitions] != list(range(len(partitions))):
        raise MessageError(f"Metadata: the partitions of topic {topic.name} are not numbered from 0")
    topic_id, operations = getattr(topic, "topic_id", None), topic.topic_authorized_operations
    return TopicInfo(
        name=str(topic.name),
        internal=topic.is_internal,
        partitions=tuple(
            PartitionInfo(
                partition=part.partition_index,
                leader=node_or_none(part.leader_id),
                leader_epoch=part.leader_epoch,
                replicas=part.replica_nodes,
                in_sync=part.isr_nodes,
            )
            for part in partitions
        ),
        topic_id="" if topic_id is None else topic_id.hex,
        may_delete=operations == _NOT_REPORTED or bool(operations >> Operation.DELETE & 1),
    )


def node_or_none(node_id: int) -> int | None:
    """Return None for the negative id with which Kafka says that there is no such node."""
    return int(node_id) if node_id >= 0 else None
