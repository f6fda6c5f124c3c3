"""Builds the bridge's Kafka requests other than Produce, and reads their responses.

Each message uses one version: the newest that Apache Kafka 2.4, Apache Kafka 4 and the built-in core all support.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, Final

from kio.schema.create_topics.v5 import request as create_topics
from kio.schema.create_topics.v5.response import CreateTopicsResponse
from kio.schema.delete_records.v1 import request as delete_records
from kio.schema.fetch.v11 import request as fetch
from kio.schema.fetch.v11.response import FetchResponse
from kio.schema.init_producer_id.v1 import request as init_producer_id
from kio.schema.init_producer_id.v1.response import InitProducerIdResponse
from kio.schema.list_offsets.v5 import request as list_offsets
from kio.schema.list_offsets.v5.response import ListOffsetsResponse
from kio.schema.metadata.v8 import request as metadata
from kio.schema.metadata.v8.response import MetadataResponse
from kio.schema.metadata.v10 import request as metadata_with_ids
from kio.schema.types import BrokerId, TopicName
from kio.static.primitive import i8, i16, i32, i32Timedelta, i64

from tidegate_bridge.kafka import produce
from tidegate_runtime.address import Address
from tidegate_runtime.kafka_client.conversation import VersionRange
from tidegate_runtime.kafka_client.stream_creation import Answer
from tidegate_wire.identifiers import NodeId, Offset, ProducerEpoch, ProducerId
from tidegate_wire.kafka.acls import Operation
from tidegate_wire.kafka.messages import ErrorCode, MessageError
from tidegate_wire.kafka.topic_settings import StreamOptions

EARLIEST: Final = -2
"""The timestamp that asks ListOffsets for the log's start."""
LATEST: Final = -1
"""The timestamp that asks ListOffsets for the high watermark."""

_NOT_REPORTED: Final = -(2**31)

VERSIONS_NEEDED: Final = {
    produce.API_KEY: produce.API_VERSION,
    **{
        int(schema.__api_key__): int(schema.__version__)
        for schema in (
            metadata.MetadataRequest,
            create_topics.CreateTopicsRequest,
            init_producer_id.InitProducerIdRequest,
            list_offsets.ListOffsetsRequest,
            fetch.FetchRequest,
        )
    },
}
"""API key to the version that is used."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TopicMetadata:
    """One topic of a Metadata response."""

    error_code: ErrorCode
    leaders: tuple[NodeId | None, ...]
    """The leader of each partition, or None where there is none now. It is empty if the topic does not exist."""
    replicas: int = 0
    """The number of replicas of the partition that has the fewest."""
    topic_id: str = ""
    """In hexadecimal. It is empty unless the request was a `topic_ids_request`."""
    may_delete: bool = True
    """False if the request asked for the allowed operations, and Delete is not among them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterMetadata:
    """A Metadata response."""

    cluster_id: str
    """Empty if the cluster has none."""
    nodes: dict[NodeId, Address]
    controller: NodeId | None
    topics: dict[str, TopicMetadata]


