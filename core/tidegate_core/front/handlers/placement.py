"""Handles ElectLeaders (KIP-460) and partition reassignments (KIP-455).

The partition's leader carries out a reassignment. The controller only records its target and its completion.
"""

import asyncio
from typing import Any, Final

lazy from kio.schema.alter_partition_reassignments.v1.request import (
    AlterPartitionReassignmentsRequest,
    ReassignablePartition,
)
lazy from kio.schema.elect_leaders.v2.request import ElectLeadersRequest
lazy from kio.schema.list_partition_reassignments.v0.request import ListPartitionReassignmentsRequest

from tidegate_core.cluster.metadata.image import Topic
from tidegate_core.front.node import Client, Node
from tidegate_core.log.identity import METADATA_TOPIC
from tidegate_core.protocol.error_codes import ACCEPTED, KafkaError, Refusal, refusal_of
from tidegate_core.protocol.translate import Fields
from tidegate_core.raft.messages import ReplicaKey
from tidegate_wire.identifiers import NodeId
from tidegate_wire.kafka.messages import ErrorCode

PREFERRED: Final = 0

ELECTIONS_AT_ONCE: Final = 20
"""Limited because each election makes the partition's clients refresh their metadata."""

_REASONS: Final = {
    ErrorCode.election_not_needed: "the preferred replica is already the leader",
    ErrorCode.preferred_leader_not_available: "the preferred replica is offline or not in sync",
    ErrorCode.leader_not_available: "the partition has no leader until a majority of its replicas elects one",
}


async def elect_leaders(node: Node, request: ElectLeadersRequest, client: Client) -> Fields:
    """Let the preferred replica of each partition lead, for all partitions if none are named."""
    wanted: list[tuple[str, int]]
    if request.topic_partitions is None:
        wanted = [(name, index) for name, topic in node.image.topics.items() for index in range(topic.partition_count)]
    else:
        wanted = [(topic.topic, index) for topic in request.topic_partitions for index in topic.partitions]
    code = ErrorCode.none
    try:
        client.check_cluster()
    except KafkaError as error:
        code = error.code
        wanted = [] if request.topic_partitions is None else wanted
    gate = asyncio.Semaphore(ELECTIONS_AT_ONCE)
    deadline_s = asyncio.get_running_loop().time() + request.timeout.total_seconds()

    async def elect(topic: str, index: int) -> Refusal:
        try:
            client.check_cluster()
            client.check_controller()
            _check_type(request.election_type)
            key = _key(node, topic, index)
            async with gate, asyncio.timeout_at(deadline_s):
                code = await node.balancer.elect_preferred(key)
        except TimeoutError:
            return Refusal(ErrorCode.request_timed_out, "the election timed out, but may still complete")
        except Exception as error:  # becomes this partition's answer
            return refusal_of(error)
        return ACCEPTED if code is ErrorCode.none else Refusal(code, _REASONS.get(code))

    refusals = await asyncio.gather(*(elect(topic, index) for topic, index in wanted))
    results: dict[str, list[dict[str, Any]]] = {}
    for (topic, index), refusal in zip(wanted, refusals, strict=True):
        if request.topic_partitions is None and refusal.code is ErrorCode.election_not_needed:
            continue  # the request did not name this partition
        results.setdefault(topic, []).append(
            {"partition_id": index, "error_code": refusal.code, "error_message": refusal.message}
        )
    return {
        "error_code": code,
        "replica_election_results": [
            {"topic": topic, "partition_result": partitions} for topic, partitions in results.items()
        ],
    }


def _check_type(election_type: int) -> None:
    if election_type != PREFERRED:
        raise KafkaError(
            ErrorCode.invalid_request,
            "unclean elections are not supported, because a leader must have every acknowledged record",
        )


def _key(node: Node, topic: str, index: int) -> ReplicaKey:
    known = node.image.topics.get(topic)
    if known is None or not 0 <= index < known.partition_count:
        raise KafkaError(ErrorCode.unknown_topic_or_partition, f"there is no partition {index} of a topic {topic!r}")
    return known.key(index)


async def alter_partition_reassignments(
    node: Node, request: AlterPartitionReassignmentsRequest, client: Client
) -> Fields:
    """Start reassigning partitions to other nodes. A null replica list cancels a reassignment."""
    topics = []
    for topic in request.topics:
        partitions = []
        for part in topic.partitions:
            refusal = ACCEPTED
            try:
                client.check_cluster()
                client.check_controller()
                await _reassign(node, topic.name, part, allows_other_factor=request.allow_replication_factor_change)
            except Exception as error:  # becomes this partition's answer
                refusal = refusal_of(error)
            partitions.append(
                {
                    "partition_index": part.partition_index,
                    "error_code": refusal.code,
                    "error_message": refusal.message,
                }
            )
        topics.append({"name": topic.name, "partitions": partitions})
    return {
        "allow_replication_factor_change": request.allow_replication_factor_change,
        "error_code": ErrorCode.none,
        "responses": topics,
    }


async def _reassign(node: Node, topic: str, part: ReassignablePartition, *, allows_other_factor: bool) -> None:
    if topic == METADATA_TOPIC:
        raise KafkaError(
            ErrorCode.invalid_topic_exception, "AddRaftVoter and RemoveRaftVoter change the metadata's voters"
        )
    target = None if part.replicas is None else tuple(NodeId(replica) for replica in part.replicas)
    await node.controller.reassign(topic, part.partition_index, target, allows_other_factor=allows_other_factor)


async def list_partition_reassignments(
    node: Node, request: ListPartitionReassignmentsRequest, client: Client
) -> Fields:
    """List the reassignments in progress, for all partitions or the requested ones."""
    asked: dict[str, set[int] | None] = dict.fromkeys(node.image.topics)
    if request.topics is not None:
        asked = {topic.name: set(topic.partition_indexes) for topic in request.topics}
    topics: list[Fields] = []
    try:
        client.check_cluster()
        client.check_controller()
        for name, indexes in sorted(asked.items()):
            topic = node.image.topics.get(name)
            moves = [] if topic is None else _moves(topic, indexes)
            if moves:
                topics.append({"name": name, "partitions": moves})
    except Exception as error:  # becomes the answer
        refusal = refusal_of(error)
        return {"error_code": refusal.code, "error_message": refusal.message, "topics": []}
    return {"error_code": ErrorCode.none, "error_message": None, "topics": topics}


def _moves(topic: Topic, indexes: set[int] | None) -> list[dict[str, Any]]:
    return [
        {
            "partition_index": index,
            "replicas": topic.hosts(index),
            "adding_replicas": topic.adding(index),
            "removing_replicas": topic.removing(index),
        }
        for index, target in sorted(topic.reassigning.items())
        if target != topic.replicas[index] and (indexes is None or index in indexes)
    ]
