"""Defines Kafka ACLs and evaluates them. No I/O. The numbers are those of Kafka's protocol (KIP-140).

An ACL allows or denies a principal an operation on the resources that match its pattern. Whatever is not allowed is
denied, and a deny overrides every allow. Sources: KIP-11, KIP-290 (prefixes), KIP-679 (write access to any topic).
"""

from collections.abc import Iterable, Iterator
from enum import IntEnum
from typing import Final, NamedTuple

NAME_CHARS_MAX: Final = 249
"""The longest pattern, which is the longest topic name. A longer group id can be matched by a prefix."""

EVERYBODY: Final = "User:*"
ANY_HOST: Final = "*"
ANY_NAME: Final = "*"
CLUSTER: Final = "kafka-cluster"
"""The name of the only resource of type CLUSTER."""


class ResourceType(IntEnum):
    """The kind of resource that an ACL applies to."""

    TOPIC = 2
    GROUP = 3
    CLUSTER = 4


class PatternType(IntEnum):
    """Whether a pattern matches a whole name (or all names, with "*") or a prefix."""

    LITERAL = 3
    PREFIXED = 4


def parse_pattern(text: str) -> tuple[PatternType, str]:
    """Parse a name as commands take it: `plant-*` is a prefix, and `*` alone matches every name."""
    if text.endswith("*") and text != ANY_NAME:
        return PatternType.PREFIXED, text[:-1]
    return PatternType.LITERAL, text


class Operation(IntEnum):
    """An operation that an ACL allows or denies."""

    ALL = 2
    READ = 3
    WRITE = 4
    CREATE = 5
    DELETE = 6
    ALTER = 7
    DESCRIBE = 8
    CLUSTER_ACTION = 9
    DESCRIBE_CONFIGS = 10
    ALTER_CONFIGS = 11
    IDEMPOTENT_WRITE = 12


class Permission(IntEnum):
    """Whether an ACL allows or denies."""

    DENY = 2
    ALLOW = 3


OPERATIONS: Final = {
    ResourceType.TOPIC: (
        Operation.READ,
        Operation.WRITE,
        Operation.CREATE,
        Operation.DELETE,
        Operation.ALTER,
        Operation.DESCRIBE,
        Operation.DESCRIBE_CONFIGS,
        Operation.ALTER_CONFIGS,
    ),
    ResourceType.GROUP: (Operation.READ, Operation.DELETE, Operation.DESCRIBE),
    ResourceType.CLUSTER: (
        Operation.CREATE,
        Operation.ALTER,
        Operation.DESCRIBE,
        Operation.CLUSTER_ACTION,
        Operation.DESCRIBE_CONFIGS,
        Operation.ALTER_CONFIGS,
        Operation.IDEMPOTENT_WRITE,
    ),
}
"""What can be done to each type of resource."""

_IMPLIED_BY: Final = {
    Operation.DESCRIBE: {Operation.READ, Operation.WRITE, Operation.DELETE, Operation.ALTER},
    Operation.DESCRIBE_CONFIGS: {Operation.ALTER_CONFIGS},
}
_ALLOWED_BY: Final = {
    operation: frozenset({operation, Operation.ALL} | _IMPLIED_BY.get(operation, set())) for operation in Operation
}
"""For each operation, the operations whose permission implies it.

A deny applies only to the operation itself and through ALL.
"""


class Acl(NamedTuple):
    """One rule."""

    resource: ResourceType
    pattern: PatternType
    name: str
    principal: str
    """User:NAME, or User:* for everybody."""
    host: str
    """An IP address, or * for all."""
    operation: Operation
    permission: Permission

    def to_words(self) -> list[str]:
        """Return the ACL as text fields, for storage and display."""
        return [
            self.resource.name.lower(),
            self.pattern.name.lower(),
            self.name,
            self.principal,
            self.host,
            self.operation.name.lower(),
            self.permission.name.lower(),
        ]

    @classmethod
    def from_words(cls, words: Iterable[str]) -> Acl:
        """Read what `to_words` wrote.

        Raises:
            KeyError, ValueError: the fields are not valid.
        """
        resource, pattern, name, principal, host, operation, permission = words
        return cls(
            ResourceType[resource.upper()],
            PatternType[pattern.upper()],
            name,
            principal,
            host,
            Operation[operation.upper()],
            Permission[permission.upper()],
        )


ANY: Final = 1
"""In a filter, it matches every type, operation or permission."""

MATCH: Final = 2
"""As a filter's pattern type, it matches all patterns that apply to a resource of this name."""