@dataclass(frozen=True, slots=True, kw_only=True)
class TopicSpec:
    """The settings with which a missing topic is created."""

    partitions: int
    configs: Mapping[str, str]
    configs_if_known: Mapping[str, str] = field(default_factory=dict)
    """Optional topic settings. They are left out if the core refuses them, because not every Kafka version has them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Fetched:
    """A Fetch response for one partition."""

    error_code: ErrorCode
    high_watermark: Offset
    records: bytes | memoryview
    """Consecutive batches. The last one may be truncated."""


def missing_versions(offered: Mapping[int, VersionRange]) -> dict[int, int]:
    """Return the needed API versions that a core with the given versions does not support."""
    return {
        key: version
        for key, version in VERSIONS_NEEDED.items()
        if key not in offered or not offered[key].lowest <= version <= offered[key].highest
    }


def metadata_request(topics: Iterable[str] | None) -> metadata.MetadataRequest:
    """Ask for the nodes, the controller and the topics (None means all of them), without creating any topic."""
    asked = [metadata.MetadataRequestTopic(name=TopicName(name)) for name in topics or ()]
    return metadata.MetadataRequest(
        topics=None if topics is None else tuple(asked),
        allow_auto_topic_creation=False,
        include_cluster_authorized_operations=False,
        include_topic_authorized_operations=False,
    )


def topic_ids_request(
    topics: Iterable[str] | None, *, with_operations: bool = False
) -> metadata_with_ids.MetadataRequest:
    """Ask for topic ids, and optionally for the operations that ACLs allow on the topics.

    This request is optional, because Apache Kafka has topic ids only since 2.8 (KIP-516).
    """
    asked = [metadata_with_ids.MetadataRequestTopic(topic_id=None, name=TopicName(name)) for name in topics or ()]
    return metadata_with_ids.MetadataRequest(
        topics=None if topics is None else tuple(asked),
        allow_auto_topic_creation=False,
        include_cluster_authorized_operations=False,
        include_topic_authorized_operations=with_operations,
    )


def read_metadata(response: MetadataResponse) -> ClusterMetadata:
    """Convert a Metadata response to plain values."""
    topics: dict[str, TopicMetadata] = {}
    for topic in response.topics:
        leaders: list[NodeId | None] = [None] * len(topic.partitions)
        for partition in topic.partitions:
            if not 0 <= partition.partition_index < len(leaders):
                raise MessageError(f"Metadata: topic {topic.name} has no partition {len(leaders) - 1}")
            if partition.leader_id >= 0:
                leaders[partition.partition_index] = NodeId(partition.leader_id)
        topic_id, operations = getattr(topic, "topic_id", None), topic.topic_authorized_operations
        topics[topic.name] = TopicMetadata(
            error_code=topic.error_code,
            leaders=tuple(leaders),
            replicas=min([len(partition.replica_nodes) for partition in topic.partitions], default=0),
            topic_id="" if topic_id is None else topic_id.hex,
            may_delete=operations == _NOT_REPORTED or bool(operations >> Operation.DELETE & 1),
        )
    return ClusterMetadata(
        cluster_id=response.cluster_id or "",
        nodes={NodeId(broker.node_id): Address(broker.host, broker.port) for broker in response.brokers},
        controller=NodeId(response.controller_id) if response.controller_id >= 0 else None,
        topics=topics,
    )


def create_topic_request(
    name: str, partitions: int, options: StreamOptions, *, timeout_ms: int, only_check: bool
) -> create_topics.CreateTopicsRequest:
    """Create a topic, or with `only_check` ask whether the cluster would."""
    topic = create_topics.CreatableTopic(
        name=TopicName(name),
        num_partitions=i32(partitions),
        replication_factor=i16(options.replicas or -1),
        assignments=(),
        configs=tuple(
            [create_topics.CreatableTopicConfig(name=key, value=text) for key, text in options.settings.items()]
        ),
    )
    return create_topics.CreateTopicsRequest(
        topics=(topic,), timeout=_milliseconds(timeout_ms), validate_only=only_check
    )


def read_created(response: CreateTopicsResponse) -> Answer:
    """Return the result for the one requested topic."""
    topic = _only(response.topics)
    return Answer(topic.error_code, topic.error_message)


def init_producer_id_request() -> init_producer_id.InitProducerIdRequest:
    """Ask for a new producer id. Without a transactional id, the core never issues the same one twice."""
    return init_producer_id.InitProducerIdRequest(transactional_id=None, transaction_timeout=_milliseconds(60_000))


def read_producer_id(response: InitProducerIdResponse) -> tuple[ErrorCode, ProducerId, ProducerEpoch]:
    """Error code, producer id and epoch."""
    return response.error_code, ProducerId(response.producer_id), ProducerEpoch(response.producer_epoch)


def earliest_offset_request(topic: str, partition: int) -> list_offsets.ListOffsetsRequest:
    """Asks where the partition's log begins."""
    return offsets_request({topic: {partition: EARLIEST}})


def offsets_request(asked: Mapping[str, Mapping[int, int]]) -> list_offsets.ListOffsetsRequest:
    """Ask for offsets, given `EARLIEST` or `LATEST` for each topic and partition."""
    schema: Any = list_offsets  # kio has a distinct type for every number
    topics = [
        schema.ListOffsetsTopic(
            name=name,
            partitions=tuple(
                [schema.ListOffsetsPartition(partition_index=index, timestamp=which) for index, which in some.items()]
            ),
        )
        for name, some in asked.items()
    ]
    return list_offsets.ListOffsetsRequest(replica_id=BrokerId(-1), isolation_level=i8(0), topics=tuple(topics))


