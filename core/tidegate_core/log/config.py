"""Defines a topic's log configuration, with Kafka's names and, unless noted otherwise, Kafka's defaults."""

from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from functools import cached_property
from typing import Any, Final, Literal

from tidegate_core.errors import InvalidLogConfig
from tidegate_runtime.enrolment.erasure import ERASED, Erasure
from tidegate_wire.records import Compression
from tidegate_wire.records.recompression import COMPRESSION_TYPES

TimestampType = Literal["CreateTime", "LogAppendTime"]
UNLIMITED: Final = -1
_INT32_MAX: Final = 2**31 - 1
_INT64_MAX: Final = 2**63 - 1
_DAY_MS: Final = 24 * 60 * 60 * 1000
_CHOICES: Final = {"message.timestamp.type": ("CreateTime", "LogAppendTime"), "compression.type": (*COMPRESSION_TYPES,)}

SEGMENTS_PER_RETENTION_MS: Final = 10
SEGMENTS_PER_RETENTION_BYTES: Final = 4
"""Retention deletes whole segments, so they are sized to match: a log exceeds its time by a tenth, or its size by a
quarter.
"""

ROLL_MS_MIN: Final = 1000
ROLL_BYTES_MIN: Final = 1024 * 1024
"""Retention never makes segments smaller than this, because each one costs a checkpoint."""


def _setting(name: str, default: Any, *, low: int = 0, high: int = _INT64_MAX) -> Any:
    return field(default=default, metadata={"name": name, "low": low, "high": high})


