"""Handles DescribeQuorum (KIP-595, KIP-836), AddRaftVoter and RemoveRaftVoter (KIP-853).

In Kafka only the metadata has a quorum. Here every partition has one, which its leader describes under the topic's
name. Only the metadata's voters are changed directly. The voters of other partitions follow their reassignments.
"""

from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final

lazy from kio.schema.add_raft_voter.v1.request import AddRaftVoterRequest
lazy from kio.schema.describe_quorum.v2.request import DescribeQuorumRequest
lazy from kio.schema.remove_raft_voter.v0.request import RemoveRaftVoterRequest

from tidegate_core.cluster.replication.placement.quorum import QuorumState, ReplicaProgress
from tidegate_core.cluster.replication.placement.quorum import describe_quorum as describe
from tidegate_core.cluster.replication.transport.messages import METADATA_KEY
from tidegate_core.front.handlers.metadata import client_addresses
from tidegate_core.front.node import Client, Node
from tidegate_core.log.identity import METADATA_TOPIC
from tidegate_core.protocol.error_codes import KafkaError, refusal_of
from tidegate_core.protocol.translate import Fields
from tidegate_core.raft.messages import ReplicaKey
from tidegate_wire.identifiers import NodeId, Offset
from tidegate_wire.kafka.messages import ErrorCode

_LISTENER: Final = "PLAINTEXT"

REMOVAL_TIMEOUT_S: Final = 4.0
"""The timeout of RemoveRaftVoter, which carries none. It ends before the forwarding node gives up."""


async def describe_quorum(node: Node, request: DescribeQuorumRequest, client: Client) -> Fields:
    """Describe the voters and learners of partitions. A node that is not the leader reports who is."""
    topics = []
    for topic in request.topics:
        name = topic.topic_name
        partitions = [_quorum_or_error(node, name, part.partition_index, client) for part in topic.partitions]
        topics.append({"topic_name": name, "partitions": partitions})
    nodes = [
        {"node_id": node_id, "listeners": [{"name": _LISTENER, "host": address.host, "port": address.port}]}
        for node_id, address in client_addresses(node).items()
    ]
    return {"error_code": ErrorCode.none, "error_message": None, "topics": topics, "nodes": nodes}


async def add_raft_voter(node: Node, request: AddRaftVoterRequest, client: Client) -> Fields:
    """Add a metadata voter, at the address that the node has registered. Runs on the controller."""

    async def add() -> None:
        await node.voter_changes.add(
            NodeId(request.voter_id),
            request.voter_directory_id,
            request.timeout.total_seconds(),
            awaits_commit=request.ack_when_committed,
        )

    return await _changed(node, request.cluster_id, client, add)


async def remove_raft_voter(node: Node, request: RemoveRaftVoterRequest, client: Client) -> Fields:
    """Remove a metadata voter. Runs on the controller."""

    async def remove() -> None:
        await node.voter_changes.remove(NodeId(request.voter_id), request.voter_directory_id, REMOVAL_TIMEOUT_S)

    return await _changed(node, request.cluster_id, client, remove)


async def _changed(node: Node, cluster_id: str | None, client: Client, change: Callable[[], Awaitable[None]]) -> Fields:
    try:
        client.check_cluster()
        client.check_controller()
        if cluster_id not in (None, node.cluster_id):
            raise KafkaError(ErrorCode.inconsistent_cluster_id, f"this is cluster {node.cluster_id}")  # noqa: TRY301
        await change()
    except Exception as error:  # becomes the answer
        refusal = refusal_of(error)
        return {"error_code": refusal.code, "error_message": refusal.message}
    return {"error_code": ErrorCode.none, "error_message": None}


def _quorum_or_error(node: Node, topic: str, index: int, client: Client) -> dict[str, Any]:
    leader, epoch = -1, -1
    try:
        client.check_cluster()
        key = _key(node, topic, index)
        leadership = node.leaders.get(key)
        if leadership is not None:
            leader, epoch = leadership.leader, leadership.epoch
        if key == METADATA_KEY:
            client.check_controller()
        quorum = _quorum(node, key)
    except Exception as error:  # becomes this partition's answer
        refusal = refusal_of(error)
        return {
            "partition_index": index,
            "error_code": refusal.code,
            "error_message": refusal.message,
            "leader_id": leader,
            "leader_epoch": epoch,
            "high_watermark": -1,
            "current_voters": [],
            "observers": [],
        }
    observers = [one for one in quorum.observers if one.node in node.image.nodes]
    if key == METADATA_KEY:  # every node follows the metadata, even one that has not contacted this leader
        unheard = sorted(node.image.nodes.keys() - {one.node for one in (*quorum.voters, *observers)})
        observers += [
            ReplicaProgress(node=one, end_offset=Offset(-1), last_fetch_ms=-1, last_caught_up_ms=-1) for one in unheard
        ]
    return {
        "partition_index": index,
        "error_code": ErrorCode.none,
        "error_message": None,
        "leader_id": quorum.leader,
        "leader_epoch": quorum.epoch,
        "high_watermark": quorum.high_watermark,
        "current_voters": _replicas(node, quorum.voters),
        "observers": _replicas(node, observers),
    }


def _quorum(node: Node, key: ReplicaKey) -> QuorumState:
    quorum = describe(node.replicas, key)
    if quorum is None:
        raise KafkaError(ErrorCode.not_leader_or_follower, "this node is not the partition's leader")
    return quorum


def _key(node: Node, topic: str, index: int) -> ReplicaKey:
    if topic == METADATA_TOPIC and index == METADATA_KEY.partition:
        return METADATA_KEY
    known = node.image.topics.get(topic)
    if known is None or not 0 <= index < known.partition_count:
        raise KafkaError(ErrorCode.unknown_topic_or_partition, f"there is no partition {index} of a topic {topic!r}")
    return known.key(index)


def _replicas(node: Node, replicas: Iterable[ReplicaProgress]) -> list[Fields]:
    nodes = node.image.nodes
    return [
        {
            "replica_id": replica.node,
            "replica_directory_id": nodes[replica.node].directory_id if replica.node in nodes else None,
            "log_end_offset": replica.end_offset,
            "last_fetch_timestamp": replica.last_fetch_ms,
            "last_caught_up_timestamp": replica.last_caught_up_ms,
        }
        for replica in replicas
    ]
