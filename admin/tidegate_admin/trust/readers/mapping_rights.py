"""Works out the ACLs with which all who read events can also read the mappings for them. It does no I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final

from tidegate_admin.trust.readers.rights import principal
from tidegate_runtime.kafka_client.topic_settings import has_device_events
from tidegate_wire.kafka.acls import MATCH, Acl, AclBook, AclFilter, Operation, PatternType, Permission, ResourceType
from tidegate_wire.mappings import MAPPINGS_STREAM

_STREAM: Final = ResourceType.TOPIC, PatternType.LITERAL, MAPPINGS_STREAM
VISIBLE_TO_ALL: Final = Acl(*_STREAM, principal("*"), "*", Operation.DESCRIBE, Permission.ALLOW)
"""It reveals only that the stream exists. A consumer that may not read it can then report that, and not miss it."""


def readers_of_events(acls: Iterable[Acl], streams: Collection[str] | None) -> set[tuple[str, str]]:
    """Return the principal and host of each who may read one of `streams`. None stands for all users' streams."""
    return {
        (acl.principal, acl.host)
        for acl in acls
        if (acl.resource, acl.permission) == (ResourceType.TOPIC, Permission.ALLOW)
        and acl.operation in (Operation.READ, Operation.ALL)
        and has_device_events(acl.name)
        and (streams is None or any(AclFilter(pattern=MATCH, name=stream).takes(acl) for stream in streams))
    }


def without_mappings(readers: Iterable[tuple[str, str]], acls: Iterable[Acl]) -> list[tuple[str, str]]:
    """Return those of the readers whom the ACLs don't allow to read the mappings."""
    book = AclBook()
    for acl in acls:
        book.add(acl)
    return sorted(who for who in readers if not book.allows(*who, Operation.READ, ResourceType.TOPIC, MAPPINGS_STREAM))


def missing_acls(readers: Collection[tuple[str, str]], acls: Collection[Acl]) -> list[Acl]:
    """Return the ACLs to add for the readers. A cluster on which nobody needs an ACL to read events gets none."""
    needed = [Acl(*_STREAM, *who, Operation.READ, Permission.ALLOW) for who in without_mappings(readers, acls)]
    return [acl for acl in (*needed, VISIBLE_TO_ALL) if readers and acl not in acls]
