"""Reads and commits a consumer group's offsets, and decides where the group resumes in each partition."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence

from confluent_kafka import OFFSET_BEGINNING, KafkaException, TopicPartition
from confluent_kafka import Consumer as KafkaConsumer

from tidegate import kafka_errors
from tidegate.event import StreamPartition
from tidegate.kafka_settings import ReaderOptions
from tidegate.offset_lookup import OffsetLookup

_log = logging.getLogger("tidegate.consumer")


class GroupOffsets:
    """Makes blocking calls on a reader's client, from the reader's thread."""

    def __init__(self, client: KafkaConsumer, options: ReaderOptions, offsets: OffsetLookup) -> None:
        self._client = client
        self._options = options
        self._offsets = offsets
        self._metadata: tuple[str] | tuple[()] = ()
        self._uncommitted_starts: dict[StreamPartition, int] = {}

    def resume_offsets(self, partitions: Sequence[StreamPartition]) -> dict[StreamPartition, int]:
        """Return where the group resumes. In a stream that it has read, a partition without an offset is a new one."""
        known = sorted({*self._offsets.first_partitions, *partitions})
        offsets = self._committed(known)
        new_streams = {partition.stream for partition in partitions} - {partition.stream for partition in offsets}
        if new_streams and self._options.start != "earliest":
            self._uncommitted_starts |= self._offsets.resolve(
                [partition for partition in known if partition.stream in new_streams]
            )
            _log.warning(
                "the group %r has no committed offsets in %s (it is new, or has expired): skipping everything before"
                " start=%s",
                self._options.group,
                ", ".join(sorted(new_streams)),
                self._options.start,
            )
        offsets = self._uncommitted_starts | offsets
        return {partition: offsets.get(partition, OFFSET_BEGINNING) for partition in partitions}

    def _committed(self, partitions: Sequence[StreamPartition]) -> dict[StreamPartition, int]:
        """The group's offsets, of those partitions that have one."""
        asked = [TopicPartition(*partition) for partition in partitions]
        answered = self._client.committed(asked, timeout=self._options.timeout_s) if asked else []
        return {partition: offset for partition, offset in kafka_errors.offsets_of(answered).items() if offset >= 0}

    def commit_start_offsets(self) -> None:
        """Commit the start offsets of all of a stream's partitions at once, including other members' partitions.

        A partition that has no offset later on must then be a new one.
        """
        if not self._uncommitted_starts:
            return
        try:
            committed = self._committed(list(self._uncommitted_starts))  # another member may have been quicker
            self.commit(
                {
                    partition: offset
                    for partition, offset in self._uncommitted_starts.items()
                    if partition not in committed
                }
            )
        except KafkaException as error:
            _log.debug("the group's start offsets are not committed yet: %s", error)
        else:
            self._uncommitted_starts = {}

    def commit(self, positions: Mapping[StreamPartition, int]) -> None:
        """Commit `positions`, and wait for the core's answer."""
        if positions:
            offsets = [TopicPartition(*partition, offset, *self._metadata) for partition, offset in positions.items()]
            kafka_errors.offsets_of(self._client.commit(offsets=offsets, asynchronous=False) or ())

    def annotate(self, metadata: str, owned: Sequence[StreamPartition], starts: Mapping[StreamPartition, int]) -> bool:
        """Store `metadata` with the committed offsets and with all later ones. Return whether there was any offset."""
        self._metadata = (metadata,)
        positions = {partition: starts[partition] for partition in owned if partition in starts}
        positions |= self._committed(owned)
        self.commit(positions)
        return bool(positions)


def topic_partitions(positions: Mapping[StreamPartition, int]) -> list[TopicPartition]:
    """Convert positions to the form that librdkafka takes."""
    return [TopicPartition(*partition, offset) for partition, offset in positions.items()]
