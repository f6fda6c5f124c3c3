"""Cuts: which events went into which record batch. The disk tells that before the batch is first sent.

A retry after any crash reads the events of a cut again and sends them under the same producer id, epoch and base
sequence, so that the core can tell that it has them.

A cut is either written down or implied. While the uplink keeps up, the transaction that stores events also stores a
plan: "all uncut events are the next cut, of this producer, from these base sequences". If the uplink then makes just
that cut, nothing has to be written; a start takes it for made, which does no harm if it was not (ADR 0019).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields
from typing import Any, Final, NamedTuple

from tidegate_edge.event_log.event import NO_ROWS, Rows
from tidegate_wire.identifiers import BatchSequence, EventSequence, ProducerEpoch, ProducerId
from tidegate_wire.records import BatchHeader, Compression, RecordBatchBuilder

ZSTD_LEVEL: Final = 3
"""Part of what makes a batch the same when it is encoded again: batches in flight would change with it."""

CUTS_RECOGNISED: Final = 5
"""Kafka recognises a producer's last five batches. A start sends all from the oldest that is not settled on disk, so
no cut is implied that would be the sixth."""

IMPLIED_BYTES_MAX: Final = 64 * 1024
"""Beside more events than this, a transaction for their cut does not show."""

IMPLIED_APPENDS_MAX: Final = 8
"""After so many groups without a cut the uplink is away or lingers, and a start is not to think that they were sent."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EncodedBatch:
    """A record batch cut from a range of rows, not yet written down."""

    partition: int
    base_sequence: BatchSequence
    record_count: int
    record_batch: bytes
    crc: int


@dataclass(frozen=True, slots=True, kw_only=True)
class CutBatch:
    """A record batch that is cut: a row of the view `batches`."""

    number: int
    """Rises in the order of cutting."""
    cut: int
    """The number of the first batch cut from the same rows; they are freed together."""
    stream: str
    partition: int
    device_partitions: int
    """0: the batch has all rows of its range. Otherwise those whose device is in `partition` of so many."""
    first_sequence: EventSequence
    last_sequence: EventSequence
    producer_id: ProducerId
    producer_epoch: ProducerEpoch
    base_sequence: BatchSequence
    record_count: int
    size_bytes: int
    crc: int

    @classmethod
    def of(cls, stream: str, values: Sequence[Any]) -> CutBatch:
        """From the values of `BATCH_FIELDS`."""
        return cls(stream=stream, **dict(zip(BATCH_FIELDS, values, strict=True)))

    def own(self, rows: Rows) -> Rows:
        """Its events, among those of its range."""
        partitions = self.device_partitions
        return rows.by_partition(partitions).get(self.partition, NO_ROWS) if partitions else rows


@dataclass(frozen=True, slots=True, kw_only=True)
class Refusal:
    """Why a batch will never be taken, and its bytes, for the operator."""

    reason: str
    record_batch: bytes


BATCH_FIELDS: Final = tuple(field.name for field in fields(CutBatch) if field.name != "stream")
"""In the order in which they are stored."""


class CutPlan(NamedTuple):
    """How a stream's next cut is made if it follows the last one."""

    producer_id: ProducerId
    producer_epoch: ProducerEpoch
    device_partitions: int
    partition: int
    """Of all events, where `device_partitions` is 0."""
    base_sequences: Mapping[int, BatchSequence]
    """By partition; 0 for those that the producer has not written to."""
    bytes_left: int = 0
    appends_left: int = 0
    """The plan implies no cut once one of the two is below 0."""

    @property
    def is_open(self) -> bool:
        """Whether it may still imply a cut."""
        return self.bytes_left >= 0 and self.appends_left >= 0

    def after_append(self, size_bytes: int) -> CutPlan:
        """The plan with one more group uncut."""
        return CutPlan(*self[:5], self.bytes_left - size_bytes, self.appends_left - 1)

    def deal(self, rows: Rows) -> dict[int, Rows]:
        """The events of each batch, by partition."""
        return rows.by_partition(self.device_partitions) if self.device_partitions else {self.partition: rows}

    def encode(self, partition: int, rows: Rows) -> EncodedBatch:
        """The next batch of a partition."""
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
