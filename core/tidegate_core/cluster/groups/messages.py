"""Defines the requests, responses and effects of consumer groups, independent of wire versions."""

from dataclasses import dataclass, field
from typing import Final

from tidegate_core.cluster.groups.consumer.partitions import Partitions
from tidegate_wire.kafka.messages import ErrorCode

NO_GENERATION: Final = -1
NO_MEMBER: Final = ""
CONSUMER_PROTOCOL_TYPE: Final = "consumer"

LogRecord = tuple[bytes, bytes | None]
"""A key and a value. A value of None is a tombstone."""

Protocols = tuple[tuple[str, bytes], ...]
"""The protocols that a member supports, preferred first: each an assignor's name and its metadata (subscription)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class JoinRequest:
    """JoinGroup: become, or stay, a member."""

    group_id: str
    member_id: str
    """Empty for a member that has none yet."""
    instance_id: str | None
    """Names a static member (KIP-345)."""
    client_id: str
    client_host: str
    session_timeout_ms: int
    rebalance_timeout_ms: int
    protocol_type: str
    protocols: Protocols
    knows_member_id: bool
    """Whether the client understands MEMBER_ID_REQUIRED (version 4, KIP-394)."""
    may_skip_assignment: bool
    """The client knows what `skip_assignment` means (version 9, KIP-814)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class JoinedMember:
    """A member as the leader sees it."""

    member_id: str
    instance_id: str | None
    metadata: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class JoinResult:
    """The answer to a JoinGroup."""

    error: ErrorCode = ErrorCode.none
    generation: int = NO_GENERATION
    protocol_type: str | None = None
    protocol_name: str | None = None
    leader_id: str = NO_MEMBER
    member_id: str = NO_MEMBER
    members: tuple[JoinedMember, ...] = ()
    """All members in the leader's response. Empty for the other members."""
    skip_assignment: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class SyncRequest:
    """SyncGroup: the leader sends the assignment with it, and the other members wait for theirs."""

    group_id: str
    generation: int
    member_id: str
    instance_id: str | None
    protocol_type: str | None
    protocol_name: str | None
    assignments: dict[str, bytes] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class SyncResult:
    """The answer to a SyncGroup."""

    error: ErrorCode = ErrorCode.none
    protocol_type: str | None = None
    protocol_name: str | None = None
    assignment: bytes = b""


@dataclass(frozen=True, slots=True, kw_only=True)
class LeavingMember:
    """One member of a LeaveGroup (version 3, KIP-345); a static one may be named by its instance id alone."""

    member_id: str
    instance_id: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class PatternMatches:
    """The topics that match a member's regular expression, and that the member may describe."""

    pattern: str
    names: frozenset[str]
    image_version: int


@dataclass(frozen=True, slots=True, kw_only=True)
class ConsumerHeartbeat:
    """ConsumerGroupHeartbeat (KIP-848). A field is None if it has not changed since the member's last request."""

    group_id: str
    member_id: str
    epoch: int
    client_id: str
    client_host: str
    instance_id: str | None = None
    rack_id: str | None = None
    rebalance_timeout_ms: int | None = None
    topic_names: frozenset[str] | None = None
    matches: PatternMatches | None = None
    """Set if the request has a regular expression, or if the metadata has changed since the member's was matched."""
    assignor: str | None = None
    owned: Partitions | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class HeartbeatResult:
    """The response to a ConsumerGroupHeartbeat."""

    error: ErrorCode = ErrorCode.none
    message: str | None = None
    member_id: str | None = None
    epoch: int = 0
    interval_ms: int = 0
    assignment: Partitions | None = None
    """None if the member already knows its partitions."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredMember:
    """The persisted form of a member."""

    member_id: str
    instance_id: str | None
    client_id: str
    client_host: str
    rebalance_timeout_ms: int
    session_timeout_ms: int
    metadata: bytes
    assignment: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredGroup:
    """The persisted form of a group, which lets its members continue after a coordinator change."""

    group_id: str
    protocol_type: str
    generation: int
    protocol_name: str | None
    leader_id: str | None
    """None if the group is empty, or if this generation has no assignment yet."""
    state_since_ms: int
    members: tuple[StoredMember, ...]
    extension: bytes = b""
    """The bytes after the members, in which a KIP-848 group keeps its state."""


@dataclass(frozen=True, slots=True, kw_only=True)
class JoinReply:
    """Effect: send this response to the JoinGroup that came with `token`."""

    token: object
    result: JoinResult

    def failed(self, error: ErrorCode) -> JoinReply:
        """Return a response to the same request that reports `error`."""
        return JoinReply(token=self.token, result=JoinResult(error=error, member_id=self.result.member_id))


@dataclass(frozen=True, slots=True, kw_only=True)
class SyncReply:
    """Effect: send this response to the SyncGroup that came with `token`."""

    token: object
    result: SyncResult

    def failed(self, error: ErrorCode) -> SyncReply:
        """Return a response to the same request that reports `error`."""
        return SyncReply(token=self.token, result=SyncResult(error=error))


@dataclass(frozen=True, slots=True, kw_only=True)
class HeartbeatReply:
    """Effect: send this response to the ConsumerGroupHeartbeat that came with `token`."""

    token: object
    result: HeartbeatResult

    def failed(self, error: ErrorCode) -> HeartbeatReply:
        """Return a response to the same request that reports `error`."""
        return HeartbeatReply(token=self.token, result=HeartbeatResult(error=error))


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreGroup:
    """Effect: persist the group, then call `Group.stored(number, ...)`."""

    number: int
    group: StoredGroup


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreRecords:
    """Effect: persist the records as one batch. If a group has caused the effect, call its `stored(number, ...)`."""

    number: int = 0
    records: tuple[LogRecord, ...]


Reply = JoinReply | SyncReply | HeartbeatReply
Effect = Reply | StoreGroup | StoreRecords
