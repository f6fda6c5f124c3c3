"""Tracks the members of one group: their ids, their subscriptions and the protocol that they share."""

import struct
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from functools import lru_cache

from tidegate_core.cluster.groups.messages import JoinedMember, JoinRequest, Protocols, StoredMember
from tidegate_core.protocol.primitives import read_string
from tidegate_wire.kafka.messages import ErrorCode, MessageError

_SUBSCRIPTION_HEAD = struct.Struct(">hi")  # version, number of topics


@dataclass(slots=True, kw_only=True)
class Member:
    """One member of a consumer group."""

    member_id: str
    instance_id: str | None
    client_id: str
    client_host: str
    session_timeout_ms: int
    rebalance_timeout_ms: int
    protocols: Protocols
    deadline_ms: int
    """When its session expires, unless it sends another request."""
    assignment: bytes = b""
    is_new: bool = True
    """True until its first JoinGroup is answered."""
    join_token: object | None = None
    sync_token: object | None = None
    has_synced: bool = False
    """Whether it has sent SyncGroup in this generation."""

    def metadata(self, protocol_name: str | None) -> bytes:
        """Return the member's metadata for a protocol, or nothing if it lacks that protocol."""
        return next((metadata for name, metadata in self.protocols if name == protocol_name), b"")

    @property
    def can_expire(self) -> bool:
        """Whether the session can time out.

        A member that waits for a response can't send heartbeats, so the rebalance timeout applies to it instead.
        """
        return self.sync_token is None and (self.join_token is None or self.is_new)

    def renew_session(self, now_ms: int) -> None:
        """Restart the member's session timeout."""
        self.deadline_ms = now_ms + self.session_timeout_ms

    def update(self, request: JoinRequest) -> None:
        """Copy the member's details from its JoinGroup request."""
        self.protocols = request.protocols
        self.session_timeout_ms = request.session_timeout_ms
        self.rebalance_timeout_ms = request.rebalance_timeout_ms
        self.client_id = request.client_id
        self.client_host = request.client_host

    def take_join_token(self) -> object | None:
        """Remove and return the token of the waiting JoinGroup, if any."""
        token, self.join_token = self.join_token, None
        return token

    def take_sync_token(self) -> object | None:
        """Remove and return the token of the waiting SyncGroup, if any."""
        token, self.sync_token = self.sync_token, None
        return token

    def to_stored(self, protocol_name: str | None) -> StoredMember:
        """Return the member in its persisted form."""
        return StoredMember(
            member_id=self.member_id,
            instance_id=self.instance_id,
            client_id=self.client_id,
            client_host=self.client_host,
            rebalance_timeout_ms=self.rebalance_timeout_ms,
            session_timeout_ms=self.session_timeout_ms,
            metadata=self.metadata(protocol_name),
            assignment=self.assignment,
        )

    @classmethod
    def restore(cls, stored: StoredMember, protocol_name: str | None, now_ms: int) -> Member:
        """Restore a member from its persisted form, with a full session timeout from now."""
        return cls(
            member_id=stored.member_id,
            instance_id=stored.instance_id,
            client_id=stored.client_id,
            client_host=stored.client_host,
            session_timeout_ms=stored.session_timeout_ms,
            rebalance_timeout_ms=stored.rebalance_timeout_ms,
            protocols=((protocol_name or "", stored.metadata),),
            deadline_ms=now_ms + stored.session_timeout_ms,
            assignment=stored.assignment,
            is_new=False,
            has_synced=True,
        )


class Members:
    """A group's members in join order, indexed by member id and, if static, by instance id (KIP-345)."""

    __slots__ = ("_by_id", "_static_ids")

    def __init__(self) -> None:
        self._by_id: dict[str, Member] = {}
        self._static_ids: dict[str, str] = {}

    def __len__(self) -> int:
        return len(self._by_id)

    def __iter__(self) -> Iterator[Member]:
        return iter(self._by_id.values())

    def __getitem__(self, member_id: str) -> Member:
        return self._by_id[member_id]

    def get(self, member_id: str | None) -> Member | None:
        """The member of this id."""
        return None if member_id is None else self._by_id.get(member_id)

    def with_instance_id(self, instance_id: str | None) -> Member | None:
        """The static member of this instance id."""
        return None if instance_id is None else self.get(self._static_ids.get(instance_id))

    def check(self, member_id: str, instance_id: str | None) -> ErrorCode:
        """Check that a request comes from a current member that has not been fenced."""
        if instance_id is not None:
            current = self._static_ids.get(instance_id)
            if current is None:
                return ErrorCode.unknown_member_id
            if current != member_id:
                return ErrorCode.fenced_instance_id
        return ErrorCode.none if member_id in self._by_id else ErrorCode.unknown_member_id

    def add(self, member: Member) -> None:
        """Add a member at the end of the order."""
        self._by_id[member.member_id] = member
        if member.instance_id is not None:
            self._static_ids[member.instance_id] = member.member_id

    def remove(self, member: Member) -> None:
        """Remove a member."""
        del self._by_id[member.member_id]
        if member.instance_id is not None:
            del self._static_ids[member.instance_id]

    def rename(self, member: Member, member_id: str) -> None:
        """Give a static member another member id; it keeps its place in the order."""
        assert member.instance_id is not None
        self._by_id = {member_id if kept is member else kept.member_id: kept for kept in self._by_id.values()}
        self._static_ids[member.instance_id] = member_id
        member.member_id = member_id

    def common_protocols(self) -> set[str]:
        """The protocols that every member supports."""
        return set.intersection(*({name for name, _ in member.protocols} for member in self))

    def select_protocol(self, leader_id: str | None) -> str | None:
        """Choose the protocol. Each member votes for its first common one, and the leader's order breaks ties."""
        common = self.common_protocols()
        if not common:
            return None
        votes = Counter(next(name for name, _ in member.protocols if name in common) for member in self)
        first = self.get(leader_id) or next(iter(self))
        return max((name for name, _ in first.protocols if name in common), key=votes.__getitem__)

    def as_joined(self, protocol_name: str | None) -> tuple[JoinedMember, ...]:
        """Return the member list for the leader's JoinGroup response."""
        return tuple(
            JoinedMember(
                member_id=member.member_id, instance_id=member.instance_id, metadata=member.metadata(protocol_name)
            )
            for member in self
        )


@lru_cache(maxsize=1024)  # the same bytes come with every join of a member
def subscribed_topics(metadata: bytes) -> frozenset[str]:
    """Return the topics that a member subscribes to, or none if the metadata is not a subscription.

    Every version starts with the version number and the topics. The rest is ignored.
    """
    view = memoryview(metadata)
    try:
        _, count = _SUBSCRIPTION_HEAD.unpack_from(view)
        offset = _SUBSCRIPTION_HEAD.size
        topics = []
        for _ in range(count):
            topic, offset = read_string(view, offset)
            topics.append(topic)
    except struct.error, MessageError, UnicodeDecodeError:
        return frozenset()
    return frozenset(topics)
