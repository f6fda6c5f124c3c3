"""Builds admin requests and turns their responses into plain values, without I/O.

Where possible there is one version of each message, which Apache Kafka 2.4 to 4.x and Tidegate's core all support.

A group's coordinator passes consumer assignments on without reading them. Their later versions only add fields at the
end, so the first version's decoder reads them all.
"""

import struct
from collections.abc import Iterable, Mapping
from typing import Final

from kio.schema.alter_partition_reassignments.v0 import request as alter_reassignments
from kio.schema.alter_partition_reassignments.v0.response import AlterPartitionReassignmentsResponse
from kio.schema.consumer_protocol_assignment.v0.data import ConsumerProtocolAssignment
from kio.schema.describe_configs.v1.response import DescribeConfigsResponse
from kio.schema.describe_groups.v5 import request as describe_groups
from kio.schema.describe_groups.v5.response import DescribeGroupsResponse
from kio.schema.describe_log_dirs.v1.request import DescribeLogDirsRequest as DescribeLogDirsRequestV1
from kio.schema.describe_log_dirs.v1.response import DescribeLogDirsResponse as DescribeLogDirsResponseV1
from kio.schema.describe_log_dirs.v4.request import DescribeLogDirsRequest as DescribeLogDirsRequestV4
from kio.schema.describe_log_dirs.v4.response import DescribeLogDirsResponse as DescribeLogDirsResponseV4
from kio.schema.describe_quorum.v0 import request as describe_quorum
from kio.schema.describe_quorum.v0.response import DescribeQuorumResponse
from kio.schema.elect_leaders.v2 import request as elect_leaders
from kio.schema.elect_leaders.v2.response import ElectLeadersResponse
from kio.schema.find_coordinator.v2.response import FindCoordinatorResponse
from kio.schema.list_groups.v3.response import ListGroupsResponse as ListGroupsResponseV3
from kio.schema.list_groups.v4.response import ListGroupsResponse as ListGroupsResponseV4
from kio.schema.list_offsets.v5.response import ListOffsetsResponse
from kio.schema.list_partition_reassignments.v0 import request as list_reassignments
from kio.schema.list_partition_reassignments.v0.response import ListPartitionReassignmentsResponse
from kio.schema.metadata.v8.response import MetadataResponse
from kio.schema.offset_commit.v7 import request as offset_commit
from kio.schema.offset_commit.v7.response import OffsetCommitResponse
from kio.schema.offset_fetch.v6.response import OffsetFetchResponse
from kio.schema.types import BrokerId, GroupId, TopicName
from kio.static.primitive import i8, i32, i64

from tidegate.kafka_admin.errors import RequestRefused
from tidegate.kafka_admin.values import Allowed, DiskUsage, GroupInfo, GroupListing, MemberInfo, OffsetFound, QuorumInfo
from tidegate_runtime.kafka_client.groups import committed_request as committed_request  # noqa: PLC0414 # exported
from tidegate_runtime.kafka_client.groups import coordinator_request as coordinator_request  # noqa: PLC0414 # exported
from tidegate_runtime.kafka_client.groups import groups_request as groups_request  # noqa: PLC0414 # exported
from tidegate_runtime.kafka_client.metadata import node_or_none
from tidegate_runtime.kafka_client.rights import ALTER_CLUSTER, DESCRIBE_CLUSTER, Right
from tidegate_values.event import StreamPartition
from tidegate_wire.kafka.messages import ErrorCode, MessageError, decode_message, milliseconds

_VERSION: Final = struct.Struct(">h")


def decode_assignment(assignment: bytes | memoryview) -> tuple[StreamPartition, ...]:
    """Return a member's partitions in order, or nothing if the group does not use the consumer protocol."""
    if len(assignment) < _VERSION.size:
        return ()
    try:
        found = decode_message(ConsumerProtocolAssignment, assignment, _VERSION.size)
    except MessageError:
        return ()
    return tuple(
        sorted(StreamPartition(topic.topic, index) for topic in found.assigned_partitions for index in topic.partitions)
    )


