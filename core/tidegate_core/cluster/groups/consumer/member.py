"""Describes one member of a KIP-848 group: what it has said about itself, and which partitions it has."""

import json
from dataclasses import dataclass, fields
from functools import cached_property
from typing import Any, Final

from tidegate_core.cluster.groups.consumer.partitions import Partitions

JOIN_EPOCH: Final = 0
LEAVE_EPOCH: Final = -1
STATIC_LEAVE_EPOCH: Final = -2
"""A static member that leaves with this epoch keeps its partitions until it returns or its session expires."""


@dataclass(frozen=True, kw_only=True)
class Profile:
    """A member's identity, timeouts and subscription. The fields' names are part of the stored format."""

    instance_id: str | None = None
    """Identifies a static member (KIP-345)."""
    rack_id: str | None = None
    client_id: str = ""
    client_host: str = ""
    rebalance_timeout_ms: int = 0
    topic_names: frozenset[str] = frozenset()
    pattern: str = ""
    """The regular expression that the member subscribes to, if any."""
    matched_names: frozenset[str] = frozenset()
    """The topics that match `pattern` and that the member may describe."""
    assignor: str | None = None
    classic_protocols: frozenset[str] = frozenset()
    """The client-side assignors of a member that uses the classic protocol. Empty for other members."""
    classic_session_timeout_ms: int = 0

    @cached_property
    def topics(self) -> frozenset[str]:
        """All topics that the member subscribes to."""
        return self.topic_names | self.matched_names

    @cached_property
    def size_bytes(self) -> int:
        """How much of the member's record this takes."""
        return len(json.dumps(self.to_json()))

    def subscribes_like(self, other: Profile) -> bool:
        """Return whether a change from `other` to this profile needs no new assignment."""
        return (self.topics, self.pattern, self.assignor) == (other.topics, other.pattern, other.assignor)

    def to_json(self) -> dict[str, Any]:
        """Return the fields that don't have their default."""
        return {
            field.name: sorted(value) if isinstance(value, frozenset) else value
            for field in fields(self)
            if (value := getattr(self, field.name)) != field.default
        }

    @classmethod
    def from_json(cls, stored: dict[str, Any]) -> Profile:
        """Read the result of `to_json`. Unknown fields come from a later version, and are skipped."""
        known = {field.name: stored[field.name] for field in fields(cls) if field.name in stored}
        values: dict[str, Any] = {name: frozenset(one) if isinstance(one, list) else one for name, one in known.items()}
        return cls(**values)


@dataclass(slots=True, kw_only=True)
class ConsumerMember:
    """One member of a KIP-848 group."""

    member_id: str
    profile: Profile
    epoch: int = JOIN_EPOCH
    """The last assignment epoch for which the member has revoked everything that it lost."""
    previous_epoch: int = JOIN_EPOCH
    """The member still sends this epoch if the response with `epoch` was lost."""
    target: Partitions = frozenset()
    """The partitions that the assignor has chosen for it."""
    assigned: Partitions = frozenset()
    """The partitions that it may read now."""
    revoking: Partitions = frozenset()
    """The partitions that it has been told to revoke, and may still be reading."""

    # The following fields are not stored.
    session_deadline_ms: int = 0
    rebalance_deadline_ms: int | None = None
    """The member is removed unless it has revoked its partitions by then or, if it is a classic one, has rejoined."""
    knows_epoch: bool = False
    """Whether a request of the member has carried `epoch`."""
    knows_assignment: bool = False
    """Whether the member has confirmed `assigned`. Until then, every response repeats it."""
    matched_version: int = -1
    """The version of the metadata for which the profile's `matched_names` were found."""

    @property
    def is_classic(self) -> bool:
        """Whether the member uses JoinGroup, SyncGroup and Heartbeat."""
        return bool(self.profile.classic_protocols)

    @property
    def deadline_ms(self) -> int:
        """When the member is removed, unless it sends the expected request before."""
        if self.rebalance_deadline_ms is None:
            return self.session_deadline_ms
        return min(self.session_deadline_ms, self.rebalance_deadline_ms)

    def has_reached(self, assignment_epoch: int) -> bool:
        """Return whether the member has exactly its target assignment of that epoch."""
        return self.epoch == assignment_epoch and not self.revoking and self.assigned == self.target
