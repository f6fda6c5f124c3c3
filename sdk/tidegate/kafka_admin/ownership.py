"""Reads and records which topics of a shared cluster are the gateway's (ADR 0089).

On the built-in core, every topic is. All functions raise `CoreUnreachable` if the cluster does not answer.
"""

import time
from collections.abc import Collection
from typing import Final

from tidegate.kafka_admin.client import KafkaAdmin
from tidegate.kafka_admin.requests import check
from tidegate.kafka_admin.stream_tail import StreamTail
from tidegate.kafka_admin.topic_records import write_about
from tidegate_runtime.kafka_client.rights import Right
from tidegate_values.event import StreamPartition
from tidegate_wire.errors import RefusedError
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.kafka.stream_owners import OwnerRecord, Owners, Ownership, adopt_command, owner_key
from tidegate_wire.kafka.stream_records import STREAMS_STREAM
from tidegate_wire.uplink.event import partition_for

NEEDS: Final = Right("read,write,create", (STREAMS_STREAM,))
"""What a client needs to record an owner."""


async def read_ownerships(admin: KafkaAdmin, names: Collection[str] | None = None) -> dict[str, Ownership]:
    """Return what these existing topics are to the gateway, or all topics that this client sees.

    Raises:
        RequestRefused: this client may not read the records.
    """
    cluster = await admin.describe_cluster()
    names = [name for name in (cluster.topics if names is None else names) if name in cluster.topics]
    if await admin.is_built_in_core() or all(name.startswith("tidegate.") for name in names):
        return dict.fromkeys(names, Ownership.CREATED)
    topic = cluster.topics.get(STREAMS_STREAM)
    if topic is None and (await admin.allowed([STREAMS_STREAM])).topics.get(STREAMS_STREAM) == frozenset():
        needs = Right("read", (STREAMS_STREAM,))
        check(ErrorCode.topic_authorization_failed, "it is not known which topics are the gateway's", needs=needs)
    owners = Owners(cluster.cluster_id, [record async for record in StreamTail(admin, STREAMS_STREAM).read_on(topic)])
    topic_ids, now_ms = await admin.topic_ids(names), time.time_ns() // 1_000_000
    return {name: owners.of(name, topic_ids[name], now_ms) for name in names if name in topic_ids}


async def require_own(admin: KafkaAdmin, names: Collection[str]) -> None:
    """Raise `RefusedError` if one of the topics exists, and the gateway may not change it or delete from it."""
    if others := [name for name, one in (await read_ownerships(admin, names)).items() if not one.is_own]:
        raise RefusedError(
            f"the gateway has not created the topic {others[0]} and nobody has adopted it, so it is left alone",
            hint=f"if no other application uses it, run `{adopt_command(others)}` first",
        )


async def write_owner(admin: KafkaAdmin, stream: str, ownership: Ownership) -> None:
    """Record an operator's decision. Both the stream and `tidegate.streams` must exist.

    Raises:
        RequestRefused: this client may not write the record.
    """
    cluster = await admin.describe_cluster()
    key, now_ms = owner_key(cluster.cluster_id, stream, "operator"), time.time_ns() // 1_000_000
    partitions = len(cluster.topics[STREAMS_STREAM].partitions) if STREAMS_STREAM in cluster.topics else 1

    def record(topic_id: str) -> tuple[bytes, bytes]:
        return key.encode(), OwnerRecord(ownership, topic_id, now_ms).encode()

    to = StreamPartition(STREAMS_STREAM, partition_for(key, partitions))
    await write_about(admin, stream, to, f"the owner of {stream} can't be recorded", record)