METADATA_TOPIC: Final = "__cluster_metadata"
"""Where a Kafka cluster without ZooKeeper keeps its metadata (KIP-595)."""

_PREFERRED: Final = 0
_OPERATIONS_MAX: Final = 31

_DENIAL_CHARS_MAX: Final = 400
"""A longer denial is not shown. Apache Kafka's can be a dump of the whole request."""
_NOT_AUTHORIZED: Final = frozenset(
    {ErrorCode.topic_authorization_failed, ErrorCode.group_authorization_failed, ErrorCode.cluster_authorization_failed}
)


def check(
    code: ErrorCode, what: str, message: str | None = None, *, hint: str = "", needs: Right = DESCRIBE_CLUSTER
) -> None:
    """Raise if a response has an error code. `needs` is the right that the request requires.

    Raises:
        RequestRefused: there is an error.
    """
    if code in _NOT_AUTHORIZED:
        if len(message or "") > _DENIAL_CHARS_MAX:
            message = None
        raise RequestRefused(f"{what}: {message or f'no ACL allows this client to {needs}'}", code, missing=needs)
    if code is not ErrorCode.none:
        raise RequestRefused(f"{what}: {message or code.name.replace('_', ' ')}", code, hint=hint)


# --- the cluster


def read_allowed(response: MetadataResponse) -> Allowed:
    """Read the allowed operations. A cluster without ACLs allows everything."""
    known = (ErrorCode.none, ErrorCode.topic_authorization_failed)
    return Allowed(
        cluster=_operations(response.cluster_authorized_operations),
        topics={
            str(topic.name): _operations(topic.topic_authorized_operations if topic.error_code is ErrorCode.none else 0)
            for topic in response.topics
            if topic.error_code in known
        },
    )


def _operations(bits: int) -> frozenset[int]:
    return frozenset(number for number in range(_OPERATIONS_MAX) if bits >> number & 1)


def log_dirs_request(version: int) -> DescribeLogDirsRequestV1 | DescribeLogDirsRequestV4:
    """Ask a node for all of its log directories, with version 1 or 4 of DescribeLogDirs."""
    return DescribeLogDirsRequestV4(topics=None) if version == 4 else DescribeLogDirsRequestV1(topics=None)


def read_log_dirs(response: DescribeLogDirsResponseV1 | DescribeLogDirsResponseV4) -> DiskUsage:
    """Read a DescribeLogDirs response. Failed directories are left out.

    Raises:
        RequestRefused: the client is not authorized.
    """
    if isinstance(response, DescribeLogDirsResponseV4):
        check(response.error_code, "the disks")
    sizes: dict[StreamPartition, int] = {}
    total = free = 0
    for directory in response.results:
        if directory.error_code is not ErrorCode.none:
            continue
        total += getattr(directory, "total_bytes", -1)
        free += getattr(directory, "usable_bytes", -1)
        for topic in directory.topics:
            for part in topic.partitions:
                partition = StreamPartition(topic.name, part.partition_index)
                sizes[partition] = sizes.get(partition, 0) + part.partition_size
    return DiskUsage(sizes=sizes, total_bytes=total if total > 0 else None, free_bytes=free if total > 0 else None)


def read_settings(response: DescribeConfigsResponse) -> dict[str, str]:
    """Return the settings that the node has and discloses.

    Raises:
        RequestRefused: the client is not authorized.
    """
    found: dict[str, str] = {}
    for result in response.results:
        check(result.error_code, "the settings", result.error_message, needs=Right("describe-configs"))
        found |= {config.name: config.value for config in result.configs if config.value is not None}
    return found


def quorum_request() -> describe_quorum.DescribeQuorumRequest:
    """Ask which node leads the metadata quorum."""
    partition = describe_quorum.PartitionData(partition_index=i32(0))
    topic = describe_quorum.TopicData(topic_name=TopicName(METADATA_TOPIC), partitions=(partition,))
    return describe_quorum.DescribeQuorumRequest(topics=(topic,))


