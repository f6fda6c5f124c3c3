"""Handles consumer group requests by translating between Kafka's messages and the group coordinator."""

import asyncio
from collections.abc import Iterable
from dataclasses import replace
from typing import Any, Final

lazy from kio.schema.delete_groups.v2.request import DeleteGroupsRequest
lazy from kio.schema.describe_groups.v5.request import DescribeGroupsRequest
lazy from kio.schema.find_coordinator.v4.request import FindCoordinatorRequest
lazy from kio.schema.heartbeat.v4.request import HeartbeatRequest
lazy from kio.schema.join_group.v9.request import JoinGroupRequest
lazy from kio.schema.leave_group.v5.request import LeaveGroupRequest
lazy from kio.schema.list_groups.v5.request import ListGroupsRequest
lazy from kio.schema.offset_commit.v9.request import OffsetCommitRequest, OffsetCommitRequestPartition
lazy from kio.schema.offset_delete.v0.request import OffsetDeleteRequest
lazy from kio.schema.offset_fetch.v9.request import (
    OffsetFetchRequest,
    OffsetFetchRequestGroup,
    OffsetFetchRequestTopics,
)
lazy from kio.schema.sync_group.v5.request import SyncGroupRequest

from tidegate_core.cluster.groups.consumer.group import ConsumerGroup
from tidegate_core.cluster.groups.consumer.migration import as_classic_member
from tidegate_core.cluster.groups.coordinator import OFFSET_METADATA_BYTES_MAX, AnyGroup, OffsetChange
from tidegate_core.cluster.groups.coordinator_link import COORDINATOR_WAIT_S
from tidegate_core.cluster.groups.messages import (
    NO_MEMBER,
    JoinRequest,
    JoinResult,
    LeavingMember,
    StoredMember,
    SyncRequest,
    SyncResult,
)
from tidegate_core.cluster.groups.records import CommittedOffset, OffsetKey
from tidegate_core.cluster.groups.rules import GroupState
from tidegate_core.cluster.groups.shard import ShardState
from tidegate_core.cluster.metadata.image import Topic
from tidegate_core.front.node import Client, Node
from tidegate_core.protocol.error_codes import ACCEPTED, NO_TRANSACTIONS, KafkaError, refusal_of
from tidegate_core.protocol.translate import Fields, milliseconds
from tidegate_runtime.address import Address
from tidegate_wire.identifiers import NodeId
from tidegate_wire.kafka.acls import ResourceType
from tidegate_wire.kafka.messages import ErrorCode

MEMBER_METADATA_BYTES_MAX: Final = 1024 * 1024
"""The most metadata that a member may send in all its protocols.

It is kept in memory and sent to the group leader. A subscription to a thousand topics with long names takes a quarter
of it.
"""

OPERATIONS_NOT_ASKED: Final = -(2**31)
"""The authorized operations in a response whose request did not ask for them."""

_GROUP: Final = 0
_NO_OFFSET: Final = -1
_NOBODY: Final = NodeId(-1), Address("", -1)
_CLASSIC_STATES: Final = {
    GroupState.ASSIGNING: GroupState.PREPARING_REBALANCE,
    GroupState.RECONCILING: GroupState.COMPLETING_REBALANCE,
}


# Finding the coordinator.


async def find_coordinator(node: Node, request: FindCoordinatorRequest, client: Client) -> Fields:
    """Return the coordinator of each group."""
    keys = request.coordinator_keys
    return {"coordinators": [await _coordinator(node, request.key_type, key, client) for key in keys]}


async def _coordinator(node: Node, key_type: int, group_id: str, client: Client) -> Fields:
    found, refusal = _NOBODY, ACCEPTED
    try:
        _check_key_type(key_type)
        client.check_group(group_id)
        leader = await node.groups.coordinator_of(group_id)
        found = leader, _address_of(node, leader, client.listener)
    except Exception as error:  # becomes this group's answer
        refusal = refusal_of(error)
    node_id, address = found
    return {
        "key": group_id,
        "node_id": node_id,
        "host": address.host,
        "port": address.port,
        "error_code": refusal.code,
        "error_message": refusal.message,
    }


