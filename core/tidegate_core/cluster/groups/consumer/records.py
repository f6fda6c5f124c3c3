"""Encodes a KIP-848 group as records of `__consumer_offsets`: one for the group, and one for each member.

Each value is the record of a classic group without members, followed by JSON. A member's key is the group's key,
followed by the member id. Earlier versions of the core ignore both extensions and see an empty group, so they can still
coordinate the partition's other groups (ADR 0039).

    group   {"format": 1, "first_epoch": 1, "assignment_epoch": 4}
    member  {"profile": {"topic_names": ["t"], …}, "epoch": 4, "previous_epoch": 3,
             "target": {"TOPIC ID": [0, 1]}, "assigned": {"TOPIC ID": [0]}, "revoking": {}}

The classic record's generation is the group epoch at the time of writing.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from tidegate_core.cluster.groups.consumer.member import ConsumerMember, Profile
from tidegate_core.cluster.groups.consumer.partitions import by_topic_id, from_topic_ids
from tidegate_core.cluster.groups.messages import CONSUMER_PROTOCOL_TYPE, LogRecord, StoredGroup
from tidegate_core.cluster.groups.records import (
    GroupRecordError,
    decode_group,
    encode_group,
    encode_group_key,
    encode_member_key,
)

FORMAT: Final = 1


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupHeader:
    """The stored state of a group, without its members."""

    group_id: str
    epoch: int
    assignment_epoch: int
    first_epoch: int
    """The epoch at which the group last changed to this protocol. Member records of earlier epochs are obsolete."""
    state_since_ms: int


def header_record(header: GroupHeader) -> LogRecord:
    """Return the record of a group."""
    fields = {"format": FORMAT, "first_epoch": header.first_epoch, "assignment_epoch": header.assignment_epoch}
    return encode_group_key(header.group_id), _value(header, fields)


def member_record(header: GroupHeader, member: ConsumerMember) -> LogRecord:
    """Return the record of a member."""
    fields = {
        "profile": member.profile.to_json(),
        "epoch": member.epoch,
        "previous_epoch": member.previous_epoch,
        "target": by_topic_id(member.target),
        "assigned": by_topic_id(member.assigned),
        "revoking": by_topic_id(member.revoking),
    }
    return encode_member_key(header.group_id, member.member_id), _value(header, fields)


def member_tombstone(group_id: str, member_id: str) -> LogRecord:
    """Return the record that deletes a member."""
    return encode_member_key(group_id, member_id), None


def _value(header: GroupHeader, fields: dict[str, Any]) -> bytes:
    return encode_group(
        StoredGroup(
            group_id=header.group_id,
            protocol_type=CONSUMER_PROTOCOL_TYPE,
            generation=header.epoch,
            protocol_name=None,
            leader_id=None,
            state_since_ms=header.state_since_ms,
            members=(),
            extension=json.dumps(fields, separators=(",", ":")).encode(),
        )
    )


def read_group(stored: StoredGroup, member_values: Mapping[str, bytes]) -> tuple[GroupHeader, list[ConsumerMember]]:
    """Decode a group and its members, without the obsolete ones. Raise GroupRecordError if a value is malformed."""
    try:
        fields = json.loads(stored.extension)
        if fields["format"] != FORMAT:
            raise GroupRecordError(f"it has format {fields['format']}, which a later version wrote; upgrade this node")
        header = GroupHeader(
            group_id=stored.group_id,
            epoch=stored.generation,
            assignment_epoch=int(fields["assignment_epoch"]),
            first_epoch=int(fields["first_epoch"]),
            state_since_ms=stored.state_since_ms,
        )
        members = [
            _read_member(member_id, json.loads(record.extension))
            for member_id, value in member_values.items()
            if (record := decode_group(stored.group_id, value)).generation >= header.first_epoch
        ]
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise GroupRecordError(f"group {stored.group_id!r} can't be read: {error}") from error
    return header, members


def _read_member(member_id: str, fields: dict[str, Any]) -> ConsumerMember:
    return ConsumerMember(
        member_id=member_id,
        profile=Profile.from_json(fields["profile"]),
        epoch=int(fields["epoch"]),
        previous_epoch=int(fields["previous_epoch"]),
        target=from_topic_ids(fields["target"]),
        assigned=from_topic_ids(fields["assigned"]),
        revoking=from_topic_ids(fields["revoking"]),
    )
