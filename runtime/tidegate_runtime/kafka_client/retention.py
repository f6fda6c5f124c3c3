"""Decides from the records of `tidegate.retention` which retention by arrival applies to a stream. No I/O."""

from __future__ import annotations

from collections.abc import Mapping

from tidegate_runtime.kafka_client import topic_settings
from tidegate_wire.kafka.retention_records import AUTHORS, RetentionKey, decode_retention
from tidegate_wire.records import Record


class RetentionRecords:
    """The records that were read from `tidegate.retention`."""

    def __init__(self) -> None:
        self.retentions_ms: dict[RetentionKey, int] = {}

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
        retention_ms = decode_retention(record.value)
        self.retentions_ms[key] = max(retention_ms, topic_settings.FOREVER)

    def retention_ms(self, stream: str, topic_id: str, settings: Mapping[str, str]) -> int | None:
        """Return a stream's retention by arrival, -1 for forever, or None if it has none."""
        if not topic_settings.needs_retention_record(stream, settings):
            return topic_settings.embedded_retention_ms(settings)
        keys = (RetentionKey(stream, topic_id, author) for author in AUTHORS)
        return next((self.retentions_ms[key] for key in keys if key in self.retentions_ms), None)
