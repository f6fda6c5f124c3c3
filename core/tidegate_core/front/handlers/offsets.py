"""Handles ListOffsets, OffsetForLeaderEpoch and DeleteRecords."""

import asyncio
from functools import partial
from typing import Final

lazy from kio.schema.delete_records.v2.request import DeleteRecordsRequest
lazy from kio.schema.list_offsets.v10.request import ListOffsetsRequest
lazy from kio.schema.offset_for_leader_epoch.v4.request import OffsetForLeaderEpochRequest

from tidegate_core.cluster.metadata.topic_settings import check_not_internal
from tidegate_core.cluster.replication.placement.quorum import low_watermark
from tidegate_core.errors import OffsetOutOfRange
from tidegate_core.front.node import Client, Node
from tidegate_core.partition.partition import Partition
from tidegate_core.partition.readers import offset_for_time, offset_of_latest_time
from tidegate_core.protocol.error_codes import ACCEPTED, KafkaError, refusal_of
from tidegate_core.protocol.translate import Fields
from tidegate_wire.identifiers import LeaderEpoch, Offset
from tidegate_wire.kafka.messages import ErrorCode

LATEST: Final = -1
EARLIEST: Final = -2
MAX_TIMESTAMP: Final = -3
"""The timestamp that asks for the record with the largest timestamp (KIP-734)."""
EARLIEST_LOCAL: Final = -4
LATEST_TIERED: Final = -5
"""The offsets of tiered storage (KIP-405). Here the whole log is on the node's own disk."""

DELETED_POLL_S: Final = 0.01
"""How often to check the followers' log start offsets, which they report with each fetch."""

_BEGINNINGS: Final = (EARLIEST, EARLIEST_LOCAL)
_UNKNOWN: Final = -1
_TO_HIGH_WATERMARK: Final = -1


async def list_offsets(node: Node, request: ListOffsetsRequest, client: Client) -> Fields:
    """The offset at a time, or at an end of the log (KIP-79)."""
    topics = []
    for topic in request.topics:
        partitions = []
        for part in topic.partitions:
            refusal, found = ACCEPTED, (_UNKNOWN, _UNKNOWN, _UNKNOWN)
            try:
                client.check_topic(topic.name)
                # The log start offset is known at once, even if the leader can't commit yet.
                partition_of = node.partition if part.timestamp in _BEGINNINGS else partial(_settled, node)
                partition = partition_of(topic.name, part.partition_index, part.current_leader_epoch)
                found = _find(partition, part.timestamp)
            except Exception as error:  # becomes this partition's answer
                refusal = refusal_of(error)
            offset, timestamp_ms, leader_epoch = found
            partitions.append(
                {
                    "partition_index": part.partition_index,
                    "error_code": refusal.code,
                    "timestamp": timestamp_ms,
                    "offset": offset,
                    "leader_epoch": leader_epoch,
                }
            )
        topics.append({"name": topic.name, "partitions": partitions})
    return {"topics": topics}


def _find(partition: Partition, timestamp_ms: int) -> tuple[int, int, int]:
    """Offset, its time, and the leader epoch where that is known."""
    start, end = partition.client_span
    if timestamp_ms == LATEST:
        return end, _UNKNOWN, partition.leader_epoch
    if timestamp_ms in _BEGINNINGS:
        return start, _UNKNOWN, _UNKNOWN
    if timestamp_ms == LATEST_TIERED:
        return _UNKNOWN, _UNKNOWN, _UNKNOWN
    if timestamp_ms == MAX_TIMESTAMP:
        found = offset_of_latest_time(partition)
    elif timestamp_ms >= 0:
        found = offset_for_time(partition, timestamp_ms)
    else:
        raise KafkaError(ErrorCode.unsupported_version, f"timestamp {timestamp_ms} is not supported")
    if found is None:
        return _UNKNOWN, _UNKNOWN, _UNKNOWN
    return partition.client_offsets.from_log(found[0]), found[1], _UNKNOWN


