"""Turns what an operator wants to allow or deny into ACLs, and ACLs back into words. No I/O."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from tidegate_wire.errors import ConfigError
from tidegate_wire.internal_streams import Client, rights_of, streams_of
from tidegate_wire.kafka.acls import (
    CLUSTER,
    OPERATIONS,
    Acl,
    AclFilter,
    Operation,
    Permission,
    ResourceType,
    parse_pattern,
)

ALARMS_WRITES: Final = streams_of("alarms", "create")
"""The alarm service's own streams. It also needs the users' streams, which its role leaves to the operator."""

_SEE_CLUSTER: Final = (("describe", "GROUP", "*"), ("describe,describe-configs", "CLUSTER", ""))
_BESIDES_INTERNAL_STREAMS: Final[Mapping[Client, Sequence[tuple[str, str, str]]]] = {
    "bridge": (
        ("write,create,describe-configs", "TOPIC", "*"),
        ("read", "TOPIC", "tidegate.*"),
        ("describe", "GROUP", "*"),  # on Apache Kafka, retention waits for the sinks' groups
        ("describe-configs", "CLUSTER", ""),
    ),
    "monitor": (("read,describe-configs", "TOPIC", "*"), *_SEE_CLUSTER),
    "commander": (),
    "fleet": (),
    "alarms": (("read", "GROUP", "tidegate-alarms"), ("describe,describe-configs", "TOPIC", "*"), *_SEE_CLUSTER),
}
ROLES: Final[Mapping[str, Sequence[tuple[str, str, str, str]]]] = {
    role: (
        *(("ALLOW", *rule) for rule in rules),
        *(("ALLOW", operation, "TOPIC", stream) for operation, stream in rights_of(role)),
        *(("DENY", operation, "TOPIC", stream) for operation, stream in rights_of(role, denied=True)),
    )
    for role, rules in _BESIDES_INTERNAL_STREAMS.items()
}
"""The permission, operations, resource type and name pattern of the ACLs that each kind of client needs."""


@dataclass(frozen=True, slots=True)
class Rules:
    """A role, or operations and the resources to which they apply, as the options of `tidegate acl` name them."""

    role: str | None = None
    allow: Sequence[str] = ()
    deny: Sequence[str] = ()
    streams: Sequence[str] = ()
    groups: Sequence[str] = ()
    cluster: bool = False
    host: str = "*"

    def acls(self, name: str) -> list[Acl]:
        """Return the ACLs for a user or certificate. Raise ConfigError if the rules are incomplete or malformed."""
        if self.role is not None and self.role not in ROLES:
            raise ConfigError(f"--role: {self.role!r} is not {' or '.join(ROLES)}")
        verdicts = [("ALLOW", words) for words in self.allow] + [("DENY", words) for words in self.deny]
        resources = [("TOPIC", stream) for streams in self.streams for stream in streams.split(",")]
        resources += [("GROUP", group) for group in self.groups]
        if self.cluster:
            resources.append(("CLUSTER", ""))
        if bool(verdicts) != bool(resources) or not (verdicts or self.role):
            hint = "for example --allow read --stream events, or --role bridge"
            raise ConfigError("give --allow or --deny, with --stream, --group or --cluster", hint=hint)
        rules = list(ROLES.get(self.role or "", ()))
        rules += [verdict + resource for verdict in verdicts for resource in resources]
        return [acl for rule in rules for acl in _acls(principal(name), self.host, rule)]

    def filters(self, name: str, *, everything: bool) -> list[AclFilter]:
        """Return the filters that match these rules' ACLs, or with `everything` all ACLs of the name."""
        if not everything:
            return [AclFilter(*acl) for acl in self.acls(name)]
        if self != Rules():
            raise ConfigError(
                "--all removes every ACL of the name, so it takes no other rule options",
                hint="leave out --all, or the other options",
            )
        return [AclFilter(principal=principal(name))]


class AclInWords(NamedTuple):
    """An ACL in the words of the options."""

    name: str
    rule: str
    operation: str
    resource: str
    host: str


def principal(name: str) -> str:
    """Return the name by which ACLs know a user or certificate."""
    return f"User:{name.removeprefix('User:')}"


def in_words(acls: Iterable[Acl]) -> list[AclInWords]:
    """Describe ACLs, in order and without duplicates."""

    def describe(acl: Acl) -> AclInWords:
        kind = _word(acl.resource.name)
        pattern = f"{acl.name}*" if acl.pattern.name == "PREFIXED" else acl.name
        resource, name = kind if kind == "cluster" else f"{kind} {pattern}", acl.principal.removeprefix("User:")
        return AclInWords(name, _word(acl.permission.name), _word(acl.operation.name), resource, acl.host)

    return sorted(set(map(describe, acls)))


def _acls(who: str, host: str, rule: tuple[str, str, str, str]) -> Iterable[Acl]:
    permission, operations, kind, pattern = rule
    resource = ResourceType[kind]
    if "*" in pattern[:-1]:
        raise ConfigError(f"{pattern!r}: * is allowed only at the end of a name")
    matching, name = parse_pattern(CLUSTER if resource is ResourceType.CLUSTER else pattern)
    possible = {one.name.replace("_", ""): one for one in (*OPERATIONS[resource], Operation.ALL)}
    for word in operations.split(","):
        operation = possible.get("".join(filter(str.isalpha, word.upper())))
        if operation is None:
            words = ", ".join(_word(one.name) for one in possible.values())
            raise ConfigError(f"{word!r} is not an operation on a {_word(kind)}", hint=f"use one of: {words}")
        yield Acl(resource, matching, name, who, host, operation, Permission[permission])


def _word(name: str) -> str:
    return "stream" if name == "TOPIC" else name.lower().replace("_", "-")
