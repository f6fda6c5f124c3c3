"""Decides which settings a Kafka cluster needs to keep Tidegate's promises, and finds those that are wrong. No I/O.

The bridge, `tidegate doctor` and `tidegate stream` all use this module, so they agree. The built-in core keeps the
promises without these settings.
"""

from collections.abc import Container, Iterator, Mapping
from dataclasses import dataclass, field
from decimal import Decimal, InvalidOperation
from typing import Final

from tidegate_wire.internal_streams import COMPACTION_LAG, OWN_PREFIXES, SITE_OFFLINE_MS_MAX, find_internal
from tidegate_wire.uplink.event import LOSS_STREAM
from tidegate_wire.uplink.latest import LATEST_PREFIX

RETENTION: Final = "retention.ms"
RETENTION_BYTES: Final = "retention.bytes"
CLEANUP_POLICY: Final = "cleanup.policy"
RETENTION_NEARLY_USED: Final = 0.8
"""An event that has used this share of its retention time or size counts as about to be deleted."""

MIN_IN_SYNC: Final = "min.insync.replicas"
MESSAGE_BYTES: Final = "max.message.bytes"
TIMESTAMP_TYPE: Final = "message.timestamp.type"
COMPRESSION: Final = "compression.type"
SEGMENT_BYTES: Final = "segment.bytes"
REPLICATION: Final = "replication factor"
PRODUCER_EXPIRATION: Final = "producer.id.expiration.ms"

REPLICAS: Final = 3
FOREVER: Final = -1
BATCH_BYTES_DEFAULT: Final = 1_000_000
"""The default of a bridge's `batch_bytes_max`."""

PRODUCER_EXPIRATION_MS_MAX: Final = 2**31 - 1
"""The largest value that Apache Kafka accepts: 24 days."""
PRODUCER_EXPIRATION_MS_MIN: Final = 7 * 24 * 3_600_000
"""One week, because edges can be offline for a weekend or longer."""

_SEGMENT_BYTES_FALLBACKS: Final = (50 * 1024**2, 128 * 1024**2)
"""The first is the minimum on Confluent Cloud. Kafka's default of 1 GiB would delay compaction much longer."""

_DAY_MS: Final = 86_400_000
_RETENTION_FALLBACKS_MS: Final = tuple(days * _DAY_MS for days in (60, 30, 14, 7, 3, 1))
"""What is tried if a cluster refuses a longer retention, because its refusal does not state the limit in a field."""
_BACKLOG_MS: Final = 30 * _DAY_MS
"""The retention that a stream of events asks for if Kafka must count it from the event time, and nobody chose one."""

_NO_LIMIT: Final = str(2**63 - 1)
_CENTURY_MS: Final = 100 * 365 * _DAY_MS
_AHEAD, _BEHIND = "message.timestamp.after.max.ms", "message.timestamp.before.max.ms"
_EITHER_WAY: Final = "message.timestamp.difference.max.ms"
"""Until Kafka 3.5, this one setting limited timestamps in both directions."""
_FLUSH, _UNCLEAN = "flush.messages", "unclean.leader.election.enable"

ANY_EVENT_TIME: Final = {_AHEAD: _NO_LIMIT}
"""Apache Kafka 4 refuses a whole batch for one event that is an hour ahead, and devices' clocks are often wrong.
Until 3.5 it had no such setting, and no such limit."""

ANY_CLIENT: Final = {COMPRESSION: "gzip"}
"""What a new stream gets, because gzip is the only codec that every Kafka client reads without a further library."""

STREAM_SETTINGS: Final = (
    *(RETENTION, RETENTION_BYTES, MIN_IN_SYNC, MESSAGE_BYTES, TIMESTAMP_TYPE, COMPRESSION),
    *(_AHEAD, _BEHIND, _EITHER_WAY, CLEANUP_POLICY, COMPACTION_LAG, _FLUSH, _UNCLEAN),
)
"""The topic settings that the bridge and `stream_problems` read."""

_DEFAULT_RETENTION: Final = {"log.retention.ms": 1, "log.retention.minutes": 60_000, "log.retention.hours": 3_600_000}
_DEFAULT_REPLICAS: Final = "default.replication.factor"
NODE_SETTINGS: Final = (*_DEFAULT_RETENTION, _DEFAULT_REPLICAS, MIN_IN_SYNC, PRODUCER_EXPIRATION)
"""The node settings that this module reads."""