def _address_of(node: Node, node_id: NodeId, listener: str) -> Address:
    """Where the clients of a listener reach a node."""
    address = node.address_of(node_id, listener)
    if address is None:
        raise KafkaError(
            ErrorCode.coordinator_not_available, f"node {node_id} has not registered an address for this listener yet"
        )
    return address


def _check_key_type(key_type: int) -> None:
    if key_type != _GROUP:
        raise KafkaError(ErrorCode.transactional_id_authorization_failed, NO_TRANSACTIONS)


# Members.


async def join_group(node: Node, request: JoinGroupRequest, client: Client) -> Fields:
    """Join or rejoin a group. The response is sent when the next generation begins."""
    session_timeout_ms = milliseconds(request.session_timeout)
    rebalance_timeout_ms = milliseconds(request.rebalance_timeout)
    protocols = tuple((protocol.name, bytes(protocol.metadata)) for protocol in request.protocols)
    if sum(len(metadata) for _, metadata in protocols) > MEMBER_METADATA_BYTES_MAX:
        result = JoinResult(error=ErrorCode.invalid_request, member_id=request.member_id)
    else:
        try:
            client.check_group(request.group_id)
            shard = node.groups.shard_of(request.group_id)
            result = await shard.join(
                JoinRequest(
                    group_id=request.group_id,
                    member_id=request.member_id,
                    instance_id=request.group_instance_id,
                    client_id=client.client_id,
                    client_host=client.host,
                    session_timeout_ms=session_timeout_ms,
                    rebalance_timeout_ms=rebalance_timeout_ms if rebalance_timeout_ms > 0 else session_timeout_ms,
                    protocol_type=request.protocol_type,
                    protocols=protocols,
                    knows_member_id=client.api_version >= 4,
                    may_skip_assignment=client.api_version >= 9,
                )
            )
        except Exception as error:  # becomes the answer
            result = JoinResult(error=refusal_of(error).code, member_id=request.member_id)
    return {
        "error_code": result.error,
        "generation_id": result.generation,
        "protocol_type": result.protocol_type,
        # Nullable from version 7 on only.
        "protocol_name": result.protocol_name if client.api_version >= 7 else result.protocol_name or "",
        "leader": result.leader_id,
        "skip_assignment": result.skip_assignment,
        "member_id": result.member_id,
        "members": [
            {"member_id": member.member_id, "group_instance_id": member.instance_id, "metadata": member.metadata}
            for member in result.members
        ],
    }


async def sync_group(node: Node, request: SyncGroupRequest, client: Client) -> Fields:
    """Return the member's assignment. The leader's request carries the assignments of all members."""
    try:
        client.check_group(request.group_id)
        shard = node.groups.shard_of(request.group_id)
        result = await shard.sync(
            SyncRequest(
                group_id=request.group_id,
                generation=request.generation_id,
                member_id=request.member_id,
                instance_id=request.group_instance_id,
                protocol_type=request.protocol_type,
                protocol_name=request.protocol_name,
                assignments={item.member_id: bytes(item.assignment) for item in request.assignments},
            )
        )
    except Exception as error:  # becomes the answer
        result = SyncResult(error=refusal_of(error).code)
    return {
        "error_code": result.error,
        "protocol_type": result.protocol_type,
        "protocol_name": result.protocol_name,
        "assignment": result.assignment,
    }


async def heartbeat(node: Node, request: HeartbeatRequest, client: Client) -> Fields:
    """Handle a member's heartbeat."""
    try:
        client.check_group(request.group_id)
        shard = node.groups.shard_of(request.group_id)
        error = shard.heartbeat(request.group_id, request.member_id, request.group_instance_id, request.generation_id)
    except Exception as failure:  # becomes the answer
        error = refusal_of(failure).code
    return {"error_code": error}


