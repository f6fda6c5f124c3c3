"""Gives a reader that is added again the right to the records of the erases in its sink's database.

Without that right, a restored database would keep erased readings. But the name may now belong to another customer. So
the reader gets the right only if it may read every stream that the records name.
"""

from collections.abc import Collection

from tidegate.kafka_admin import KafkaAdmin
from tidegate.kafka_admin.stream_tail import StreamTail
from tidegate_admin.trust.readers.rights import pattern_of, principal
from tidegate_runtime.mapping_copy import is_read_by
from tidegate_wire.internal_streams import erasures_prefix
from tidegate_wire.kafka.acls import Acl, Operation, Permission, ResourceType, parse_pattern
from tidegate_wire.uplink.json_fields import lenient_fields


def read_right(stream: str, name: str) -> Acl:
    """Return the ACL by which a login reads a stream."""
    return Acl(ResourceType.TOPIC, *parse_pattern(stream), principal(name), "*", Operation.READ, Permission.ALLOW)


async def earlier_erasures(admin: KafkaAdmin, name: str, acls: Collection[Acl]) -> list[Acl]:
    """Return the further ACLs for a new reader that gets `acls`. Raises `TidegateError`."""
    patterns = [pattern_of(one) for one in acls if one.resource is ResourceType.TOPIC]
    rights = []
    for stream in (await admin.describe_cluster()).topics:
        if stream.startswith(erasures_prefix(name)):
            records = [lenient_fields(one.value or b"") async for one in StreamTail(admin, stream).read_on()]
            if all(is_read_by(patterns, mark[0]) for one in records for mark in one.get("marks", ())):
                rights.append(read_right(stream, name))
    return rights