_END_TXN, _ADD_RAFT_VOTER = 26, 80


def is_built_in_core(api_keys: Container[int]) -> bool:
    """Whether a node that offers these APIs is the built-in core. A client needs no permission to find that out.

    Every other cluster that can change its Raft voters also has transactions.
    """
    return _ADD_RAFT_VOTER in api_keys and _END_TXN not in api_keys


def has_device_events(stream: str) -> bool:
    """Whether this is one of the users' streams, or holds copies of their latest values."""
    return stream.startswith(LATEST_PREFIX) or not stream.startswith(OWN_PREFIXES)


def has_event_times(stream: str) -> bool:
    """Whether the timestamps of this stream's records come from the clocks of edges and devices."""
    return stream == LOSS_STREAM or has_device_events(stream)


def number(settings: Mapping[str, str], name: str) -> int | None:
    """Return a setting's value, or None if it is missing or is not a whole number."""
    try:
        return int(settings.get(name, ""))
    except ValueError:
        return None


# --- retention by arrival

_EMBEDDED_BASE_MS: Final = 8_433_000_000_000_000
_EMBEDDED_MS_MAX: Final = 10**12 - 1
"""Format 1 of retention by arrival added the retention to a huge number, and stored the sum as `retention.ms`."""

_CAPPED_MS: Final = 2**63 // 10**6
"""What a cluster that counts in nanoseconds, such as Redpanda, has made of that sum."""


def embedded_retention_ms(settings: Mapping[str, str]) -> int | None:
    """Return the retention by arrival of a stream that still has format 1, or None for any other stream."""
    retention_ms = (number(settings, RETENTION) or 0) - _EMBEDDED_BASE_MS
    return retention_ms if 0 <= retention_ms <= _EMBEDDED_MS_MAX else None


def needs_retention_record(stream: str, settings: Mapping[str, str]) -> bool:
    """Whether Kafka deletes nothing from a stream by time, so that its retention is in `tidegate.retention`."""
    return has_event_times(stream) and number(settings, RETENTION) == FOREVER


def deletes(settings: Mapping[str, str]) -> bool:
    """Whether retention applies to a topic. It does not apply to one that is only compacted."""
    return "delete" in settings.get(CLEANUP_POLICY, "delete")


def default_retention_ms(node: Mapping[str, str]) -> int | None:
    """Return the retention of topics that have none of their own, or None if the node does not reveal it."""
    for name, unit_ms in _DEFAULT_RETENTION.items():
        if (value := number(node, name)) is not None:
            return max(value * unit_ms, FOREVER)
    return None


def wanted_retention(stream: str, asked: Mapping[str, str]) -> str | None:
    """Return the `retention.ms` that a new stream's creator has chosen, or else that of an internal stream's row."""
    row = find_internal(stream)
    return {**(row.optional_settings if row else {}), **asked}.get(RETENTION)


def retention_to_record(requested: str | None, node: Mapping[str, str]) -> int | None:
    """Return the retention by arrival for a wanted `retention.ms`, or None if that is left for the cluster to refuse.

    If nothing is wanted, the cluster's default applies.
    """
    if requested is None:
        default_ms = default_retention_ms(node)
        return FOREVER if default_ms is None else default_ms  # a guess could delete events too early
    if (retention_ms := embedded_retention_ms({RETENTION: requested})) is None:
        retention_ms = number({RETENTION: requested}, RETENTION)
    return retention_ms if retention_ms is not None and FOREVER <= retention_ms < 2**63 else None


# --- reading back


NO_EFFECT: Final = "no effect: "
"""The built-in core begins the documentation of a setting with this if no value changes what it does."""


def differences(stream: str, requested: Mapping[str, str], stored: Mapping[str, str]) -> list[str]:
    """Describe each setting that a cluster has accepted, but has not stored. Hidden settings can't be compared."""
    return [
        f"stream {stream}: {name} was set to {value}, but the cluster reports {stored.get(name, 'no such setting')}"
        for name, value in requested.items()
        if stored and not has(stored, name, value)
    ]