async def leave_group(node: Node, request: LeaveGroupRequest, client: Client) -> Fields:
    """Remove members from a group."""
    leaving = [
        LeavingMember(member_id=member.member_id, instance_id=member.group_instance_id) for member in request.members
    ]
    try:
        client.check_group(request.group_id)
        shard = node.groups.shard_of(request.group_id)
        errors = shard.leave(request.group_id, leaving)
    except Exception as error:  # becomes the answer
        return {"error_code": refusal_of(error).code, "members": []}
    return {
        "error_code": ErrorCode.none,
        "members": [
            {"member_id": member.member_id, "group_instance_id": member.instance_id, "error_code": error}
            for member, error in zip(leaving, errors, strict=True)
        ],
    }


# Offsets.


async def offset_commit(node: Node, request: OffsetCommitRequest, client: Client) -> Fields:
    """Commit a group's offsets, and respond once they are on disk."""
    group_id = request.group_id
    answers: dict[tuple[str, int], ErrorCode] = {}
    changes: list[OffsetChange] = []
    try:
        client.check_group(group_id)
        shard = node.groups.shard_of(group_id)
        epoch = request.generation_id_or_member_epoch
        if epoch < 0 and client.api_version >= 9:  # a KIP-848 client has a member id even if it has not joined
            group_error = shard.check_commit(group_id, epoch, NO_MEMBER, None)
        else:
            group_error = shard.check_commit(group_id, epoch, request.member_id, request.group_instance_id)
        for topic in request.topics:
            known = node.image.topics.get(topic.name)
            topic_error = group_error or client.topic_error(topic.name)
            for part in topic.partitions:
                key = topic.name, part.partition_index
                answers[key] = topic_error or _check_offset(known, part)
                if known is not None and answers[key] is ErrorCode.none:
                    changes.append(_offset_change(node, group_id, known, part))
        await shard.write(changes)
    except Exception as error:  # becomes the answer
        code = refusal_of(error).code
        answers = {(topic.name, part.partition_index): code for topic in request.topics for part in topic.partitions}
    return {
        "topics": [
            {
                "name": topic.name,
                "partitions": [
                    {
                        "partition_index": part.partition_index,
                        "error_code": answers[topic.name, part.partition_index],
                    }
                    for part in topic.partitions
                ],
            }
            for topic in request.topics
        ]
    }


def _check_offset(known: Topic | None, part: OffsetCommitRequestPartition) -> ErrorCode:
    if known is None or not 0 <= part.partition_index < known.partition_count:
        return ErrorCode.unknown_topic_or_partition
    if len((part.committed_metadata or "").encode()) > OFFSET_METADATA_BYTES_MAX:
        return ErrorCode.offset_metadata_too_large
    return ErrorCode.none


def _offset_change(node: Node, group_id: str, topic: Topic, part: OffsetCommitRequestPartition) -> OffsetChange:
    return OffsetChange(
        OffsetKey(group_id, topic.name, part.partition_index),
        CommittedOffset(
            offset=part.committed_offset,
            leader_epoch=part.committed_leader_epoch,
            metadata=part.committed_metadata or "",
            commit_time_ms=node.clock_ms(),
            topic_id=topic.topic_id,
        ),
    )


async def offset_fetch(node: Node, request: OffsetFetchRequest, client: Client) -> Fields:
    """Return the groups' committed offsets, asking their coordinators if those are other nodes."""
    deadline_s = asyncio.get_running_loop().time() + COORDINATOR_WAIT_S  # of all groups together
    return {"groups": [await _group_offsets(node, group, client, deadline_s) for group in request.groups]}


