"""Derives the least ACLs that each component needs on a shared cluster, as lines of `kafka-acls`. No I/O.

They only allow, and name no more than the gateway's own topics and groups. So one login can have the rights of several
components, which the denies of the roles of `tidegate acl add` would prevent.
"""

import re
import shlex
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from tidegate.alarms import ALARMS_GROUP
from tidegate_wire.errors import ConfigError
from tidegate_wire.internal_streams import FAMILIES, INTERNAL_STREAMS, OWN_PREFIXES, Client, rights_of
from tidegate_wire.kafka.stream_records import STREAMS_STREAM
from tidegate_wire.mappings import COPY_PREFIX
from tidegate_wire.uplink.latest import STREAM_LENGTH_MAX, latest_stream

PURPOSES: Final = {
    "bridge": "a bridge. Read and Delete on streams of events let it check for lost events, and enforce the retention",
    "sink": "a sink, or a program with the SDK",
    "alarms": "the alarm service",
    "monitor": "`tidegate status`, `doctor` and `tui`",
    "operator": "all commands, except those that change the cluster's nodes, replicas, users or ACLs",
    "demo": "`tidegate demo`, which runs a bridge and consumers of its own. Remove these rights afterwards",
}

_INTERNAL, _GROUPS, _DEMO = "tidegate.*", "tidegate-*", "tidegate-demo-*"
_WITHOUT_SECRETS: Final = tuple(name for name, row in INTERNAL_STREAMS.items() if not row.has_secrets)
_PATTERN: Final = re.compile(r"[A-Za-z0-9._-]{1,249}\*?")
_SEES_CLUSTER: Final = ("describe,describe-configs", "cluster", "")
_WITHOUT_GROUP: Final = ("describe", "group", "tidegate-without-group")
"""librdkafka asks about this group when the SDK reads without one, and the cluster would log each denial."""

_Rule = tuple[str, str, str]
"""Operations, the kind of resource, and a name. A prefix ends in *."""


class Tenant(NamedTuple):
    """What a gateway has on the cluster, besides its internal streams. A prefix ends in *."""

    streams: Sequence[str]
    groups: Sequence[str] = ()
    """Consumer groups besides those that Tidegate names itself."""
    may_create: bool = True

    def check(self) -> None:
        """Raise ConfigError for a name that is malformed, or that would grant more than it seems to."""
        for option, names in (("--stream", self.streams), ("--group", self.groups)):
            for name in names:
                if not _PATTERN.fullmatch(name):
                    hint = "give a name such as events, or a prefix such as 'plant-*'; a lone * would cover other teams"
                    raise ConfigError(f"{option}: {name!r} is not a name or a prefix", hint=hint)
        for name in self.streams:
            covers = name.endswith("*") and any(own.startswith(name[:-1]) for own in OWN_PREFIXES)
            if covers or name.startswith(OWN_PREFIXES):
                hint = "name only streams of events; the internal streams are always included"
                raise ConfigError(f"--stream: {name!r} covers internal streams", hint=hint)


def parse_logins(words: Sequence[str]) -> list[tuple[str, str]]:
    """Turn `COMPONENT[=USER]` into components and principals. Without words, each component gets a user of its own."""
    logins = []
    for word in words or PURPOSES:
        component, equals, user = word.partition("=")
        if component not in PURPOSES:
            raise ConfigError(f"{component!r} is not a component", hint=f"use one of: {', '.join(PURPOSES)}")
        if equals and (user.removeprefix("User:") in ("", "*") or not user.isprintable()):
            raise ConfigError(f"{word!r} names no user", hint=f"for example, {component}=tidegate-{component}")
        logins.append((component, f"User:{(user or f'tidegate-{component}').removeprefix('User:')}"))
    return logins


