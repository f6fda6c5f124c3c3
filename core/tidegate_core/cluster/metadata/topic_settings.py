"""Validates topic names and Kafka's topic settings, and selects the settings that affect a log.

The behaviour behind some Kafka settings is fixed here. If no client can tell a value from what the core does, the topic
keeps that value, because tools such as Terraform compare it with the one that they have set. Any other value is ignored
with a warning, and the topic is described with the value in effect. A value is refused if it is malformed, or if
ignoring it could cost data or availability.
"""

import re
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from tidegate_core.cluster.groups.records import OFFSETS_TOPIC
from tidegate_core.errors import InvalidLogConfig
from tidegate_core.log.config import LogConfig
from tidegate_core.log.identity import METADATA_TOPIC
from tidegate_core.log.segment import INDEX_INTERVAL_BYTES
from tidegate_core.protocol.error_codes import KafkaError
from tidegate_runtime.kafka_client.topic_settings import NO_EFFECT
from tidegate_wire.kafka.messages import ErrorCode

TOPIC_NAME_BYTES_MAX: Final = 249
"""Kafka's limit. With "-", a partition number and a suffix, a directory's name stays below 255 bytes."""

INTERNAL_TOPICS: Final = frozenset({OFFSETS_TOPIC, METADATA_TOPIC})

_NAME: Final = re.compile(r"[a-zA-Z0-9._-]+")


def check_topic_name(name: str) -> None:
    """Raise KafkaError (INVALID_TOPIC_EXCEPTION) if `name` is not a valid topic name."""
    if _NAME.fullmatch(name) is None or name in {".", ".."} or len(name) > TOPIC_NAME_BYTES_MAX:
        raise KafkaError(
            ErrorCode.invalid_topic_exception,
            f"{name!r} is not a valid topic name: use 1 to {TOPIC_NAME_BYTES_MAX} of a-z, A-Z, 0-9, '.', '_' and '-'",
        )


def check_not_internal(name: str) -> None:
    """Raise KafkaError INVALID_TOPIC_EXCEPTION where `name` is a topic that only the cluster itself may change."""
    if name in INTERNAL_TOPICS:
        raise KafkaError(ErrorCode.invalid_topic_exception, f"{name} is an internal topic; clients can't change it")


MIN_INSYNC_REPLICAS: Final = "min.insync.replicas"


def _matches(pattern: str) -> Callable[[str], bool]:
    compiled = re.compile(pattern)
    return lambda text: compiled.fullmatch(text) is not None


class FixedSetting(NamedTuple):
    """A Kafka setting whose behaviour is fixed in the core."""

    is_allowed: Callable[[str], bool]
    value: str
    """The value that describes what the core does."""
    note: str
    """What the core does."""
    is_equivalent: Callable[[str], bool] = _matches(".*")
    """Whether an allowed value gives a client all that it would get from Apache Kafka."""
    is_stored: bool = True
    """Otherwise nodes of earlier releases don't know the name, and could not open a topic that has it."""


def _unstored(is_allowed: Callable[[str], bool], default: str, note: str) -> FixedSetting:
    return FixedSetting(is_allowed, default, note, lambda text: text.lower() == default, is_stored=False)


_NUMBER: Final = _matches(r"[0-9]{1,19}")
_INTEGER: Final = _matches(r"-?[0-9]{1,19}")
_BOOLEAN: Final = _matches("(?i:true|false)")
_FALSE: Final = _matches("(?i:false)")
_LONG_MAX: Final = str(2**63 - 1)
_INDEX_BYTES_MAX: Final = 2 * 1024 * 1024
"""The largest segment has 2 GiB, and its index has 24 bytes for each `INDEX_INTERVAL_BYTES`."""
_ANY_AGE: Final = f"old events are accepted however late they arrive; only {_LONG_MAX} is possible"
_OWN_DISKS: Final = "logs are kept on the nodes' own disks"
_FIXED_LEVEL: Final = "each codec has a fixed level"
_THROTTLED_REPLICAS: Final = FixedSetting(
    _matches(r"[0-9:,*]*"),
    "",
    "single replicas can't be throttled; set recovery_bytes_per_s on the nodes instead",
    _matches(""),
)

