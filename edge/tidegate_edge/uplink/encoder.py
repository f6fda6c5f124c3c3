"""Encodes rows of the event log as record batches. The same rows always give the same bytes."""

from dataclasses import dataclass
from typing import Final

from tidegate_edge.event_log.batches import BatchSetPlan, EncodedBatch, RecordedBatch
from tidegate_edge.event_log.clock.corrected_times import received_ms
from tidegate_edge.event_log.event import Damage, Rows
from tidegate_edge.uplink.outputs import BuildBatchSet
from tidegate_wire.identifiers import EventSequence
from tidegate_wire.records import HEADER_BYTES
from tidegate_wire.uplink.event import partition_for

_RECORD_OVERHEAD_BYTES_MAX: Final = 16
"""Length, attributes and deltas of a record before its body."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EncodedBatchSet:
    """The batches built from a stream's oldest unbatched rows, to be recorded as one batch set."""

    first_sequence: EventSequence
    last_sequence: EventSequence
    batches: tuple[EncodedBatch, ...]
    encoded_bytes: int
    """The size before compression."""
    received_ms: int
    """When the first event was received."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TooLarge:
    """The oldest unbatched event is too large for any batch."""

    sequence: EventSequence
    partition: int
    record_batch: bytes
    batch_bytes_max: int


class BatchEncoder:
    """Encodes one edge's events."""

    def __init__(self, edge: str) -> None:
        self._edge = edge

    def cut(self, requested: BuildBatchSet, rows: Rows) -> EncodedBatchSet | TooLarge:
        """Encode rows, oldest first, until a batch reaches `wanted.target_bytes` or no rows are left.

        No batch exceeds `wanted.batch_bytes_max`. An event that is larger than the target gets a batch of its own.
        """
        plan = BatchSetPlan(
            requested.producer_id,
            requested.producer_epoch,
            requested.partitions if requested.by_device else 0,
            partition_for(self._edge, requested.partitions),
            requested.base_sequences,
        )
        dealt = plan.deal(rows)
        first, last = rows.sequences[0], rows.sequences[-1]
        room_bytes = min(requested.target_bytes, requested.batch_bytes_max) - HEADER_BYTES
        for own in dealt.values():
            if (count := own.within(room_bytes, _RECORD_OVERHEAD_BYTES_MAX)) < len(own):
                last = max(first, min(last, own.sequences[count] - 1))
        taken = {partition: some for partition, own in dealt.items() if (some := own.between(first, last))}
        batches = tuple(plan.encode(partition, own) for partition, own in taken.items())
        if len(batches[0].record_batch) > requested.batch_bytes_max:
            assert first == last, "several events are taken only where they fit"
            return TooLarge(
                sequence=EventSequence(first),
                partition=batches[0].partition,
                record_batch=batches[0].record_batch,
                batch_bytes_max=requested.batch_bytes_max,
            )
        return EncodedBatchSet(
            first_sequence=EventSequence(first),
            last_sequence=EventSequence(max(own.sequences[-1] for own in taken.values())),
            batches=batches,
            encoded_bytes=sum(HEADER_BYTES + own.size_bytes for own in taken.values()),
            received_ms=received_ms(rows),
        )

    def again(self, batch: RecordedBatch, rows: Rows, records_max: int | None = None) -> bytes:
        """Rebuild an earlier batch, or only its first records, from the rows of its range.

        Raises:
            Damage: rows are missing.
        """
        own = batch.own(rows)
        if len(own) != batch.record_count:
            raise Damage(
                f"{batch.stream}: rows {batch.first_sequence} to {batch.last_sequence} made a batch of "
                f"{batch.record_count} records, but {len(own)} are left"
            )
        bases = {batch.partition: batch.base_sequence}
        plan = BatchSetPlan(batch.producer_id, batch.producer_epoch, batch.device_partitions, batch.partition, bases)
        return plan.encode(batch.partition, own[:records_max]).record_batch