def read_quorum(response: DescribeQuorumResponse) -> QuorumInfo:
    """Read the quorum's leader. A node that is not the leader returns an error, but still names the leader.

    Raises:
        RequestRefused: the node knows no leader.
    """
    check(response.error_code, "the quorum")
    for topic in response.topics:
        for part in topic.partitions:
            leader = node_or_none(part.leader_id)
            if leader is None:
                check(part.error_code, "the quorum")
            return QuorumInfo(leader=leader, leader_epoch=part.leader_epoch)
    raise RequestRefused("the quorum: the response is empty", ErrorCode.unknown_server_error)


# --- offsets


def read_offsets(response: ListOffsetsResponse) -> dict[StreamPartition, OffsetFound]:
    """Read a ListOffsets response, and return the result for each partition."""
    return {
        StreamPartition(topic.name, part.partition_index): OffsetFound(error_code=part.error_code, offset=part.offset)
        for topic in response.topics
        for part in topic.partitions
    }


# --- groups


def read_groups(response: ListGroupsResponseV3 | ListGroupsResponseV4, node: int) -> list[GroupListing]:
    """Return the groups that `node` coordinates.

    Raises:
        RequestRefused: the node can't list its groups yet.
    """
    check(response.error_code, f"groups of node {node}")
    return [
        GroupListing(
            name=group.group_id,
            protocol_type=group.protocol_type,
            state=getattr(group, "group_state", ""),
            coordinator=node,
        )
        for group in response.groups
    ]


def describe_groups_request(names: Iterable[str]) -> describe_groups.DescribeGroupsRequest:
    """Ask a coordinator for the states and members of groups."""
    return describe_groups.DescribeGroupsRequest(
        groups=tuple([GroupId(name) for name in names]), include_authorized_operations=False
    )


def read_described_groups(response: DescribeGroupsResponse) -> dict[str, GroupInfo]:
    """Return the groups by name. Groups that the node does not coordinate are left out."""
    return {
        str(group.group_id): GroupInfo(
            name=group.group_id,
            state=group.group_state,
            members=tuple(
                MemberInfo(
                    name=member.group_instance_id or member.member_id,
                    client_id=member.client_id,
                    host=member.client_host.removeprefix("/"),
                    partitions=decode_assignment(member.member_assignment),
                )
                for member in group.members
            ),
        )
        for group in response.groups
        if group.error_code is ErrorCode.none
    }


def read_coordinator(response: FindCoordinatorResponse, group: str) -> int:
    """The coordinator's node id.

    Raises:
        RequestRefused: the group has no coordinator at the moment.
    """
    check(
        response.error_code,
        f"the coordinator of group {group}",
        response.error_message,
        needs=Right("describe", group=group),
    )
    return int(response.node_id)


def read_committed(response: OffsetFetchResponse, group: str) -> dict[StreamPartition, int]:
    """Offsets by partition, without those that were never committed.

    Raises:
        RequestRefused: the node does not coordinate the group.
    """
    check(response.error_code, f"the offsets of group {group}", needs=Right("describe", group=group))
    return {
        StreamPartition(topic.name, part.partition_index): part.committed_offset
        for topic in response.topics or ()  # some clusters send null instead of an empty list
        for part in topic.partitions
        if part.error_code is ErrorCode.none and part.committed_offset >= 0
    }


def commit_request(
    group: str, offsets: Mapping[StreamPartition, int], metadata: str = ""
) -> offset_commit.OffsetCommitRequest:
    """Sets offsets of a group that has no members."""
    by_topic = _by_topic(offsets)
    return offset_commit.OffsetCommitRequest(
        group_id=GroupId(group),
        generation_id_or_member_epoch=i32(-1),
        member_id="",
        topics=tuple(
            [
                offset_commit.OffsetCommitRequestTopic(
                    name=TopicName(topic),
                    partitions=tuple(
                        [
                            offset_commit.OffsetCommitRequestPartition(
                                partition_index=i32(index),
                                committed_offset=i64(offsets[StreamPartition(topic, index)]),
                                committed_metadata=metadata,
                            )
                            for index in partitions
                        ]
                    ),
                )
                for topic, partitions in by_topic.items()
            ]
        ),
    )


