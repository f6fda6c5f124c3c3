"""Encodes and decodes the records of `tidegate.mappings`. It does no I/O.

A record's key is a topic filter. Its value is `{"version": 1, "mapping": {...}}`, and a tombstone removes the mapping.
A mapping with a setting that Tidegate 0.4.0 lacks has version 2, and with one that 0.5.0 lacks, version 3. Those
releases skip and report such a record.
"""

from __future__ import annotations

import shlex
from typing import Final

from tidegate.errors import ConfigError
from tidegate.event import Event
from tidegate.mappings import TopicMapping, TopicMappings
from tidegate_wire.mappings import MAPPINGS_STREAM
from tidegate_wire.uplink.json_fields import UnreadableJsonError, from_json, to_json

MAPPINGS_MAX: Final = 1_000
RECORD_BYTES_MAX: Final = {1: 64 * 1024, 2: 4_000_000, 3: 4_000_000}
"""By version. A sensor's name takes about 100 bytes, and a consumer skips an internal record of over 4 MiB."""
SIZE_HINT: Final = "use * to match many fields, or divide the topics among mappings with narrower filters"
_VERSION_2_SETTINGS: Final = frozenset({"source", "per_client", "guess", "comma", "fields", "sensors"})
_SHOWN_CHARS_MAX: Final = 200
_UNPARSED_MAX: Final = 16


def version_of(mapping: TopicMapping) -> int:
    """Return the oldest version of the record that can hold a mapping."""
    if any(one.since for one in mapping.sensors) or any(
        one.since or one.site or one.sensor or one.kind for one in mapping.fields
    ):
        return 3
    return 2 if mapping.settings_used & _VERSION_2_SETTINGS else 1


def encode_mapping(mapping: TopicMapping) -> bytes:
    """Return the value of a mapping's record.

    Raises:
        ConfigError: the mapping is too large.
    """
    settings = mapping.to_dict()
    del settings["topic"]
    version = version_of(mapping)
    value = to_json({"version": version, "mapping": settings})
    if len(value) > (bytes_max := RECORD_BYTES_MAX[version]):
        raise ConfigError(
            f"the mapping for {mapping.topic!r} has {len(value):,} bytes, and the limit is {bytes_max:,}",
            hint=SIZE_HINT,
        )
    return value


def _decode_mapping(topic: str, value: bytes) -> TopicMapping:
    fields = from_json(value, "record")
    if (version := fields.get("version")) not in (1, 2, 3):
        raise ConfigError("its format is not version 1, 2 or 3, so it may be from a newer Tidegate")
    if len(value) > RECORD_BYTES_MAX[version]:
        raise ConfigError(f"it has more than {RECORD_BYTES_MAX[version]:,} bytes")
    if not isinstance(settings := fields.get("mapping"), dict):
        raise ConfigError("it has no object `mapping`")
    return TopicMapping.parse(settings | {"topic": topic})


class MappingRecords:
    """The last record of each topic filter."""

    def __init__(self) -> None:
        self.damaged = 0
        """How many records were lost with a batch that can't be read. Their filters are unknown."""
        self._by_filter: dict[str, TopicMapping] = {}
        self._skipped: dict[str, str] = {}
        self._unparsed: dict[str, Event] = {}
        """Each new name writes its whole mapping again. A reader that starts needs only the last of those records."""

    @property
    def skipped(self) -> dict[str, str]:
        """The filters whose last record can't be used, each with the reason."""
        self._parse_all()
        return self._skipped

    def take(self, record: Event) -> None:
        """Apply the next record. Even an unusable one replaces the earlier record, as compaction will."""
        self._unparsed.pop(record.device, None)
        self._unparsed[record.device] = record
        if len(self._unparsed) >= _UNPARSED_MAX:
            self._parse_all()

    def _parse_all(self) -> None:
        for topic, record in self._unparsed.items():
            self._parse(topic, record)
        self._unparsed.clear()

    def _parse(self, topic: str, record: Event) -> None:
        self._by_filter.pop(topic, None)
        self._skipped.pop(topic, None)
        if record.deleted:
            return
        try:
            mapping = _decode_mapping(topic, record.payload)
        except (ConfigError, UnreadableJsonError) as error:
            reason = error.problem[:_SHOWN_CHARS_MAX]
        else:
            if len(self._by_filter) < MAPPINGS_MAX:
                self._by_filter[topic] = mapping
                return
            reason = f"a gateway has at most {MAPPINGS_MAX:,} mappings"
        if len(self._skipped) < MAPPINGS_MAX:
            self._skipped[topic] = reason

    def mappings(self) -> TopicMappings:
        """The mappings that can be used."""
        self._parse_all()
        return TopicMappings(self._by_filter.values())

    def problems(self) -> list[str]:
        """Describe each record that was skipped, with the next step."""
        problems = [_skipped(topic[:_SHOWN_CHARS_MAX], reason) for topic, reason in sorted(self.skipped.items())]
        if self.damaged:
            problems.append(
                f"{self.damaged:,} records of {MAPPINGS_STREAM} are damaged; "
                "check `tidegate mapping list`, and set again what is missing"
            )
        return problems


def _skipped(topic: str, reason: str) -> str:
    command = "tidegate mapping remove " + (shlex.quote(topic) if topic.isprintable() else "FILTER")
    shown = reason if reason.isprintable() else repr(reason)
    return f"the mapping for {topic!r} is skipped ({shown}); set it again, or run `{command}`"
