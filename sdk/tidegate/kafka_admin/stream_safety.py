"""Finds the gateway's streams on a cluster other than the built-in core, and corrects their unsafe settings."""

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress

from tidegate.kafka_admin import nodes, streams
from tidegate.kafka_admin.client import KafkaAdmin
from tidegate.kafka_admin.errors import RequestRefused
from tidegate.kafka_admin.ownership import read_ownerships
from tidegate_runtime.kafka_client.metadata import TopicInfo
from tidegate_runtime.kafka_client.stream_creation import OPTION_REFUSED
from tidegate_runtime.kafka_client.topic_settings import (
    REPLICAS,
    RETENTION,
    Problem,
    default_retention_ms,
    has_event_times,
)
from tidegate_values.event import StreamPartition


async def gateway_streams(admin: KafkaAdmin) -> list[TopicInfo]:
    """Return Tidegate's own streams, and the streams of events.

    A shared cluster also has topics of other applications. The streams of events are those that sites may write to, so
    a caller that changes them must check that the gateway owns them. There are none if ACLs hide the records.
    """
    topics = (await admin.describe_cluster()).topics
    names = {name for name in topics if name.startswith("tidegate.")}
    with suppress(RequestRefused):
        names |= {name for name, one in (await read_ownerships(admin)).items() if one.is_written}
    return [topics[name] for name in sorted(names & topics.keys()) if not name.startswith("__")]


async def plan_replicas(admin: KafkaAdmin, topics: Sequence[TopicInfo]) -> nodes.Placement:
    """Plan three replicas for each partition that has fewer. The plan is empty unless three nodes are online."""
    cluster = await admin.describe_cluster()
    held = Counter(node for topic in cluster.topics.values() for part in topic.partitions for node in part.replicas)
    plan: dict[StreamPartition, tuple[int, ...]] = {}
    for topic in topics if len(cluster.nodes) >= REPLICAS else ():
        for part in topic.partitions:
            others = sorted(cluster.nodes.keys() - set(part.replicas), key=lambda node: (held[node], node))
            if added := others[: max(REPLICAS - len(part.replicas), 0)]:
                plan[StreamPartition(topic.name, part.partition)] = (*part.replicas, *added)
                held.update(added)
    return plan


async def correct(admin: KafkaAdmin, stream: str, problem: Problem, *, only_check: bool) -> str:
    """Apply the topic settings that correct a problem. Return why they don't apply, or an empty string.

    Raises:
        RequestRefused: the client lacks a permission.
    """
    changes: dict[str, str | None] = dict(problem.fix)
    if RETENTION in changes and has_event_times(stream) and not await streams.has_own_retention(admin, stream):
        is_known = default_retention_ms(await streams.read_defaults(admin)) == int(problem.fix[RETENTION])
        changes |= {RETENTION: None} if is_known else {}  # it stays the default, which waits for sinks
    try:
        return "; ".join(await streams.store_settings(admin, stream, changes, only_check=only_check))
    except RequestRefused as error:
        if error.code not in OPTION_REFUSED:
            raise
        return str(error)