def has(stored: Mapping[str, str], name: str, value: str) -> bool:
    """Whether a setting has this value, however the cluster spells it."""
    return name in stored and _normalized(stored[name]) == _normalized(value)


def _normalized(value: str) -> object:
    try:
        return str(Decimal(value).normalize())
    except InvalidOperation:
        return {word.strip() for word in value.lower().split(",")}


# --- new streams


@dataclass(frozen=True, slots=True, kw_only=True)
class StreamOptions:
    """Some of the options with which a stream is created."""

    replicas: int | None = None
    """None leaves the number to the cluster."""
    settings: Mapping[str, str] = field(default_factory=dict)

    def __or__(self, other: StreamOptions) -> StreamOptions:
        return StreamOptions(replicas=other.replicas or self.replicas, settings={**self.settings, **other.settings})


Safeguard = tuple[StreamOptions, ...]
"""The ways to protect a new stream against one risk, the best first. A cluster may refuse all of them."""


def optional_setting(name: str, value: str) -> Safeguard:
    """Return the ways to apply a setting that a stream can do without. A small segment size is raised if needed."""
    wanted_bytes = number({name: value}, SEGMENT_BYTES)
    larger = [str(size) for size in _SEGMENT_BYTES_FALLBACKS if wanted_bytes is not None and size > wanted_bytes]
    return tuple(StreamOptions(settings={name: one}) for one in (value, *larger))


def safeguards(stream: str, asked: StreamOptions, *, node: Mapping[str, str] | None, nodes: int) -> list[Safeguard]:
    """Return what to add to a new stream. For an internal stream, that includes all settings of its row.

    Args:
        stream: The stream's name.
        asked: What the stream's creator has chosen. It is kept, except for `retention.ms`: if the cluster accepts -1,
            the creator must write `retention_to_record` to `tidegate.retention`.
        node: The `NODE_SETTINGS` that the cluster reveals, or None for the built-in core.
        nodes: How many nodes are online.
    """
    row, is_of_events = find_internal(stream), has_event_times(stream)
    pinned = {**row.settings, **row.optional_settings} if row else {}
    if is_of_events:
        pinned |= ANY_EVENT_TIME | ANY_CLIENT
    if node is not None:
        pinned = {CLEANUP_POLICY: "delete"} | pinned | {_FLUSH: "1", _UNCLEAN: "false"}
        pinned |= {TIMESTAMP_TYPE: "CreateTime", _BEHIND: _NO_LIMIT} if is_of_events else {}
    ways = {name: optional_setting(name, value) for name, value in pinned.items() if name not in asked.settings}
    if node is None:
        return list(ways.values())
    if row and must_last(stream) and CLEANUP_POLICY in ways and RETENTION not in asked.settings:
        ways[CLEANUP_POLICY] += tuple(_other_ways_to_last(node, is_rewritten=row.is_rewritten))
    if RETENTION in ways:
        ways[RETENTION] += _retentions_below(int(pinned[RETENTION]), node)
    if is_of_events and retention_to_record(wanted_retention(stream, asked.settings), node) is not None:
        by_event_time = (
            () if RETENTION in asked.settings else ways.get(RETENTION, _retentions_below(_BACKLOG_MS + 1, node))
        )
        ways[RETENTION] = (*optional_setting(RETENTION, str(FOREVER)), *by_event_time)
    replication = tuple(_replication(asked, node, nodes))
    return [replication, *ways.values()] if replication else list(ways.values())


def _other_ways_to_last(node: Mapping[str, str], *, is_rewritten: bool) -> Iterator[StreamOptions]:
    """A policy may demand a retention of every topic, although it has no effect on a compacted one."""
    for step_ms in _RETENTION_FALLBACKS_MS:
        yield StreamOptions(settings={CLEANUP_POLICY: "compact", RETENTION: str(step_ms)})
    if not is_rewritten:
        yield StreamOptions(settings={RETENTION: str(FOREVER), RETENTION_BYTES: str(FOREVER)})
        yield StreamOptions(settings={RETENTION: str(FOREVER)})
        yield from _retentions_below(SITE_OFFLINE_MS_MAX, node)


