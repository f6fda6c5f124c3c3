"""Which partitions a member of a group has: the bytes that the group's leader wrote for it (KIP-429's v0 to v3).

The coordinator passes them on unread. Their versions only add fields at the end, so the first version's reader does.
"""

from __future__ import annotations

import struct
from typing import Final

from kio.schema.consumer_protocol_assignment.v0.data import ConsumerProtocolAssignment

from tidegate.kafka_admin.values import Place
from tidegate_wire.kafka.messages import MessageError, decode_message

_VERSION: Final = struct.Struct(">h")


def decode_assignment(assignment: bytes | memoryview) -> tuple[Place, ...]:
    """The partitions of a member, in order; none for bytes that are no consumer's (groups may agree on their own)."""
    if len(assignment) < _VERSION.size:
        return ()
    try:
        found = decode_message(ConsumerProtocolAssignment, assignment, _VERSION.size)
    except MessageError:
        return ()
    return tuple(sorted(Place(topic.topic, index) for topic in found.assigned_partitions for index in topic.partitions))
