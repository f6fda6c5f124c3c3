"""Defines the changes to the event log other than appends. They are applied in the order of their submission."""

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from tidegate_edge.errors import BatchSetConflict
from tidegate_edge.event_log.batches import (
    BATCH_SETS_RECOGNISED,
    IMPLIED_APPENDS_MAX,
    IMPLIED_BYTES_MAX,
    BatchSetPlan,
    EncodedBatch,
    RecordedBatch,
    Refusal,
)
from tidegate_edge.event_log.event import NO_ROWS
from tidegate_edge.event_log.resend.acknowledged import Stored, note_stored
from tidegate_edge.event_log.resend.receipts import NO_OFFSET, NOWHERE, Acknowledgement, Place
from tidegate_edge.event_log.state import HeldProducer, LogState, LossReason, StreamState
from tidegate_edge.event_log.transaction import Transaction
from tidegate_wire.identifiers import BatchSequence, EventSequence, ProducerEpoch, ProducerId
from tidegate_wire.records import HEADER_BYTES, SEQUENCE_MAX

REASON_LENGTH_MAX: Final = 500
"""The most characters that are kept of a refusal's reason, which comes from another process."""


class Change[T](ABC):
    """A change to the log. `apply` may raise `BatchSetConflict` before it writes. Other errors are SQLite's."""

    @abstractmethod
    def apply(self, transaction: Transaction) -> T:
        """Apply the change within `transaction`."""

    def can_wait(self, _state: LogState, /) -> bool:
        """Whether the change may be confirmed before it is on disk.

        If so, `apply` changes only the state, and no table.
        """
        return False


@dataclass(frozen=True, slots=True, kw_only=True)
class Flush(Change[None]):
    """Forces a transaction for the pending changes."""

    is_last: bool = False
    """No batch set will follow, so none may be implied."""

    def apply(self, transaction: Transaction) -> None:
        """The transaction itself does the rest."""
        if self.is_last:
            _drop_plans(transaction)


@dataclass(frozen=True, slots=True, kw_only=True)
class TakeProducer(Change[None]):
    """Remember a producer id before it is used, so that it is never taken a second time."""

    producer_id: ProducerId
    producer_epoch: ProducerEpoch
    cluster: str = ""
    """The id of the cluster in which the producer id is valid."""

    def apply(self, transaction: Transaction) -> None:
        """Write it to the meta table."""
        transaction.connection.execute(
            "INSERT INTO meta VALUES ('producer_id', ?), ('producer_epoch', ?), ('producer_cluster', ?)"
            " ON CONFLICT (key) DO UPDATE SET value = excluded.value",
            (self.producer_id, self.producer_epoch, self.cluster),
        )
        transaction.state.producer = HeldProducer(self.producer_id, self.producer_epoch, self.cluster)
        _drop_plans(transaction)
        transaction.state.implies_batch_sets = True


