"""Handles Metadata and DescribeTopicPartitions from this node's view of the cluster, and auto-creates topics."""

from collections.abc import Sequence
from typing import Any, Final
from uuid import UUID

lazy from kio.schema.describe_topic_partitions.v0.request import DescribeTopicPartitionsRequest
lazy from kio.schema.metadata.v12.request import MetadataRequest, MetadataRequestTopic

from tidegate_core.cluster.groups.records import OFFSETS_TOPIC
from tidegate_core.cluster.metadata.controller import NewTopic
from tidegate_core.cluster.metadata.image import Topic
from tidegate_core.cluster.metadata.topic_settings import INTERNAL_TOPICS, check_topic_name
from tidegate_core.cluster.replication.transport.messages import METADATA_KEY
from tidegate_core.front.node import Client, Node
from tidegate_core.protocol.error_codes import KafkaError, refusal_of
from tidegate_core.protocol.translate import Fields
from tidegate_runtime.address import Address
from tidegate_wire.identifiers import NodeId
from tidegate_wire.kafka.acls import ResourceType
from tidegate_wire.kafka.messages import ErrorCode

ELECTION_WAIT_S: Final = 0.5
"""How long a response waits for a leader election, once per election. An election normally takes less."""

PARTITIONS_DESCRIBED_MAX: Final = 2000
"""The most partitions in one response, as in Kafka (max.request.partition.size.limit)."""

NOBODY: Final = NodeId(-1)

_TELL_CLUSTER_OPERATIONS: Final = range(8, 11)
"""The Metadata versions that include the cluster's authorized operations. Later ones use DescribeCluster."""

_NO_ELIGIBLE_REPLICAS: Final[Fields] = {"eligible_leader_replicas": (), "last_known_elr": ()}
"""Leaders are elected by majority, so these lists are empty.

Null is valid too, but Apache Kafka's client fails on it.
"""


async def metadata(node: Node, request: MetadataRequest, client: Client) -> Fields:
    """Return the nodes and the requested topics, creating missing topics if the client allows that.

    A request for all topics returns those that the client may describe.
    """
    if request.topics is None:
        topics = [
            _whole_topic(node, topic) for name, topic in sorted(node.image.topics.items()) if client.may_topic(name)
        ]
    else:
        creates = request.allow_auto_topic_creation and node.settings.auto_create_topics
        topics = [await _topic_or_error(node, asked, client, creates=creates) for asked in request.topics]
    if request.include_topic_authorized_operations:
        for topic in topics:
            if topic["error_code"] is ErrorCode.none:
                topic["topic_authorized_operations"] = client.operations(ResourceType.TOPIC, topic["name"])
    return {
        **({"cluster_authorized_operations": cluster_operations(client)} if _tells_operations(client) else {}),
        "brokers": [
            {"node_id": node_id, "host": address.host, "port": address.port}
            for node_id, address in live_addresses(node, client.listener).items()
        ],
        "cluster_id": node.cluster_id,
        "controller_id": controller_id(node),
        "topics": topics,
    }


def can_be_shared(request: MetadataRequest, client: Client) -> bool:
    """Return whether the response is independent of the client's other permissions, so that it can be cached."""
    if client.rights is None:
        return True
    if request.include_topic_authorized_operations or _tells_operations(client):
        return False
    return all(topic.name is not None and client.may_topic(topic.name) for topic in request.topics or ())


def topics_shown(
    node: Node, request: MetadataRequest, client: Client
) -> tuple[tuple[str | None, UUID | None], ...] | None:
    """Return the names and ids of the topics in the response, or None for all topics."""
    if request.topics is not None:
        return tuple((topic.name, topic.topic_id) for topic in request.topics)
    if client.rights is None:
        return None
    return tuple((name, None) for name in sorted(node.image.topics) if client.may_topic(name))


def _tells_operations(client: Client) -> bool:
    return client.api_version in _TELL_CLUSTER_OPERATIONS


def cluster_operations(client: Client) -> int:
    """Return the client's authorized operations on the cluster, or 0 if it may not describe the cluster."""
    return client.operations(ResourceType.CLUSTER) if client.may_cluster() else 0


def live_addresses(node: Node, listener: str) -> dict[NodeId, Address]:
    """Return the client addresses of the nodes that appear online. Kafka leaves out fenced brokers too."""
    addresses = client_addresses(node, listener)
    return {node_id: address for node_id, address in addresses.items() if node.replicas.is_alive(node_id)}


def client_addresses(node: Node, listener: str = "") -> dict[NodeId, Address]:
    """Where the clients of a listener reach the nodes that have it."""
    addresses = {node_id: node.address_of(node_id, listener) for node_id in sorted({*node.image.nodes, node.node_id})}
    return {node_id: address for node_id, address in addresses.items() if address is not None}


def controller_id(node: Node) -> NodeId:
    """Return the controller's id, as far as this node knows it."""
    leadership = node.leaders.get(METADATA_KEY)
    return NOBODY if leadership is None else leadership.leader


