"""Works out which logins need a copy of the mappings, and the ACLs for those copies. It does no I/O."""

from collections import defaultdict
from collections.abc import Collection, Iterable
from typing import Final

from tidegate_admin.trust.readers.rights import pattern_of, principal
from tidegate_runtime.kafka_client.topic_settings import has_device_events
from tidegate_runtime.mapping_copy import is_read_by
from tidegate_wire.kafka.acls import Acl, AclBook, Operation, PatternType, Permission, ResourceType
from tidegate_wire.mappings import MAPPINGS_STREAM, copy_stream
from tidegate_wire.uplink.latest import LATEST_PREFIX

Client = tuple[str, str]
"""A principal and a host."""

_LITERAL: Final = ResourceType.TOPIC, PatternType.LITERAL
VISIBLE_TO_ALL: Final = Acl(*_LITERAL, MAPPINGS_STREAM, principal("*"), "*", Operation.DESCRIBE, Permission.ALLOW)
"""It reveals only that the stream exists. A consumer that may not read it can then report that, and not miss it."""


def readers_of_events(acls: Iterable[Acl], streams: Collection[str] | None) -> dict[Client, set[str]]:
    """Return the streams and prefixes of each who may read one of `streams`. None stands for all users' streams."""
    patterns = defaultdict[Client, set[str]](set)
    for acl in acls:
        is_allowed = (acl.resource, acl.permission) == (ResourceType.TOPIC, Permission.ALLOW)
        if is_allowed and acl.operation in (Operation.READ, Operation.ALL) and has_device_events(acl.name):
            patterns[acl.principal, acl.host].add(pattern_of(acl).removeprefix(LATEST_PREFIX))
    return {
        who: own for who, own in patterns.items() if streams is None or any(is_read_by(own, one) for one in streams)
    }


def source_for(who: str, patterns: Collection[str]) -> str | None:
    """Return the stream from which a principal is meant to get its mappings.

    A client finds its copy by its own name. It does not know under which name ACLs for everybody, for a group or for a
    certificate's whole subject apply to it, so those have no copy.
    """
    if "*" in patterns:
        return MAPPINGS_STREAM
    name = who.removeprefix(principal(""))
    return None if name in (who, "*", "ANONYMOUS") or "=" in name else copy_stream(name)


def _book(acls: Iterable[Acl]) -> AclBook:
    book = AclBook()
    for acl in acls:
        book.add(acl)
    return book


def _may_read(book: AclBook, who: Client, stream: str | None) -> bool:
    return stream is not None and book.allows(*who, Operation.READ, ResourceType.TOPIC, stream)


def without_mappings(readers: dict[Client, set[str]], acls: Iterable[Acl]) -> dict[Client, str | None]:
    """Return those whom the ACLs allow to read neither the mappings nor their copy, each with its `source_for`."""
    book = _book(acls)
    sources = {
        who: source_for(who[0], own) for who, own in readers.items() if not _may_read(book, who, MAPPINGS_STREAM)
    }
    return {who: source for who, source in sorted(sources.items()) if not _may_read(book, who, source)}


def missing_acls(readers: dict[Client, set[str]], acls: Collection[Acl]) -> list[Acl]:
    """Return the ACLs to add for the readers. A cluster on which nobody needs an ACL to read events gets none."""
    lacking = without_mappings(readers, acls)
    needed = [Acl(*_LITERAL, one, *who, Operation.READ, Permission.ALLOW) for who, one in lacking.items() if one]
    return [acl for acl in (*needed, VISIBLE_TO_ALL) if readers and acl not in acls]


def needed_copies(readers: dict[Client, set[str]], acls: Collection[Acl]) -> dict[str, set[str]]:
    """Return the streams and prefixes for each copy that a login depends on.

    A deny can take streams out of a wildcard. They are marked with `!`.
    """
    book, copies = _book(acls), defaultdict[str, set[str]](set)
    for who, own in readers.items():
        source = source_for(who[0], own)
        if source and not _may_read(book, who, MAPPINGS_STREAM) and _may_read(book, who, source):
            copies[source] |= own | {f"!{one}" for one in _denied(acls, who)}
    return dict(copies)


def _denied(acls: Iterable[Acl], who: Client) -> set[str]:
    """The streams and prefixes of events that are denied to a client."""
    return {
        pattern_of(acl)
        for acl in acls
        if (acl.resource, acl.permission) == (ResourceType.TOPIC, Permission.DENY)
        and acl.principal in (who[0], principal("*"))
        and acl.host in (who[1], "*")
        and acl.operation in (Operation.READ, Operation.ALL)
        and not acl.name.startswith(("tidegate.", "__"))
    }
