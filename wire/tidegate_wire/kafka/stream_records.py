"""Defines the records of `tidegate.streams`, which outlast the streams that they describe. No I/O.

A record's key is a stream's name. With it, a deleted stream is created again as it was, and a deletion can be told
from a restore to before the stream existed.
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from typing import Any, Final, Self

from tidegate_wire.records import Record
from tidegate_wire.uplink.json_fields import UplinkMessageError, from_json, get, strings, to_json

STREAMS_STREAM: Final = "tidegate.streams"

RETENTION_SETTINGS: Final = ("cleanup.policy", "retention.ms", "retention.bytes")
"""These are recorded even if they are the cluster's defaults, which may change."""

DELETED_IDS_MAX: Final = 100
_DEFAULT_RETENTION: Final = str(7 * 86_400_000)

_NOT_KEPT: Final = ("tidegate.", "leader.replication.", "follower.replication.")
"""Prefixes of settings that name offsets or replicas of one topic."""


def kept_settings(settings: Mapping[str, tuple[str, bool]]) -> dict[str, str]:
    """Select what a record keeps, given each setting's value and whether that is a default."""
    return {
        name: value
        for name, (value, is_default) in sorted(settings.items())
        if name in RETENTION_SETTINGS or not (is_default or name.startswith(_NOT_KEPT))
    }


@dataclass(frozen=True, slots=True, kw_only=True)
class StreamRecord:
    """A stream as a bridge or `tidegate stream` last saw it."""

    cluster: str
    """The cluster that the topic ids belong to. `tidegate cluster move` copies the records to another one."""
    topic_id: str
    """In hexadecimal. It is empty on a cluster without topic ids."""
    partitions: int
    settings: Mapping[str, str]
    """It is empty if the cluster hides them. `retention.ms` counts from arrival, also on Apache Kafka."""
    waits_for_sinks: bool = False
    """Whether `retention.ms` is only the default. Setting it on a new topic would end the wait for sinks."""
    deleted_ids: tuple[str, ...] = ()
    """The ids of earlier topics with this name, oldest first."""
    has_defaults: bool = False
    """Whether a bridge has created it with default settings, and no operator has chosen any since."""
    returned_ms: int = 0
    """When it was found to exist again after it was gone (Unix time). It is 0 once an operator has chosen settings."""
    earlier: Mapping[str, str] = field(default_factory=dict)
    """The `RETENTION_SETTINGS` from before `returned_ms`. It is empty if they are not known."""

    @property
    def retention(self) -> dict[str, str]:
        """The settings that decide how long events are kept."""
        return {name: self.settings[name] for name in RETENTION_SETTINGS if name in self.settings}

    @property
    def chosen_retention(self) -> dict[str, str]:
        """The part of `retention` with which the stream is created again."""
        return {
            name: text for name, text in self.retention.items() if name != "retention.ms" or not self.waits_for_sinks
        }

    def after(self, before: StreamRecord | None, now_ms: int, *, is_created: bool = False) -> Self:
        """Return the record that follows `before`, if this is how the stream looks now."""
        if before is None or before.cluster != self.cluster:
            return replace(self, has_defaults=is_created and not (before and before.settings))
        if before.topic_id == self.topic_id and (self.topic_id or not is_created):
            kept = {name: getattr(before, name) for name in ("deleted_ids", "has_defaults", "returned_ms", "earlier")}
            known = self if self.settings else before
            return replace(self, settings=known.settings, waits_for_sinks=known.waits_for_sinks, **kept)
        deleted_ids = (*before.deleted_ids, before.topic_id)[-DELETED_IDS_MAX:]
        return replace(self, deleted_ids=deleted_ids, returned_ms=now_ms, earlier=before.retention)

    def chosen(self) -> Self:
        """Return the record after an operator has chosen the stream's settings."""
        return replace(self, has_defaults=False, returned_ms=0, earlier={})

    def encode(self) -> bytes:
        """Return the record's value."""
        return to_json(asdict(self))

    @classmethod
    def decode(cls, value: bytes) -> Self:
        """Decode a record's value, or raise UplinkMessageError."""
        fields = from_json(value, "stream")
        if not 0 < (partitions := get(fields, "partitions", int)) < 2**31:
            raise UplinkMessageError(f"a stream can't have {partitions} partitions")
        settings, has_defaults = _settings(fields, "settings"), get(fields, "has_defaults", bool, default=False)
        was_default = has_defaults and settings.get("retention.ms") == _DEFAULT_RETENTION  # for earlier versions
        return cls(
            cluster=get(fields, "cluster", str),
            topic_id=get(fields, "topic_id", str),
            partitions=partitions,
            settings=settings,
            waits_for_sinks=get(fields, "waits_for_sinks", bool, default=was_default),
            deleted_ids=tuple(strings(get(fields, "deleted_ids", list, []), "deleted_ids")),
            has_defaults=has_defaults,
            returned_ms=get(fields, "returned_ms", int, 0),
            earlier=_settings(fields, "earlier"),
        )


def _settings(fields: Any, key: str) -> dict[str, str]:
    settings: dict[str, str] = get(fields, key, dict, {})
    strings([*settings, *settings.values()], key)
    return settings


def newest_records(records: Iterable[Record]) -> dict[str, StreamRecord]:
    """Return each stream's last readable record."""
    found: dict[str, StreamRecord] = {}
    for key, value in ((record.key or b"", record.value) for record in records):
        if value is None:
            found.pop(key.decode(errors="replace"), None)
            continue
        with suppress(UplinkMessageError):
            found[key.decode(errors="replace")] = StreamRecord.decode(value)
    return found
