"""Lists the permissions that each API needs, and decides what one client may do.

Decisions are cached until an ACL changes. An API that is not listed in `NEEDS` is not served. Handlers ask about a
topic, a group or the cluster, and `NEEDS` supplies the operation.
"""

from collections.abc import Callable, Sequence
from fnmatch import fnmatchcase
from typing import Final, NamedTuple

import structlog

from tidegate_core.log.identity import METADATA_TOPIC
from tidegate_core.protocol.error_codes import KafkaError
from tidegate_core.protocol.versions import Api
from tidegate_runtime.tls.certificates import Certificate
from tidegate_wire.errors import ConfigError
from tidegate_wire.internal_streams import streams_of
from tidegate_wire.kafka.acls import CLUSTER, NAME_CHARS_MAX, OPERATIONS, AclBook, Operation, ResourceType
from tidegate_wire.kafka.messages import ErrorCode

READ, WRITE, CREATE, DELETE = Operation.READ, Operation.WRITE, Operation.CREATE, Operation.DELETE
ALTER, DESCRIBE = Operation.ALTER, Operation.DESCRIBE


class Needs(NamedTuple):
    """The operation that an API needs on each type of resource, or None if it does not touch that type."""

    topic: Operation | None = None
    group: Operation | None = None
    cluster: Operation | None = None


NEEDS: Final[dict[int, Needs]] = {
    Api.API_VERSIONS: Needs(),
    Api.METADATA: Needs(topic=DESCRIBE, cluster=DESCRIBE),  # the cluster's only to list its authorized operations
    Api.DESCRIBE_CLUSTER: Needs(cluster=DESCRIBE),  # the same
    Api.DESCRIBE_TOPIC_PARTITIONS: Needs(topic=DESCRIBE),
    # Records.
    Api.PRODUCE: Needs(topic=WRITE),
    Api.INIT_PRODUCER_ID: Needs(topic=WRITE, cluster=Operation.IDEMPOTENT_WRITE),  # either is enough, on any topic
    Api.LOOK_UP_BATCHES: Needs(topic=WRITE),  # it reveals no record, and can make a partition jump
    Api.FETCH: Needs(topic=READ),
    Api.LIST_OFFSETS: Needs(topic=DESCRIBE),
    Api.OFFSET_FOR_LEADER_EPOCH: Needs(topic=DESCRIBE),
    Api.DELETE_RECORDS: Needs(topic=DELETE),
    # Groups.
    Api.FIND_COORDINATOR: Needs(group=DESCRIBE),
    Api.JOIN_GROUP: Needs(group=READ),
    Api.SYNC_GROUP: Needs(group=READ),
    Api.HEARTBEAT: Needs(group=READ),
    Api.LEAVE_GROUP: Needs(group=READ),
    Api.CONSUMER_GROUP_HEARTBEAT: Needs(group=READ, topic=DESCRIBE),
    Api.CONSUMER_GROUP_DESCRIBE: Needs(group=DESCRIBE, topic=DESCRIBE),
    Api.OFFSET_COMMIT: Needs(group=READ, topic=READ),
    Api.OFFSET_FETCH: Needs(group=DESCRIBE, topic=DESCRIBE),
    Api.OFFSET_DELETE: Needs(group=DELETE, topic=READ),
    Api.LIST_GROUPS: Needs(group=DESCRIBE, cluster=DESCRIBE),  # either is enough
    Api.DESCRIBE_GROUPS: Needs(group=DESCRIBE),
    Api.DELETE_GROUPS: Needs(group=DELETE),
    # Topics and settings.
    Api.CREATE_TOPICS: Needs(topic=CREATE, cluster=CREATE),  # either is enough
    Api.DELETE_TOPICS: Needs(topic=DELETE),
    Api.CREATE_PARTITIONS: Needs(topic=ALTER),
    Api.DESCRIBE_CONFIGS: Needs(topic=Operation.DESCRIBE_CONFIGS, cluster=Operation.DESCRIBE_CONFIGS),
    Api.ALTER_CONFIGS: Needs(topic=Operation.ALTER_CONFIGS, cluster=Operation.ALTER_CONFIGS),
    Api.INCREMENTAL_ALTER_CONFIGS: Needs(topic=Operation.ALTER_CONFIGS, cluster=Operation.ALTER_CONFIGS),
    # The cluster.
    Api.DESCRIBE_LOG_DIRS: Needs(cluster=DESCRIBE),
    Api.DESCRIBE_QUORUM: Needs(cluster=DESCRIBE),
    Api.LIST_PARTITION_REASSIGNMENTS: Needs(cluster=DESCRIBE),
    Api.ALTER_PARTITION_REASSIGNMENTS: Needs(cluster=ALTER),
    Api.ELECT_LEADERS: Needs(cluster=ALTER),
    Api.UNREGISTER_BROKER: Needs(cluster=ALTER),
    Api.ADD_RAFT_VOTER: Needs(cluster=ALTER),
    Api.REMOVE_RAFT_VOTER: Needs(cluster=ALTER),
    Api.DESCRIBE_ACLS: Needs(cluster=DESCRIBE),
    Api.CREATE_ACLS: Needs(cluster=ALTER),
    Api.DELETE_ACLS: Needs(cluster=ALTER),
    Api.ALLOCATE_PRODUCER_IDS: Needs(cluster=Operation.CLUSTER_ACTION),
    Api.BROKER_REGISTRATION: Needs(cluster=Operation.CLUSTER_ACTION),
    # Users.
    Api.SASL_HANDSHAKE: Needs(),
    Api.SASL_AUTHENTICATE: Needs(),
    Api.DESCRIBE_CLIENT_QUOTAS: Needs(cluster=Operation.DESCRIBE_CONFIGS),
    Api.DESCRIBE_USER_SCRAM_CREDENTIALS: Needs(cluster=DESCRIBE),
    Api.ALTER_USER_SCRAM_CREDENTIALS: Needs(cluster=ALTER),
}


