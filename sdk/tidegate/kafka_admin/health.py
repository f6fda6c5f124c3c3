"""Checks the health of a cluster's nodes and partitions, on the built-in core and on Apache Kafka."""

import asyncio
import contextlib
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Collection, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from kio.schema.describe_quorum.v2 import request as describe_quorum
from kio.schema.types import TopicName
from kio.static.primitive import i32

from tidegate.kafka_admin import requests
from tidegate.kafka_admin.client import KafkaAdmin
from tidegate.kafka_admin.controller import ELECTING, POLL_S, Reassignment, patiently, read_reassignments
from tidegate.kafka_admin.errors import ApiMissing, CoreUnreachable, RequestRefused
from tidegate.kafka_admin.streams import read_in_sync_min
from tidegate.kafka_admin.voters import PROBE_S, MetadataQuorum, answering_nodes, describe_voters, probe_replicas
from tidegate_runtime.kafka_client.metadata import ClusterInfo
from tidegate_values.event import StreamPartition

BEHIND_MS: Final = 2_000
"""A replica that has not caught up for this long is lagging. The ISR in Metadata takes ten seconds to show that."""

_METADATA: Final = StreamPartition(requests.METADATA_TOPIC, 0)


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeHealth:
    """The health of one node. The numbers count partitions."""

    node: int
    address: str | None
    answers: bool
    votes: bool
    leads: int
    replicas: int
    behind: int
    is_broker: bool = True
    """False for a node of Apache Kafka that is only a controller. Clients can't connect to such a node."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Health:
    """The health of a cluster at one moment."""

    controller: int
    """The node that leads the metadata, or -1 if there is none or the cluster does not reveal it."""
    nodes: tuple[NodeHealth, ...]
    moving: int
    """The number of partitions that are being reassigned."""
    fragile: int
    """The number of partitions with fewer than three replicas, which are unavailable while one of their nodes is down.
    """
    problems: tuple[str, ...]
    """One line for each problem. It is empty if a node can safely be stopped."""


async def check_health(admin: KafkaAdmin) -> Health:
    """Probe every node, and find the partitions that lack a leader or have lagging replicas.

    Raises:
        CoreUnreachable, RequestRefused: no node answers, or the built-in core has no controller.
    """
    await admin.describe_cluster()
    if await admin.is_built_in_core():
        return await _check_built_in_core(admin)
    return judge_kafka(await _observe_kafka(admin))


# --- the built-in core


async def _check_built_in_core(admin: KafkaAdmin) -> Health:
    """Ask every leader how far its followers lag. Each partition is a Raft quorum, which DescribeQuorum describes."""
    quorum = await probe_replicas(admin, await patiently(partial(describe_voters, admin)))
    cluster = await admin.known_cluster()
    parts = {
        StreamPartition(name, part.partition): part
        for name, topic in cluster.topics.items()
        for part in topic.partitions
    }
    led: dict[int | None, list[StreamPartition]] = defaultdict(list, {quorum.leader: [_METADATA]})
    for partition, part in parts.items():
        led[part.leader].append(partition)
    asked = [_ask_leader(admin, one.node, led[one.node]) for one in quorum.replicas if one.answers and led[one.node]]
    served = [behind for answer in await asyncio.gather(*asked) for behind in answer]
    known = {one.node: one for one in quorum.replicas}
    held = Counter(node for part in parts.values() for node in part.replicas)
    nodes = tuple(
        NodeHealth(
            node=node,
            address=known[node].address if node in known else None,
            answers=node in known and bool(known[node].answers),
            votes=node in known and known[node].votes,
            leads=sum(partition != _METADATA for partition in led[node]),
            replicas=held[node],
            behind=sum(node in behind for behind in served),
        )
        for node in sorted({*known, *held})
    )
    problems = _node_problems(nodes)
    if leaderless := len(parts) + 1 - len(served):
        problems.append(f"{leaderless} partitions have no leader")
    return Health(
        controller=quorum.leader,
        nodes=nodes,
        moving=len(await read_reassignments(admin)),
        fragile=sum(len(part.replicas) < 3 for part in parts.values()),
        problems=tuple(problems),
    )


async def _ask_leader(admin: KafkaAdmin, leader: int, partitions: Iterable[StreamPartition]) -> list[set[int]]:
    """Return the lagging replicas of each partition that this node really leads."""
    topics = tuple(
        describe_quorum.TopicData(
            topic_name=TopicName(topic), partitions=(describe_quorum.PartitionData(partition_index=i32(index)),)
        )
        for topic, index in partitions
    )
    try:
        response = await admin.call_node(leader, describe_quorum.DescribeQuorumRequest(topics=topics))
    except CoreUnreachable:
        return []
    parts = (part for topic in response.topics for part in topic.partitions)
    return [_behind(part.current_voters) for part in parts if not part.error_code and part.high_watermark >= 0]


def _behind(voters: Collection[Any]) -> set[int]:
    now_ms = max(voter.last_caught_up_timestamp for voter in voters)  # by the leader's own clock
    return {voter.replica_id for voter in voters if now_ms - voter.last_caught_up_timestamp > BEHIND_MS}


# --- Apache Kafka


@dataclass(frozen=True, slots=True, kw_only=True)
class KafkaObservation:
    """What a client has found out about a cluster other than the built-in core."""

    cluster: ClusterInfo
    answering: frozenset[int]
    """The brokers that answer this client."""
    quorum: MetadataQuorum | None = None
    """None if there is no controller, or if the cluster hides its quorum, as hosted services do."""
    has_controller: bool = True
    reassignments: Mapping[StreamPartition, Reassignment] = field(default_factory=dict)
    in_sync_min: Mapping[str, int] = field(default_factory=dict)
    """The `min.insync.replicas` of the topics that reveal it."""


async def _observe_kafka(admin: KafkaAdmin) -> KafkaObservation:
    quorum, has_controller, reassignments = None, True, {}
    try:
        quorum = await patiently(partial(describe_voters, admin))
    except CoreUnreachable:  # a broker holds the request until there is a controller
        has_controller = False
    except RequestRefused as error:
        has_controller = error.code not in ELECTING
    except ApiMissing:
        has_controller = (await admin.known_cluster()).controller is not None
    cluster = await patiently(admin.describe_cluster)
    answering = await answering_nodes(admin, cluster.nodes)
    if has_controller:
        with contextlib.suppress(ApiMissing, RequestRefused):
            reassignments = await read_reassignments(admin)
    degraded = [
        name
        for name, topic in cluster.topics.items()
        if any(set(part.replicas) - answering.intersection(part.in_sync) for part in topic.partitions)
    ]
    return KafkaObservation(
        cluster=cluster,
        answering=answering,
        quorum=quorum,
        has_controller=has_controller,
        reassignments=reassignments,
        in_sync_min=await read_in_sync_min(admin, degraded) if degraded else {},
    )


def judge_kafka(seen: KafkaObservation) -> Health:
    """Judge a cluster by the leaders and in-sync replicas (ISR) in its Metadata. This does no I/O.

    A broker that does not answer counts as neither a leader nor in sync, because Metadata lists it for some seconds
    after its death, and for as long as there is no controller.
    """
    cluster, answering = seen.cluster, seen.answering
    parts = {
        StreamPartition(name, part.partition): part
        for name, topic in cluster.topics.items()
        for part in topic.partitions
    }
    leads = Counter(part.leader for part in parts.values() if part.leader in answering)
    held = Counter(node for part in parts.values() for node in part.replicas)
    behind: Counter[int] = Counter()
    leaderless, unwritable, under_replicated = [], [], []
    for partition, part in parts.items():
        in_sync = answering.intersection(part.in_sync)
        adding = seen.reassignments[partition].adding if partition in seen.reassignments else ()
        lagging = set(part.replicas) - in_sync - set(adding)
        behind.update(lagging)
        if part.leader not in answering:
            leaderless.append(partition)
        elif lagging and len(in_sync) < seen.in_sync_min.get(partition.stream, 1):
            unwritable.append(partition)
        elif lagging:
            under_replicated.append(partition)
    brokers = {*cluster.nodes, *held}
    known = {} if seen.quorum is None else {one.node: one for one in seen.quorum.replicas}
    addresses = {node: one.address for node, one in known.items()} | {n: str(at) for n, at in cluster.nodes.items()}
    following = frozenset() if seen.quorum is None else seen.quorum.following()
    nodes = tuple(
        NodeHealth(
            node=node,
            address=addresses.get(node) if node in cluster.nodes or node not in brokers else None,
            answers=node in (answering if node in brokers else following),
            votes=node in known and known[node].votes,
            leads=leads[node],
            replicas=held[node],
            behind=behind[node],
            is_broker=node in brokers,
        )
        for node in sorted({*brokers, *known})
    )
    problems = _node_problems(nodes)
    if not seen.has_controller:
        problems.append("the cluster has no controller")
    for partitions, what in (
        (leaderless, "have no leader"),
        (unwritable, "have fewer in-sync replicas than min.insync.replicas, and accept no events"),
        (under_replicated, "are under-replicated"),
    ):
        if partitions:
            problems.append(f"{len(partitions)} partitions {what}")
    return Health(
        controller=-1 if seen.quorum is None else seen.quorum.leader,
        nodes=nodes,
        moving=len(seen.reassignments),
        fragile=sum(len(part.replicas) < 3 for part in parts.values()),
        problems=tuple(problems),
    )


def _node_problems(nodes: Collection[NodeHealth]) -> list[str]:
    silent = [f"node {one.node} does not answer" for one in nodes if not one.answers]
    return silent + [f"node {n.node} is behind in {n.behind} partitions" for n in nodes if n.answers and n.behind]


# --- waiting


async def until_healthy(admin: KafkaAdmin) -> AsyncIterator[str]:
    """Yield a description of what is still being waited for, until the cluster is healthy."""
    while True:
        try:
            problems = (await check_health(admin)).problems
        except (CoreUnreachable, RequestRefused) as error:
            problems = (str(error),)
        if not problems:
            return
        yield f"waiting: {'; '.join(problems)}"
        await asyncio.sleep(POLL_S)


async def until_gone(admin: KafkaAdmin, node: int) -> None:
    """Wait until a node is unreachable, probing often enough not to miss a quick restart."""
    with contextlib.suppress(CoreUnreachable):
        while True:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(admin.probe(node), PROBE_S)
            await asyncio.sleep(POLL_S / 5)
