"""Reads a partition's committed records: by client offset, by timestamp, or from start to end."""

from collections.abc import Iterator
from typing import Final

from tidegate_core.errors import NotLeader, OffsetOutOfRange
from tidegate_core.log import history
from tidegate_core.log.client_offsets import SPAN_MAX, empty_batches
from tidegate_core.partition.partition import Partition
from tidegate_core.partition.storage import ReadResult
from tidegate_runtime.failures import detached
from tidegate_wire.identifiers import LeaderEpoch, Offset
from tidegate_wire.records import BatchHeader, Record, iter_batches, read_records

READ_BYTES: Final = 1024 * 1024
"""The size of one read, which amortizes the system call without taking much memory."""


def read_for_client(partition: Partition, offset: Offset, bytes_max: int) -> ReadResult:
    """As `Partition.read`, without control records, and with all offsets as clients know them.

    Raises:
        OffsetOutOfRange, PartitionDamaged, StorageFailed, PartitionClosed: as `Partition.read`.
        NotLeader: `offset` is beyond the end, but may be inside a jump that is not written yet.
    """
    offsets, high_watermark = partition.client_offsets, partition.high_watermark
    start, end = partition.client_span
    if offset < start and offset < offsets.end_at(partition.log_start_offset):
        raise OffsetOutOfRange(
            f"offset {offset} is not in {partition.topic}-{partition.index}, which spans offsets {start} to {end}"
        )
    first = offsets.to_log(offset)
    if first >= high_watermark and partition.log.failure is not None:  # the real end of the log is unknown
        raise detached(partition.log.failure)
    if first > partition.log_end_offset and partition.is_leader and not partition.is_epoch_begun:
        raise NotLeader(f"{partition.topic}-{partition.index} can't start its epoch yet", hint="try again")
    with partition.reading(can_wait=True):
        buffers, read_to = tuple(partition.log.read(first, bytes_max, partition.committed_end)), high_watermark
    if buffers and not offsets.is_same_from(first):
        batches, read_to = offsets.translate(buffers)
        buffers = (batches,) if batches else ()
    if not buffers and offset < end:  # no records remain in this range, but the reader must advance
        epoch = partition.log.epochs.at(first) or LeaderEpoch(0)
        until = min(offsets.from_log(read_to), end)
        buffers = (empty_batches(max(offset, until - SPAN_MAX), until, epoch),)  # one batch, also across a jump
    # The reader is at the end: its offset is inside a jump, or an older version gave it a control record.
    if end < offset <= offsets.from_log(high_watermark):
        end = offset
    return ReadResult(buffers, sum(map(len, buffers)), end, start)


def offset_for_time(partition: Partition, time_ms: int) -> tuple[Offset, int] | None:
    """The first record with a timestamp at or after `time_ms`, below the high watermark: its offset and time.

    Raises:
        PartitionDamaged: a batch on the way can't be read.
        StorageFailed: the disk can't be read there.
        PartitionClosed: deleted, or shutting down.
    """
    with partition.reading(can_wait=True):
        return history.offset_for_time(partition.log, time_ms, partition.committed_end)


def offset_of_latest_time(partition: Partition) -> tuple[Offset, int] | None:
    """The record with the largest timestamp (ListOffsets -3, KIP-734): its offset and time.

    Raises:
        PartitionDamaged: a batch on the way can't be read.
        StorageFailed: the disk can't be read there.
        PartitionClosed: deleted, or shutting down.
    """
    with partition.reading(can_wait=True):
        return history.offset_of_latest_time(partition.log, partition.committed_end)


def replay(partition: Partition) -> Iterator[Record]:
    """Yield every record from the log's start to the high watermark; control records are left out.

    Raises:
        PartitionDamaged, StorageFailed: the log can't be read, or where it ends is not known.
        BatchError: a batch's records can't be decoded.
    """
    if partition.failure is not None:
        raise detached(partition.failure)
    offset = partition.log_start_offset
    while offset < partition.high_watermark:
        result = partition.read(offset, READ_BYTES)
        if not result.buffers:
            return  # compaction left nothing between here and the high watermark
        for buffer in result.buffers:
            for batch in iter_batches(buffer):
                header = BatchHeader.parse(batch)
                if not header.is_control:
                    yield from read_records(batch)
                offset = Offset(header.base_offset + header.last_offset_delta + 1)
