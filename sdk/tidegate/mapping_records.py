"""Encodes and decodes the records of `tidegate.mappings`. It does no I/O.

A record's key is a topic filter. Its value is `{"version": 1, "mapping": {...}}`, and a tombstone removes the mapping.
"""

from __future__ import annotations

import shlex
from typing import Final

from tidegate.errors import ConfigError
from tidegate.event import Event
from tidegate.mappings import TopicMapping, TopicMappings
from tidegate_wire.mappings import MAPPINGS_STREAM
from tidegate_wire.uplink.json_fields import UplinkMessageError, from_json, to_json

VERSION: Final = 1
MAPPINGS_MAX: Final = 1_000
RECORD_BYTES_MAX: Final = 64 * 1024
_SHOWN_CHARS_MAX: Final = 200


def encode_mapping(mapping: TopicMapping) -> bytes:
    """Return the value of a mapping's record.

    Raises:
        ConfigError: the mapping is too large.
    """
    settings = mapping.to_dict()
    del settings["topic"]
    value = to_json({"version": VERSION, "mapping": settings})
    if len(value) > RECORD_BYTES_MAX:
        raise ConfigError(
            f"the mapping for {mapping.topic!r} has {len(value):,} bytes, and the limit is {RECORD_BYTES_MAX:,}",
            hint="use * in keep and ignore to match many fields",
        )
    return value


def _decode_mapping(topic: str, value: bytes) -> TopicMapping:
    if len(value) > RECORD_BYTES_MAX:
        raise ConfigError(f"it has more than {RECORD_BYTES_MAX:,} bytes")
    fields = from_json(value, "record")
    if fields.get("version") != VERSION:
        raise ConfigError(f"its format is not version {VERSION}, so it may be from a newer Tidegate")
    if not isinstance(settings := fields.get("mapping"), dict):
        raise ConfigError("it has no object `mapping`")
    return TopicMapping.parse(settings | {"topic": topic})


class MappingRecords:
    """The last record of each topic filter."""

    def __init__(self) -> None:
        self.skipped: dict[str, str] = {}
        """The filters whose last record can't be used, each with the reason."""
        self.damaged = 0
        """How many records were lost with a batch that can't be read. Their filters are unknown."""
        self._by_filter: dict[str, TopicMapping] = {}

    def take(self, record: Event) -> None:
        """Apply the next record. Even an unusable one replaces the earlier record, as compaction will."""
        topic = record.device
        self._by_filter.pop(topic, None)
        self.skipped.pop(topic, None)
        if record.deleted:
            return
        try:
            mapping = _decode_mapping(topic, record.payload)
        except (ConfigError, UplinkMessageError) as error:
            reason = str(error).removeprefix("record: ")[:_SHOWN_CHARS_MAX]
        else:
            if len(self._by_filter) < MAPPINGS_MAX:
                self._by_filter[topic] = mapping
                return
            reason = f"a gateway has at most {MAPPINGS_MAX:,} mappings"
        if len(self.skipped) < MAPPINGS_MAX:
            self.skipped[topic] = reason

    def mappings(self) -> TopicMappings:
        """The mappings that can be used."""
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