@dataclass(frozen=True, slots=True, kw_only=True)
class AddBatchSet(Change[tuple[RecordedBatch, ...]]):
    """Records the batches that were built from a stream's oldest unbatched rows."""

    stream: str
    read_from: EventSequence
    """`first_unbatched` as it was when the rows were read."""
    first_sequence: EventSequence
    last_sequence: EventSequence
    device_partitions: int
    producer_id: ProducerId
    producer_epoch: ProducerEpoch
    batches: Sequence[EncodedBatch]
    target_bytes: int = 0
    """The target size of the stream's next batch set, before compression."""

    def can_wait(self, state: LogState, /) -> bool:
        """Whether this batch set is the one that the stored plan implies."""
        stream = state.streams[self.stream]
        plan = stream.plan
        return (
            stream.is_batch_set_implied
            and plan is not None
            and (self.producer_id, self.producer_epoch, self.device_partitions) == plan[:3]
            and (self.read_from, self.last_sequence + 1) == (stream.first_unbatched, stream.next_sequence)
            and all(batch.base_sequence == plan.base_sequences.get(batch.partition, 0) for batch in self.batches)
            and (self.device_partitions > 0 or self.batches[0].partition == plan.partition)
        )

    def apply(self, transaction: Transaction) -> tuple[RecordedBatch, ...]:
        """Mark the rows as batched.

        Raises:
            BatchSetConflict: the stream's oldest unbatched rows have changed since they were read.
        """
        state = transaction.stream(self.stream)
        if state.first_unbatched != self.read_from:
            raise BatchSetConflict(
                f"{self.stream}: rows from {self.read_from} were read, {state.first_unbatched} is the first"
            )
        cut = transaction.state.next_batch
        batches = tuple(
            RecordedBatch(
                number=cut + index,
                cut=cut,
                stream=self.stream,
                partition=encoded.partition,
                device_partitions=self.device_partitions,
                first_sequence=self.first_sequence,
                last_sequence=self.last_sequence,
                producer_id=self.producer_id,
                producer_epoch=self.producer_epoch,
                base_sequence=encoded.base_sequence,
                record_count=encoded.record_count,
                size_bytes=len(encoded.record_batch),
                crc=encoded.crc,
            )
            for index, encoded in enumerate(self.batches)
        )
        transaction.state.next_batch += len(batches)
        state.batches += batches
        state.last_batch_sets = (*state.last_batch_sets, cut)[1 - BATCH_SETS_RECOGNISED :]
        state.first_unbatched = EventSequence(self.last_sequence + 1)
        state.plan, state.is_batch_set_implied = self._next_plan(state), False
        state.planned = NO_ROWS
        return batches

    def _next_plan(self, stream: StreamState) -> BatchSetPlan:
        producer = self.producer_id, self.producer_epoch
        bases = dict(stream.plan.base_sequences) if stream.plan and stream.plan[:2] == producer else {}
        for batch in self.batches:
            bases[batch.partition] = BatchSequence((batch.base_sequence + batch.record_count) & SEQUENCE_MAX)
        bytes_left = -1 if stream.unbatched else min(self.target_bytes, IMPLIED_BYTES_MAX) - HEADER_BYTES
        partition = self.batches[0].partition
        return BatchSetPlan(*producer, self.device_partitions, partition, bases, bytes_left, IMPLIED_APPENDS_MAX)


@dataclass(frozen=True, slots=True, kw_only=True)
class SettleBatchSet(Change[None]):
    """Frees the rows of a batch set whose batches all have a final answer. Rows of returned batches stay."""

    cut: int
    returned: frozenset[int] = frozenset()
    """The numbers of the batches that the core certainly lacks.

    Their rows are batched again. This is only set while the stream has no later batch set, so that unbatched rows
    always follow the batched ones.
    """
    refused: Mapping[int, Refusal] = field(default_factory=dict)
    """The permanently refused batches, by number. They are kept for the operator, and are lost for consumers."""
    stored_records: Mapping[int, int] = field(default_factory=dict)
    """For returned batches, by number: how many of their first records the core has anyway. Those leave the log."""
    place: Place = NOWHERE
    offsets: Mapping[int, int] = field(default_factory=dict)
    received_ms: int = 0
    """What the receipts need to know of the stored batches; see `Acknowledgement`."""

    def can_wait(self, state: LogState, /) -> bool:
        """Whether all batches are stored. After a crash they would be resent, and recognised as duplicates."""
        return not (self.returned or self.refused or any(one.repair.recovering for one in state.streams.values()))

    def apply(self, transaction: Transaction) -> None:
        """Forget the batches; write loss records."""
        batches = [batch for batch in transaction.state.batches if batch.cut == self.cut]
        state = transaction.stream(batches[0].stream)
        for batch in batches:
            if (refusal := self.refused.get(batch.number)) is not None:
                _keep_refused(
                    transaction,
                    batch.stream,
                    batch.partition,
                    batch.first_sequence,
                    batch.last_sequence,
                    record_count=batch.record_count,
                    refusal=refusal,
                )
        if self.returned or self.refused:
            stored = self._sort_rows(transaction, state, batches)
            _drop_plans(transaction)
        else:
            stored = [self._stored(batch, batch.record_count, batch.last_sequence) for batch in batches]
            count = sum(batch.record_count for batch in batches)
            transaction.note_delivered(state, count, batches[0].last_sequence)
            state.events -= count
            state.settled += ((batches[0].first_sequence, batches[0].last_sequence),)
        state.batches = tuple(batch for batch in state.batches if batch.cut != self.cut)
        note_stored(transaction, state, self.place, stored)

    def _stored(self, batch: RecordedBatch, records: int, last_sequence: int) -> Stored:
        ack = Acknowledgement(self.offsets.get(batch.number, NO_OFFSET), self.received_ms)
        return Stored(batch, ack, records, last_sequence)

    def _sort_rows(
        self, transaction: Transaction, state: StreamState, batches: Sequence[RecordedBatch]
    ) -> list[Stored]:
        """Leave the returned rows in the backlog, keep the stored ones, and remove the refused ones."""
        first, last = batches[0].first_sequence, batches[0].last_sequence
        rows = transaction.read(state, first, last)
        returned: set[int] = set()
        delivered: set[int] = set()
        stored = []
        for batch in batches:
            if batch.number not in self.refused:
                own = batch.own(rows).sequences
                count = self.stored_records.get(batch.number, 0) if batch.number in self.returned else len(own)
                delivered.update(own[:count])
                returned.update(own[count:])
                if count:
                    stored.append(self._stored(batch, count, own[count - 1]))
        if len(returned) < len(rows):
            state.events -= transaction.remove(state, first, last, but=rows.among(returned))
            transaction.keep_removed(state, rows.among(delivered))
        if returned:
            state.first_unbatched = min(state.first_unbatched, first)
        return stored