async def offset_for_leader_epoch(node: Node, request: OffsetForLeaderEpochRequest, client: Client) -> Fields:
    """Return the offset up to which a consumer's reads in an epoch are still valid (KIP-320, ADR 0014)."""
    topics = []
    for topic in request.topics:
        partitions = []
        for part in topic.partitions:
            refusal, found = ACCEPTED, (LeaderEpoch(_UNKNOWN), Offset(_UNKNOWN))
            try:
                client.check_topic(topic.topic)
                partition = node.partition(topic.topic, part.partition, part.current_leader_epoch)
                found = _end_for_reader(partition, LeaderEpoch(part.leader_epoch))
            except Exception as error:  # becomes this partition's answer
                refusal = refusal_of(error)
            partitions.append(
                {
                    "error_code": refusal.code,
                    "partition": part.partition,
                    "leader_epoch": found[0],
                    "end_offset": found[1],
                }
            )
        topics.append({"topic": topic.topic, "partitions": partitions})
    return {"topics": topics}


def _end_for_reader(partition: Partition, epoch: LeaderEpoch) -> tuple[LeaderEpoch, Offset]:
    """Return an epoch's end for a consumer. Consumers read only committed records, which are never truncated."""
    found, end = partition.end_offset_for_epoch(epoch)
    end = partition.client_offsets.from_log(end)
    jumps = partition.client_offsets.jumps
    if jumps and 0 <= end < jumps[-1].to_offset:  # a position among lost records stays valid, since none is reused
        end = Offset(jumps[-1].to_offset)
    return found, max(end, partition.client_span[1]) if found == epoch else end


async def delete_records(node: Node, request: DeleteRecordsRequest, client: Client) -> Fields:
    """Delete what is before an offset; -1 is the high watermark (KIP-107)."""
    deadline_s = asyncio.get_running_loop().time() + request.timeout.total_seconds()
    topics = []
    for topic in request.topics:
        partitions = []
        for part in topic.partitions:
            refusal, low = ACCEPTED, Offset(_UNKNOWN)
            try:
                client.check_topic(topic.name)
                check_not_internal(topic.name)
                partition = _settled(node, topic.name, part.partition_index)
                before = await _delete_before(node, partition, _in_log(partition, part.offset), deadline_s)
                low, _ = partition.client_offsets.span(before, partition.high_watermark)
            except Exception as error:  # becomes this partition's answer
                refusal = refusal_of(error)
            partitions.append(
                {
                    "partition_index": part.partition_index,
                    "low_watermark": low,
                    "error_code": refusal.code,
                }
            )
        topics.append({"name": topic.name, "partitions": partitions})
    return {"topics": topics}


def _in_log(partition: Partition, offset: int) -> Offset:
    """Translate the offset of a DeleteRecords request to a log offset."""
    offsets, high_watermark = partition.client_offsets, partition.high_watermark
    if offset == _TO_HIGH_WATERMARK:
        return high_watermark
    if not 0 <= offset <= offsets.from_log(high_watermark):
        raise OffsetOutOfRange(f"offset {offset} is not between 0 and the end, {partition.client_span[1]}")
    if offset <= partition.client_span[0]:
        return partition.log_start_offset
    return min(offsets.to_log(offset), high_watermark)


async def _delete_before(node: Node, partition: Partition, offset: Offset, deadline_s: float) -> Offset:
    """Raise the log start offset and wait for the in-sync followers. Return the lowest start among them."""
    replicas = node.replicas
    partition.delete_before(offset)
    hosted = replicas.hosted(partition.key)
    assert hosted is not None
    replicas.sessions.watermark_moved(hosted)
    while (low := low_watermark(replicas, hosted)) < offset:
        if not partition.is_leader:
            raise KafkaError(
                ErrorCode.not_leader_or_follower,
                "the records were deleted on this node, but the leader has changed; try again",
            )
        if asyncio.get_running_loop().time() >= deadline_s:
            raise KafkaError(
                ErrorCode.request_timed_out,
                "the records were deleted on the leader, but not yet on every in-sync replica",
            )
        await asyncio.sleep(DELETED_POLL_S)
    return low


def _settled(node: Node, topic: str, index: int, leader_epoch: int = -1) -> Partition:
    """Return a partition that this node leads and whose high watermark is established."""
    partition = node.partition(topic, index, leader_epoch)
    if not node.replicas.is_settled(partition):
        raise KafkaError(
            ErrorCode.offset_not_available,
            f"{topic}-{index} has a new leader, which does not know yet what is committed",
        )
    return partition
