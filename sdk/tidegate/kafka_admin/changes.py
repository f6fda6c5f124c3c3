"""Resets a consumer group's offsets, and moves the leadership of a partition."""

import asyncio
from collections.abc import Mapping
from typing import Final

from tidegate.errors import RefusedError, UnknownStreamError
from tidegate.kafka_admin import requests
from tidegate.kafka_admin.client import KafkaAdmin, leader_of, try_again
from tidegate.kafka_admin.errors import CoreUnreachable
from tidegate.kafka_admin.groups import commit_offsets, describe_group, require_no_members
from tidegate_runtime.kafka_client.metadata import ClusterInfo, PartitionInfo
from tidegate_runtime.kafka_client.offsets import LATEST
from tidegate_values.event import StreamPartition
from tidegate_wire.kafka.messages import ErrorCode

MOVE_TIMEOUT_S: Final = 10.0
"""How long to wait for the new leader. An in-sync replica takes over in well under a second."""

_POLL_S: Final = 0.1


async def reset_offsets(admin: KafkaAdmin, group: str, stream: str, timestamp_ms: int) -> Mapping[StreamPartition, int]:
    """Reset the offsets of a group without members to a time (ms), `EARLIEST` or `LATEST`.

    Returns:
        The offsets that the group has now.

    Raises:
        UnknownStreamError: there is no such stream.
        RequestRefused: the group has members, or the cluster refuses.
        RefusedError: a partition has no leader, so that its offsets are not known.
        CoreUnreachable: no answer; the offsets may or may not have been set.
    """
    partitions = _partitions(await admin.describe_cluster(), stream)
    stream_partitions = [StreamPartition(stream, partition.partition) for partition in partitions]
    require_no_members(await describe_group(admin, group), "its offsets can't be reset")
    found = await admin.list_offsets(stream_partitions, timestamp_ms)
    offsets: dict[StreamPartition, int] = {}
    for stream_partition in stream_partitions:
        answer = found.get(stream_partition)
        if answer is None or answer.error_code is not ErrorCode.none:
            reason = "has no leader" if answer is None else answer.error_code.name.replace("_", " ")
            raise RefusedError(
                f"{stream_partition.stream}[{stream_partition.partition}] {reason}, so nothing was changed",
                hint="try again when it has one",
            )
        offsets[stream_partition] = answer.offset
    late = [stream_partition for stream_partition, offset in offsets.items() if offset < 0]  # no record is that recent
    if late:
        ends = await admin.list_offsets(late, LATEST)
        offsets |= {
            stream_partition: ends[stream_partition].offset for stream_partition in late if stream_partition in ends
        }
    await commit_offsets(admin, group, offsets)
    return offsets


async def move_leader(admin: KafkaAdmin, stream_partition: StreamPartition, node: int) -> int | None:
    """Make an in-sync replica the leader of a partition, by making it the preferred replica and holding an election.

    Returns:
        The previous leader.

    Raises:
        UnknownStreamError: there is no such partition.
        RefusedError: the node can't lead it, or the controller refuses.
        CoreUnreachable: no answer, or the new leader was not seen in time; the move may still complete.
    """
    cluster = await admin.describe_cluster()
    partition = _partition(cluster, stream_partition)
    before = partition.leader
    if before == node:
        return before
    _check_candidate(cluster, stream_partition, partition, node)
    if partition.replicas[0] != node:
        await _prefer(admin, stream_partition, (node, *(replica for replica in partition.replicas if replica != node)))

    async def elect() -> None:
        request = requests.elect_request(stream_partition, admin.request_timeout_ms)
        requests.read_elect(await admin.call_node(await admin.controller(), request), stream_partition)

    await try_again(elect)
    try:
        async with asyncio.timeout(MOVE_TIMEOUT_S):
            while leader_of(await admin.describe_cluster(), stream_partition) != node:  # noqa: ASYNC110 # nobody tells us
                await asyncio.sleep(_POLL_S)
    except TimeoutError as error:
        name = f"{stream_partition.stream}[{stream_partition.partition}]"
        raise CoreUnreachable(
            f"node {node} was elected to lead {name}, but did not become its leader in time"
        ) from error
    return before


def _check_candidate(
    cluster: ClusterInfo, stream_partition: StreamPartition, partition: PartitionInfo, node: int
) -> None:
    name = f"{stream_partition.stream}[{stream_partition.partition}]"
    if node not in cluster.nodes and node not in cluster.missing_nodes:
        raise RefusedError(
            f"the cluster has no node {node}", hint=f"it has {', '.join(map(str, sorted(cluster.nodes)))}"
        )
    if node not in partition.replicas:
        raise RefusedError(
            f"node {node} has no replica of {name}", hint=f"nodes {', '.join(map(str, partition.replicas))} have one"
        )
    if node not in partition.in_sync or node not in cluster.nodes:
        raise RefusedError(
            f"node {node} is not in sync with {name}, and would lack events", hint="wait until it has caught up"
        )


async def _prefer(admin: KafkaAdmin, partition: StreamPartition, replicas: tuple[int, ...]) -> None:
    """Reorder a partition's replicas. The first is the preferred leader."""

    async def reassign() -> None:
        request = requests.reassign_request(partition, replicas, admin.request_timeout_ms)
        requests.read_reassign(await admin.call_node(await admin.controller(), request), partition)

    async def is_moving() -> bool:
        request = requests.reassigning_request(partition, admin.request_timeout_ms)
        return requests.read_reassigning(await admin.call_node(await admin.controller(), request))

    async def first_replica() -> int | None:
        return next(iter(_partition(await admin.describe_cluster(), partition).replicas), None)

    await try_again(reassign)
    try:
        async with asyncio.timeout(MOVE_TIMEOUT_S):
            while await try_again(is_moving) or await first_replica() != replicas[0]:  # noqa: ASYNC110 # nobody tells us
                await asyncio.sleep(_POLL_S)
    except TimeoutError as error:
        name = f"{partition.stream}[{partition.partition}]"
        raise CoreUnreachable(f"the replicas of {name} were not reordered in time") from error


def _partitions(cluster: ClusterInfo, stream: str) -> tuple[PartitionInfo, ...]:
    topic = cluster.topics.get(stream)
    if topic is None:
        named = ", ".join(sorted(name for name in cluster.topics if not name.startswith("__"))[:10])
        raise UnknownStreamError(f"there is no stream {stream!r}", hint=f"there are {named}" if named else "")
    return topic.partitions


def _partition(cluster: ClusterInfo, partition: StreamPartition) -> PartitionInfo:
    partitions = _partitions(cluster, partition.stream)
    if not 0 <= partition.partition < len(partitions):
        raise UnknownStreamError(
            f"{partition.stream} has no partition {partition.partition}",
            hint=f"its partitions are 0 to {len(partitions) - 1}",
        )
    return partitions[partition.partition]
