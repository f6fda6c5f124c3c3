"""Says which ACLs a reader gets, and recognizes readers among a cluster's ACLs."""

import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final

from tidegate_admin.trust.readers.properties import group_prefix
from tidegate_runtime.kafka_client.topic_settings import has_device_events
from tidegate_wire.errors import ConfigError
from tidegate_wire.internal_streams import OWN_PREFIXES, rights_of, streams_of
from tidegate_wire.kafka.acls import Acl, Operation, PatternType, Permission, ResourceType, parse_pattern
from tidegate_wire.mappings import MAPPINGS_STREAM, copy_stream
from tidegate_wire.uplink.latest import LATEST_PREFIX, STREAM_LENGTH_MAX, latest_stream

ALARMS_READER: Final = "alarm-service"
"""The login of the alarm service on the server. On another machine, a dot and the host name follow."""

ALL_SITES: Final = f"{MAPPINGS_STREAM}*"
"""Read on this prefix shows that the operator means a reader to know of all sites. Earlier versions gave every reader
the stream of that name, so a right on the stream alone shows nothing."""

_WRITABLE: Final = {*streams_of("completeness", "write"), *streams_of("alarms", "write")}
_STREAM_PATTERN: Final = re.compile(r"[A-Za-z0-9._-]{1,249}\*?|\*")
_READING: Final = frozenset({Operation.READ, Operation.DESCRIBE, Operation.DESCRIBE_CONFIGS})


@dataclass(frozen=True, slots=True)
class Reader:
    """A user or certificate that may read streams and write no events. A name that ends in * is a prefix."""

    name: str
    streams: list[str]
    groups: list[str]
    other_rights: list[str] = field(default_factory=list)
    """Such as `write stream tidegate.watches`."""


def principal(name: str) -> str:
    """The name of a user or certificate in ACLs."""
    return f"User:{name}"


def pattern_of(acl: Acl) -> str:
    """The name of an ACL's resource. A prefix ends in *."""
    return f"{acl.name}*" if acl.pattern is PatternType.PREFIXED else acl.name


def own_groups(name: str) -> tuple[str, str]:
    """The patterns of the consumer groups that belong to a reader."""
    return name, f"{group_prefix(name)}*"


def is_own_wildcard(stream: str) -> bool:
    """Whether a pattern is a wildcard among the own streams. The streams of latest values hold only events."""
    return stream.endswith("*") and stream.startswith(OWN_PREFIXES) and not stream.startswith(LATEST_PREFIX)


def reader_acls(
    name: str, streams: Sequence[str], groups: Sequence[str], *, completeness: bool, all_sites: bool = False
) -> list[Acl]:
    """The ACLs to read the streams, their latest values and their mappings, in the reader's own groups and in `groups`.

    With `all_sites`, or with the stream `*`, the reader gets all mappings. Wildcards also need the denies that
    `exclusions` computes.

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
    source = MAPPINGS_STREAM if "*" in streams else ALL_SITES if all_sites else copy_stream(name)
    mappings = [source] if all_sites or any(map(has_device_events, streams)) else []
    rules = [(ResourceType.TOPIC, stream, Operation.READ) for stream in (*streams, *latest, *mappings)]
    rules += [(ResourceType.GROUP, group, Operation.READ) for group in (*own_groups(name), *groups)]
    if completeness:
        rules += [(ResourceType.TOPIC, stream, Operation[word.upper()]) for word, stream in rights_of("completeness")]
    return [
        Acl(resource, *parse_pattern(pattern), principal(name), "*", operation, Permission.ALLOW)
        for resource, pattern, operation in dict.fromkeys(rules)
    ]


def options_for(reader: Reader) -> list[str]:
    """The options of `reader add` that give a reader its streams."""
    implied = {*map(latest_stream, reader.streams), ALL_SITES, copy_stream(reader.name), MAPPINGS_STREAM}
    named = [one for one in reader.streams if one not in implied] or reader.streams
    is_wide = ALL_SITES in reader.streams or any(not has_device_events(one) for one in named)
    return [*(word for one in named for word in ("--stream", one)), *["--all-sites"][:is_wide]]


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
            others = sorted({_in_words(acl) for acl in own if acl.operation is not Operation.READ})
            readers[name] = Reader(name, streams, _readable(own, ResourceType.GROUP), others)
    return readers


def _readable(acls: Iterable[Acl], resource: ResourceType) -> list[str]:
    read = (acl for acl in acls if acl.resource is resource and acl.operation is Operation.READ)
    return sorted(set(map(pattern_of, read)))


def _in_words(acl: Acl) -> str:
    kind = "stream" if acl.resource is ResourceType.TOPIC else acl.resource.name.lower()
    resource = kind if acl.resource is ResourceType.CLUSTER else f"{kind} {pattern_of(acl)}"
    return f"{acl.operation.name.lower().replace('_', '-')} {resource}"
