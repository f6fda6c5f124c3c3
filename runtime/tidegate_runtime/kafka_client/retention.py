"""Decides from the records of `tidegate.retention` which retention by arrival applies to a stream. No I/O."""

from collections.abc import Mapping
from typing import Final

from tidegate_runtime.kafka_client import topic_settings
from tidegate_wire.kafka.retention_records import AUTHORS, RetentionKey, decode_retention
from tidegate_wire.records import Record

_KAFKA_DEFAULT_MS: Final = 7 * 86_400_000


class RetentionRecords:
    """The records that were read from `tidegate.retention`."""

    def __init__(self) -> None:
        self.retentions_ms: dict[RetentionKey, int] = {}
        self._are_default: dict[RetentionKey, bool | None] = {}

    def learn(self, record: Record) -> None:
        """Apply a record.

        Raises:
            UplinkMessageError: it can't be read. If only its value can't, the stream is kept forever.
        """
        key = RetentionKey.decode(record.key)
        if record.value is None:
            self.retentions_ms.pop(key, None)
            return
        self.retentions_ms[key] = topic_settings.FOREVER
        retention_ms, self._are_default[key] = decode_retention(record.value)
        self.retentions_ms[key] = max(retention_ms, topic_settings.FOREVER)

    def retention_ms(self, stream: str, topic_id: str, settings: Mapping[str, str]) -> int | None:
        """Return a stream's retention by arrival, -1 for forever, or None if it has none."""
        if not topic_settings.needs_retention_record(stream, settings):
            return topic_settings.embedded_retention_ms(settings)
        keys = (RetentionKey(stream, topic_id, author) for author in AUTHORS)
        return next((self.retentions_ms[key] for key in keys if key in self.retentions_ms), None)

    def waits_for_sinks(self, stream: str, topic_id: str, cluster_default_ms: int | None) -> bool:
        """Return whether a stream's recorded retention is a default, which nobody has chosen.

        Earlier versions did not record that. An operator's record that overrides a bridge's is then a choice. A single
        record with the default's value can be either, and counts as a default, because that deletes less.
        """
        keys = [key for author in AUTHORS if (key := RetentionKey(stream, topic_id, author)) in self.retentions_ms]
        if keys and (is_default := self._are_default.get(keys[0])) is not None:
            return is_default
        if len(keys) != 1:
            return False
        # The cluster's default may have changed since a bridge created the stream.
        usual_ms = _KAFKA_DEFAULT_MS if keys[0].author == "bridge" or cluster_default_ms is None else None
        return self.retentions_ms[keys[0]] in (cluster_default_ms, usual_ms)