DECISIONS_MAX: Final = 256
"""The most decisions cached per connection, about 200 bytes each. The cache is cleared when it is full."""

REFUSALS_LOGGED_MAX: Final = 100
"""The most distinct refusals logged per REFUSALS_AGAIN_MS. More are only counted, so a client can't flood the log."""

REFUSALS_AGAIN_MS: Final = 300_000
"""After this time a refusal is logged again, so that it appears in the recent log."""

_CODES: Final = {
    ResourceType.TOPIC: ErrorCode.topic_authorization_failed,
    ResourceType.GROUP: ErrorCode.group_authorization_failed,
    ResourceType.CLUSTER: ErrorCode.cluster_authorization_failed,
}

_NOT_NEEDED: Final = DESCRIBE, ResourceType.GROUP, "tidegate-without-group"
"""librdkafka asks for this when the SDK reads without a group. The refusal is harmless, so it is not logged."""

_SUPERUSERS_ROLES: Final = ("node", "admin")
_BRIDGE: Final = "Bridge:"
"""The principal prefix of a bridge certificate. Its permissions come from `_bridges_may`, not from ACLs."""

_log = structlog.get_logger()


def principal_for(name: str | None, role: str | None, superusers: Sequence[str]) -> str | None:
    """Return a client's principal on a closed core, or None for a superuser.

    If `superusers` is set, certificate roles are ignored.
    """
    if name in superusers if superusers else role in _SUPERUSERS_ROLES:
        return None
    return f"{_BRIDGE if role == 'bridge' and not superusers else 'User:'}{name or 'ANONYMOUS'}"


def check_is_node(own: Certificate, superusers: Sequence[str]) -> None:
    """Raise `ConfigError` if the other nodes of a closed core would not accept this certificate as a node's."""
    if principal_for(own.name, own.role, superusers) is None:
        return
    if superusers:
        raise ConfigError(
            f"superusers lacks {own.name!r}, as this node's certificate names it: the other nodes would refuse it",
            hint="list all core nodes in superusers, with the same list on every node",
        )
    raise ConfigError(
        f"tls_certificate has the role {own.role}: the other nodes would refuse it",
        hint="issue a node certificate with `tidegate pki issue NAME --role node`",
    )


def _bridges_may(operation: Operation, resource: ResourceType, name: str | None) -> bool:
    if resource is not ResourceType.TOPIC:
        return (operation, resource) == (Operation.DESCRIBE_CONFIGS, ResourceType.CLUSTER)
    if operation is READ:
        return name is None or name.startswith("tidegate.")
    word = operation.name.lower().replace("_", "-")
    for denied in (True, False):
        if any(fnmatchcase(name or "", one) for one in streams_of("bridge-certificate", word, denied=denied)):
            return not denied
    return operation in (WRITE, CREATE, DESCRIBE, Operation.DESCRIBE_CONFIGS)