def read_commit(response: OffsetCommitResponse) -> ErrorCode:
    """Return the first error code of an OffsetCommit response, or the code `none`."""
    codes = [part.error_code for topic in response.topics for part in topic.partitions]
    return next((code for code in codes if code is not ErrorCode.none), ErrorCode.none)


# --- leaders


def reassign_request(
    stream_partition: StreamPartition, replicas: Iterable[int] | None, timeout_ms: int
) -> alter_reassignments.AlterPartitionReassignmentsRequest:
    """Give a partition these replicas, the preferred leader first. None cancels its move."""
    partition = alter_reassignments.ReassignablePartition(
        partition_index=i32(stream_partition.partition),
        replicas=None if replicas is None else tuple([BrokerId(node) for node in replicas]),
    )
    return alter_reassignments.AlterPartitionReassignmentsRequest(
        timeout=milliseconds(timeout_ms),
        topics=(
            alter_reassignments.ReassignableTopic(name=TopicName(stream_partition.stream), partitions=(partition,)),
        ),
    )


def read_reassign(response: AlterPartitionReassignmentsResponse, partition: StreamPartition) -> None:
    """Check that the controller accepted the reassignment.

    Raises:
        RequestRefused: the controller rejected it.
    """
    what = f"the replicas of {partition.stream}[{partition.partition}]"
    check(response.error_code, what, response.error_message, needs=ALTER_CLUSTER)
    for topic in response.responses:
        for part in topic.partitions:
            check(part.error_code, what, part.error_message, needs=ALTER_CLUSTER)


def reassigning_request(
    partition: StreamPartition, timeout_ms: int
) -> list_reassignments.ListPartitionReassignmentsRequest:
    """Ask whether a partition is being reassigned."""
    topic = list_reassignments.ListPartitionReassignmentsTopics(
        name=TopicName(partition.stream), partition_indexes=(i32(partition.partition),)
    )
    return list_reassignments.ListPartitionReassignmentsRequest(timeout=milliseconds(timeout_ms), topics=(topic,))


def read_reassigning(response: ListPartitionReassignmentsResponse) -> bool:
    """Return whether the partition is being reassigned.

    Raises:
        RequestRefused: the node is not the controller.
    """
    check(response.error_code, "partition reassignments", response.error_message)
    return any(topic.partitions for topic in response.topics)


def elect_request(partition: StreamPartition, timeout_ms: int) -> elect_leaders.ElectLeadersRequest:
    """Ask for the election of a partition's preferred replica."""
    topic = elect_leaders.TopicPartitions(topic=TopicName(partition.stream), partitions=(i32(partition.partition),))
    return elect_leaders.ElectLeadersRequest(
        election_type=i8(_PREFERRED), topic_partitions=(topic,), timeout=milliseconds(timeout_ms)
    )


def read_elect(response: ElectLeadersResponse, partition: StreamPartition) -> None:
    """Check that the preferred replica was elected, or was already the leader.

    Raises:
        RequestRefused: the preferred replica is not the leader.
    """
    what = f"the leader of {partition.stream}[{partition.partition}]"
    check(response.error_code, what, needs=ALTER_CLUSTER)
    for topic in response.replica_election_results:
        for part in topic.partition_result:
            if part.error_code is not ErrorCode.election_not_needed:
                check(part.error_code, what, part.error_message, needs=ALTER_CLUSTER)


def _by_topic(partitions: Iterable[StreamPartition]) -> dict[str, list[int]]:
    topics: dict[str, list[int]] = {}
    for topic, partition in partitions:
        topics.setdefault(topic, []).append(partition)
    return topics
