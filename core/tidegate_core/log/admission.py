"""Validates batches before they are appended: a producer's by Kafka's rules (Produce v3 and later), and a leader's."""

from dataclasses import dataclass

from tidegate_core.errors import (
    CorruptBatchRefused,
    InvalidRecord,
    InvalidTimestamp,
    MessageTooLarge,
    TransactionRefused,
)
from tidegate_core.log.client_offsets import ClientOffsets
from tidegate_core.log.config import LogConfig
from tidegate_core.log.control import VoterSets, begins_epoch, read_hidden, read_loss, read_voters
from tidegate_core.log.leaps import Loss
from tidegate_core.log.segment import OFFSET_MAX
from tidegate_wire.identifiers import LeaderEpoch, NodeId, Offset
from tidegate_wire.records import (
    BatchError,
    BatchHeader,
    CorruptBatch,
    RecordsTooLarge,
    TornBatch,
    check_batch,
    iter_batches,
    read_records,
)
from tidegate_wire.records.reader import RECORDS_BYTES_MAX
from tidegate_wire.records.recompression import recompressed


def check_new_batch(batch: memoryview, config: LogConfig, now_ms: int) -> BatchHeader:
    """Validate a producer's batch. Its records are decoded only if the topic requires keys.

    Raises:
    - MessageTooLarge if it exceeds `max.message.bytes`.
    - CorruptBatchRefused if it is truncated or its CRC is wrong.
    - InvalidRecord if it is not exactly one batch of magic 2, is a control batch, has offset gaps, has a producer id
      without epoch and sequence, or lacks a key on a compacted topic.
    - TransactionRefused if it is transactional.
    - InvalidTimestamp if its timestamp is too far ahead, or of a type that the topic does not use.
    """
    if len(batch) > config.max_message_bytes:
        raise MessageTooLarge(
            f"the batch has {len(batch)} bytes, but max.message.bytes is {config.max_message_bytes}",
            hint="send smaller batches, or raise max.message.bytes of the topic",
        )
    try:
        header = check_batch(batch)
    except (CorruptBatch, TornBatch) as error:
        raise CorruptBatchRefused(str(error)) from error
    except BatchError as error:
        raise InvalidRecord(str(error)) from error
    if header.is_control:
        raise InvalidRecord("only the core may write control batches")
    if header.is_transactional:
        raise TransactionRefused(
            "transactions are not supported", hint="produce without transactional.id, or use Apache Kafka as the core"
        )
    if header.record_count == 0 or header.has_gaps:
        raise InvalidRecord(
            f"the batch has {header.record_count} records, but spans {header.last_offset_delta + 1} offsets"
        )
    if header.producer_id >= 0 and (header.producer_epoch < 0 or header.base_sequence < 0):
        raise InvalidRecord(f"the batch of producer {header.producer_id} lacks an epoch or a sequence")
    if config.message_timestamp_type == "CreateTime":
        _check_timestamps(header, config, now_ms)
    if config.compacts:
        _check_keys(batch)
    return header


def batch_to_store(batch: memoryview, header: BatchHeader, config: LogConfig) -> memoryview:
    """Return a validated batch in the topic's codec, and writable.

    Raises MessageTooLarge if it then exceeds `max.message.bytes`, and InvalidRecord if it can't be decompressed.
    """
    if config.codec is None or config.codec is header.compression:
        return memoryview(bytearray(batch)) if batch.readonly else batch
    try:
        return memoryview(bytearray(recompressed(batch, config.codec, config.max_message_bytes)))
    except RecordsTooLarge as error:
        raise MessageTooLarge(
            f"with compression.type={config.compression_type}, the batch exceeds max.message.bytes "
            f"({config.max_message_bytes}), or it decompresses to more than {RECORDS_BYTES_MAX} bytes",
            hint="send smaller batches, or change one of these settings of the topic",
        ) from error
    except BatchError as error:
        raise InvalidRecord(str(error)) from error