async def _group_offsets(node: Node, group: OffsetFetchRequestGroup, client: Client, deadline_s: float) -> Fields:
    refused: list[OffsetFetchRequestTopics] = []
    try:
        client.check_group(group.group_id)
        if group.topics is not None and client.rights is not None:
            errors = {topic.name: client.topic_error(topic.name) for topic in group.topics}
            refused = [topic for topic in group.topics if errors[topic.name]]
            group = replace(group, topics=tuple(topic for topic in group.topics if not errors[topic.name]))
        passed_on = None if client.is_node else await node.coordinators.offsets(group, deadline_s)
        if passed_on is not None:
            known = [topic for topic in passed_on.topics if client.may_topic(topic.name)]
            return {
                "group_id": group.group_id,
                "topics": [*known, *map(_refused_offsets, refused)],
                "error_code": passed_on.error_code,
            }
        shard = node.groups.shard_of(group.group_id)
        code = shard.coordinator.check_fetch(group.group_id, group.member_id, group.member_epoch)
    except Exception as error:  # becomes this group's answer
        code = refusal_of(error).code
    if code is not ErrorCode.none:
        return {"group_id": group.group_id, "topics": [], "error_code": code}
    committed = shard.coordinator.committed(group.group_id)
    asked: Iterable[tuple[str, Iterable[int]]]
    if group.topics is None:
        by_topic: dict[str, list[int]] = {}
        for topic, partition in sorted(committed):
            if client.may_topic(topic) and not node.groups.is_gone(topic, committed[topic, partition]):
                by_topic.setdefault(topic, []).append(partition)
        asked = by_topic.items()
    else:
        asked = ((topic.name, topic.partition_indexes) for topic in group.topics)
    topics = [_refused_offsets(topic) for topic in refused]
    for topic, indexes in asked:
        offsets = ((index, committed.get((topic, index))) for index in indexes)
        parts = [
            _offset_fields(index, None if offset is None or node.groups.is_gone(topic, offset) else offset)
            for index, offset in offsets
        ]
        topics.append({"name": topic, "partitions": parts})
    return {"group_id": group.group_id, "topics": topics, "error_code": ErrorCode.none}


def _refused_offsets(topic: OffsetFetchRequestTopics) -> Fields:
    code = ErrorCode.topic_authorization_failed
    parts = [{**_offset_fields(index, None), "error_code": code} for index in topic.partition_indexes]
    return {"name": topic.name, "partitions": parts}


def _offset_fields(partition: int, committed: CommittedOffset | None) -> Fields:
    return {
        "partition_index": partition,
        "committed_offset": _NO_OFFSET if committed is None else committed.offset,
        "committed_leader_epoch": -1 if committed is None else committed.leader_epoch,
        "metadata": "" if committed is None else committed.metadata,
        "error_code": ErrorCode.none,
    }


async def offset_delete(node: Node, request: OffsetDeleteRequest, client: Client) -> Fields:
    """Delete a group's offsets for topics that none of its members subscribes to (KIP-496)."""
    group_id = request.group_id
    refused = {topic.name: client.topic_error(topic.name) for topic in request.topics}
    partitions = [
        (topic.name, part.partition_index)
        for topic in request.topics
        for part in topic.partitions
        if refused[topic.name] is ErrorCode.none
    ]
    try:
        client.check_group(group_id)
        shard = node.groups.shard_of(group_id)
        outcome = shard.coordinator.delete_offsets(group_id, partitions)
        if isinstance(outcome, ErrorCode):
            return {"error_code": outcome, "topics": []}
        changes, answers = outcome
        await shard.write(changes)
    except Exception as error:  # becomes the answer
        return {"error_code": refusal_of(error).code, "topics": []}
    return {
        "error_code": ErrorCode.none,
        "topics": [
            {
                "name": topic.name,
                "partitions": [
                    {
                        "partition_index": part.partition_index,
                        "error_code": answers.get((topic.name, part.partition_index), refused[topic.name]),
                    }
                    for part in topic.partitions
                ],
            }
            for topic in request.topics
        ],
    }


# Admin.


