"""Reads where partitions start and end, and which offsets the built-in core has skipped after a restore."""

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress

from tidegate.kafka_admin.client import KafkaAdmin, leader_of
from tidegate.kafka_admin.errors import ApiMissing, CoreUnreachable, RequestRefused
from tidegate_runtime.kafka_client.configs import ConfigResource, describe_configs_request
from tidegate_runtime.kafka_client.offsets import EARLIEST, LATEST
from tidegate_values.event import StreamPartition
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.kafka.offset_jumps import JUMPED_MIN, JUMPS_SETTING, OffsetJump, decode_jumps

Jumps = dict[StreamPartition, tuple[OffsetJump, ...]]


async def read_jumps(admin: KafkaAdmin, partitions: Iterable[StreamPartition]) -> Jumps:
    """Return each partition's jumps, oldest first. It needs only the Describe permission on the streams.

    A partition is left out if its leader does not answer.
    """
    missing, found = set(partitions), Jumps()
    with suppress(CoreUnreachable):
        if not missing or not await admin.is_built_in_core():
            return dict.fromkeys(missing, ())
        cluster = await admin.known_cluster()
        by_leader: dict[int, set[StreamPartition]] = {}
        for partition in missing:
            if (leader := leader_of(cluster, partition)) is not None:
                by_leader.setdefault(leader, set()).add(partition)
        for reported in await asyncio.gather(*(_ask(admin, node, led) for node, led in by_leader.items())):
            found |= reported
    return found


async def read_jumps_below(admin: KafkaAdmin, ends: Mapping[StreamPartition, int]) -> Jumps:
    """Return the jumps that counting up to these end offsets needs. It sends no request unless a partition jumped."""
    jumped = [partition for partition, end in ends.items() if end >= JUMPED_MIN]
    return {partition: () for partition, end in ends.items() if end < JUMPED_MIN} | await read_jumps(admin, jumped)


async def read_bounds(
    admin: KafkaAdmin, partitions: Sequence[StreamPartition]
) -> tuple[dict[StreamPartition, int], dict[StreamPartition, int]]:
    """Fetch the start offsets and the end offsets. Partitions whose leader does not answer are left out."""

    async def read(which: int) -> dict[StreamPartition, int]:
        with suppress(CoreUnreachable):
            found = await admin.list_offsets(partitions, which)
            return {partition: one.offset for partition, one in found.items() if one.error_code is ErrorCode.none}
        return {}

    return await asyncio.gather(read(EARLIEST), read(LATEST))


async def read_spans(
    admin: KafkaAdmin, partitions: Sequence[StreamPartition]
) -> tuple[dict[StreamPartition, int], dict[StreamPartition, int], Jumps]:
    """As `read_bounds`, with the jumps that counting between offsets needs. Without them, a partition is left out."""
    starts, ends = await read_bounds(admin, partitions)
    jumps = await read_jumps_below(admin, ends)
    return {one: starts[one] for one in jumps if one in starts}, {one: ends[one] for one in jumps}, jumps


async def _ask(admin: KafkaAdmin, node: int, partitions: set[StreamPartition]) -> Jumps:
    """Return the jumps that a node reports."""
    topics = sorted({partition.stream for partition in partitions})
    request = describe_configs_request(ConfigResource.TOPIC, topics, [JUMPS_SETTING])
    try:
        results = (await admin.call_node(node, request)).results
        streams = {one.resource_name: decode_jumps(one.configs[0].value) for one in results if one.configs}
    except ApiMissing, CoreUnreachable, RequestRefused, ValueError:
        return {}
    return {
        one: streams[one.stream][one.partition] for one in partitions if one.partition in streams.get(one.stream, ())
    }
