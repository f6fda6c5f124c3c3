"""Tells a bridge whether partitions still have the batches that were acknowledged to its edges (ADR 0054).

Only committed state is reported. If a batch is lost, the partition was rolled back, so it jumps before the answer.
"""

import asyncio
from typing import Final

from tidegate_core.front.node import Client, Node
from tidegate_core.log.producers import Producer
from tidegate_core.partition.partition import Partition
from tidegate_core.partition.readers import read_for_client
from tidegate_core.protocol.error_codes import KafkaError, refusal_of
from tidegate_wire.identifiers import Offset, ProducerId
from tidegate_wire.kafka.batch_lookup import NONE, Location, Place, Probe, identify
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.records import SEQUENCE_MAX

WAIT_S: Final = 2.0
"""How long one request waits for commits and followers. Probes that need longer get a retriable error."""

FOLLOWERS_POLL_S: Final = 0.01


async def look_up(node: Node, probes: list[Probe], client: Client) -> list[Location]:
    """Answer each probe."""
    asked_ms, deadline_s = node.replicas.now_ms(), asyncio.get_running_loop().time() + WAIT_S
    locations = []
    for probe in probes:
        try:
            client.check_topic(probe.stream)
            location = await _look_up(node, probe, asked_ms, deadline_s)
        except TimeoutError:
            location = Location(ErrorCode.request_timed_out)
        except Exception as error:  # becomes this probe's answer
            location = Location(refusal_of(error).code)
        locations.append(location)
        if location.read_bytes:
            await asyncio.sleep(0)
    return locations


async def _look_up(node: Node, probe: Probe, asked_ms: int, deadline_s: float) -> Location:
    partition = node.partition(probe.stream, probe.partition)
    if not node.replicas.is_settled(partition):
        raise KafkaError(ErrorCode.offset_not_available, "the new leader does not know yet what is committed")
    epoch, producer = partition.leader_epoch, partition.producers.get(ProducerId(probe.producer_id))
    if producer is not None and producer.batches[-1].last_offset >= partition.high_watermark:
        async with asyncio.timeout_at(deadline_s):
            await partition.committed(Offset(producer.batches[-1].last_offset + 1), epoch)
    location = Location() if probe.offset < 0 else _locate(partition, probe, producer)
    if producer is not None:
        last = producer.batches[-1]
        last_offset = partition.client_offsets.from_log(last.base_offset)
        location = location._replace(next_sequence=(last.last_sequence + 1) & SEQUENCE_MAX, last_offset=last_offset)
    if location.place is Place.LOST:
        is_past_end = probe.offset >= partition.client_span[1]
        async with asyncio.timeout_at(deadline_s):
            await partition.jump_past(probe.offset, node.clock_ms())
            for log_offset, _ in partition.client_offsets.jump_entries[-1:]:  # another request may have begun the jump
                await partition.committed(Offset(log_offset + 1), epoch)
            if is_past_end and not partition.client_offsets.is_in_jump(probe.offset):
                await _confirm_leadership(node, partition, asked_ms)
    return location


def _locate(partition: Partition, probe: Probe, producer: Producer | None) -> Location:
    offsets = partition.client_offsets
    for batch in producer.batches if producer is not None and probe.is_owner else ():
        if offsets.from_log(batch.base_offset) == probe.offset and probe.base_sequence in (NONE, batch.base_sequence):
            return Location(
                ErrorCode.none, Place.PRESENT, batch.base_sequence, batch.last_offset - batch.base_offset + 1
            )
    start, end = partition.client_span
    if probe.offset >= end or offsets.is_in_jump(probe.offset):
        return Location(place=Place.LOST)
    if probe.offset < start:
        return Location(place=Place.DELETED)
    return identify(probe, b"".join(read_for_client(partition, Offset(probe.offset), 1).buffers))


async def _confirm_leadership(node: Node, partition: Partition, asked_ms: int) -> None:
    """Wait until a majority has fetched since the request. A leader that was replaced unawares lacks newer batches."""
    epoch, fetched_ms = partition.leader_epoch, node.replicas.sessions.last_fetch_ms
    while partition.is_leader and partition.leader_epoch == epoch:
        voters = partition.voters
        if sum(voter == node.node_id or fetched_ms.get(voter, NONE) > asked_ms for voter in voters) > len(voters) // 2:
            return
        await asyncio.sleep(FOLLOWERS_POLL_S)
    raise KafkaError(ErrorCode.not_leader_or_follower, "this node is no longer the leader")