@dataclass(frozen=True, kw_only=True)
class LogConfig:
    """How a topic's partitions keep their records. Times are in milliseconds, sizes in bytes; -1 is no limit."""

    segment_bytes: int = _setting("segment.bytes", 2**30, low=14, high=_INT32_MAX)
    """A segment is closed and a new one begun before it would grow past this."""

    segment_ms: int = _setting("segment.ms", 7 * _DAY_MS, low=1)
    """A segment is closed this long after its first append, however small."""

    retention_ms: int = _setting("retention.ms", 7 * _DAY_MS, low=UNLIMITED)
    """A segment is deleted this long after its last append.

    Unlike in Kafka, record timestamps don't count: an edge that was offline for weeks sends old events, which must not
    be deleted on arrival.
    """

    retention_bytes: int = _setting("retention.bytes", UNLIMITED, low=UNLIMITED)
    """The oldest segments are deleted while the log would still hold this much without them."""

    cleanup_policy: frozenset[str] = _setting("cleanup.policy", frozenset({"delete"}))
    """`delete` (by age and size), `compact` (keep each key's newest value), or both."""

    max_message_bytes: int = _setting("max.message.bytes", 1_048_588, high=_INT32_MAX)
    """The largest record batch, header included."""

    compression_type: str = _setting("compression.type", "producer")
    """The codec in which new batches are stored."""

    min_cleanable_dirty_ratio: float = _setting("min.cleanable.dirty.ratio", 0.5)
    """Compact once this share of the log's bytes was never compacted."""

    min_compaction_lag_ms: int = _setting("min.compaction.lag.ms", 0)
    """Leave a segment alone for at least this long after its last append."""

    max_compaction_lag_ms: int = _setting("max.compaction.lag.ms", _INT64_MAX, low=1)
    """Compact before a record is this old, however little is gained. This is checked twice a minute."""

    delete_retention_ms: int = _setting("delete.retention.ms", _DAY_MS)
    """How long a compacted log keeps tombstones, so that a slow reader sees them."""

    message_timestamp_type: TimestampType = _setting("message.timestamp.type", "CreateTime")  # noqa: RUF009  # a field
    """Whether records keep their own time or get the time of the append."""

    message_timestamp_after_max_ms: int = _setting("message.timestamp.after.max.ms", _INT64_MAX)
    """Batches with a timestamp further ahead of the clock are refused.

    By default there is no limit, as in Kafka 3, because an edge that was refused for its clock could never send its
    backlog.
    """

    erased: frozenset[Erasure] = _setting(ERASED, frozenset())
    """The removed sites whose events must be erased. Kafka has no such setting, so it is reported only if set."""

    waits_for_sinks: bool = False
    """Whether `retention_ms` is the default, which deletes only what every sink has copied. It is not a setting."""

    @cached_property
    def codec(self) -> Compression | None:
        """The codec of new batches, or None if they keep the producer's."""
        return COMPRESSION_TYPES[self.compression_type]

    @property
    def compacts(self) -> bool:
        """Whether old values of a key are removed."""
        return "compact" in self.cleanup_policy

    @property
    def compaction_due_ms(self) -> int:
        """The longest that a segment stays open, and then waits for compaction, under `max.compaction.lag.ms`."""
        return (self.max_compaction_lag_ms + 1) // 2

    @cached_property
    def roll_ms(self) -> int:
        """A segment is closed this long after it was begun, however small."""
        roll_ms = min(self.segment_ms, self.compaction_due_ms) if self.compacts else self.segment_ms
        if self.deletes and self.retention_ms != UNLIMITED:
            return min(roll_ms, max(self.retention_ms // SEGMENTS_PER_RETENTION_MS, ROLL_MS_MIN))
        return roll_ms

    @cached_property
    def roll_bytes(self) -> int:
        """A segment is closed before it would grow past this."""
        if self.deletes and self.retention_bytes != UNLIMITED:
            return min(self.segment_bytes, max(self.retention_bytes // SEGMENTS_PER_RETENTION_BYTES, ROLL_BYTES_MIN))
        return self.segment_bytes

    @property
    def deletes(self) -> bool:
        """Whether old segments are removed."""
        return "delete" in self.cleanup_policy

    @classmethod
    def from_names(cls, settings: Mapping[str, str | None]) -> LogConfig:
        """Parse settings given as Kafka's names and text values, as in CreateTopics. None means the default.

        Raises:
            InvalidLogConfig: a name is unknown, a value not allowed, or two of them exclude each other.
        """
        by_name = {item.metadata["name"]: item for item in fields(cls) if item.metadata}
        values: dict[str, Any] = {}
        for name, text in settings.items():
            item = by_name.get(name)
            if item is None:
                raise InvalidLogConfig(
                    f"unknown topic setting {name!r}", hint=f"the known settings are {', '.join(sorted(by_name))}"
                )
            if text is not None:
                values[item.name] = _parse(name, text, item.metadata["low"], item.metadata["high"])
        config = cls(**values)
        if config.min_compaction_lag_ms > config.max_compaction_lag_ms:
            raise InvalidLogConfig("min.compaction.lag.ms is above max.compaction.lag.ms")
        return config

    def to_names(self) -> dict[str, str]:
        """Return every setting under Kafka's name, for DescribeConfigs."""
        texts = {item.metadata["name"]: _text(getattr(self, item.name)) for item in fields(self) if item.metadata}
        return {name: text for name, text in texts.items() if text}


def _text(value: object) -> str:
    return ",".join(sorted(map(str, value))) if isinstance(value, frozenset) else str(value)


def _parse(name: str, text: str, low: int, high: int) -> object:
    if name == ERASED:
        try:
            return frozenset(Erasure.parse(item) for item in text.split(",") if item)
        except ValueError as error:
            raise InvalidLogConfig(f"{name}: {error}") from error
    if name == "cleanup.policy":
        policies = frozenset(part.strip() for part in text.split(","))
        if not policies <= {"delete", "compact"}:
            raise InvalidLogConfig(f"{name} = {text!r}: use delete, compact, or compact,delete")
        return policies
    if choices := _CHOICES.get(name):
        if text not in choices:
            raise InvalidLogConfig(f"{name} = {text!r}: use {', '.join(choices[:-1])} or {choices[-1]}")
        return text
    is_ratio = name == "min.cleanable.dirty.ratio"
    try:
        number = float(text) if is_ratio else int(text)
    except ValueError as error:
        raise InvalidLogConfig(f"{name} = {text!r} is not a number") from error
    if is_ratio:
        high = 1
    if not low <= number <= high:
        raise InvalidLogConfig(f"{name} = {text!r}: the value must be from {low} to {high}")
    return number
