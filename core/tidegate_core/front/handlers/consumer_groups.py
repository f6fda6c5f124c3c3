"""Handles the requests of the consumer group protocol (KIP-848): ConsumerGroupHeartbeat and ConsumerGroupDescribe."""

from datetime import timedelta
from typing import Final
from uuid import UUID

lazy from kio.schema.consumer_group_describe.v1.request import ConsumerGroupDescribeRequest
lazy from kio.schema.consumer_group_heartbeat.v1.request import ConsumerGroupHeartbeatRequest

from tidegate_core.cluster.groups.consumer.group import ConsumerGroup
from tidegate_core.cluster.groups.consumer.member import JOIN_EPOCH, ConsumerMember
from tidegate_core.cluster.groups.consumer.partitions import Partitions, by_topic_id, by_topic_name
from tidegate_core.cluster.groups.messages import ConsumerHeartbeat, HeartbeatResult, PatternMatches
from tidegate_core.front.handlers.groups import OPERATIONS_NOT_ASKED
from tidegate_core.front.node import Client, Node
from tidegate_core.protocol.error_codes import KafkaError, refusal_of
from tidegate_core.protocol.translate import Fields, milliseconds
from tidegate_wire.kafka.acls import ResourceType
from tidegate_wire.kafka.messages import ErrorCode

TOPICS_MAX: Final = 10_000
"""The most topics that one heartbeat may list."""

PARTITIONS_MAX: Final = 100_000
"""The most owned partitions that one heartbeat may list."""


async def heartbeat(node: Node, request: ConsumerGroupHeartbeatRequest, client: Client) -> Fields:
    """Let a member join, stay or leave, and return its partitions if they have changed."""
    try:
        client.check_group(request.group_id)
        translated = await _translate(node, request, client)
        result = await node.groups.shard_of(request.group_id).consumer_heartbeat(translated)
    except Exception as error:  # becomes the answer
        refusal = refusal_of(error)
        result = HeartbeatResult(error=refusal.code, message=refusal.message)
    assignment = None
    if result.assignment is not None:
        topics = by_topic_id(result.assignment).items()
        assignment = {"topic_partitions": [{"topic_id": UUID(one), "partitions": indexes} for one, indexes in topics]}
    return {
        "error_code": result.error,
        "error_message": result.message,
        "member_id": result.member_id,
        "member_epoch": result.epoch,
        "heartbeat_interval": timedelta(milliseconds=result.interval_ms),
        "assignment": assignment,
    }


async def _translate(node: Node, request: ConsumerGroupHeartbeatRequest, client: Client) -> ConsumerHeartbeat:
    names, owned = request.subscribed_topic_names, request.topic_partitions
    owned_count = sum(len(topic.partitions) for topic in owned or ())
    if max(len(names or ()), len(owned or ())) > TOPICS_MAX or owned_count > PARTITIONS_MAX:
        reason = f"a heartbeat may list at most {TOPICS_MAX:,} topics and {PARTITIONS_MAX:,} partitions"
        raise KafkaError(ErrorCode.invalid_request, reason)
    for name in names or ():
        client.check_topic(name)
    member_id = request.member_id
    if not member_id and client.api_version == 0 and request.member_epoch == JOIN_EPOCH:
        member_id = node.groups.new_member_id("member")  # from version 1 on, the client creates it (KIP-1082)
    timeout_ms = milliseconds(request.rebalance_timeout)
    return ConsumerHeartbeat(
        group_id=request.group_id,
        member_id=member_id,
        epoch=request.member_epoch,
        client_id=client.client_id,
        client_host=client.host,
        instance_id=request.instance_id,
        rack_id=request.rack_id or None,
        rebalance_timeout_ms=None if timeout_ms < 0 else timeout_ms,
        topic_names=None if names is None else frozenset(names),
        matches=await _matches(node, request, client),
        assignor=request.server_assignor,
        owned=None
        if owned is None
        else frozenset((str(topic.topic_id), index) for topic in owned for index in topic.partitions),
    )


async def _matches(node: Node, request: ConsumerGroupHeartbeatRequest, client: Client) -> PatternMatches | None:
    """Match the request's regular expression, or the member's if topics or ACLs have changed."""
    coordinator = node.groups.shard_of(request.group_id).coordinator
    pattern = request.subscribed_topic_regex
    if pattern is None and request.member_epoch > JOIN_EPOCH:
        pattern = coordinator.outdated_pattern(request.group_id, request.member_id)
    if pattern is None:
        return None
    version = node.image.version
    names = await node.groups.patterns.matching(pattern) if pattern else frozenset()
    return PatternMatches(pattern=pattern, names=frozenset(filter(client.may_topic, names)), image_version=version)


async def describe(node: Node, request: ConsumerGroupDescribeRequest, client: Client) -> Fields:
    """Return the epochs, members and assignments of groups. For a classic group, clients turn to DescribeGroups."""
    groups: list[Fields] = []
    for group_id in dict.fromkeys(request.group_ids):
        try:
            client.check_group(group_id)
            operations = OPERATIONS_NOT_ASKED
            if request.include_authorized_operations:
                operations = client.operations(ResourceType.GROUP, group_id)
            groups.append({**_described(node, group_id, client), "authorized_operations": operations})
        except Exception as error:  # becomes this group's answer
            refusal = refusal_of(error)
            groups.append({"group_id": group_id, "error_code": refusal.code, "error_message": refusal.message})
    return {"groups": groups}


def _described(node: Node, group_id: str, client: Client) -> Fields:
    group = node.groups.shard_of(group_id).coordinator.groups.get(group_id)
    if not isinstance(group, ConsumerGroup):
        reason = "does not exist" if group is None else "uses the classic protocol"
        raise KafkaError(ErrorCode.group_id_not_found, f"group {group_id!r} {reason}")
    return {
        "error_code": ErrorCode.none,
        "group_id": group_id,
        "group_state": str(group.state),
        "group_epoch": group.generation,
        "assignment_epoch": group.assignment_epoch,
        "assignor_name": group.assignor,
        "members": [_member_fields(node, member, client) for member in group.members.values()],
    }


def _member_fields(node: Node, member: ConsumerMember, client: Client) -> Fields:
    profile = member.profile
    return {
        "member_id": member.member_id,
        "instance_id": profile.instance_id,
        "rack_id": profile.rack_id,
        "member_epoch": member.epoch,
        "client_id": profile.client_id,
        "client_host": profile.client_host,
        "subscribed_topic_names": sorted(profile.topic_names),
        "subscribed_topic_regex": profile.pattern or None,
        "assignment": _assignment_fields(node, member.assigned, client),
        "target_assignment": _assignment_fields(node, member.target, client),
        "member_type": 0 if member.is_classic else 1,
    }


def _assignment_fields(node: Node, partitions: Partitions, client: Client) -> Fields:
    topics = by_topic_name(partitions, node.image)
    if not all(map(client.may_topic, topics)):
        raise KafkaError(
            ErrorCode.topic_authorization_failed,
            "the group reads a topic that this client may not describe; ask an administrator for an ACL",
        )
    return {
        "topic_partitions": [
            {"topic_id": node.image.topics[name].topic_id, "topic_name": name, "partitions": indexes}
            for name, indexes in topics.items()
        ]
    }