def rules_of(component: str, tenant: Tenant) -> list[_Rule]:
    """Return what a component needs."""
    streams, groups = tenant.streams, tenant.groups
    match component:
        case "bridge":
            return [*_bridge(streams), *(("describe", "group", group) for group in ("tidegate-sink-*", *groups))]
        case "sink":
            return [
                *_on_topics("read", *streams, *_copies(streams), STREAMS_STREAM),
                *_from_table("values", "completeness", "erasures"),
                *(("read", "group", group) for group in ("tidegate-sink-*", *groups)),
                _WITHOUT_GROUP,
            ]
        case "alarms":
            return [
                *_on_topics("read,describe-configs", *streams, *_copies(streams)),
                *_on_topics("describe,describe-configs", _INTERNAL),
                *_from_table("alarms"),
                ("read", "group", ALARMS_GROUP),
                *_watching(groups),
            ]
        case "monitor":
            return [
                *_on_topics("read,describe-configs", *streams),
                *_on_topics("describe,describe-configs", _INTERNAL),
                *_on_topics("read", *_WITHOUT_SECRETS, *_copies(streams)),
                *_from_table("monitor"),
                *_watching(groups),
            ]
        case "operator":
            operations = "read,write,create,delete,alter,describe-configs,alter-configs"
            of_groups = (("read,delete", "group", group) for group in (_GROUPS, *groups))
            return [*_on_topics(operations, *streams, _INTERNAL), *of_groups, _SEES_CLUSTER]
    return [*_bridge([_DEMO]), ("read,delete", "group", _DEMO), _WITHOUT_GROUP]


def _bridge(streams: Sequence[str]) -> list[_Rule]:
    rows = {**INTERNAL_STREAMS, **{f"{one}*": FAMILIES[one] for one in ("tidegate.commands.", COPY_PREFIX)}}
    return [
        *_on_topics("read,describe-configs", _INTERNAL),
        *((row.bridge_may, "topic", name) for name, row in rows.items() if row.bridge_may),
        *_on_topics("delete", "tidegate.losses"),
        *_on_topics("write,create,delete", *_copies(streams)),
        *_on_topics("read,write,create,delete,describe-configs", *streams),
        ("describe-configs", "cluster", ""),
    ]


def _copies(streams: Sequence[str]) -> list[str]:
    return [latest_stream(stream) for stream in streams if len(stream) <= STREAM_LENGTH_MAX]


def _on_topics(operations: str, *topics: str) -> list[_Rule]:
    return [(operations, "topic", topic) for topic in topics]


def _from_table(*clients: Client) -> list[_Rule]:
    return [(operation, "topic", stream) for client in clients for operation, stream in rights_of(client)]


def _watching(groups: Sequence[str]) -> list[_Rule]:
    return [*(("describe", "group", group) for group in (_GROUPS, *groups)), _SEES_CLUSTER]


def kafka_acls_lines(logins: Sequence[tuple[str, str]], tenant: Tenant, cluster: Sequence[str]) -> Iterator[str]:
    """Yield a shell script for the cluster's administrator. `cluster` is the tool's options that name the cluster."""
    for component, principal in logins:
        yield f"# For {PURPOSES[component]}."
        operations: dict[tuple[str, str], dict[str, None]] = defaultdict(dict)
        for words, kind, name in rules_of(component, tenant):
            allowed = (word for word in words.split(",") if tenant.may_create or word != "create" or name == _DEMO)
            operations[kind, name] |= dict.fromkeys(allowed)
        lines: dict[tuple[tuple[str, ...], bool], list[str]] = defaultdict(list)
        for (kind, name), words_of_one in operations.items():
            resource = f"--{kind}={name.removesuffix('*')}" if name else "--cluster"
            lines[tuple(sorted(words_of_one)), name.endswith("*")].append(resource)
        for (words_of_all, is_prefix), resources in lines.items():
            if words_of_all:
                named = (f"--operation={word.title().replace('-', '')}" for word in words_of_all)
                pattern = ["--resource-pattern-type=prefixed"] if is_prefix else []
                adding = ["--add", f"--allow-principal={principal}", *named, *resources, *pattern]
                yield shlex.join(["kafka-acls", *cluster, *adding])