async def list_groups(node: Node, request: ListGroupsRequest, client: Client) -> Fields:
    """List the groups that this node coordinates and that the client may describe.

    The request can filter by state (KIP-518) and by type (KIP-848).
    """
    sees_all = client.may_cluster()
    shards = node.groups.shards
    is_loading = any(shard.state is ShardState.LOADING for shard in shards)
    states = {state.lower() for state in request.states_filter}
    types = {name.lower() for name in request.types_filter}
    groups = [
        {
            "group_id": group.group_id,
            "protocol_type": group.protocol_type or "",
            "group_state": str(group.state),
            "group_type": _type_of(group),
        }
        for shard in shards
        if shard.state is ShardState.ACTIVE
        for group in shard.coordinator.groups.values()
        if (not states or group.state.lower() in states) and (not types or _type_of(group) in types)
        if sees_all or client.may_group(group.group_id)
    ]
    error = ErrorCode.coordinator_load_in_progress if is_loading else ErrorCode.none
    return {"error_code": error, "groups": groups}


def _type_of(group: AnyGroup) -> str:
    return "consumer" if isinstance(group, ConsumerGroup) else "classic"


async def describe_groups(node: Node, request: DescribeGroupsRequest, client: Client) -> Fields:
    """Return the state and members of groups. A group that does not exist is Dead.

    Kafka also reports a KIP-848 group as Dead. The core describes it in the classic terms, so that older tools work.
    """
    groups = []
    for group_id in request.groups:
        error, group, operations = ErrorCode.none, None, OPERATIONS_NOT_ASKED
        try:
            client.check_group(group_id)
            if request.include_authorized_operations:
                operations = client.operations(ResourceType.GROUP, group_id)
            shard = node.groups.shard_of(group_id)
            group = shard.coordinator.groups.get(group_id)
        except Exception as failure:  # becomes this group's answer
            error = refusal_of(failure).code
        groups.append(_described(group_id, group, error) | {"authorized_operations": operations})
    return {"groups": groups}


def _described(group_id: str, group: AnyGroup | None, error: ErrorCode) -> dict[str, Any]:
    if group is None:
        return {
            "error_code": error,
            "group_id": group_id,
            "group_state": "" if error else str(GroupState.DEAD),
            "members": [],
        }
    members: Iterable[StoredMember]
    if isinstance(group, ConsumerGroup):
        protocol = group.assignor if group.members else ""
        members = [as_classic_member(member, group.rules.image) for member in group.members.values()]
    elif group.state is GroupState.STABLE:
        protocol = group.protocol_name or ""
        members = [member.to_stored(protocol) for member in group.members]
    else:
        protocol = ""
        members = [replace(member.to_stored(None), assignment=b"") for member in group.members]
    return {
        "error_code": ErrorCode.none,
        "group_id": group_id,
        "group_state": str(_CLASSIC_STATES.get(group.state, group.state)),
        "protocol_type": group.protocol_type or "",
        "protocol_data": protocol,
        "members": [
            {
                "member_id": member.member_id,
                "group_instance_id": member.instance_id,
                "client_id": member.client_id,
                "client_host": member.client_host,
                "member_metadata": member.metadata,
                "member_assignment": member.assignment,
            }
            for member in members
        ],
    }


async def delete_groups(node: Node, request: DeleteGroupsRequest, client: Client) -> Fields:
    """Delete groups that have no members, with their offsets (KIP-229)."""
    results = [
        {"group_id": group_id, "error_code": await _delete_group(node, group_id, client)}
        for group_id in request.groups_names
    ]
    return {"results": results}


async def _delete_group(node: Node, group_id: str, client: Client) -> ErrorCode:
    try:
        client.check_group(group_id)
        shard = node.groups.shard_of(group_id)
        outcome = shard.coordinator.delete_group(group_id)
        if isinstance(outcome, ErrorCode):
            return outcome
        await shard.write(outcome)
    except Exception as error:  # becomes this group's answer
        return refusal_of(error).code
    return ErrorCode.none
