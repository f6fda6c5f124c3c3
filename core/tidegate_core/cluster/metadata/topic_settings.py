"""Validates topic names and Kafka's topic settings, and selects the settings that affect a log.

The behaviour behind some Kafka settings is fixed here. Such a setting is accepted only with a value that the core
honours. Any other value is refused with the reason, so that nobody relies on a setting that does nothing. Earlier
releases stored such values. Those topics still open, and are described with the value that is in effect.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from tidegate_core.cluster.groups.records import OFFSETS_TOPIC
from tidegate_core.errors import InvalidLogConfig
from tidegate_core.log.config import LogConfig
from tidegate_core.log.identity import METADATA_TOPIC
from tidegate_core.log.segment import INDEX_INTERVAL_BYTES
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
    """What the core does, and which values agree with that."""


def _matches(pattern: str) -> Callable[[str], bool]:
    compiled = re.compile(pattern)
    return lambda text: compiled.fullmatch(text) is not None


_NUMBER: Final = _matches(r"[0-9]{1,19}")
_FALSE: Final = _matches("(?i:false)")
_LONG_MAX: Final = str(2**63 - 1)
_INDEX_BYTES_MAX: Final = 2 * 1024 * 1024
"""The largest segment has 2 GiB, and its index has 24 bytes for each `INDEX_INTERVAL_BYTES`."""
_THROTTLED_REPLICAS: Final = FixedSetting(
    _matches(""), "", "single replicas can't be throttled; set recovery_bytes_per_s on the nodes instead"
)

FIXED_SETTINGS: Final[Mapping[str, FixedSetting]] = {
    "unclean.leader.election.enable": FixedSetting(
        _FALSE, "false", "a leader has every acknowledged record; only 'false' is possible"
    ),
    "message.timestamp.before.max.ms": FixedSetting(
        _matches(_LONG_MAX),
        _LONG_MAX,
        f"old events are accepted however late they arrive; only {_LONG_MAX} is possible",
    ),
    "remote.storage.enable": FixedSetting(
        _FALSE, "false", "logs are kept on the nodes' own disks; only 'false' is possible"
    ),
    "flush.messages": FixedSetting(_NUMBER, "1", "every acknowledged record is synced, which meets any number"),
    "flush.ms": FixedSetting(_NUMBER, "0", "every acknowledged record is synced, which meets any number"),
    "file.delete.delay.ms": FixedSetting(_matches("0"), "0", "files are removed at once; only 0 is possible"),
    "index.interval.bytes": FixedSetting(
        _matches(str(INDEX_INTERVAL_BYTES)),
        str(INDEX_INTERVAL_BYTES),
        f"the index has a fixed density; only {INDEX_INTERVAL_BYTES} is possible",
    ),
    "segment.index.bytes": FixedSetting(
        lambda text: _NUMBER(text) and int(text) >= _INDEX_BYTES_MAX,
        "10485760",
        f"the index grows with its segment; only a limit of {_INDEX_BYTES_MAX} or more is possible",
    ),
    "segment.jitter.ms": FixedSetting(_matches("0"), "0", "segments are rolled without jitter; only 0 is possible"),
    "preallocate": FixedSetting(_FALSE, "false", "segments grow as they are written; only 'false' is possible"),
    "message.downconversion.enable": FixedSetting(
        _FALSE, "false", "older record formats are not served; only 'false' is possible"
    ),
    "message.format.version": FixedSetting(
        _matches(r"(0\.11|[1-9][0-9]*)(\.[0-9]+)*(-IV[0-9]+)?"),
        "3.0-IV1",
        "older record formats are not stored; only 0.11.0 or later is possible",
    ),
    "leader.replication.throttled.replicas": _THROTTLED_REPLICAS,
    "follower.replication.throttled.replicas": _THROTTLED_REPLICAS,
}


def majority(replication_factor: int) -> int:
    """How many replicas have every acknowledged record on their disks."""
    return replication_factor // 2 + 1


def _is_honoured(name: str, text: str) -> bool:
    """Return False if this is a fixed setting with a value that the core does not implement."""
    return name not in FIXED_SETTINGS or FIXED_SETTINGS[name].is_allowed(text)


def check_honoured(settings: Mapping[str, str]) -> None:
    """Raise InvalidLogConfig for a value that the core does not implement."""
    for name, text in settings.items():
        if not _is_honoured(name, text):
            raise InvalidLogConfig(f"{name} = {text!r}: {FIXED_SETTINGS[name].note}")


def settings_in_effect(stored: Mapping[str, str]) -> dict[str, str]:
    """Return a topic's settings without the values that an earlier release accepted and ignored."""
    return {name: text for name, text in stored.items() if _is_honoured(name, text)}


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
        return "an acknowledged record is always on the disks of a majority of the replicas"
    fixed = FIXED_SETTINGS.get(name)
    return None if fixed is None else fixed.note
