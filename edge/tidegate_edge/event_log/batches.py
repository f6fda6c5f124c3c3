"""Records which events went into which record batch. That must be on disk before the batch is first sent.

After a crash, the edge reads the same events again and sends them with the same producer id, epoch and base sequence,
so that the core can detect the duplicate.

A *batch set* is the batches that were built from one range of a stream's rows, one for each partition. The stored
format calls it a `cut`. Events that are in no batch yet are *unbatched*.

A batch set is either recorded or implied. While the uplink keeps up, the transaction that stores events also stores a
plan: "all unbatched events are the next batch set, for this producer, from these base sequences". If the uplink then
builds exactly that set, nothing more is written. After a restart the edge assumes that the set was built, which is
harmless if it was not (ADR 0019).
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields
from typing import Any, Final, NamedTuple

from tidegate_edge.event_log.event import NO_ROWS, Rows
from tidegate_wire.identifiers import BatchSequence, EventSequence, ProducerEpoch, ProducerId
from tidegate_wire.records import BatchHeader, Compression, RecordBatchBuilder

ZSTD_LEVEL: Final = 3
"""The compression level. It must not change, because a batch in flight must encode to the same bytes again."""

BATCH_SETS_RECOGNISED: Final = 5
"""Kafka recognises duplicates of a producer's last five batches.

After a restart the edge resends everything from the oldest batch set that is not settled on disk, so a sixth set is
never implied.
"""

IMPLIED_BYTES_MAX: Final = 64 * 1024
"""Above this many bytes of events, an extra transaction for their batch set costs little by comparison."""

IMPLIED_APPENDS_MAX: Final = 8
"""After this many commits without a batch set, the uplink is down or is delaying events.

A restart must then not assume that they were sent.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class EncodedBatch:
    """A record batch that was built from a range of rows and is not recorded yet."""

    partition: int
    base_sequence: BatchSequence
    record_count: int
    record_batch: bytes
    crc: int


@dataclass(frozen=True, slots=True, kw_only=True)
class RecordedBatch:
    """A record batch that was built and recorded. It is a row of the view `batches`."""

    number: int
    """Increases in the order in which batches were built."""
    cut: int
    """Identifies the batch set, by the number of its first batch. A set's rows are freed together."""
    stream: str
    partition: int
    device_partitions: int
    """With 0, the batch has all rows of its range.

    Otherwise it is the number of partitions, and the batch has the rows whose device belongs to `partition`.
    """
    first_sequence: EventSequence
    last_sequence: EventSequence
    producer_id: ProducerId
    producer_epoch: ProducerEpoch
    base_sequence: BatchSequence
    record_count: int
    size_bytes: int
    crc: int

    @classmethod
    def of(cls, stream: str, values: Sequence[Any]) -> RecordedBatch:
        """Build a batch from the values of `BATCH_FIELDS`."""
        return cls(stream=stream, **dict(zip(BATCH_FIELDS, values, strict=True)))

    def own(self, rows: Rows) -> Rows:
        """Select the batch's own events from the rows of its range."""
        partitions = self.device_partitions
        return rows.by_partition(partitions).get(self.partition, NO_ROWS) if partitions else rows


@dataclass(frozen=True, slots=True, kw_only=True)
class Refusal:
    """A permanently refused batch and the reason, kept for the operator."""

    reason: str
    record_batch: bytes


BATCH_FIELDS: Final = tuple(field.name for field in fields(RecordedBatch) if field.name != "stream")
"""The fields of a recorded batch, in the order in which they are stored."""


class BatchSetPlan(NamedTuple):
    """How a stream's next batch set will be built, if it directly follows the last one."""

    producer_id: ProducerId
    producer_epoch: ProducerEpoch
    device_partitions: int
    partition: int
    """The partition of all events, if `device_partitions` is 0."""
    base_sequences: Mapping[int, BatchSequence]
    """The next base sequence by partition. It is 0 for partitions that the producer has not written to."""
    bytes_left: int = 0
    appends_left: int = 0
    """The plan no longer implies a batch set once either remainder is below 0."""

    @property
    def is_open(self) -> bool:
        """Whether the plan may still imply a batch set."""
        return self.bytes_left >= 0 and self.appends_left >= 0

    def after_append(self, size_bytes: int) -> BatchSetPlan:
        """Return the plan after one more group of events was appended."""
        return BatchSetPlan(*self[:5], self.bytes_left - size_bytes, self.appends_left - 1)

    def deal(self, rows: Rows) -> dict[int, Rows]:
        """Split the events by partition, one part for each batch."""
        return rows.by_partition(self.device_partitions) if self.device_partitions else {self.partition: rows}

    def encode(self, partition: int, rows: Rows) -> EncodedBatch:
        """Encode the next batch of a partition."""
        base_sequence = self.base_sequences.get(partition, BatchSequence(0))
        builder = RecordBatchBuilder(
            self.producer_id, self.producer_epoch, base_sequence, Compression.ZSTD, zstd_level=ZSTD_LEVEL
        )
        builder.extend_encoded(rows.event_times_ms, rows.bodies)
        record_batch = builder.build()
        return EncodedBatch(
            partition=partition,
            base_sequence=base_sequence,
            record_count=len(rows),
            record_batch=record_batch,
            crc=BatchHeader.parse(record_batch).crc,
        )
