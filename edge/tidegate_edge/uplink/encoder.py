"""Rows of the event log to record batches, the same bytes every time."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from tidegate_edge.event_log.batches import CutBatch, CutPlan, EncodedBatch
from tidegate_edge.event_log.event import Damage, Rows
from tidegate_edge.uplink.outputs import CutWanted
from tidegate_wire.identifiers import EventSequence
from tidegate_wire.records import HEADER_BYTES
from tidegate_wire.uplink.event import partition_for

_RECORD_OVERHEAD_BYTES_MAX: Final = 16
"""Length, attributes and deltas of a record before its body."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EncodedCut:
    """Batches made from a stream's oldest uncut rows, to be written down as one cut."""

    first_sequence: EventSequence
    last_sequence: EventSequence
    batches: tuple[EncodedBatch, ...]
    encoded_bytes: int
    """Before compression."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TooLarge:
    """The oldest uncut event alone makes a batch larger than any may be."""

    sequence: EventSequence
    partition: int
    record_batch: bytes
    batch_bytes_max: int


class BatchEncoder:
    """Encodes one edge's events."""

    def __init__(self, edge: str) -> None:
        self._edge = edge

    def cut(self, wanted: CutWanted, rows: Rows) -> EncodedCut | TooLarge:
        """Encode rows, the oldest first, until a batch has `wanted.target_bytes`, or all.

        No batch is larger than `wanted.batch_bytes_max`. An event that is larger than the target is cut alone.
        """
        plan = CutPlan(
            wanted.producer_id,
            wanted.producer_epoch,
            wanted.partitions if wanted.by_device else 0,
            partition_for(self._edge, wanted.partitions),
            wanted.base_sequences,
        )
        dealt = plan.deal(rows)
        first, last = rows.sequences[0], rows.sequences[-1]
        room_bytes = min(wanted.target_bytes, wanted.batch_bytes_max) - HEADER_BYTES
        for own in dealt.values():
            if (count := own.within(room_bytes, _RECORD_OVERHEAD_BYTES_MAX)) < len(own):
                last = max(first, min(last, own.sequences[count] - 1))
        taken = {partition: some for partition, own in dealt.items() if (some := own.between(first, last))}
        batches = tuple(plan.encode(partition, own) for partition, own in taken.items())
        if len(batches[0].record_batch) > wanted.batch_bytes_max:
            assert first == last, "several events are taken only where they fit"
            return TooLarge(
                sequence=EventSequence(first),
                partition=batches[0].partition,
                record_batch=batches[0].record_batch,
                batch_bytes_max=wanted.batch_bytes_max,
            )
        return EncodedCut(
            first_sequence=EventSequence(first),
            last_sequence=EventSequence(max(own.sequences[-1] for own in taken.values())),
            batches=batches,
            encoded_bytes=sum(HEADER_BYTES + own.size_bytes for own in taken.values()),
        )

    def again(self, batch: CutBatch, rows: Rows, records_max: int | None = None) -> bytes:
        """The bytes of a batch that was cut before, or of its first records alone, from the rows of its range.

        Raises:
            Damage: rows are missing.
        """
        own = batch.own(rows)
        if len(own) != batch.record_count:
            raise Damage(
                f"{batch.stream}: rows {batch.first_sequence} to {batch.last_sequence} were cut into a batch of"
                f" {batch.record_count} records, but {len(own)} are left"
            )
        bases = {batch.partition: batch.base_sequence}
        plan = CutPlan(batch.producer_id, batch.producer_epoch, batch.device_partitions, batch.partition, bases)
        return plan.encode(batch.partition, own[:records_max]).record_batch
