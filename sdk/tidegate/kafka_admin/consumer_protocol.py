"""Builds and reads ConsumerGroupDescribe, which describes groups of the consumer protocol (KIP-848), without I/O.

Apache Kafka's DescribeGroups reports such a group as dead.
"""

from collections.abc import Iterable

from kio.schema.consumer_group_describe.v0.request import ConsumerGroupDescribeRequest
from kio.schema.consumer_group_describe.v0.response import ConsumerGroupDescribeResponse, Member
from kio.schema.types import GroupId

from tidegate.kafka_admin.values import GroupInfo, MemberInfo
from tidegate_values.event import StreamPartition
from tidegate_wire.kafka.messages import ErrorCode


def describe_request(names: Iterable[str]) -> ConsumerGroupDescribeRequest:
    """Return the request for the states and members of groups that have the same coordinator."""
    return ConsumerGroupDescribeRequest(group_ids=tuple(map(GroupId, names)), include_authorized_operations=False)


def read_described(response: ConsumerGroupDescribeResponse) -> dict[str, GroupInfo]:
    """Return the groups by name. Those with an error are left out, which includes all classic groups."""
    return {
        str(group.group_id): GroupInfo(
            name=group.group_id,
            state=group.group_state,
            members=tuple(map(_member, group.members)),
            protocol="consumer",
        )
        for group in response.groups
        if group.error_code is ErrorCode.none
    }


def _member(member: Member) -> MemberInfo:
    topics = member.assignment.topic_partitions
    return MemberInfo(
        name=member.instance_id or member.member_id,
        client_id=member.client_id,
        host=member.client_host.removeprefix("/"),
        partitions=tuple(
            sorted(StreamPartition(topic.topic_name, index) for topic in topics for index in topic.partitions)
        ),
    )
