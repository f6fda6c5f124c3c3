"""Defines plain values for what the admin client reads from a Kafka cluster."""

from collections.abc import Mapping
from dataclasses import dataclass

from tidegate_values.event import StreamPartition
from tidegate_wire.kafka.messages import ErrorCode

Place = StreamPartition
"""A short name for `StreamPartition`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DiskUsage:
    """One node's DescribeLogDirs response, summed over its directories."""

    sizes: Mapping[StreamPartition, int]
    """Bytes of the node's replica of each partition."""
    total_bytes: int | None
    """The total size of the file systems. It is None before version 4 of DescribeLogDirs."""
    free_bytes: int | None


@dataclass(frozen=True, slots=True, kw_only=True)
class QuorumInfo:
    """The leader of the metadata quorum, from DescribeQuorum."""

    leader: int | None
    leader_epoch: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Allowed:
    """The operations that ACLs allow this client, as sets of Kafka's operation numbers (KIP-430)."""

    cluster: frozenset[int]
    topics: Mapping[str, frozenset[int]]
    """The set is empty for a topic that the client may not even describe. Topics that don't exist are left out."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupListing:
    """A group in a ListGroups answer."""

    name: str
    protocol_type: str
    state: str
    """Empty before version 4 of ListGroups."""
    coordinator: int
    """The node that listed it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberInfo:
    """A member of a group."""

    name: str
    client_id: str
    host: str
    partitions: tuple[StreamPartition, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupInfo:
    """The state and the members of a group."""

    name: str
    state: str
    """Kafka's name of the state, such as Stable, Empty, PreparingRebalance, Reconciling or Dead."""
    members: tuple[MemberInfo, ...]
    protocol: str = "classic"
    """The `group.protocol` that the coordinator uses for it: classic, or consumer (KIP-848)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class OffsetFound:
    """A ListOffsets answer for one partition."""

    error_code: ErrorCode
    offset: int
    """-1 if no record is as recent as the requested time."""
