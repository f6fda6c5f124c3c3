"""Computes the deny ACLs that keep a reader's wildcards away from what is not meant for it. It does no I/O.

A wildcard leaves out Tidegate's and Kafka's own streams, and the consumer groups of other readers and of sinks. Kafka's
ACLs have no exceptions, and a deny outranks every allow. So the denies are placed around the names that it may use.
"""

import string
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final

from tidegate.alarms import ALARMS_GROUP
from tidegate_admin.trust.readers.properties import group_prefix
from tidegate_admin.trust.readers.rights import (
    ALL_SITES,
    Reader,
    is_own_wildcard,
    own_groups,
    pattern_of,
    principal,
    readers_in,
)
from tidegate_wire.internal_streams import ERASURES_PREFIX, INTERNAL_STREAMS, OWN_PREFIXES, SECRET_STREAMS
from tidegate_wire.kafka.acls import CLUSTER, Acl, Operation, Permission, ResourceType, parse_pattern
from tidegate_wire.mappings import COPY_PREFIX, MAPPINGS_STREAM
from tidegate_wire.uplink.latest import LATEST_PREFIX, STREAM_LENGTH_MAX, latest_stream

REPAIR_HINT: Final = "run `tidegate reader repair`"

_KAFKA_STREAMS: Final = ("__cluster_metadata", "__consumer_offsets", "__share_group_state", "__transaction_state")
_OWN_STREAMS: Final = (*INTERNAL_STREAMS, *_KAFKA_STREAMS)
"""The known names. They are needed only to tell apart streams that begin with the same letter."""
_SINK_GROUPS: Final = "tidegate-sink-*"
"""The default groups of sinks that run without a reader's file. The MQTT sink keeps its only offsets there."""
_NAME_CHARACTERS: Final = string.ascii_letters + string.digits + "._-"
_MONITOR: Final = (
    (ResourceType.CLUSTER, CLUSTER, Operation.DESCRIBE),
    (ResourceType.GROUP, "*", Operation.DESCRIBE),
    (ResourceType.TOPIC, "*", Operation.READ),
)
"""A reader with these rights was given the role `monitor`, which is meant to read all but the secrets."""
_ALARMS: Final = ((ResourceType.GROUP, ALARMS_GROUP, Operation.READ),)


def exclusions(acls: Collection[Acl]) -> set[Acl]:
    """Return the denies that the readers among `acls` need.

    A monitor loses only the streams with secrets, and so does an alarm service whose ACLs were all added by hand. Any
    other such user gets no deny.
    """
    readers = _added_readers(acls)
    monitors = _with_rights(acls, _MONITOR)
    of_readers = {
        Acl(resource, *parse_pattern(pattern), principal(name), "*", Operation.READ, Permission.DENY)
        for name, reader in readers.items()
        if ALARMS_GROUP in reader.groups or principal(name) not in monitors
        for resource, patterns in (
            (ResourceType.TOPIC, _excluded_streams(reader.streams)),
            (ResourceType.GROUP, _excluded_groups(reader, readers)),
        )
        for pattern in patterns
    }
    others = watchers(acls) - {acl.principal for acl in of_readers if acl.resource is ResourceType.TOPIC}
    return of_readers | {
        Acl(ResourceType.TOPIC, *parse_pattern(pattern), who, "*", Operation.READ, Permission.DENY)
        for who in others - {principal("*")}
        for pattern in _excluded_secrets([one for one in acls if one.principal == who])
    }


def watchers(acls: Collection[Acl]) -> set[str]:
    """Return the principals that have the role `monitor` or `alarms`."""
    return _with_rights(acls, _MONITOR) | _with_rights(acls, _ALARMS)


def _with_rights(acls: Iterable[Acl], rights: Iterable[tuple[ResourceType, str, Operation]]) -> set[str]:
    allowed = {(a.principal, a.resource, a.name, a.operation) for a in acls if a.permission is Permission.ALLOW}
    return {who for who, *_ in allowed if all((who, *right) in allowed for right in rights)}


def _excluded_secrets(acls: Iterable[Acl]) -> list[str]:
    """A stream that another role names stays, and so does everything for a login that may write everywhere."""
    on_topics = [one for one in acls if (one.resource, one.permission) == (ResourceType.TOPIC, Permission.ALLOW)]
    if any(one.operation in (Operation.WRITE, Operation.ALL) and one.name == "*" for one in on_topics):
        return []
    read = {pattern_of(one) for one in on_topics if one.operation in (Operation.READ, Operation.ALL)}
    named = {one for one in read if one.startswith(OWN_PREFIXES)}
    return [
        secret
        for secret in SECRET_STREAMS
        if any(_covers(one, secret) for one in read - named)
        and not any(_covers(one, secret) or _covers(secret, one) for one in named)
    ]


