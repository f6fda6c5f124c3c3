"""Deletes one site's events from a stream, without touching those of other sites.

Tidegate's core erases them wherever they are in the log. Other Kafka clusters can only truncate the start of a log, up
to the first record of another site.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import Any, Final, NamedTuple

from kio.schema.delete_records.v1 import request as deletion

from tidegate.kafka_admin import EARLIEST, LATEST, KafkaAdmin
from tidegate.kafka_admin.client import try_again
from tidegate.kafka_admin.errors import CoreUnreachable
from tidegate.kafka_admin.ownership import require_own
from tidegate.kafka_admin.requests import check, read_settings
from tidegate_runtime.enrolment.erasure import ERASED, ERASES, Erasure, site_of
from tidegate_runtime.kafka_client.configs import (
    ConfigOperation,
    ConfigResource,
    alter_configs_request,
    describe_configs_request,
)
from tidegate_runtime.kafka_client.rights import Right
from tidegate_values.event import StreamPartition
from tidegate_wire.errors import ConfigError
from tidegate_wire.kafka.acls import Operation
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.records import Record, TornBatch, check_batch, iter_batches, read_records
from tidegate_wire.uplink.latest import latest_stream

_FETCH_BYTES_MAX: Final = 1024 * 1024
_LOOK_INTERVAL_S: Final = 0.5
_DELETING: Final = frozenset({Operation.ALTER_CONFIGS, Operation.DELETE})
"""The first is for the built-in core, and the second for other Kafka clusters."""
_STANDSTILL_S_MAX: Final = 1_800
"""How long to wait without progress. A node may have to rewrite other partitions' segments first."""


class Deleted(NamedTuple):
    """How many of a site's events in one stream were deleted, and how many remain."""

    gone: int
    left: int = 0
    obstacle: str = ""
    """Why the remaining events could not be deleted."""


async def with_side_streams(admin: KafkaAdmin, streams: Sequence[str]) -> list[str]:
    """Add the side streams that hold copies of these streams' latest values.

    Raises:
        CoreUnreachable: the core does not answer.
    """
    topics = (await admin.describe_cluster()).topics
    return list(dict.fromkeys([*streams, *(name for name in map(latest_stream, streams) if name in topics)]))


async def partitions_of(admin: KafkaAdmin, stream: str) -> list[StreamPartition]:
    """The partitions of a stream.

    Raises:
        ConfigError: there is no such stream.
        RefusedError: the topic is not the gateway's, or the client lacks a right that deleting its events takes.
    """
    allowed = (await admin.allowed([stream])).topics.get(stream)
    if allowed is not None and not (Operation.READ in allowed and allowed & _DELETING):
        needs = Right("read,delete,describe-configs,alter-configs", (stream,))
        check(ErrorCode.topic_authorization_failed, "--delete-events", needs=needs)
    found = (await admin.describe_cluster()).topics.get(stream)
    if found is None:
        raise ConfigError(f"--delete-events: there is no stream {stream!r}")
    await require_own(admin, [stream])
    return [StreamPartition(stream, one.partition) for one in found.partitions]


async def delete_events(admin: KafkaAdmin, site: str, stream: str) -> Deleted:
    """Delete a site's events. This reads the whole stream, and is safe to repeat.

    Raises:
        CoreUnreachable, RequestRefused: the core does not answer, or refuses.
    """
    partitions, obstacle = await partitions_of(admin, stream), await _obstacle(admin)
    found = {partition: await _survey(admin, partition, site) for partition in partitions}
    events = sum(one.events for one in found.values())
    if obstacle:
        for partition, one in found.items():
            if one.leading:
                await try_again(partial(_cut, admin, partition, one.leading_end))
        gone = sum(one.leading for one in found.values())
        return Deleted(gone, events - gone, obstacle if gone < events else "")
    if events:
        await try_again(partial(_order, admin, partitions, Erasure(site, tuple(one.end for one in found.values()))))
    for partition, one in found.items():
        if one.events:
            await _until_erased(admin, partition, site, range(one.end))
    return Deleted(events)


@dataclass(slots=True)
class _Found:
    """A site's events in a partition: their count and end offset, and the same for those at the start of the log."""

    events: int = 0
    end: int = 0
    leading: int = 0
    leading_end: int = 0


async def _survey(admin: KafkaAdmin, partition: StreamPartition, site: str) -> _Found:
    found, is_shared = _Found(), False
    async for record in _records(admin, partition):
        if site_of(record.headers) != site.encode():
            is_shared = True
            continue
        found.events, found.end = found.events + 1, record.offset + 1
        if not is_shared:
            found.leading, found.leading_end = found.events, found.end
    return found