FIXED_SETTINGS: Final[Mapping[str, FixedSetting]] = {
    "unclean.leader.election.enable": FixedSetting(
        _FALSE, "false", "a leader has every acknowledged record; only 'false' is possible"
    ),
    "message.timestamp.before.max.ms": FixedSetting(_matches(_LONG_MAX), _LONG_MAX, _ANY_AGE),
    "remote.storage.enable": FixedSetting(_FALSE, "false", f"{_OWN_DISKS}; only 'false' is possible"),
    "flush.messages": FixedSetting(_NUMBER, "1", "every acknowledged record is synced, which meets any number"),
    "flush.ms": FixedSetting(_NUMBER, "0", "every acknowledged record is synced, which meets any number"),
    "file.delete.delay.ms": FixedSetting(_NUMBER, "0", "files are removed at once"),
    "index.interval.bytes": FixedSetting(_NUMBER, str(INDEX_INTERVAL_BYTES), "the index has a fixed density"),
    "segment.index.bytes": FixedSetting(
        _NUMBER, "10485760", "the index grows with its segment", lambda text: int(text) >= _INDEX_BYTES_MAX
    ),
    "segment.jitter.ms": FixedSetting(_NUMBER, "0", "segments are rolled without jitter", _matches("0+")),
    "preallocate": FixedSetting(_BOOLEAN, "false", "segments grow as they are written"),
    "message.downconversion.enable": FixedSetting(_BOOLEAN, "false", "older record formats are not served"),
    "message.format.version": FixedSetting(
        _matches(r"[0-9][0-9.]*(-IV[0-9]+)?"),
        "3.0-IV1",
        "older record formats are not stored",
        _matches(r"(0\.11|[1-9]).*"),
    ),
    "leader.replication.throttled.replicas": _THROTTLED_REPLICAS,
    "follower.replication.throttled.replicas": _THROTTLED_REPLICAS,
    "message.timestamp.difference.max.ms": _unstored(_matches(_LONG_MAX), _LONG_MAX, _ANY_AGE),
    "compression.gzip.level": _unstored(_INTEGER, "-1", _FIXED_LEVEL),
    "compression.lz4.level": _unstored(_INTEGER, "9", _FIXED_LEVEL),
    "compression.zstd.level": _unstored(_INTEGER, "3", _FIXED_LEVEL),
    "local.retention.bytes": _unstored(_INTEGER, "-2", _OWN_DISKS),
    "local.retention.ms": _unstored(_INTEGER, "-2", _OWN_DISKS),
    "remote.log.copy.disable": _unstored(_BOOLEAN, "false", _OWN_DISKS),
    "remote.log.delete.on.disable": _unstored(_BOOLEAN, "false", _OWN_DISKS),
}


def majority(replication_factor: int) -> int:
    """How many replicas have every acknowledged record on their disks."""
    return replication_factor // 2 + 1


def ignored_settings(settings: Mapping[str, str]) -> dict[str, str]:
    """Return the reason for each value that deserves a warning. Raise InvalidLogConfig for one that is refused."""
    ignored = {}
    for name, text in settings.items():
        if (fixed := FIXED_SETTINGS.get(name)) is not None:
            if not fixed.is_allowed(text):
                raise InvalidLogConfig(f"{name} = {text!r} is not valid: {fixed.note}")
            if not fixed.is_equivalent(text):
                ignored[name] = fixed.note
    return ignored


def kept_settings(settings: Mapping[str, str]) -> dict[str, str]:
    """Return the settings that a topic stores and reports. Raise InvalidLogConfig for a value that is refused."""
    left_out = {*ignored_settings(settings), *(name for name, fixed in FIXED_SETTINGS.items() if not fixed.is_stored)}
    return {name: text for name, text in settings.items() if name not in left_out}


def log_settings(settings: Mapping[str, str]) -> dict[str, str]:
    """Return the settings that affect a log. Raise InvalidLogConfig if `min.insync.replicas` is malformed."""
    own: dict[str, str] = {}
    for name, text in settings.items():
        if name == MIN_INSYNC_REPLICAS:
            if not _NUMBER(text) or int(text) < 1:
                raise InvalidLogConfig(f"{name} = {text!r} is not a number of replicas")
        elif name not in FIXED_SETTINGS:
            own[name] = text
    return own


def check_min_insync_replicas(settings: Mapping[str, str], replication_factor: int) -> None:
    """Raise InvalidLogConfig if `min.insync.replicas` is above a majority, which is all that an ack guarantees."""
    copies = majority(replication_factor)
    if int(settings.get(MIN_INSYNC_REPLICAS, "1")) > copies:
        raise InvalidLogConfig(
            f"{MIN_INSYNC_REPLICAS} = {settings[MIN_INSYNC_REPLICAS]}: with {replication_factor} replicas a record is "
            f"acknowledged when {copies} have it (a majority), and a higher value is not supported"
        )


def describe_settings(config: LogConfig, settings: Mapping[str, str], replication_factor: int) -> dict[str, str]:
    """Every setting of a topic by Kafka's name, and its value."""
    others = {name: fixed.value for name, fixed in FIXED_SETTINGS.items()}
    others[MIN_INSYNC_REPLICAS] = str(majority(replication_factor))
    values = config.to_names() | {name: settings.get(name, value) for name, value in others.items()}
    return dict(sorted(values.items()))


def note_on(name: str) -> str | None:
    """Return the explanation for a setting whose behaviour is fixed."""
    if name == MIN_INSYNC_REPLICAS:
        return f"{NO_EFFECT}an acknowledged record is always on the disks of a majority of the replicas"
    fixed = FIXED_SETTINGS.get(name)
    return None if fixed is None else NO_EFFECT + fixed.note
