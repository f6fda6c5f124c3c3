"""Lists Tidegate's internal streams: their settings, who may use them, and what a move or a restore carries.

Each stream is created with one partition. The constant for its name is in the module that has its records' format.
"""

import hashlib
from collections.abc import Callable, Mapping, Sequence
from enum import Enum
from typing import Final, Literal, NamedTuple

from tidegate_wire.uplink.commands import CANCEL_TOPIC, EXPIRES_S_MAX, Command
from tidegate_wire.uplink.json_fields import UplinkMessageError

OWN_PREFIXES: Final = ("tidegate.", "__")
"""Tidegate's and Kafka's own streams begin with these. They hold password hashes, and every group's offsets."""

ERASURES_PREFIX: Final = "tidegate.erasures."
"""A reader of some streams may not learn of erases in other databases, so the records for its sink are kept apart."""

_DAY_MS: Final = 86_400_000
_MIB: Final = 1024**2

COMMANDS_KEPT_MS: Final = EXPIRES_S_MAX * 1000 + _DAY_MS
OUTCOMES_KEPT_MS: Final = COMMANDS_KEPT_MS + 4 * _DAY_MS
"""Outcomes are kept longer than commands. Otherwise a finished command would look new."""

SITE_OFFLINE_MS_MAX: Final = (3_650 + 365) * _DAY_MS
"""How long a site can be offline and still come back: the longest lifetime of its certificate, and one more year.

The built-in core remembers an idle producer for this long. A retention that is as long ends no state too early.
"""

COMPACTION_LAG: Final = "min.compaction.lag.ms"
NEVER_COMPACTED_MS: Final = 100 * 365 * _DAY_MS
"""With this lag, a compacted stream keeps every record, although a cluster may forbid an unlimited retention."""


class Kind(Enum):
    """The streams whose records a move carries, in the order in which it copies them."""

    SITES = "the site list"
    OUTCOMES = "outcomes of commands"
    COMMANDS = "commands and desired configuration"
    EDGES = "last status reports"
    LOSSES = "loss records"
    BIRTHS = "Sparkplug births"
    LATEST = "latest values"
    MAPPINGS = "mappings"
    ERASURES = "records of erased readings"
    DESIRED = "the desired state of sites"
    STREAMS = "recorded settings of streams"
    ALARMS = "raised and cleared alarms"
    ALARM_STATE = "the alarm service's state"

    @property
    def is_table(self) -> bool:
        """Whether only the last record of each key counts. In the other streams, every record does."""
        return self not in (Kind.SITES, Kind.OUTCOMES, Kind.COMMANDS, Kind.LOSSES, Kind.ALARMS)


Client = Literal[
    "bridge", "monitor", "commander", "fleet", "alarms", "bridge-certificate", "values", "completeness", "erasures"
]
"""A role of `tidegate acl`, a bridge's certificate at the built-in core, or what a reader or a sink uses."""


class Rule(NamedTuple):
    """Allows or denies operations on a stream, in addition to the wildcards that bridges and monitors have."""

    operations: str
    clients: Sequence[Client]
    is_denied: bool = False
    is_prefix: bool = False
    """Whether it covers every stream whose name begins with this stream's."""


class InternalStream(NamedTuple):
    """A row of the table."""

    moved_as: Kind | None
    """None if the records describe one cluster or one moment, so that a move leaves them behind."""
    settings: Mapping[str, str]
    """What a promise needs. If the cluster refuses one of these, the stream does without it, and `status` says so."""
    optional_settings: Mapping[str, str] = {}
    """What is only tuning. The stream's creator leaves out those that the cluster refuses."""
    rules: Sequence[Rule] = ()
    restored: Callable[[bytes, bytes | None], bool] | None = None
    """Says by key and value whether a record is an operator's change. Those return after a restore (ADR 0056)."""
    at_stake: str = ""
    """What happens without `settings`."""
    has_secrets: bool = False
    """Whether its records can hold password hashes, or the password of a site's proxy."""
    is_rewritten: bool = False
    """Whether its keys are written again all the time, so that it would fill a disk if it were kept forever."""
    bridge_may: str = "write,create"
    """What a bridge does with it, besides reading."""


def _is_any(_key: bytes, _value: bytes | None) -> bool:
    return True


def _is_tombstone(_key: bytes, value: bytes | None) -> bool:
    return value is None


def _is_mute_or_retirement(key: bytes, _value: bytes | None) -> bool:
    return key.startswith((b"mute/", b"retired/"))


def _is_cancellation(key: bytes, value: bytes | None) -> bool:
    """Other commands don't return, because a device might carry them out twice."""
    try:
        return CANCEL_TOPIC.encode() in (value or b"") and bool(Command.from_record("", 0, 0, key, value).cancels)
    except UplinkMessageError:
        return False


_COMPACTED: Final = {"cleanup.policy": "compact"}
_PROMPTLY: Final = {"segment.bytes": str(8 * _MIB), "min.cleanable.dirty.ratio": "0.2"}
"""Compaction leaves the newest segment alone. By default that holds a week or 1 GiB, which each reader has to read."""
_DAILY: Final = {"segment.bytes": str(64 * _MIB), "segment.ms": str(_DAY_MS)}
_EVERY_RECORD: Final = {COMPACTION_LAG: str(NEVER_COMPACTED_MS)}
_CLUSTER_TIME: Final = {"message.timestamp.type": "LogAppendTime"}