async def _topic_or_error(node: Node, asked: MetadataRequestTopic, client: Client, *, creates: bool) -> dict[str, Any]:
    if asked.name is None:
        topic = None if asked.topic_id is None else node.image.topic_by_id(asked.topic_id)
        if topic is None:
            return _unknown_topic(ErrorCode.unknown_topic_id, topic_id=asked.topic_id)
        if not client.may_topic(topic.name):
            return _unknown_topic(ErrorCode.topic_authorization_failed, topic_id=asked.topic_id)
        await _await_elections(node, topic)
        return _whole_topic(node, topic)
    try:
        client.check_topic(asked.name)
        if asked.name not in node.image.topics:
            await _create_on_demand(node, asked.name, client, creates=creates)
        await _await_elections(node, _known_topic(node, asked.name))
        return _whole_topic(node, _known_topic(node, asked.name))  # it may be gone by now
    except Exception as error:  # becomes this topic's answer
        return _unknown_topic(refusal_of(error).code, name=asked.name)


def _known_topic(node: Node, name: str) -> Topic:
    topic = node.image.topics.get(name)
    if topic is None:
        raise KafkaError(ErrorCode.unknown_topic_or_partition, f"there is no topic {name!r}")
    return topic


async def _await_elections(node: Node, topic: Topic) -> None:
    """Wait briefly for running elections, because clients back off more after each leaderless response."""
    keys = [key for index in range(topic.partition_count) if node.leaders.is_being_elected(key := topic.key(index))]
    if keys and not await node.leaders.known(keys, ELECTION_WAIT_S):
        node.leaders.give_up(keys)


async def _create_on_demand(node: Node, name: str, client: Client, *, creates: bool) -> None:
    check_topic_name(name)
    if not creates:
        raise KafkaError(ErrorCode.unknown_topic_or_partition, f"there is no topic {name!r}")
    if not client.may_new_topic(name) and await node.link.is_usable(name, None, ELECTION_WAIT_S):
        return  # the topic already existed, but this node had not seen it yet
    client.check_new_topic(name)
    if name == OFFSETS_TOPIC:
        await node.groups.make_topic()
    else:
        await node.link.create_topic(NewTopic(name=name, partition_count=node.settings.default_partitions))


def _unknown_topic(error: ErrorCode, *, name: str | None = None, topic_id: Any = None) -> dict[str, Any]:
    return {"error_code": error, "name": name, "topic_id": topic_id, "is_internal": name in INTERNAL_TOPICS}


def _whole_topic(node: Node, topic: Topic) -> dict[str, Any]:
    return _topic_fields(topic, [_partition_fields(node, topic, index) for index in range(topic.partition_count)])


def _topic_fields(topic: Topic, partitions: Sequence[Fields]) -> dict[str, Any]:
    return {
        "error_code": ErrorCode.none,
        "name": topic.name,
        "topic_id": topic.topic_id,
        "is_internal": topic.name in INTERNAL_TOPICS,
        "partitions": partitions,
    }


def _is_there(node: Node, leader: NodeId) -> bool:
    return leader == node.node_id or (leader in node.image.nodes and node.replicas.is_alive(leader))


def _partition_fields(node: Node, topic: Topic, index: int) -> Fields:
    replicas = topic.hosts(index)
    leadership = node.leaders.get(topic.key(index))
    fields = {"partition_index": index, "replica_nodes": replicas, "error_code": ErrorCode.none}
    if leadership is None or not _is_there(node, leadership.leader):
        return fields | {"error_code": ErrorCode.leader_not_available, "leader_id": NOBODY}
    return fields | {
        "leader_id": leadership.leader,
        "leader_epoch": leadership.epoch,
        "isr_nodes": tuple(leadership.in_sync),
        "offline_replicas": tuple(replica for replica in replicas if replica not in leadership.in_sync),
    }


async def describe_topic_partitions(node: Node, request: DescribeTopicPartitionsRequest, client: Client) -> Fields:
    """Return one page of the topics' partitions (KIP-966). The cursor marks the start of the next page."""
    names = sorted({topic.name for topic in request.topics} or filter(client.may_topic, node.image.topics))
    first = ("", 0) if request.cursor is None else (request.cursor.topic_name, int(request.cursor.partition_index))
    room = max(1, min(request.response_partition_limit, PARTITIONS_DESCRIBED_MAX))
    topics: list[Fields] = []
    for name in names:
        topic = node.image.topics.get(name)
        if name < first[0]:
            continue
        error = client.topic_error(name) or (ErrorCode.unknown_topic_or_partition if topic is None else ErrorCode.none)
        if topic is None or error:
            topics.append(_unknown_topic(error, name=name))
            continue
        begin = first[1] if name == first[0] else 0
        if not room:
            return {"topics": topics, "next_cursor": {"topic_name": name, "partition_index": begin}}
        end = min(topic.partition_count, begin + room)
        room -= max(end - begin, 0)
        parts = [{**_partition_fields(node, topic, index), **_NO_ELIGIBLE_REPLICAS} for index in range(begin, end)]
        operations = client.operations(ResourceType.TOPIC, name)
        topics.append({**_topic_fields(topic, parts), "topic_authorized_operations": operations})
        if end < topic.partition_count:
            return {"topics": topics, "next_cursor": {"topic_name": name, "partition_index": end}}
    return {"topics": topics, "next_cursor": None}
