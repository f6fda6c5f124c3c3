"""Where replicas go: the nodes for new partitions, and what each node is to have. Without I/O.

Within a topic first, then over all topics: as many replicas on each node, and as many leaders. A node that joined a
moment ago so gets its share of new topics, not all of them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import lru_cache
from typing import Final, NamedTuple

from tidegate_core.cluster.metadata.image import MetadataImage, Replicas
from tidegate_core.cluster.metadata.topic_settings import log_settings
from tidegate_core.log.config import LogConfig
from tidegate_core.log.identity import METADATA_TOPIC
from tidegate_core.protocol.error_codes import KafkaError
from tidegate_core.raft.messages import ReplicaKey
from tidegate_wire.identifiers import NodeId
from tidegate_wire.kafka.messages import ErrorCode


class _Load:
    """How many replicas and leaders each node has."""

    def __init__(self, partitions: Iterable[Replicas]) -> None:
        self.replicas: Counter[NodeId] = Counter()
        self.leaders: Counter[NodeId] = Counter()
        self.pairs: Counter[tuple[NodeId, NodeId]] = Counter()
        """How often a leader has a follower: not always the same, so that many share the work of one that dies."""
        for nodes in partitions:
            self.add(nodes)

    def add(self, nodes: Replicas) -> None:
        """A partition is on `nodes`, the first of which leads."""
        self.replicas.update(nodes)
        leader, *followers = nodes
        self.leaders[leader] += 1
        self.pairs.update((leader, follower) for follower in followers)


def place_partitions(
    nodes: Collection[NodeId],
    count: int,
    replication_factor: int,
    *,
    in_topic: Iterable[Replicas] = (),
    in_all: Iterable[Replicas] = (),
    is_alive: Callable[[NodeId], bool] = lambda _: True,
) -> tuple[Replicas, ...]:
    """The replicas of `count` more partitions, the preferred leader first.

    `in_topic` are the partitions that the topic has already, `in_all` those of all topics. Nodes that are not alive
    are taken where the others are not enough: they will be, and a majority does until then.

    Raises:
        KafkaError: INVALID_REPLICATION_FACTOR.
    """
    if not 1 <= replication_factor <= len(nodes):
        raise KafkaError(
            ErrorCode.invalid_replication_factor,
            f"{replication_factor} replicas on {len(nodes)} nodes; from 1 to {len(nodes)} are possible",
        )
    topic, cluster = _Load(in_topic), _Load(in_all)
    dead = {node for node in nodes if not is_alive(node)}
    placed: list[Replicas] = []
    for _ in range(count):

        def as_leader(node: NodeId) -> tuple[object, ...]:
            led = topic.leaders[node], cluster.leaders[node]
            return node in dead, *led, topic.replicas[node], cluster.replicas[node], node

        leader = min(nodes, key=as_leader)

        def as_follower(node: NodeId, leader: NodeId = leader) -> tuple[object, ...]:
            has = topic.replicas[node], cluster.replicas[node]
            return node in dead, *has, -topic.leaders[node], cluster.pairs[leader, node], node

        followers = sorted((node for node in nodes if node != leader), key=as_follower)
        partition = (leader, *followers[: replication_factor - 1])
        placed.append(partition)
        topic.add(partition)
        cluster.add(partition)
    return tuple(placed)


def check_assignment(nodes: Collection[NodeId], replicas: Sequence[NodeId]) -> None:
    """Raise KafkaError INVALID_REPLICA_ASSIGNMENT where a partition can't be on just these nodes."""
    if not replicas or len(set(replicas)) < len(replicas):
        raise KafkaError(
            ErrorCode.invalid_replica_assignment,
            f"{list(replicas)} are no replicas: name each node once, and one at least",
        )
    unknown = [node for node in replicas if node not in nodes]
    if unknown:
        raise KafkaError(
            ErrorCode.invalid_replica_assignment, f"there is no node {unknown[0]}; there are {sorted(nodes)}"
        )


def check_count(placed: Iterable[Replicas], added: int, replication_factor: int, nodes: int, replicas_max: int) -> None:
    """Raise KafkaError POLICY_VIOLATION where so many more partitions don't fit, wherever they are placed."""
    total = sum(map(len, placed)) + added * replication_factor
    if total > replicas_max * nodes:
        raise KafkaError(
            ErrorCode.policy_violation,
            f"a node takes {replicas_max} partitions in all (partitions_max), and these would make {total} replicas on "
            f"{nodes} nodes",
        )


def check_room(placed: Iterable[Replicas], replicas_max: int) -> None:
    """Raise KafkaError POLICY_VIOLATION where a node would have more replicas than it takes."""
    counts = Counter(node for nodes in placed for node in nodes)
    node, count = max(counts.items(), key=lambda item: item[1])
    if count > replicas_max:
        raise KafkaError(
            ErrorCode.policy_violation,
            f"a node takes {replicas_max} partitions in all (partitions_max), and node {node} would have {count}",
        )


UNTIL_CONFIGURED: Final = LogConfig(retention_ms=-1, retention_bytes=-1)
"""For partitions found on disk until metadata is read: nothing is deleted on a guess."""

METADATA_CONFIG: Final = LogConfig(retention_ms=-1, retention_bytes=-1, segment_bytes=4 * 1024 * 1024)
"""Of the metadata's own log, whose beginning goes when a snapshot is there; small segments, so that it really does."""

_CONFIGS_CACHED: Final = 1024
"""Topics share few sets of settings, and are looked at after every change."""


class WantedReplica(NamedTuple):
    """A replica that a node is to have."""

    key: ReplicaKey
    voters: Replicas
    """Those the partition has, or had when it began to move: what an empty log begins with."""
    config: LogConfig
    is_learner: bool
    """It is not among the voters yet, or no more."""


def wanted_replicas(
    image: MetadataImage, node_id: NodeId, default_settings: Mapping[str, str]
) -> dict[tuple[str, int], WantedReplica]:
    """All replicas of a node, by topic and index; `default_settings` are of topics that have none of their own."""
    wanted: dict[tuple[str, int], WantedReplica] = {}
    for topic in image.topics.values():
        config = None
        for index, voters in enumerate(topic.replicas):
            is_learner = node_id not in voters
            if is_learner and (index not in topic.reassigning or node_id not in topic.hosts(index)):
                continue
            config = config or config_of(topic.settings, default_settings)
            wanted[topic.name, index] = WantedReplica(topic.key(index), voters, config, is_learner)
    return wanted


def move_target(image: MetadataImage, key: ReplicaKey) -> Replicas | None:
    """The replicas that a partition is to move to, if it is to move."""
    topic = image.topic_by_id(key.topic_id)
    return None if topic is None else topic.reassigning.get(key.partition)


def config_of(settings: Mapping[str, str], default_settings: Mapping[str, str]) -> LogConfig:
    """The configuration of logs of a topic with these settings.

    Raises:
        InvalidLogConfig: a setting is unknown, or its value not allowed.
    """
    return _config(tuple(sorted({**default_settings, **settings}.items())))


@lru_cache(_CONFIGS_CACHED)
def _config(settings: tuple[tuple[str, str], ...]) -> LogConfig:
    return LogConfig.from_names(log_settings(dict(settings)))


def config_before_metadata(topic: str) -> LogConfig:
    """What a partition found on disk is opened with."""
    return METADATA_CONFIG if topic == METADATA_TOPIC else UNTIL_CONFIGURED
