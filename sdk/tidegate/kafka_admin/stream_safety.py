"""Finds the gateway's streams on a cluster other than the built-in core, and corrects their unsafe settings."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress

from tidegate.event import StreamPartition
from tidegate.kafka_admin import nodes, streams
from tidegate.kafka_admin.client import KafkaAdmin
from tidegate.kafka_admin.errors import CoreUnreachable, RequestRefused
from tidegate.kafka_admin.user_streams import DEFAULT_STREAM, UserStreams
from tidegate.kafka_admin.values import TopicInfo
from tidegate_runtime.kafka_client.stream_creation import OPTION_REFUSED
from tidegate_runtime.kafka_client.topic_settings import REPLICAS, Problem
from tidegate_wire.uplink.event import EDGES_STREAM


async def gateway_streams(admin: KafkaAdmin) -> list[TopicInfo]:
    """Return Tidegate's own streams, and the streams of events.

    A shared cluster also has topics of other applications, which must be left alone. So a topic counts as a stream of
    events only if an edge has reported it, or if its retention follows arrival. Without any report, the default stream
    counts too.
    """
    topics = (await admin.describe_cluster()).topics
    names = {name for name in topics if name.startswith("tidegate.")}
    if others := [name for name in topics if name not in names and not name.startswith("__")]:
        names |= await streams.retained_by_arrival(admin, others)
    if not names.issuperset(others):
        reported: set[str] = set()
        with suppress(RequestRefused, CoreUnreachable):  # this client may not read the reports, or they have no leader
            reported = await UserStreams(admin).reported(topics[EDGES_STREAM]) if EDGES_STREAM in topics else set()
        names |= (reported or {DEFAULT_STREAM}) & set(others)
    return [topics[name] for name in sorted(names & topics.keys())]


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
    try:
        return "; ".join(await streams.store_settings(admin, stream, problem.fix, only_check=only_check))
    except RequestRefused as error:
        if error.code not in OPTION_REFUSED:
            raise
        return str(error)
