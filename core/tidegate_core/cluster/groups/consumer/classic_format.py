"""Reads and writes the subscriptions and assignments that classic consumers put into JoinGroup and SyncGroup.

Each begins with its version. A later version only appends fields, so the fields that are not needed here are skipped.
"""

import struct
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from kio.schema.consumer_protocol_assignment.v0.data import ConsumerProtocolAssignment
from kio.schema.consumer_protocol_subscription.v0.data import ConsumerProtocolSubscription as SubscriptionV0
from kio.schema.consumer_protocol_subscription.v1.data import ConsumerProtocolSubscription as SubscriptionV1

from tidegate_core.protocol.primitives import encode_string
from tidegate_wire.kafka.messages import decode_message

_VERSION: Final = struct.Struct(">h")
_COUNT: Final = struct.Struct(">i")
_NO_USER_DATA: Final = _COUNT.pack(0)

Indexes = Mapping[str, Sequence[int]]
"""Partitions by topic name."""


class Subscription(NamedTuple):
    """What a classic member sends in JoinGroup."""

    topics: frozenset[str]
    owned: Indexes
    """The partitions that it goes on reading during the rebalance (KIP-429)."""


class Assignment(NamedTuple):
    """What a classic member receives in SyncGroup."""

    partitions: Indexes
    has_user_data: bool


def read_subscription(metadata: bytes) -> Subscription:
    """Decode a subscription. Raise MessageError if it is malformed."""
    if metadata[: _VERSION.size] == _VERSION.pack(0):
        return Subscription(frozenset(decode_message(SubscriptionV0, metadata, _VERSION.size).topics), {})
    found = decode_message(SubscriptionV1, metadata, _VERSION.size)
    return Subscription(frozenset(found.topics), _indexes(found.owned_partitions))


def read_assignment(assignment: bytes) -> Assignment:
    """Decode an assignment, which is empty if the leader has left the member out. Raise MessageError if malformed."""
    if not assignment:
        return Assignment({}, has_user_data=False)
    found = decode_message(ConsumerProtocolAssignment, assignment, _VERSION.size)
    return Assignment(_indexes(found.assigned_partitions), has_user_data=bool(found.user_data))


def _indexes(topics: Iterable[Any]) -> Indexes:
    indexes: dict[str, list[int]] = {}
    for topic in topics:
        indexes.setdefault(topic.topic, []).extend(topic.partitions)
    return indexes


def encode_subscription(subscription: Subscription) -> bytes:
    """Encode a subscription in version 1."""
    topics = [encode_string(topic) for topic in sorted(subscription.topics)]
    return b"".join((_VERSION.pack(1), _COUNT.pack(len(topics)), *topics, _NO_USER_DATA, _encode(subscription.owned)))


def encode_assignment(partitions: Indexes) -> bytes:
    """Encode an assignment in version 0, which every client reads."""
    return _VERSION.pack(0) + _encode(partitions) + _NO_USER_DATA


def _encode(partitions: Indexes) -> bytes:
    parts = [_COUNT.pack(len(partitions))]
    for topic, indexes in partitions.items():
        parts += (encode_string(topic), struct.pack(f">i{len(indexes)}i", len(indexes), *indexes))
    return b"".join(parts)