_ALARMS_READ: Final = Rule("read", ["alarms"])
_ALARMS_OWN: Final = Rule("read,write,create", ["alarms"])
_FLEET_OWNS: Final = Rule("read,write", ["fleet"], is_prefix=True)
_NOT_BY_BRIDGES: Final = Rule("write", ["bridge", "bridge-certificate"], is_denied=True)
"""A forged record would outlast the bridge that wrote it."""

_DESIRED_AT_STAKE: Final = "the gateway forgets the sites' desired configuration and accounts"
_REPORTS_AT_STAKE: Final = "`status` forgets the sites and bridges that are offline for longer"
_COMMANDS_AT_STAKE: Final = "a command is dropped without an outcome if its site is offline for longer"
_ALARMS_AT_STAKE: Final = "the alarm service forgets open alarms and mutes"

INTERNAL_STREAMS: Final[Mapping[str, InternalStream]] = {
    "tidegate.sites": InternalStream(
        Kind.SITES,
        _COMPACTED,
        _EVERY_RECORD,
        [_ALARMS_READ],
        at_stake="the bridges then admit no site until `tidegate site sync`",
    ),
    "tidegate.outcomes": InternalStream(
        Kind.OUTCOMES,
        {"retention.ms": str(OUTCOMES_KEPT_MS), "retention.bytes": "-1"},
        rules=[Rule("read", ["commander", "fleet"])],
        has_secrets=True,
        at_stake=_COMMANDS_AT_STAKE,
    ),
    "tidegate.commands": InternalStream(
        Kind.COMMANDS,
        {"retention.ms": str(COMMANDS_KEPT_MS), "retention.bytes": "-1"},
        _CLUSTER_TIME,
        [Rule("read,write", ["commander"]), _FLEET_OWNS],
        has_secrets=True,
        restored=_is_cancellation,
        at_stake=_COMMANDS_AT_STAKE,
    ),
    "tidegate.edges": InternalStream(
        Kind.EDGES,
        _COMPACTED,
        _PROMPTLY,
        [Rule("read", ["commander", "fleet", "alarms", "completeness"])],
        at_stake=_REPORTS_AT_STAKE,
        is_rewritten=True,
    ),
    "tidegate.losses": InternalStream(Kind.LOSSES, {}, rules=[Rule("read", ["alarms", "completeness"])]),
    "tidegate.births": InternalStream(
        Kind.BIRTHS, _COMPACTED, _PROMPTLY, [_ALARMS_READ], at_stake="readers can't resolve older Sparkplug aliases"
    ),
    "tidegate.mappings": InternalStream(
        Kind.MAPPINGS,
        _COMPACTED,
        rules=[Rule("read", ["alarms", "values"])],
        restored=_is_any,
        at_stake="the gateway forgets its mappings",
        bridge_may="",
    ),
    "tidegate.erasures": InternalStream(
        Kind.ERASURES,
        _COMPACTED,
        rules=[Rule("read", ["erasures"]), _NOT_BY_BRIDGES._replace(is_prefix=True)],
        restored=_is_any,
        at_stake="a restored database gets erased readings back",
        bridge_may="",
    ),
    "tidegate.desired.accounts": InternalStream(
        Kind.DESIRED,
        _COMPACTED,
        _PROMPTLY,
        [_NOT_BY_BRIDGES],
        has_secrets=True,
        restored=_is_any,
        at_stake=_DESIRED_AT_STAKE,
        bridge_may="create",
    ),
    "tidegate.convergence": InternalStream(
        Kind.DESIRED,
        _COMPACTED,
        _PROMPTLY,
        [Rule("read", ["fleet"])],
        has_secrets=True,
        at_stake="the gateway forgets how far its rollouts are",
        is_rewritten=True,
    ),
    "tidegate.desired": InternalStream(
        Kind.DESIRED,
        _COMPACTED,
        _PROMPTLY,
        [_FLEET_OWNS, _NOT_BY_BRIDGES],
        has_secrets=True,
        restored=_is_any,
        at_stake=_DESIRED_AT_STAKE,
        bridge_may="create",
    ),
    "tidegate.fleet.readers": InternalStream(
        Kind.MAPPINGS,
        _COMPACTED,
        restored=_is_any,
        at_stake="readers of some streams get no mappings for new sites",
        bridge_may="",
    ),
    "tidegate.fleet.sites": InternalStream(
        None,
        _COMPACTED,
        _PROMPTLY,
        [_ALARMS_READ],
        at_stake="the alarm service lacks the sites' labels while no bridge runs",
        is_rewritten=True,
    ),
    "tidegate.fleet.commands": InternalStream(None, {}, {"retention.ms": str(OUTCOMES_KEPT_MS)}),
    "tidegate.streams": InternalStream(
        Kind.STREAMS, _COMPACTED, _PROMPTLY, [_ALARMS_READ], at_stake="the gateway forgets which topics are its own"
    ),
    "tidegate.alarms": InternalStream(
        Kind.ALARMS,
        {"retention.ms": str(90 * _DAY_MS)},
        {"retention.bytes": str(1024 * _MIB)},
        [_ALARMS_OWN, Rule("write,create", ["bridge", "bridge-certificate"], is_denied=True, is_prefix=True)],
        at_stake="the history of alarms is no longer than that",
        bridge_may="",
    ),
    "tidegate.alarms.open": InternalStream(
        Kind.ALARM_STATE, _COMPACTED, _DAILY, [_ALARMS_OWN], at_stake=_ALARMS_AT_STAKE, bridge_may=""
    ),
    "tidegate.alarms.state": InternalStream(
        Kind.ALARM_STATE,
        _COMPACTED,
        _DAILY,
        [_ALARMS_OWN],
        restored=_is_mute_or_retirement,
        at_stake=_ALARMS_AT_STAKE,
        is_rewritten=True,
        bridge_may="",
    ),
    "tidegate.bridges": InternalStream(
        None,
        _COMPACTED,
        _PROMPTLY,
        [Rule("read", ["commander", "fleet", "alarms"])],
        restored=_is_tombstone,
        at_stake=_REPORTS_AT_STAKE,
        is_rewritten=True,
    ),
    "tidegate.producers": InternalStream(
        None,
        _COMPACTED,
        _PROMPTLY,
        [Rule("alter-configs", ["bridge-certificate"])],  # to raise the retention that an earlier version has chosen
        at_stake="a site that is offline for longer may store its last batches twice",
        is_rewritten=True,
    ),
    "tidegate.watches": InternalStream(
        None,
        {},
        {"retention.ms": "3600000"},
        [Rule("write", ["monitor", "alarms", "completeness"])],
        bridge_may="create",
    ),
    "tidegate.batches": InternalStream(
        None, {}, {"retention.ms": "3600000", "retention.bytes": str(64 * _MIB), "segment.bytes": str(16 * _MIB)}
    ),
    "tidegate.retention": InternalStream(
        None, _COMPACTED, _PROMPTLY, [_ALARMS_READ], at_stake="streams then keep their events forever"
    ),
    "tidegate.arrivals": InternalStream(
        None,
        _COMPACTED | _CLUSTER_TIME,
        {"segment.bytes": str(_MIB)},
        at_stake="streams keep their events for longer than their retention",
        is_rewritten=True,
    ),
    "tidegate.moves": InternalStream(
        None,
        _COMPACTED,
        _EVERY_RECORD,
        at_stake="a bridge can then use a cluster that the gateway has left",
        bridge_may="",
    ),
}