@dataclass(frozen=True, slots=True, kw_only=True)
class RefuseEvent(Change[None]):
    """Removes the oldest unbatched event, which is too large for any batch."""

    stream: str
    read_from: EventSequence
    sequence: EventSequence
    partition: int
    refusal: Refusal

    def apply(self, transaction: Transaction) -> None:
        """Delete the row, keep its batch, and write a loss record.

        Raises:
            BatchSetConflict: the stream's oldest unbatched rows have changed since they were read.
        """
        state = transaction.stream(self.stream)
        if state.first_unbatched != self.read_from:
            raise BatchSetConflict(
                f"{self.stream}: rows from {self.read_from} were read, {state.first_unbatched} is the first"
            )
        _keep_refused(
            transaction, self.stream, self.partition, self.sequence, self.sequence, record_count=1, refusal=self.refusal
        )
        state.events -= transaction.remove(state, self.sequence, self.sequence)
        state.first_unbatched = EventSequence(self.sequence + 1)


@dataclass(frozen=True, slots=True, kw_only=True)
class LoseMessage(Change[None]):
    """Write a loss record for messages that could not be stored, and so have no sequence."""

    stream: str
    device: str
    topic: str
    size_bytes: int
    reason: str
    count: int = 1
    why: LossReason = "too_large"

    def apply(self, transaction: Transaction) -> None:
        """Append it to the loss stream."""
        facts = {"device": self.device, "topic": self.topic[:REASON_LENGTH_MAX], "size_bytes": self.size_bytes}
        transaction.add_loss(self.stream, 0, 0, self.count, why=self.why, reason=self.reason, kept=0, **facts)


def _drop_plans(transaction: Transaction) -> None:
    """Discard the plans, because the next batch sets will not follow the last ones."""
    transaction.state.implies_batch_sets = False
    for stream in list(transaction.state.streams.values()):
        if stream.plan is not None:
            transaction.stream(stream.name).plan = None


def _keep_refused(
    transaction: Transaction,
    stream: str,
    partition: int,
    first: EventSequence,
    last: EventSequence,
    *,
    record_count: int,
    refusal: Refusal,
) -> None:
    reason = refusal.reason[:REASON_LENGTH_MAX]
    connection = transaction.connection
    connection.execute(
        "INSERT INTO refused_batches (time_ms, stream, partition, first_sequence, last_sequence, record_count, reason,"
        " record_batch) VALUES (?, ?, ?, ?, ?, ?, ?, ?)",
        (transaction.now_ms, stream, partition, first, last, record_count, reason, refusal.record_batch),
    )
    kept_bytes = 0
    sizes = connection.execute("SELECT number, length(record_batch) FROM refused_batches ORDER BY number DESC")
    for number, size in sizes.fetchall():
        kept_bytes += size
        if kept_bytes > transaction.limits.refused_bytes_max:
            connection.execute("DELETE FROM refused_batches WHERE number <= ?", (number,))
            break
    transaction.add_loss(stream, first, last, record_count, why="refused", reason=f"refused: {reason}")
