"""Assigns the replicas of new partitions to nodes, and lists the replicas that a node should host, without I/O.

Replicas and leaders are balanced within the topic first, and then across all topics. So a node that has just joined
gets its share of new topics, not all of them.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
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
        """How often each leader is paired with each follower. Varied pairs spread the load of a failed node."""
        for nodes in partitions:
            self.add(nodes)

    def add(self, nodes: Replicas) -> None:
        """Count a partition on `nodes`, of which the first is the leader."""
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
    """Choose the replicas of `count` new partitions, each with its preferred leader first.

    `in_topic` holds the topic's existing partitions, and `in_all` those of all topics. Offline nodes are used if there
    are too few online ones, since a majority is enough until they return. Raises KafkaError with
    INVALID_REPLICATION_FACTOR if there are too few nodes.
    """
    if not 1 <= replication_factor <= len(nodes):
        raise KafkaError(
            ErrorCode.invalid_replication_factor,
            f"{replication_factor} replicas do not fit on {len(nodes)} nodes; choose from 1 to {len(nodes)}",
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
    """Raise KafkaError (INVALID_REPLICA_ASSIGNMENT) if these nodes are not a valid replica list."""
    if not replicas or len(set(replicas)) < len(replicas):
        raise KafkaError(
            ErrorCode.invalid_replica_assignment,
            f"{list(replicas)} is not a valid replica list: name at least one node, and each node only once",
        )
    unknown = [node for node in replicas if node not in nodes]
    if unknown:
        raise KafkaError(
            ErrorCode.invalid_replica_assignment, f"there is no node {unknown[0]}; there are {sorted(nodes)}"
        )


def check_count(placed: Iterable[Replicas], added: int, replication_factor: int, nodes: int, replicas_max: int) -> None:
    """Raise KafkaError (POLICY_VIOLATION) if the cluster can't hold this many more partitions."""
    total = sum(map(len, placed)) + added * replication_factor
    if total > replicas_max * nodes:
        raise KafkaError(
            ErrorCode.policy_violation,
            f"a node may host at most {replicas_max} partitions (partitions_max), and these would make {total} "
            f"replicas on {nodes} nodes",
        )


def check_room(placed: Iterable[Replicas], replicas_max: int) -> None:
    """Raise KafkaError (POLICY_VIOLATION) if a node would exceed its replica limit."""
    counts = Counter(node for nodes in placed for node in nodes)
    node, count = max(counts.items(), key=lambda item: item[1])
    if count > replicas_max:
        raise KafkaError(
            ErrorCode.policy_violation,
            f"a node may host at most {replicas_max} partitions (partitions_max), and node {node} would have {count}",
        )


UNTIL_CONFIGURED: Final = LogConfig(retention_ms=-1, retention_bytes=-1)
"""Applies to partitions on disk until the metadata is loaded, so that nothing is deleted by a guessed retention."""

METADATA_CONFIG: Final = LogConfig(retention_ms=-1, retention_bytes=-1, segment_bytes=4 * 1024 * 1024)
"""For the metadata log. Its segments are small, so that those before a snapshot can really be deleted."""

_CONFIGS_CACHED: Final = 1024
"""Topics share a few combinations of settings, which are looked up after every metadata change."""


class WantedReplica(NamedTuple):
    """A replica that a node should host."""

    key: ReplicaKey
    voters: Replicas
    """The initial voters of an empty log: the partition's replicas before any reassignment in progress."""
    config: LogConfig
    is_learner: bool
    """Whether the replica is not a voter yet, or no longer one."""


def wanted_replicas(
    image: MetadataImage, node_id: NodeId, default_settings: Mapping[str, str]
) -> dict[tuple[str, int], WantedReplica]:
    """Return the replicas that a node should host, by topic and index. Topics override `default_settings`."""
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
    """Return the target replicas of a partition's reassignment, if there is one."""
    topic = image.topic_by_id(key.topic_id)
    return None if topic is None else topic.reassigning.get(key.partition)


def config_of(settings: Mapping[str, str], default_settings: Mapping[str, str]) -> LogConfig:
    """Return the log configuration for a topic's settings. Raise InvalidLogConfig if one is invalid."""
    return _config(tuple(sorted({**default_settings, **settings}.items())))


@lru_cache(_CONFIGS_CACHED)
def _config(settings: tuple[tuple[str, str], ...]) -> LogConfig:
    config = LogConfig.from_names(log_settings(dict(settings)))
    return replace(config, waits_for_sinks=config.deletes and "retention.ms" not in dict(settings))


def config_before_metadata(topic: str) -> LogConfig:
    """Return the configuration for a partition that is opened before the metadata is loaded."""
    return METADATA_CONFIG if topic == METADATA_TOPIC else UNTIL_CONFIGURED