def _retentions_below(limit_ms: int, node: Mapping[str, str]) -> Safeguard:
    """Return the shorter retentions to try, as long as they keep more than the cluster's default does."""
    default_ms = default_retention_ms(node) or 0
    steps_ms = (step_ms for step_ms in _RETENTION_FALLBACKS_MS if 0 <= default_ms < step_ms < limit_ms)
    return tuple(StreamOptions(settings={RETENTION: str(step_ms)}) for step_ms in steps_ms)


def _replication(asked: StreamOptions, node: Mapping[str, str], nodes: int) -> Iterator[StreamOptions]:
    default = number(node, _DEFAULT_REPLICAS) or 1
    # With two nodes online, the third may be restarting. Kafka places replicas on offline nodes too.
    replicas = REPLICAS if asked.replicas is None and default < REPLICAS and nodes > 1 else None
    needs_in_sync = MIN_IN_SYNC not in asked.settings and (number(node, MIN_IN_SYNC) or 1) < 2
    if needs_in_sync and (asked.replicas or replicas or default) >= REPLICAS:
        yield StreamOptions(replicas=replicas, settings={MIN_IN_SYNC: "2"})
    if replicas:
        yield from (StreamOptions(replicas=count) for count in range(replicas, default, -1))


# --- existing streams


@dataclass(frozen=True, slots=True, kw_only=True)
class Problem:
    """A setting that breaks one of the promises."""

    setting: str
    text: str
    """What is wrong and what can happen. It does not name the stream, so that streams can be listed together."""
    fix: Mapping[str, str] = field(default_factory=dict)
    """The topic settings that correct it. It is empty if topic settings can't.

    In a stream with event times, its `retention.ms` is the retention by arrival.
    """


NO_TOPIC_IDS: Final = Problem(
    setting="topic ids",
    text="the cluster has no topic ids, so retention by time deletes nothing, and its disks fill up",
)
"""Without ids, a bridge could take a recreated topic for the old one, and delete events that have just arrived."""
TOPIC_IDS_REMEDY: Final = (
    "upgrade it to Apache Kafka 2.8 or later, or limit each stream with `tidegate stream alter NAME --retention-size "
    "SIZE --retention forever`"
)


def stream_problems(
    stream: str, settings: Mapping[str, str], *, replicas: int, batch_bytes: int = BATCH_BYTES_DEFAULT
) -> list[Problem]:
    """Judge a stream on a cluster other than the built-in core. A setting that is not revealed is not judged."""
    found = list(_time_problems(stream, settings)) if has_event_times(stream) else []

    def wrong(setting: str, value: str, consequence: str) -> None:
        text = f"{setting} is {settings[setting]}, so {consequence}"
        found.append(Problem(setting=setting, text=text, fix={setting: value}))

    found += table_problems(stream, settings)
    if replicas < REPLICAS:
        text = f"the {REPLICATION} is {replicas}, so the loss of one disk can lose acknowledged events"
        found.append(Problem(setting=REPLICATION, text=text))
    elif number(settings, MIN_IN_SYNC) == 1:
        wrong(MIN_IN_SYNC, "2", "an acknowledged event may exist on only one node")
    if (number(settings, _FLUSH) or 1) > 1:
        text = f"{_FLUSH} is not 1, so acknowledged events are lost if the nodes lose power together"
        found.append(Problem(setting=_FLUSH, text=text, fix={_FLUSH: "1"}))
    if settings.get(_UNCLEAN, "").lower() == "true":
        wrong(_UNCLEAN, "false", "a replica that lacks acknowledged events can become the leader")
    if (size_bytes := number(settings, MESSAGE_BYTES)) is not None and size_bytes < batch_bytes:
        wrong(MESSAGE_BYTES, str(batch_bytes), "a larger event can't be stored")
    return found


def must_last(stream: str) -> bool:
    """Whether this is an internal stream whose records no retention may end."""
    return (row := find_internal(stream)) is not None and row.settings.get(CLEANUP_POLICY) == "compact"