def _check_timestamps(header: BatchHeader, config: LogConfig, now_ms: int) -> None:
    if header.uses_log_append_time:
        raise InvalidTimestamp("the batch uses LogAppendTime, but the topic uses CreateTime")
    if header.max_timestamp_ms - now_ms > config.message_timestamp_after_max_ms:
        raise InvalidTimestamp(
            f"timestamp {header.max_timestamp_ms} is more than {config.message_timestamp_after_max_ms} ms from now"
        )


def _check_keys(batch: memoryview) -> None:
    try:
        keyless = tuple(index for index, record in enumerate(read_records(batch)) if record.key is None)
    except BatchError as error:
        raise InvalidRecord(str(error)) from error
    if keyless:
        raise InvalidRecord("a record has no key, but the topic is compacted", record_indexes=keyless)


@dataclass(frozen=True, slots=True)
class ReplicatedBatches:
    """What a follower needs to know about the batches that its leader sent."""

    headers: list[BatchHeader]
    voter_sets: list[tuple[Offset, tuple[NodeId, ...]]]
    """The voter sets in their control records, with the offsets."""
    controls: list[tuple[Offset, int, Loss | None]]
    """The offset of each control record, the number of offsets hidden after it, and the reason for its jump."""
    compacted_to: Offset | None
    """The offset before which the leader's compaction removed records, or None if none are missing."""

    def note_controls(self, voter_sets: VoterSets, client_offsets: ClientOffsets, end: Offset) -> None:
        """Apply the control records before `end`, which have been written, to the two tables."""
        for offset, voters in self.voter_sets:
            if offset < end:
                voter_sets.note(offset, voters)
        for offset, hidden, loss in self.controls:
            if offset < end:
                client_offsets.note(offset, hidden, loss)


def check_replicated_batches(
    batches: memoryview, end: Offset, last_epoch: LeaderEpoch, leader_epoch: LeaderEpoch
) -> ReplicatedBatches:
    """Validate batches that a follower in `leader_epoch` appends at `end`, after a batch of `last_epoch`.

    Raises CorruptBatchRefused if a batch is truncated, has a wrong CRC, or has an impossible offset or epoch.
    """
    headers: list[BatchHeader] = []
    voter_sets: list[tuple[Offset, tuple[NodeId, ...]]] = []
    controls: list[tuple[Offset, int, Loss | None]] = []
    compacted_to: Offset | None = None
    epoch = max(last_epoch, 0)
    try:
        for batch in iter_batches(batches):
            header = check_batch(batch)
            last_offset = header.last_offset
            if not end <= header.base_offset <= last_offset < OFFSET_MAX or not epoch <= header.leader_epoch:
                raise CorruptBatchRefused(
                    f"offset {header.base_offset} of epoch {header.leader_epoch} can't follow offset {end} of epoch "
                    f"{epoch}"
                )
            if header.leader_epoch > last_epoch >= 0 and not (header.is_control and begins_epoch(batch)):
                raise CorruptBatchRefused(
                    f"offset {header.base_offset} has epoch {header.leader_epoch}, which did not start after "
                    f"epoch {last_epoch}"
                )
            if header.is_control:
                controls.append((header.base_offset, read_hidden(batch), read_loss(batch)))
                voters = read_voters(batch)
                if voters is not None:
                    voter_sets.append((header.base_offset, voters))
            if header.base_offset != end or header.has_gaps:
                compacted_to = Offset(last_offset + 1)
            headers.append(header)
            end, epoch = Offset(last_offset + 1), header.leader_epoch
            last_epoch = epoch
    except BatchError as error:
        raise CorruptBatchRefused(str(error)) from error
    if epoch > leader_epoch and headers:
        raise CorruptBatchRefused(f"the leader of epoch {leader_epoch} sent a batch of epoch {epoch}")
    return ReplicatedBatches(headers, voter_sets, controls, compacted_to)