def delete_request(offsets: Mapping[str, Mapping[int, int]], timeout_ms: int) -> delete_records.DeleteRecordsRequest:
    """Delete the records below an offset in each topic and partition."""
    schema: Any = delete_records
    topics = [
        schema.DeleteRecordsTopic(
            name=name,
            partitions=tuple(
                [schema.DeleteRecordsPartition(partition_index=index, offset=offset) for index, offset in some.items()]
            ),
        )
        for name, some in offsets.items()
    ]
    return delete_records.DeleteRecordsRequest(topics=tuple(topics), timeout=_milliseconds(timeout_ms))


def read_offset(response: ListOffsetsResponse) -> tuple[ErrorCode, Offset]:
    """Return the error code and offset of the one requested partition."""
    answer = _only(_only(response.topics).partitions)
    return answer.error_code, Offset(answer.offset)


def fetch_request(topic: str, partition: int, offset: Offset, bytes_max: int) -> fetch.FetchRequest:
    """Asks for what the partition has from `offset` on, without waiting for more."""
    asked = fetch.FetchPartition(partition=i32(partition), fetch_offset=i64(offset), partition_max_bytes=i32(bytes_max))
    return fetch.FetchRequest(
        max_wait=_milliseconds(0),
        min_bytes=i32(1),
        max_bytes=i32(bytes_max),
        topics=(fetch.FetchTopic(topic=TopicName(topic), partitions=(asked,)),),
        forgotten_topics_data=(),
    )


def read_fetched(response: FetchResponse) -> Fetched:
    """Return the result for the one requested partition."""
    if response.error_code is not ErrorCode.none:
        return Fetched(error_code=response.error_code, high_watermark=Offset(-1), records=b"")
    answer = _only(_only(response.responses).partitions)
    return Fetched(
        error_code=answer.error_code,
        high_watermark=Offset(answer.high_watermark),
        records=answer.records or b"",
    )


def _only(items: tuple[Any, ...]) -> Any:
    if len(items) != 1:
        raise MessageError(f"the response describes {len(items)} topics or partitions, but the request named one")
    return items[0]


def _milliseconds(value: int) -> i32Timedelta:
    return i32Timedelta.parse(timedelta(milliseconds=value))


@dataclass(slots=True)
class ClusterView:
    """The cached cluster metadata. It may be outdated, in which case the core answers with an error."""

    cluster_id: str = ""
    controller: NodeId | None = None
    _nodes: dict[NodeId, Address] = field(default_factory=dict)
    _leaders: dict[str, list[NodeId | None]] = field(default_factory=dict)

    def update(self, metadata: ClusterMetadata) -> None:
        """Apply a Metadata response. Topics that it does not name are unchanged."""
        self.cluster_id = metadata.cluster_id
        self._nodes = dict(metadata.nodes)
        self.controller = metadata.controller
        for name, topic in metadata.topics.items():
            if topic.leaders:
                self._leaders[name] = list(topic.leaders)
            else:
                self._leaders.pop(name, None)

    def addresses(self) -> list[Address]:
        """Where the known nodes listen."""
        return list(self._nodes.values())

    def node_at(self, address: Address) -> NodeId | None:
        """Return the node at this address, or None for an address that is only used for bootstrapping."""
        return next((node for node, known in self._nodes.items() if known == address), None)

    def partition_count(self, topic: str) -> int | None:
        """How many partitions `topic` has; None if it is not known."""
        leaders = self._leaders.get(topic)
        return None if leaders is None else len(leaders)

    def leader(self, topic: str, partition: int) -> Address | None:
        """Where the partition's leader listens; None if it is not known."""
        leaders = self._leaders.get(topic)
        if leaders is None or partition >= len(leaders):
            return None
        node = leaders[partition]
        return None if node is None else self._nodes.get(node)

    def controller_address(self) -> Address | None:
        """Where the controller listens; None if it is not known (KRaft brokers pass requests on to it)."""
        return None if self.controller is None else self._nodes.get(self.controller)

    def forget_leader(self, topic: str, partition: int) -> None:
        """Forget a leader that has denied leading or does not answer, so that the next lookup asks again."""
        leaders = self._leaders.get(topic)
        if leaders is not None and partition < len(leaders):
            leaders[partition] = None
