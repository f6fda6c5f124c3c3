"""What a Kafka cluster says of itself, as plain values."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

from tidegate_runtime.address import Address
from tidegate_wire.kafka.messages import ErrorCode

EARLIEST: Final = -2
"""Asks ListOffsets for the log's start."""
LATEST: Final = -1
"""Asks ListOffsets for the high watermark."""


class Place(NamedTuple):
    """A partition of a topic."""

    topic: str
    partition: int


@dataclass(frozen=True, slots=True, kw_only=True)
class PartitionInfo:
    """A partition, as Metadata has it."""

    partition: int
    leader: int | None
    leader_epoch: int
    """-1: not told."""
    replicas: tuple[int, ...]
    in_step: tuple[int, ...]
    """Replicas that have everything that is committed (Kafka's ISR)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TopicInfo:
    """A topic, as Metadata has it."""

    name: str
    internal: bool
    partitions: tuple[PartitionInfo, ...]
    """By number."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterInfo:
    """A Metadata answer."""

    cluster_id: str
    controller: int | None
    nodes: Mapping[int, Address]
    """Those that are there."""
    topics: Mapping[str, TopicInfo]

    @property
    def missing_nodes(self) -> frozenset[int]:
        """Nodes that have replicas and are not there."""
        hosts = {node for topic in self.topics.values() for part in topic.partitions for node in part.replicas}
        return frozenset(hosts - self.nodes.keys())


@dataclass(frozen=True, slots=True, kw_only=True)
class DiskUsage:
    """A DescribeLogDirs answer of one node, its directories taken together."""

    sizes: Mapping[Place, int]
    """Bytes of the node's replica of each partition."""
    total_bytes: int | None
    """Of the file systems; None before version 4."""
    free_bytes: int | None


@dataclass(frozen=True, slots=True, kw_only=True)
class QuorumInfo:
    """Who leads the metadata (DescribeQuorum)."""

    leader: int | None
    leader_epoch: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Allowed:
    """What ACLs let us do, as sets of Kafka's operations by their numbers (KIP-430)."""

    cluster: frozenset[int]
    topics: Mapping[str, frozenset[int]]
    """Empty for a topic of which we may not even know; those that are not there are left out."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupListing:
    """A group in a ListGroups answer."""

    name: str
    protocol_type: str
    state: str
    """Empty: not told before version 4."""
    coordinator: int
    """The node that listed it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberInfo:
    """A member of a group."""

    name: str
    client_id: str
    host: str
    partitions: tuple[Place, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupInfo:
    """A DescribeGroups answer."""

    name: str
    state: str
    """Kafka's word: Stable, Empty, PreparingRebalance, CompletingRebalance, Dead."""
    members: tuple[MemberInfo, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class OffsetFound:
    """A ListOffsets answer for one partition."""

    error_code: ErrorCode
    offset: int
    """-1: nothing is as young as the time asked for."""