def excess_rights(acls: Collection[Acl]) -> list[str]:
    """Describe what readers and monitors may read only because their wildcards lack the exclusions."""
    reach = {
        ResourceType.TOPIC: "read internal streams",
        ResourceType.GROUP: "use the groups of other readers or sinks",
    }
    missing = {(acl.principal, acl.resource) for acl in exclusions(acls).difference(acls)}
    return [f"a wildcard lets {who.removeprefix(principal(''))} {reach[what]}" for who, what in sorted(missing)]


def shared_groups(acls: Collection[Acl]) -> set[tuple[str, str, str]]:
    """Return each (reader, group pattern, owner) that reaches another reader's groups in spite of `exclusions`."""
    readers, shared = _added_readers(acls), set()
    for name, reader in readers.items():
        for pattern in reader.groups:
            if (owner := _owner(pattern, readers)) == name or pattern == ALARMS_GROUP:
                continue
            # A deny for the groups of `app` would also take away those of `app-2`.
            outer = {one for one in readers if _is_within(name, one) and _covers(pattern, f"{group_prefix(one)}*")}
            shared |= {(name, pattern, other) for other in outer | {owner} if other}
    return shared


def owns_sink_groups(name: str) -> bool:
    """Whether the own groups of a reader with this name would lie among those of sinks, where no deny can help."""
    return _covers(_SINK_GROUPS, group_prefix(name))


def _added_readers(acls: Iterable[Acl]) -> dict[str, Reader]:
    """The users that `reader add` made, also if they were allowed to write later."""
    readers = readers_in(acl for acl in acls if acl.operation is Operation.READ)
    return {name: reader for name, reader in readers.items() if set(own_groups(name)) <= set(reader.groups)}


def _covers(pattern: str, other: str) -> bool:
    """Whether `pattern` matches all that `other` matches. Either may end in *."""
    return other.startswith(pattern[:-1]) if pattern.endswith("*") else pattern == other


def _is_within(name: str, other: str) -> bool:
    return name.startswith(group_prefix(other))


def _owner(pattern: str, names: Iterable[str]) -> str:
    """The reader to whom these groups belong, if any. `app-2-x` belongs to `app-2` rather than to `app`."""
    return max((name for name in names if pattern == name or _is_within(pattern, name)), key=len, default="")


def _excluded_groups(reader: Reader, readers: Mapping[str, Reader]) -> Iterator[str]:
    wildcards = [pattern for pattern in reader.groups if pattern.endswith("*")]
    others = (name for name in readers if name != reader.name and any(_covers(one, name) for one in wildcards))
    reached = [theirs for other in others for theirs in own_groups(other)]
    if any(_covers(wildcard, _SINK_GROUPS) for wildcard in wildcards):
        reached.append(_SINK_GROUPS)
    if any(_covers(wildcard, ALARMS_GROUP) for wildcard in wildcards):  # a member could keep the service on standby
        reached += {ALARMS_GROUP for other in readers.values() if ALARMS_GROUP in other.groups}
    return (theirs for theirs in reached if not any(_covers(theirs, own) for own in reader.groups))


def _excluded_streams(streams: Collection[str]) -> Iterator[str]:
    named = {one for one in streams if one.startswith(OWN_PREFIXES) and not is_own_wildcard(one)}
    named |= {MAPPINGS_STREAM} if ALL_SITES in streams else set()
    of_events = (one for one in streams if not one.startswith(OWN_PREFIXES) and len(one) <= STREAM_LENGTH_MAX)
    kept = named | set(map(latest_stream, of_events))
    wildcards = [one for one in streams if one.endswith("*") and one not in (*named, ALL_SITES)]
    for prefix in OWN_PREFIXES:
        if not any(_covers(one, prefix) or one.startswith(prefix) for one in wildcards):
            continue
        initials = {one[len(prefix) : len(prefix) + 1] for one in kept if one.startswith(prefix)}
        if not initials:
            yield f"{prefix}*"
            continue
        yield from (f"{prefix}{letter}*" for letter in string.ascii_lowercase if letter not in initials)
        known = (name for name in _OWN_STREAMS if name.startswith(prefix) and name[len(prefix)] in initials)
        yield from (stream for stream in known if stream not in kept)
        if LATEST_PREFIX.startswith(prefix):
            yield from _all_but(LATEST_PREFIX, kept)
        if COPY_PREFIX.startswith(prefix) and COPY_PREFIX[len(prefix)] in initials and MAPPINGS_STREAM not in kept:
            yield from _all_but(COPY_PREFIX, kept)
        if ERASURES_PREFIX.startswith(prefix) and ERASURES_PREFIX[len(prefix)] in initials and "*" not in streams:
            yield from _all_but(ERASURES_PREFIX, kept)


def _all_but(prefix: str, kept: Collection[str]) -> Iterator[str]:
    """Yield patterns that match exactly the names with this prefix that `kept` does not match."""
    if f"{prefix}*" in kept:
        return
    if not (kept := [one for one in kept if one.startswith(prefix)]):
        yield f"{prefix}*"
        return
    if prefix not in kept:
        yield prefix
    for character in _NAME_CHARACTERS:
        yield from _all_but(prefix + character, kept)