class RefusalLog:
    """Logs a node's authorization failures, at a limited rate."""

    def __init__(self, clock_ms: Callable[[], int]) -> None:
        self._clock_ms = clock_ms
        self._since_ms = clock_ms()
        self._said: set[tuple[str, Operation, ResourceType, str]] = set()
        self._left_out = 0

    def note(self, principal: str, host: str, operation: Operation, resource: ResourceType, name: str) -> None:
        """Log an authorization failure, unless it was logged recently."""
        now_ms = self._clock_ms()
        if not 0 <= now_ms - self._since_ms < REFUSALS_AGAIN_MS:
            if self._left_out:
                _log.warning("more_access_refused", count=self._left_out)
            self._since_ms, self._left_out = now_ms, 0
            self._said.clear()
        refusal = principal, operation, resource, name
        if refusal in self._said or refusal[1:] == _NOT_NEEDED:
            return
        if len(self._said) >= REFUSALS_LOGGED_MAX:
            self._left_out += 1
            return
        self._said.add(refusal)
        missing = f"{operation.name} on {resource.name} {name[:NAME_CHARS_MAX]}"
        _log.warning("access_refused", principal=principal, host=host, missing=missing)


class Rights:
    """The permissions of one client that is not a superuser, connecting from one address."""

    __slots__ = ("_acls", "_decisions", "_refusals", "_version", "host", "principal")

    def __init__(self, principal: str, host: str, acls: AclBook, refusals: RefusalLog) -> None:
        self.principal = principal
        self.host = host
        self._acls = acls
        self._refusals = refusals
        self._version = acls.version
        self._decisions: dict[tuple[Operation | None, ResourceType, str | None], bool] = {}

    def allow(self, operation: Operation | None, resource: ResourceType, name: str | None) -> bool:
        """Return whether the operation is allowed. With `name` None, any one resource of the type is enough."""
        if self._version != self._acls.version:
            self._decisions.clear()
            self._version = self._acls.version
        asked = operation, resource, name
        decision = self._decisions.get(asked)
        if decision is not None:
            return decision
        assert operation is not None, "the table NEEDS has no entry for this operation"
        who = self.principal, self.host
        if self.principal.startswith(_BRIDGE):
            decision = _bridges_may(operation, resource, name)
        elif name is None:
            decision = self._acls.allows_any(*who, operation, resource)
        elif asked == (Operation.READ, ResourceType.TOPIC, METADATA_TOPIC):  # it holds the users' credentials
            may_alter = self._acls.allows(*who, Operation.ALTER, ResourceType.CLUSTER, CLUSTER)
            decision = may_alter and self._acls.allows(*who, operation, resource, name)
        else:
            decision = self._acls.allows(*who, operation, resource, name)
        if name is None or len(name) <= NAME_CHARS_MAX:
            if len(self._decisions) >= DECISIONS_MAX:
                self._decisions.clear()
            self._decisions[asked] = decision
        return decision

    def check(self, operation: Operation | None, resource: ResourceType, name: str) -> None:
        """Log the refusal and raise KafkaError (..._AUTHORIZATION_FAILED) unless the operation is allowed."""
        if self.allow(operation, resource, name):
            return
        assert operation is not None
        self._refusals.note(self.principal, self.host, operation, resource, name)
        word = operation.name.replace("_", " ").lower()
        what = "the cluster" if resource is ResourceType.CLUSTER else f"{resource.name.lower()} {name!r}"
        is_bridge = self.principal.startswith(_BRIDGE)
        why = "use another certificate" if is_bridge else "it needs an ACL, which an administrator can add"
        raise KafkaError(_CODES[resource], f"{self.principal} may not {word} {what}: {why}")

    def operations(self, resource: ResourceType, name: str) -> int:
        """Return the operations that the client may perform on a resource, as a bit field (KIP-430)."""
        return sum(1 << operation for operation in OPERATIONS[resource] if self.allow(operation, resource, name))


def all_operations(resource: ResourceType) -> int:
    """Return what `Rights.operations` would return for a superuser."""
    return sum(1 << operation for operation in OPERATIONS[resource])