class AclFilter(NamedTuple):
    """Selects ACLs, in the protocol's numbers. None and ANY match everything."""

    resource: int = ANY
    pattern: int = ANY
    name: str | None = None
    principal: str | None = None
    host: str | None = None
    operation: int = ANY
    permission: int = ANY

    def takes(self, acl: Acl) -> bool:
        """Whether an ACL matches the filter."""
        return (
            self.resource in (ANY, acl.resource)
            and self.operation in (ANY, acl.operation)
            and self.permission in (ANY, acl.permission)
            and self.principal in (None, acl.principal)
            and self.host in (None, acl.host)
            and self.pattern in (ANY, MATCH, acl.pattern)
            and self._takes_name(acl)
        )

    def _takes_name(self, acl: Acl) -> bool:
        if self.name is None or self.name == acl.name:
            return True
        if self.pattern != MATCH:
            return False
        return acl.name == ANY_NAME if acl.pattern is PatternType.LITERAL else self.name.startswith(acl.name)


_Pattern = tuple[ResourceType, PatternType, str]


class AclBook:
    """All ACLs of a cluster."""

    def __init__(self) -> None:
        self.version = 0
        """Increases with every change. A decision may be cached while it stays the same."""
        self._acls: dict[Acl, None] = {}
        self._by_pattern: dict[_Pattern, dict[str, list[Acl]]] = {}
        """The ACLs by pattern, and then by principal."""

    def __len__(self) -> int:
        return len(self._acls)

    def __iter__(self) -> Iterator[Acl]:
        return iter(self._acls)

    def __contains__(self, acl: Acl) -> bool:
        return acl in self._acls

    def add(self, acl: Acl) -> None:
        """Add an ACL."""
        if acl not in self._acls:
            self._acls[acl] = None
            self._by_pattern.setdefault(acl[:3], {}).setdefault(acl.principal, []).append(acl)
            self.version += 1

    def remove(self, acl: Acl) -> None:
        """Remove an ACL."""
        if acl in self._acls:
            del self._acls[acl]
            by_principal = self._by_pattern[acl[:3]]
            by_principal[acl.principal].remove(acl)
            if not by_principal[acl.principal]:
                del by_principal[acl.principal]
            if not by_principal:
                del self._by_pattern[acl[:3]]
            self.version += 1

    def begin_anew(self, other: AclBook) -> None:
        """Replace all ACLs with those of `other`."""
        self._acls, self._by_pattern = other._acls, other._by_pattern
        self.version += 1

    def allows(self, principal: str, host: str, operation: Operation, resource: ResourceType, name: str) -> bool:
        """Whether a principal, from this host, may do this to a resource."""
        is_allowed = False
        for acl in self._about(principal, resource, name):
            if acl.host not in (host, ANY_HOST):
                continue
            if acl.permission is Permission.DENY:
                if acl.operation in (operation, Operation.ALL):
                    return False
            elif acl.operation in _ALLOWED_BY[operation]:
                is_allowed = True
        return is_allowed

    def _about(self, principal: str, resource: ResourceType, name: str) -> Iterator[Acl]:
        """Return a principal's ACLs whose patterns match a resource."""
        patterns = [(PatternType.LITERAL, name), (PatternType.LITERAL, ANY_NAME)]
        patterns += ((PatternType.PREFIXED, name[:end]) for end in range(1, min(len(name), NAME_CHARS_MAX) + 1))
        for pattern, text in patterns:
            by_principal = self._by_pattern.get((resource, pattern, text))
            if by_principal is not None:
                yield from by_principal.get(principal, ())
                yield from by_principal.get(EVERYBODY, ())

    def allows_any(self, principal: str, host: str, operation: Operation, resource: ResourceType) -> bool:
        """Whether `allows` is true for at least one resource name, even if that resource does not exist yet
        (KIP-679).
        """
        allowed, denied = set(), set()
        for acl in self._acls:
            if acl.resource is resource and acl.principal in (principal, EVERYBODY) and acl.host in (host, ANY_HOST):
                if acl.permission is Permission.DENY:
                    if acl.operation in (operation, Operation.ALL):
                        denied.add((acl.pattern, acl.name))
                elif acl.operation in _ALLOWED_BY[operation]:
                    allowed.add((acl.pattern, acl.name))
        if (PatternType.LITERAL, ANY_NAME) in denied:
            return False
        return any(not _is_covered(pattern, name, denied) for pattern, name in allowed)


def _is_covered(pattern: PatternType, name: str, denied: set[tuple[PatternType, str]]) -> bool:
    """Whether deny rules other than "*" cover every name that a pattern matches."""
    if pattern is PatternType.LITERAL:
        if name == ANY_NAME:
            return False
        if (pattern, name) in denied:
            return True
    return any((PatternType.PREFIXED, name[:end]) in denied for end in range(1, len(name) + 1))