def table_problems(stream: str, settings: Mapping[str, str]) -> Iterator[Problem]:
    """Compare an internal stream with the settings that its row needs."""
    if (row := find_internal(stream)) is None:
        return
    wanted_ms = SITE_OFFLINE_MS_MAX if must_last(stream) else number(row.settings, RETENTION)
    kept_ms, kept_bytes = number(settings, RETENTION), number(settings, RETENTION_BYTES)
    limit, name = "", RETENTION
    if wanted_ms is not None and kept_ms is not None and 0 <= kept_ms < wanted_ms:
        limit = f"after {_duration(kept_ms)}"
    elif (must_last(stream) or RETENTION_BYTES in row.settings) and kept_bytes is not None and kept_bytes >= 0:
        limit, name = f"beyond {kept_bytes:,} bytes", RETENTION_BYTES
    if limit and deletes(settings):
        name = CLEANUP_POLICY if must_last(stream) else name
        text = f"retention deletes the records {limit}, so {row.at_stake}"
        yield Problem(setting=name, text=text, fix={name: row.settings[name]})
    if (wanted := row.settings.get(TIMESTAMP_TYPE)) and settings.get(TIMESTAMP_TYPE, wanted) != wanted:
        text = f"{TIMESTAMP_TYPE} is {settings[TIMESTAMP_TYPE]}, so {row.at_stake}"
        yield Problem(setting=TIMESTAMP_TYPE, text=text, fix={TIMESTAMP_TYPE: wanted})


def _duration(duration_ms: int) -> str:
    units = (("days", _DAY_MS), ("hours", 3_600_000), ("minutes", 60_000))
    unit, unit_ms = next((one for one in units if duration_ms >= 2 * one[1]), ("seconds", 1_000))
    return f"{duration_ms / unit_ms:.4g} {unit}"


def _time_problems(stream: str, settings: Mapping[str, str]) -> Iterator[Problem]:
    retention_ms = number(settings, RETENTION)
    if (embedded_ms := embedded_retention_ms(settings)) is not None:
        text = f"{RETENTION} is the huge number of an earlier version, with which tiered storage may free nothing"
        yield Problem(setting=RETENTION, text=text, fix={RETENTION: str(embedded_ms)})
    elif retention_ms == _CAPPED_MS:
        text = f"the cluster has capped {RETENTION}, so nothing is deleted until you set the retention again"
        yield Problem(setting=RETENTION, text=text)
    is_limited = deletes(settings) and retention_ms is not None and 0 <= retention_ms < _CENTURY_MS
    retention = {RETENTION: str(retention_ms)} if is_limited else {}
    if settings.get(TIMESTAMP_TYPE) == "LogAppendTime":
        text = f"{TIMESTAMP_TYPE} is LogAppendTime, so readers get the arrival time instead of the event time"
        # These must change together, because LogAppendTime hides the other problems with timestamps.
        fix = {TIMESTAMP_TYPE: "CreateTime", **retention, **dict.fromkeys(_timestamp_limits(settings), _NO_LIMIT)}
        yield Problem(setting=TIMESTAMP_TYPE, text=text, fix=fix)
        return
    if retention:
        what = "a copy of a latest value" if stream.startswith(LATEST_PREFIX) else "a backlog"
        text = (
            f"retention counts from each event's own timestamp, so {what} may be at most "
            f"{_duration(retention_ms or 0)} old, or Kafka can delete it before it is read"
        )
        yield Problem(setting=RETENTION, text=text, fix=retention)
    for name in _timestamp_limits(settings):
        text = f"{name} is {settings[name]}, so Kafka rejects a whole batch for one timestamp that is further off"
        yield Problem(setting=name, text=text, fix={name: _NO_LIMIT})


def _timestamp_limits(settings: Mapping[str, str]) -> list[str]:
    limits = {name: number(settings, name) for name in (_AHEAD, _BEHIND, _EITHER_WAY)}
    return [name for name, limit_ms in limits.items() if limit_ms is not None and limit_ms < _CENTURY_MS]


def expiration_problem(expiration_ms: int | None) -> Problem | None:
    """Judge a cluster's `producer.id.expiration.ms`."""
    if expiration_ms is None or expiration_ms >= PRODUCER_EXPIRATION_MS_MIN:
        return None
    text = (
        f"idle producers expire after {expiration_ms / 3_600_000:.3g} hours: an edge that is offline for longer may "
        "store its last batches twice"
    )
    return Problem(setting=PRODUCER_EXPIRATION, text=text)
