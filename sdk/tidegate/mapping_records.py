"""Encodes and decodes the records of `tidegate.mappings`. It does no I/O.

A record's key is a topic filter. Its value is `{"version": 4, "inherit": true, "mapping": {...}}`, and a tombstone
removes the mapping. A record without `inherit` does not inherit. The versions 1 to 3 have fewer settings.

Version 0.6.0 ignores `inherit`, and reports a record of version 4 as unreadable. So a record has version 3 whenever
0.6.0 reads it right.
"""

import shlex
from itertools import chain
from typing import Any, Final

from tidegate.errors import ConfigError, RefusedError
from tidegate_runtime.mapping_copy import MappingCopy
from tidegate_values.event import Event
from tidegate_values.mappings import WHOLE_GATEWAY, TopicMapping, TopicMappings
from tidegate_wire.mappings import MAPPINGS_STREAM
from tidegate_wire.uplink.json_fields import UnreadableJsonError, from_json, to_json

MAPPINGS_MAX: Final = 1_000
RECORD_BYTES_MAX: Final = 4_000_000
"""A sensor's name takes about 100 bytes, and a consumer skips an internal record of over 4 MiB."""
SIZE_HINT: Final = "use * to match many fields, or divide the topics among mappings with narrower filters"
_SHOWN_CHARS_MAX: Final = 200
_UNPARSED_MAX: Final = 16
_NEW_IN_VERSION_4: Final = {"without", "not_source", "time_field", "display_name", "holds_for", "unit_like"}


def encode_mapping(mapping: TopicMapping, *, takes_settings: bool = False) -> bytes:
    """Return the value of a mapping's record. `takes_settings` says that a broader mapping has something for it.

    Raises:
        ConfigError: the mapping is too large.
    """
    settings = {name: one for name, one in mapping.to_dict().items() if name not in {"topic", "inherit"}}
    is_new = takes_settings or _NEW_IN_VERSION_4 & {*settings, *chain(*settings.get("fields", ()))}
    value = to_json({"version": 4 if is_new else 3, "inherit": mapping.inherit, "mapping": settings})
    if len(value) > RECORD_BYTES_MAX:
        raise ConfigError(
            f"the mapping for {mapping.topic!r} has {len(value):,} bytes, and the limit is {RECORD_BYTES_MAX:,}",
            hint=SIZE_HINT,
        )
    return value


def _decode_mapping(topic: str, record: bytes | dict[str, Any]) -> TopicMapping:
    value, fields = (record, from_json(record, "record")) if isinstance(record, bytes) else (b"", record)
    if fields.get("version") not in (1, 2, 3, 4):
        raise ConfigError("its format is not version 1 to 4, so it may be from a newer Tidegate")
    if len(value) > RECORD_BYTES_MAX:
        raise ConfigError(f"it has more than {RECORD_BYTES_MAX:,} bytes")
    if not isinstance(settings := fields.get("mapping"), dict):
        raise ConfigError("it has no object `mapping`")
    return TopicMapping.parse(settings | {"topic": topic, "inherit": fields.get("inherit", False)})


class CopiedMappings(TopicMappings):
    """The mappings of a reader's copy. It has none for events that had expired before the copy was made."""

    def __init__(self, mappings: TopicMappings, copy: MappingCopy) -> None:
        super().__init__(mappings, mappings.unknown)
        self._copy = copy

    def require(self, site: str, topic: str) -> None:
        """Raise `RefusedError` unless the copy is known to have all mappings for a site's topic."""
        if not self._copy.knows(site, topic):
            raise RefusedError(
                f"this login does not get the mappings for the topic {topic[:_SHOWN_CHARS_MAX]!r} of the site "
                f"{site!r}, so the numbers of its stored events could be wrong",
                hint="use the login of a reader with --all-sites for this, or select only other sites or topics",
            )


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
            self._parse(topic, None if record.deleted else record.payload)
        self._unparsed.clear()

    def _parse(self, topic: str, record: bytes | dict[str, Any] | None) -> None:
        self._by_filter.pop(topic, None)
        self._skipped.pop(topic, None)
        if record is None:
            return
        try:
            mapping = _decode_mapping(topic, record)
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
        """The mappings that can be used, and the filters of the others. A damaged record may have any filter."""
        unknown = {topic: _skipped(topic[:_SHOWN_CHARS_MAX], reason) for topic, reason in sorted(self.skipped.items())}
        if self.damaged:
            unknown[WHOLE_GATEWAY] = (
                f"{self.damaged:,} records of {MAPPINGS_STREAM} are damaged; "
                "to repair that, see `tidegate manual data/mapping-files`"
            )
        return TopicMappings(self._by_filter.values(), unknown)

    def for_stored_events(self) -> TopicMappings:
        """The mappings for events that may no longer be in a stream."""
        return self.mappings()


class CopiedRecords(MappingRecords):
    """The records of a reader's copy, which has only the mappings that match the events in the reader's streams."""

    def __init__(self) -> None:
        super().__init__()
        self.copy = MappingCopy()
        self._parsed: dict[str, dict[str, Any]] = {}
        self._is_changed = False

    def take(self, record: Event) -> None:
        """Apply the next record."""
        self._is_changed |= self.copy.take(record.device.encode(), None if record.deleted else record.payload)

    def for_stored_events(self) -> CopiedMappings:
        """The mappings, which also know the topics that they cover."""
        return CopiedMappings(self.mappings(), self.copy)

    def _parse_all(self) -> None:
        if self._is_changed:
            before, self._parsed, self._is_changed = self._parsed, self.copy.mappings(), False
            for topic in sorted({*before, *self._parsed}):
                if before.get(topic) != self._parsed.get(topic):
                    self._parse(topic, self._parsed.get(topic))


def _skipped(topic: str, reason: str) -> str:
    command = "tidegate mapping remove " + (shlex.quote(topic) if topic.isprintable() else "FILTER")
    shown = reason if reason.isprintable() else repr(reason)
    return f"the mapping for {topic!r} can't be read ({shown}); set it again with --replace, or run `{command}`"
