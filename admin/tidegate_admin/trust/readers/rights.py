"""Says which ACLs a reader gets, and recognizes readers among a cluster's ACLs."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from tidegate_admin.trust.readers.properties import group_prefix
from tidegate_runtime.kafka_client.topic_settings import has_device_events
from tidegate_wire.errors import ConfigError
from tidegate_wire.internal_streams import OWN_PREFIXES, rights_of, streams_of
from tidegate_wire.kafka.acls import Acl, Operation, PatternType, Permission, ResourceType, parse_pattern
from tidegate_wire.uplink.latest import LATEST_PREFIX, STREAM_LENGTH_MAX, latest_stream

ALARMS_READER: Final = "alarm-service"
"""The login of the alarm service on the server. On another machine, a dot and the host name follow."""

_WRITABLE: Final = {*streams_of("completeness", "write"), *streams_of("alarms", "write")}
_STREAM_PATTERN: Final = re.compile(r"[A-Za-z0-9._-]{1,249}\*?|\*")
_READING: Final = frozenset({Operation.READ, Operation.DESCRIBE, Operation.DESCRIBE_CONFIGS})


@dataclass(frozen=True, slots=True)
class Reader:
    """A user or certificate that may read streams and write no events. A name that ends in * is a prefix."""

    name: str
    streams: list[str]
    groups: list[str]


def principal(name: str) -> str:
    """The name of a user or certificate in ACLs."""
    return f"User:{name}"


def own_groups(name: str) -> tuple[str, str]:
    """The patterns of the consumer groups that belong to a reader."""
    return name, f"{group_prefix(name)}*"


def is_own_wildcard(stream: str) -> bool:
    """Whether a pattern is a wildcard among the own streams. The streams of latest values hold only events."""
    return stream.endswith("*") and stream.startswith(OWN_PREFIXES) and not stream.startswith(LATEST_PREFIX)


def reader_acls(name: str, streams: Sequence[str], groups: Sequence[str], *, completeness: bool) -> list[Acl]:
    """The ACLs to read the streams, their latest values and the mappings, in the reader's own groups and in `groups`.

    Wildcards also need the denies that `exclusions` computes.

    Raises:
        ConfigError: a name is invalid.
    """
    for stream in streams:
        if not _STREAM_PATTERN.fullmatch(stream):
            raise ConfigError(
                f"--stream: {stream!r} is not a stream's name",
                hint="use letters, digits, `.`, `_` and `-`, and optionally * at the end",
            )
        if is_own_wildcard(stream):
            raise ConfigError(
                f"--stream: {stream!r} matches only internal streams, which a wildcard leaves out",
                hint="name each one that the reader needs, such as --stream tidegate.losses",
            )
    for group in groups:
        if not group or "*" in group[:-1] or not group.isprintable():
            raise ConfigError(f"--group: {group!r} is not a group's name, or a prefix with * at the end")
    of_events = (stream for stream in streams if not stream.startswith(("tidegate.", "*")))
    latest = [latest_stream(stream) for stream in of_events if len(stream) <= STREAM_LENGTH_MAX]
    mappings = streams_of("values", "read") if any(map(has_device_events, streams)) else []
    rules = [(ResourceType.TOPIC, stream, Operation.READ) for stream in (*streams, *latest, *mappings)]
    rules += [(ResourceType.GROUP, group, Operation.READ) for group in (*own_groups(name), *groups)]
    if completeness:
        rules += [(ResourceType.TOPIC, stream, Operation[word.upper()]) for word, stream in rights_of("completeness")]
    return [
        Acl(resource, *parse_pattern(pattern), principal(name), "*", operation, Permission.ALLOW)
        for resource, pattern, operation in dict.fromkeys(rules)
    ]


def readers_in(acls: Iterable[Acl]) -> dict[str, Reader]:
    """The readers by name, including those whose ACLs were added by hand."""
    allowed = defaultdict(list)
    for acl in acls:
        if acl.permission is Permission.ALLOW and acl.principal.startswith(principal("")):
            allowed[acl.principal.removeprefix(principal(""))].append(acl)
    readers = {}
    for name, own in sorted(allowed.items()):
        streams = _readable(own, ResourceType.TOPIC)
        if name != "*" and streams and all(acl.operation in _READING or acl.name in _WRITABLE for acl in own):
            shown = [one for one in streams if one not in map(latest_stream, streams)]
            readers[name] = Reader(name, shown, _readable(own, ResourceType.GROUP))
    return readers


def _readable(acls: Iterable[Acl], resource: ResourceType) -> list[str]:
    read = (acl for acl in acls if acl.resource is resource and acl.operation is Operation.READ)
    return sorted({f"{acl.name}*" if acl.pattern is PatternType.PREFIXED else acl.name for acl in read})