FAMILIES: Final[Mapping[str, InternalStream]] = {
    "tidegate.commands.": INTERNAL_STREAMS["tidegate.commands"]._replace(rules=()),
    ERASURES_PREFIX: INTERNAL_STREAMS["tidegate.erasures"]._replace(rules=()),
    "tidegate.mappings.": InternalStream(
        Kind.MAPPINGS, _COMPACTED, _PROMPTLY, at_stake="a reader of some streams loses its mappings"
    ),
    # A copy is only needed until the backlog has drained. Retention removes the keys that are no longer used.
    "tidegate.latest.": InternalStream(
        Kind.LATEST,
        {},
        {
            "cleanup.policy": "compact,delete",
            "retention.ms": str(7 * _DAY_MS),
            "retention.bytes": str(1024 * _MIB),
            "segment.bytes": str(16 * _MIB),
        },
    ),
}
"""The prefixes of the streams that exist once for each command channel, reader, or stream of events."""

SECRET_STREAMS: Final = (
    *(name for name, row in INTERNAL_STREAMS.items() if row.has_secrets),
    *(f"{prefix}*" for prefix, row in FAMILIES.items() if row.has_secrets),
)
"""The roles `monitor` and `alarms` may read none of these. A prefix ends in *."""


def erasures_prefix(login: str) -> str:
    """Return how the names of a login's own streams of erasures begin."""
    return ERASURES_PREFIX + hashlib.sha256(login.encode()).hexdigest()[:8]


def find_internal(stream: str) -> InternalStream | None:
    """Return a stream's row, or that of its family."""
    by_prefix = (row for prefix, row in FAMILIES.items() if stream.startswith(prefix))
    return INTERNAL_STREAMS.get(stream) or next(by_prefix, None)


def rights_of(client: Client, *, denied: bool = False) -> list[tuple[str, str]]:
    """Return each operation and stream that the table allows a client, or denies it. A prefix ends in *."""
    return [
        (operation, f"{name}*" if rule.is_prefix else name)
        for name, row in INTERNAL_STREAMS.items()
        for rule in row.rules
        if client in rule.clients and rule.is_denied == denied
        for operation in rule.operations.split(",")
    ]


def streams_of(client: Client, operation: str, *, denied: bool = False) -> list[str]:
    """Return the streams of `rights_of` for one operation."""
    return [stream for one, stream in rights_of(client, denied=denied) if one == operation]
