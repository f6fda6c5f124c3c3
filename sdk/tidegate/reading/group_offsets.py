"""Reads and commits a consumer group's offsets, and decides where the group resumes in each partition."""

import logging
from collections.abc import Container, Mapping, Sequence
from typing import Final

from confluent_kafka import OFFSET_BEGINNING, KafkaException, TopicPartition
from confluent_kafka import Consumer as KafkaConsumer

from tidegate import kafka_errors
from tidegate.checkpoint import Checkpoint
from tidegate.kafka_settings import ReaderOptions
from tidegate.reading.commit_watch import CommitWatch
from tidegate.reading.offset_lookup import OffsetLookup
from tidegate.rollback.commit_record import CommitRecord
from tidegate_values.event import StreamPartition

_CHECK_TIMEOUT_S: Final = 2.0
"""A check is repeated until the core answers, and the consumer can't be closed during one attempt."""

_log = logging.getLogger("tidegate.consumer")


class GroupOffsets:
    """Makes blocking calls on a reader's client, from the reader's thread."""

    def __init__(
        self, client: KafkaConsumer, options: ReaderOptions, offsets: OffsetLookup, watch: CommitWatch
    ) -> None:
        self._watch = watch
        self._client = client
        self._options = options
        self._offsets = offsets
        self.stored: dict[StreamPartition, CommitRecord] = {}
        """What the group had for each partition when this member got it, or what this member has stored since."""
        self.annotation: str | None = None
        self._uncommitted_starts: dict[StreamPartition, int] = {}

    def resume_offsets(self, partitions: Sequence[StreamPartition]) -> dict[StreamPartition, int]:
        """Return where the group resumes. In a stream that it has read, a partition without an offset is a new one."""
        known = sorted({*self._offsets.first_partitions, *partitions})
        records = self._records(known, self._options.timeout_s)
        self.stored = {partition: record for partition, record in self.stored.items() if partition not in partitions}
        self.stored |= {partition: records[partition] for partition in partitions if partition in records}
        offsets = {partition: record.offset for partition, record in records.items() if record.is_commit}
        new_streams = {partition.stream for partition in partitions} - {partition.stream for partition in offsets}
        if new_streams and self._options.start != "earliest":
            starts = self._offsets.resolve([partition for partition in known if partition.stream in new_streams])
            self._uncommitted_starts |= starts
            if skipped := {partition.stream for partition, offset in starts.items() if offset != 0}:
                _log.warning(
                    "the group %r has no committed offsets in %s (it is new, or has expired): skipping everything"
                    " before start=%s",
                    self._options.group,
                    ", ".join(sorted(skipped)),
                    self._options.start,
                )
        offsets = self._uncommitted_starts | offsets
        return {partition: offsets.get(partition, OFFSET_BEGINNING) for partition in partitions}

    def records(self, partitions: Sequence[StreamPartition]) -> dict[StreamPartition, CommitRecord] | None:
        """Return what the group has now for those partitions that have an offset, or None if the core is silent."""
        try:
            return self._records(partitions, _CHECK_TIMEOUT_S) if self._options.group is not None else {}
        except KafkaException as error:
            if kafka_errors.may_pass(error.args[0]):
                return None
            raise

    def _records(self, partitions: Sequence[StreamPartition], timeout_s: float) -> dict[StreamPartition, CommitRecord]:
        asked = [TopicPartition(*partition) for partition in partitions]
        answered = self._client.committed(asked, timeout=timeout_s) if asked else []
        return {
            partition: CommitRecord.decode(offset, _metadata_of(answer))
            for answer, (partition, offset) in zip(answered, kafka_errors.offsets_of(answered).items(), strict=True)
            if offset >= 0
        }

    def commit_start_offsets(self) -> None:
        """Commit the start offsets of all of a stream's partitions at once, including other members' partitions.

        A partition that has no offset later on must then be a new one.
        """
        if not self._uncommitted_starts:
            return
        try:
            # Another member may have been quicker.
            records = self._records(list(self._uncommitted_starts), self._options.timeout_s)
            self._store(
                {
                    partition: records.get(partition, CommitRecord(offset))._replace(offset=offset, is_commit=True)
                    for partition, offset in self._uncommitted_starts.items()
                    if partition not in records or not records[partition].is_commit
                }
            )
        except KafkaException as error:
            _log.debug("the group's start offsets are not committed yet: %s", error)
        else:
            for partition, offset in self._uncommitted_starts.items():
                if partition not in records:
                    self.stored.setdefault(partition, CommitRecord(offset))
            self._uncommitted_starts = {}

    def _commit(self, records: Mapping[StreamPartition, CommitRecord]) -> None:
        self._store(records)
        self.stored |= records

    def commit_positions(
        self, positions: Mapping[StreamPartition, Checkpoint], noted: Container[StreamPartition]
    ) -> None:
        """Commit for the application. The partitions in `noted` keep their note of what was delivered."""
        self._commit(self._records_at(positions, noted))

    def commit_revoked(
        self, positions: Mapping[StreamPartition, Checkpoint], noted: Container[StreamPartition]
    ) -> None:
        """Commit from a callback, in which no wait could be given up. librdkafka finishes it before it rejoins."""
        if offsets := self._encoded(self._records_at(positions, noted)):
            self._client.commit(offsets=offsets, asynchronous=True)
            self._watch.expect_answer()

    def _records_at(
        self, positions: Mapping[StreamPartition, Checkpoint], noted: Container[StreamPartition]
    ) -> dict[StreamPartition, CommitRecord]:
        records = {}
        for partition, (offset, _, fingerprints) in positions.items():
            delivered = self.stored[partition].delivered if partition in noted and partition in self.stored else None
            records[partition] = CommitRecord(
                offset, fingerprints, None if delivered is None else max(delivered, offset)
            )
        return records

    def note_delivered(self, positions: Mapping[StreamPartition, Checkpoint], *, are_kept: bool | None) -> None:
        """Store how far a program with `on_assign` may read. An offset that it has committed stays.

        Only a program that keeps bare offsets gets `CommitRecord.delivered`. If that is unknown, its last run counts.
        """
        unknown = [partition for partition in positions if partition not in self.stored]
        self.stored |= self._records(unknown, self._options.timeout_s)
        records = {}
        for partition, (offset, _, fingerprints) in positions.items():
            old = self.stored.get(partition, CommitRecord(offset, is_commit=False))
            if are_kept or (are_kept is None and old.delivered is not None):
                delivered = max(offset, old.delivered or 0)
                records[partition] = CommitRecord(
                    old.offset if old.is_commit else offset, fingerprints, delivered, old.is_commit
                )
            elif old.is_commit:
                records[partition] = CommitRecord(
                    old.offset, Checkpoint(0).at(old.offset, old.fingerprints).fingerprints
                )
            else:
                records[partition] = CommitRecord(offset, fingerprints, is_commit=False)
        self._commit(records)

    def rewind(self, partition: StreamPartition, offset: int) -> None:
        """Make sure that the next commit vouches for nothing after `offset`."""
        if (old := self.stored.get(partition)) is not None:
            delivered = None if old.delivered is None else offset
            self.stored[partition] = CommitRecord(min(old.offset, offset), (), delivered, old.is_commit)

    def _store(self, records: Mapping[StreamPartition, CommitRecord]) -> None:
        if offsets := self._encoded(records):
            answers = self._watch.call(lambda: self._client.commit(offsets=offsets, asynchronous=False))
            kafka_errors.offsets_of(answers or ())

    def _encoded(self, records: Mapping[StreamPartition, CommitRecord]) -> list[TopicPartition]:
        return [TopicPartition(*key, one.offset, one.encode(self.annotation)) for key, one in records.items()]

    def annotate(self, metadata: str, owned: Sequence[StreamPartition], starts: Mapping[StreamPartition, int]) -> bool:
        """Store `metadata` with the committed offsets and with all later ones. Return whether there was any offset."""
        self.annotation = metadata
        records, first = self._records(owned, self._options.timeout_s), {}
        for partition in starts.keys() & owned:
            # An offset that has vanished is not replaced, because that would hide a rollback.
            record = records.get(partition, None if partition in self.stored else CommitRecord(0, is_commit=False))
            if record is not None and not record.is_commit:
                first[partition] = record._replace(offset=starts[partition], is_commit=True)
        self._store(records | first)
        for partition, record in first.items():
            self.stored[partition] = self.stored.get(partition, record)._replace(offset=record.offset, is_commit=True)
        return bool(records or first)


def topic_partitions(positions: Mapping[StreamPartition, int]) -> list[TopicPartition]:
    """Convert positions to the form that librdkafka takes."""
    return [TopicPartition(*partition, offset) for partition, offset in positions.items()]


def _metadata_of(answer: TopicPartition) -> str | None:
    """librdkafka sometimes returns stray bytes after the metadata, and another program may have stored any bytes."""
    try:
        return answer.metadata
    except UnicodeDecodeError as error:
        return error.object[: error.start].decode()
