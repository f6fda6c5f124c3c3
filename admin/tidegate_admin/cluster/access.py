"""Turns what an operator wants to allow or deny into ACLs, and ACLs back into words. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from tidegate_wire.errors import ConfigError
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

ALARMS_WRITES: Final = ("tidegate.alarms", "tidegate.alarms.open", "tidegate.alarms.state")
ALARMS_READS: Final = (
    *("tidegate.mappings", "tidegate.births", "tidegate.desired", "tidegate.sites"),  # for values and labels
    *("tidegate.edges", "tidegate.losses", "tidegate.bridges"),  # for each site's progress
    *("tidegate.convergence", "tidegate.streams", "tidegate.retention"),  # for the rest of what `status` finds
)
"""The alarm service also needs the users' streams, which its role leaves to the operator."""

ROLES: Final = {
    "bridge": (
        ("write,create,describe-configs", "TOPIC", "*"),
        ("read", "TOPIC", "tidegate.*"),
        ("describe-configs", "CLUSTER", ""),
    ),
    "monitor": (
        ("read,describe-configs", "TOPIC", "*"),
        ("write", "TOPIC", "tidegate.watches"),
        ("describe", "GROUP", "*"),
        ("describe,describe-configs", "CLUSTER", ""),
    ),
    "commander": (
        ("read,write", "TOPIC", "tidegate.commands"),
        ("read", "TOPIC", "tidegate.outcomes"),
        ("read", "TOPIC", "tidegate.edges"),
        ("read", "TOPIC", "tidegate.bridges"),
    ),
    "fleet": (
        ("read,write", "TOPIC", "tidegate.commands*"),
        ("read,write", "TOPIC", "tidegate.desired*"),
        ("read", "TOPIC", "tidegate.convergence"),
        ("read", "TOPIC", "tidegate.outcomes"),
        ("read", "TOPIC", "tidegate.edges"),
        ("read", "TOPIC", "tidegate.bridges"),
    ),
    "alarms": (
        *(("read,write,create", "TOPIC", stream) for stream in ALARMS_WRITES),
        *(("read", "TOPIC", stream) for stream in ALARMS_READS),
        ("write", "TOPIC", "tidegate.watches"),
        ("read", "GROUP", "tidegate-alarms"),
        ("describe,describe-configs", "TOPIC", "*"),
        ("describe", "GROUP", "*"),
        ("describe,describe-configs", "CLUSTER", ""),
    ),
}
"""The operations, resource type and name pattern of the ACLs that each kind of client needs."""

_DENIED: Final = {"bridge": (("write,create", "TOPIC", "tidegate.alarms*"),)}
"""What the wildcards of a role must leave out."""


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
        rules = [("ALLOW", *rule) for rule in ROLES.get(self.role or "", ())]
        rules += [("DENY", *rule) for rule in _DENIED.get(self.role or "", ())]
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
