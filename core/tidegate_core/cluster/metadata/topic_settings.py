"""Validates topic names and Kafka's topic settings, and selects the settings that affect a log.

Some Kafka settings have no effect here. Such a setting is accepted only with a value that the core already honours. Any
other value is refused with the reason, so that nobody relies on a setting that does nothing.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from tidegate_core.cluster.groups.records import OFFSETS_TOPIC
from tidegate_core.errors import InvalidLogConfig
from tidegate_core.log.config import LogConfig
from tidegate_core.log.identity import METADATA_TOPIC
from tidegate_core.protocol.error_codes import KafkaError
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


class FixedSetting(NamedTuple):
    """A Kafka setting whose behaviour is fixed in the core."""

    is_allowed: Callable[[str], bool]
    value: str
    """The value that describes what the core does."""
    note: str
    """Why no other value is accepted, or why the value has no effect."""


def _matches(pattern: str) -> Callable[[str], bool]:
    compiled = re.compile(pattern)
    return lambda text: compiled.fullmatch(text) is not None


_NUMBER: Final = _matches(r"[0-9]{1,19}")
_BOOLEAN: Final = _matches(r"(?i:true|false)")
_LONG_MAX: Final = str(2**63 - 1)

FIXED_SETTINGS: Final[Mapping[str, FixedSetting]] = {
    "compression.type": FixedSetting(
        _matches("producer|uncompressed|gzip|snappy|lz4|zstd"),
        "producer",
        "no effect: batches keep the producer's compression",
    ),
    "unclean.leader.election.enable": FixedSetting(
        _matches("(?i:false)"), "false", "a leader has every acknowledged record; only 'false' is possible"
    ),
    "message.timestamp.before.max.ms": FixedSetting(
        _matches(_LONG_MAX),
        _LONG_MAX,
        f"old events are accepted however late they arrive; only {_LONG_MAX} is possible",
    ),
    "remote.storage.enable": FixedSetting(
        _matches("(?i:false)"), "false", "logs are kept on the nodes' own disks; only 'false' is possible"
    ),
    "flush.messages": FixedSetting(_NUMBER, "1", "no effect: every acknowledged record is synced"),
    "flush.ms": FixedSetting(_NUMBER, "0", "no effect: every acknowledged record is synced"),
    "file.delete.delay.ms": FixedSetting(_NUMBER, "0", "files are removed in the background, at once"),
    "index.interval.bytes": FixedSetting(_NUMBER, "4096", "no effect: the index has a fixed density"),
    "segment.index.bytes": FixedSetting(_NUMBER, "10485760", "no effect: the index grows with its segment"),
    "segment.jitter.ms": FixedSetting(_NUMBER, "0", "no effect: segments are rolled without jitter"),
    "preallocate": FixedSetting(_BOOLEAN, "false", "no effect: segments grow as they are written"),
    "message.downconversion.enable": FixedSetting(
        _BOOLEAN, "false", "no effect: only the newest record format is served"
    ),
    "message.format.version": FixedSetting(
        _matches(r"[0-9][0-9.]*(-IV[0-9]+)?"), "3.0-IV1", "no effect: only the newest record format is stored"
    ),
    "leader.replication.throttled.replicas": FixedSetting(
        _matches(r"[0-9:,*]*"), "", "no effect: recovery is throttled by recovery_bytes_per_s"
    ),
    "follower.replication.throttled.replicas": FixedSetting(
        _matches(r"[0-9:,*]*"), "", "no effect: recovery is throttled by recovery_bytes_per_s"
    ),
}


def majority(replication_factor: int) -> int:
    """How many replicas have every acknowledged record on their disks."""
    return replication_factor // 2 + 1


def log_settings(settings: Mapping[str, str]) -> dict[str, str]:
    """Validate the fixed settings, and return the others. Raise InvalidLogConfig for an unsupported value."""
    own: dict[str, str] = {}
    for name, text in settings.items():
        fixed = FIXED_SETTINGS.get(name)
        if fixed is not None:
            if not fixed.is_allowed(text):
                raise InvalidLogConfig(f"{name} = {text!r}: {fixed.note}")
        elif name == MIN_INSYNC_REPLICAS:
            if not _NUMBER(text) or int(text) < 1:
                raise InvalidLogConfig(f"{name} = {text!r} is not a number of replicas")
        else:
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
    """Return the explanation for a setting that has no effect."""
    if name == MIN_INSYNC_REPLICAS:
        return "no effect: an acknowledged record is always on the disks of a majority of the replicas"
    fixed = FIXED_SETTINGS.get(name)
    return None if fixed is None else fixed.note
