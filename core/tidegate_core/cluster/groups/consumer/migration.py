"""Converts a group between the classic protocol and that of KIP-848, while its members keep their partitions.

A classic group is converted when the first member of the new protocol joins. It is converted back once the last such
member has left and the others have reached their targets. Committed offsets are not affected.
"""

from typing import Final

from tidegate_core.cluster.groups.consumer.classic_format import (
    Subscription,
    encode_assignment,
    encode_subscription,
    read_assignment,
    read_subscription,
)
from tidegate_core.cluster.groups.consumer.group import ConsumerGroup
from tidegate_core.cluster.groups.consumer.member import ConsumerMember, Profile
from tidegate_core.cluster.groups.consumer.partitions import by_topic_name, from_topic_names
from tidegate_core.cluster.groups.consumer.records import GroupHeader
from tidegate_core.cluster.groups.group import Group
from tidegate_core.cluster.groups.member import Member
from tidegate_core.cluster.groups.messages import CONSUMER_PROTOCOL_TYPE, StoredGroup, StoredMember
from tidegate_core.cluster.groups.rules import GroupRules, GroupState
from tidegate_core.cluster.metadata.image import MetadataImage
from tidegate_core.protocol.error_codes import KafkaError
from tidegate_wire.kafka.messages import ErrorCode, MessageError

_STANDARD_ASSIGNORS: Final = frozenset({"range", "roundrobin", "sticky", "cooperative-sticky"})
"""Their members need no user data in an assignment, although librdkafka puts some there."""


def from_classic(classic: Group, rules: GroupRules, now_ms: int) -> ConsumerGroup:
    """Return a KIP-848 group with the members of `classic`, which is left unchanged.

    Raises KafkaError if the group can't be converted. The error is retriable during a rebalance, because the
    coordinator does not know then which member owns which partition.
    """
    if classic.members and classic.protocol_type != CONSUMER_PROTOCOL_TYPE:
        raise _not_convertible(classic, f"its members are of type {classic.protocol_type!r}")
    if not classic.is_settled:
        raise KafkaError(ErrorCode.coordinator_load_in_progress, "the group is rebalancing; try again")
    try:
        members = [_converted(classic, member, rules.image) for member in classic.members]
    except MessageError as error:
        raise _not_convertible(classic, "its subscriptions or assignments can't be read") from error
    header = GroupHeader(
        group_id=classic.group_id,
        epoch=classic.generation,
        assignment_epoch=classic.generation,
        first_epoch=classic.generation,
        state_since_ms=classic.state_since_ms,
    )
    group = ConsumerGroup(header, members, rules, now_ms)
    for member in members:
        group.mark_changed(member)
    return group


def _converted(classic: Group, member: Member, image: MetadataImage) -> ConsumerMember:
    subscription = read_subscription(member.metadata(classic.protocol_name))
    assignment = read_assignment(member.assignment)
    if assignment.has_user_data and classic.protocol_name not in _STANDARD_ASSIGNORS:
        raise _not_convertible(classic, f"its members use the custom assignor {classic.protocol_name!r}")
    if any(indexes and name not in image.topics for name, indexes in assignment.partitions.items()):
        # Either this node has not learned of the topic yet, or the members have not learned of its deletion.
        raise KafkaError(ErrorCode.coordinator_load_in_progress, "the group reads an unknown topic; try again")
    assigned = from_topic_names(assignment.partitions, image)
    return ConsumerMember(
        member_id=member.member_id,
        profile=Profile(
            instance_id=member.instance_id,
            client_id=member.client_id,
            client_host=member.client_host,
            rebalance_timeout_ms=member.rebalance_timeout_ms,
            topic_names=subscription.topics,
            classic_protocols=frozenset(name for name, _ in member.protocols),
            classic_session_timeout_ms=member.session_timeout_ms,
        ),
        epoch=classic.generation,
        previous_epoch=classic.generation - 1,
        target=assigned,
        assigned=assigned,
        revoking=from_topic_names(subscription.owned, image) - assigned,  # between two cooperative rebalances
    )


def _not_convertible(classic: Group, reason: str) -> KafkaError:
    return KafkaError(
        ErrorCode.group_id_not_found,
        f"group {classic.group_id!r} can't change to the consumer protocol while it runs, because {reason}; "
        "set group.protocol=classic, or stop the group's members first",
    )


def can_become_classic(group: ConsumerGroup) -> bool:
    """Return whether all members are classic ones, and all have the same generation and know their partitions."""
    return (
        all(member.is_classic and member.knows_assignment for member in group.members.values())
        and group.is_stored
        and group.state in (GroupState.EMPTY, GroupState.STABLE)
    )


def to_classic(group: ConsumerGroup) -> StoredGroup:
    """Return the record of a classic group with the same members.

    It has no leader, so it starts with a rebalance. That elects the member which runs the assignor from then on.
    """
    protocols = [member.profile.classic_protocols for member in group.members.values()]
    return StoredGroup(
        group_id=group.group_id,
        protocol_type=CONSUMER_PROTOCOL_TYPE,
        generation=group.generation,
        protocol_name=min(frozenset.intersection(*protocols)) if protocols else None,
        leader_id=None,
        state_since_ms=group.state_since_ms,
        members=tuple(as_classic_member(member, group.rules.image) for member in group.members.values()),
    )


def as_classic_member(member: ConsumerMember, image: MetadataImage) -> StoredMember:
    """Return a member with its subscription and assignment in the classic protocol's encoding."""
    profile = member.profile
    partitions = by_topic_name(member.assigned, image)
    return StoredMember(
        member_id=member.member_id,
        instance_id=profile.instance_id,
        client_id=profile.client_id,
        client_host=profile.client_host,
        rebalance_timeout_ms=profile.rebalance_timeout_ms,
        session_timeout_ms=profile.classic_session_timeout_ms,
        metadata=encode_subscription(Subscription(profile.topics, partitions)),
        assignment=encode_assignment(partitions),
    )
