"""Defines the states and the settings that the groups of both protocols share."""

from collections.abc import Callable
from dataclasses import dataclass, field
from enum import StrEnum

from tidegate_core.cluster.metadata.image import MetadataImage
from tidegate_wire.identifiers import NodeId


class GroupState(StrEnum):
    """The state of a group, named as in Kafka. Only a KIP-848 group can be ASSIGNING or RECONCILING."""

    EMPTY = "Empty"
    PREPARING_REBALANCE = "PreparingRebalance"
    COMPLETING_REBALANCE = "CompletingRebalance"
    ASSIGNING = "Assigning"
    RECONCILING = "Reconciling"
    STABLE = "Stable"
    DEAD = "Dead"


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupRules:
    """The settings that all groups of a coordinator share."""

    initial_delay_ms: int
    """How long an empty group waits for more members before its first generation (KIP-134)."""
    members_max: int
    new_member_id: Callable[[str], str]
    """Returns a new, unique member id that starts with the given prefix."""
    wall_clock_ms: Callable[[], int]
    """Unix time."""
    heartbeat_interval_ms: int = 3000
    """The interval that members of KIP-848 groups are told to use. A classic member chooses its own."""
    session_timeout_ms: int = 45_000
    """The session timeout of members of KIP-848 groups. A classic member chooses its own."""
    image: MetadataImage = field(default_factory=lambda: MetadataImage(NodeId(0)))
    """The node's metadata, with the topics whose partitions a KIP-848 group assigns."""