async def _obstacle(admin: KafkaAdmin) -> str:
    """Return why events can't be erased, or an empty string. Every node must support the erasure setting."""
    cluster = await admin.describe_cluster()
    for node in cluster.nodes:
        if not await try_again(partial(admin.describe_settings, node, ERASES)):
            return f"node {node} can only truncate the start of a log: it is an older Tidegate, or another Kafka"
    return f"node {min(cluster.missing_nodes)} is offline" if cluster.missing_nodes else ""


async def _order(admin: KafkaAdmin, partitions: Sequence[StreamPartition], erasure: Erasure) -> None:
    """Add an erasure to the topic's settings, and drop earlier ones whose events retention has already deleted."""
    topic = partitions[0].topic
    described = await admin.call_any(describe_configs_request(ConfigResource.TOPIC, [topic], [ERASED]))
    listed = read_settings(described).get(ERASED, "")
    starts = [await _offset(admin, partition, EARLIEST) for partition in partitions]
    before = map(Erasure.parse, filter(None, listed.split(",")))
    past = [one for one in before if all(one.end_in(index) <= start for index, start in enumerate(starts))]
    dropped = [(ConfigOperation.SUBTRACT, ERASED, str(one)) for one in past]
    request = alter_configs_request(topic, [*dropped, (ConfigOperation.APPEND, ERASED, str(erasure))])
    (answer,) = (await admin.call_node(await admin.controller(), request)).responses
    check(answer.error_code, f"erasing events of {topic}", answer.error_message, needs=Right("alter-configs", (topic,)))


async def _until_erased(admin: KafkaAdmin, partition: StreamPartition, site: str, offsets: range) -> None:
    moved_s = time.monotonic()
    while time.monotonic() - moved_s < _STANDSTILL_S_MAX:
        await asyncio.sleep(_LOOK_INTERVAL_S)
        async for record in _records(admin, partition, offsets.start):
            if record.offset not in offsets:
                return
            if site_of(record.headers) == site.encode():
                break
        else:
            return
        if record.offset > offsets.start:
            offsets, moved_s = range(record.offset, offsets.stop), time.monotonic()
    hint = "the nodes keep trying; their logs report `events_erased` on success, or `upkeep_failed` with the reason"
    raise CoreUnreachable(f"{partition.stream}[{partition.partition}] still has events of {site}", hint=hint)


async def _records(admin: KafkaAdmin, partition: StreamPartition, first: int = 0) -> AsyncIterator[Record]:
    start, end = [await try_again(partial(_offset, admin, partition, which)) for which in (EARLIEST, LATEST)]
    offset = max(start, first)
    while (asked := offset) < end:
        with suppress(TornBatch):  # a response may end in the middle of a batch
            for batch in iter_batches(
                await try_again(partial(admin.fetch_batches, partition, asked, _FETCH_BYTES_MAX))
            ):
                header = check_batch(batch)
                for record in () if header.is_control else read_records(batch):
                    if record.offset >= asked:
                        yield record
                offset = header.last_offset + 1
        if offset <= asked:
            raise CoreUnreachable(f"{partition.stream}[{partition.partition}] returned no records at offset {asked}")


async def _offset(admin: KafkaAdmin, partition: StreamPartition, which: int) -> int:
    await _leader(admin, partition)
    found = (await admin.list_offsets([partition], which))[partition]
    check(found.error_code, f"the offsets of {partition.stream}")
    return found.offset


async def _leader(admin: KafkaAdmin, partition: StreamPartition) -> int:
    stream = (await admin.describe_cluster()).topics.get(partition.stream)
    if stream is None or (leader := stream.partitions[partition.partition].leader) is None:
        raise CoreUnreachable(f"{partition.stream}[{partition.partition}] has no leader")
    return leader


async def _cut(admin: KafkaAdmin, stream_partition: StreamPartition, offset: int) -> None:
    schema: Any = deletion  # kio has a distinct type for every number
    partition = schema.DeleteRecordsPartition(partition_index=stream_partition.partition, offset=offset)
    topic = schema.DeleteRecordsTopic(name=stream_partition.stream, partitions=(partition,))
    request = schema.DeleteRecordsRequest(topics=(topic,), timeout=timedelta(seconds=20))
    answer = await admin.call_node(await _leader(admin, stream_partition), request)
    check(
        answer.topics[0].partitions[0].error_code,
        f"deleting events of {stream_partition.stream}",
        needs=Right("delete", (stream_partition.stream,)),
    )
