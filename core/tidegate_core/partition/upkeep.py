"""Runs a partition's periodic maintenance: rolling, retention, producer expiry, compaction, erasure and repair."""

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

import structlog

from tidegate_core.errors import PartitionDamaged, StorageError
from tidegate_core.log.cleanup import bytes_from, due_erasures, plan_erasure, retention_start
from tidegate_core.log.compaction import CompactionStopped, Compactor, Rewriter, plan_compaction
from tidegate_core.log.damage import SegmentRepair
from tidegate_core.log.erasure import Eraser, load_erased, save_erased
from tidegate_core.log.files import NO_ROOM_ERRORS, OpenFiles
from tidegate_core.log.identity import METADATA_TOPIC
from tidegate_core.log.segment import Segment, segment_path
from tidegate_core.log.swap import SWAP_SUFFIX, CleanedSegment, load_state, save_state
from tidegate_core.partition.partition import Partition
from tidegate_runtime.failures import detached
from tidegate_runtime.sink_holds import Hold, held_from
from tidegate_runtime.tasks import spawn_awaited
from tidegate_wire.identifiers import Offset

CHECKPOINT_POLL_S: Final = 0.05
CHECKPOINT_WAIT_S: Final = 30.0
"""How long a repair waits for a checkpoint after its segment. On a full disk, none may ever be written."""

_logger = structlog.get_logger()


def keep_in_bounds(
    partition: Partition, now_ms: int, producer_expiration_ms: int, holds: Sequence[Hold] | None = None
) -> None:
    """Apply `segment.ms`, `retention.ms`, `retention.bytes` and the producers' expiration.

    Raises:
        StorageError: the disk failed; a later attempt may work.
    """
    partition.log.roll_if_old(now_ms)
    apply_retention(partition, now_ms, holds)
    if partition.set_aside:
        partition.note_set_aside()
    partition.producers.expire(now_ms - producer_expiration_ms)


def held_offset(partition: Partition, holds: Sequence[Hold] | None) -> Offset | None:
    """Return the log offset of the first record that retention keeps for a sink, if there is one."""
    if not partition.log.config.waits_for_sinks:
        return None
    offset = held_from(holds, partition.topic, partition.index)
    return None if offset is None else partition.client_offsets.to_log(offset)


def backlog_bytes(partition: Partition, hold: Hold) -> int:
    """Return roughly how much of a partition retention keeps for one sink."""
    offset = held_offset(partition, [hold])
    return 0 if offset is None else bytes_from(partition.log.segments, offset)


def apply_retention(partition: Partition, now_ms: int, holds: Sequence[Hold] | None) -> None:
    """Delete what is past `retention.ms` or `retention.bytes`. After a StorageError, a later attempt may work.

    `holds` is None while it is unknown what the sinks have copied.
    """
    log = partition.log
    start = retention_start(log.segments, log.config, partition.high_watermark, now_ms, held_offset(partition, holds))
    if partition.is_leader and start > log.log_start_offset:  # followers adopt the leader's log start
        partition.delete_before(start)
        partition.news.appended(partition)  # or the followers would keep their copies until the next record
        _logger.info("retention_applied", topic=partition.topic, partition=partition.index, log_start_offset=start)
    partition.remove_deleted()
    if log.has_deleted:
        partition.request_checkpoint()


async def compact_partition(partition: Partition, files: OpenFiles, now_ms: int) -> None:
    """Do one round of compaction in a thread, if the topic asks for it and enough is dirty.

    Raises:
        PartitionDamaged: a segment is not what was written; the round is given up.
        OSError: a file can't be read or written; the round is given up.
    """
    log = partition.log
    if not log.config.compacts or partition.failure is not None:
        return
    last_offsets = {
        producer_id: producer.batches[-1].last_offset for producer_id, producer in partition.producers.items()
    }
    plan = plan_compaction(log, last_offsets, partition.safe_snapshot_offset, now_ms)
    if plan is None:
        return
    compactor = Compactor(plan)
    generation = log.generation
    try:
        cleaned = await _run(compactor)
    except CompactionStopped:
        return
    except (PartitionDamaged, OSError) as error:
        if not partition.is_closed and log.generation == generation:
            if isinstance(error, PartitionDamaged):
                partition.found_damaged(error)
            raise
        cleaned = []
    if partition.is_closed or log.generation != generation:  # the files with these names have been replaced
        return
    # Record that the log may now have gaps and lack tombstones.
    state = replace(load_state(log.directory), tombstones_removed_to=compactor.offsets.tombstones_removed_to)
    save_state(log.directory, state)
    for new in cleaned:
        if not _swap_in(partition, files, new, is_dense=False):
            return
    save_state(log.directory, state.after_round(compactor.offsets.cleaned_to, log.config.delete_retention_ms, now_ms))
    _logger.info(
        "compacted",
        topic=partition.topic,
        partition=partition.index,
        cleaned_to=compactor.offsets.cleaned_to,
        removed_records=sum(new.removed_records for new in cleaned),
    )


async def erase_in_partition(partition: Partition, files: OpenFiles, now_ms: int) -> None:
    """Erase the events that `tidegate.erased` lists, once this replica knows that they are all committed.

    After a PartitionError or OSError, the erasure is incomplete and should be retried.
    """
    log, index = partition.log, partition.index
    if not log.config.erased or partition.failure is not None or partition.is_damaged:
        return
    committed, generation = log.client_offsets.from_log(partition.high_watermark), log.generation
    due = due_erasures(log.config.erased, index, committed)
    plan = plan_erasure(due, load_erased(log.directory), index, log.client_offsets.to_log)
    segments = plan.segments(log.segments)
    if not segments:
        return
    if not segments[-1].is_sealed:
        log.roll(now_ms)
    await _settled(partition, segments[-1])
    if segments[-1].end_offset > partition.high_watermark or log.generation != generation:
        return
    removed = 0
    for segment in segments:  # damage that shows here is left to the scrubber
        cleaned = await _run(Eraser(log, segment, plan)) if segment in log.segments else []
        if partition.is_closed or log.generation != generation:
            return
        for one in cleaned:
            if not _swap_in(partition, files, one, is_dense=segment.is_dense):
                return
            removed += one.removed_records
    save_erased(log.directory, due)
    _logger.info("events_erased", topic=partition.topic, partition=index, sites=plan.sites, events=removed)


async def _run(compactor: Rewriter) -> list[CleanedSegment]:
    """Run a rewriter in a thread. Cancellation waits until the thread has stopped."""
    round_task = spawn_awaited(asyncio.to_thread(compactor.run))
    try:
        return await asyncio.shield(round_task)
    except asyncio.CancelledError:
        compactor.stop()
        await asyncio.wait([round_task])
        raise


async def repair_partition(partition: Partition, files: OpenFiles, now_ms: int) -> None:
    """Repair the damaged segment of an unreplicated partition in a thread, while appends and other reads continue.

    After a PartitionError or OSError, the repair should be retried.
    """
    log = partition.log
    if log.damage is None or log.damage.segment is None or partition.failure is not None or not partition.is_only_copy:
        return
    segment = next((one for one in log.segments if one.path == log.damage.segment), None)
    if segment is not None and segment.size_bytes:
        if not segment.is_sealed:
            log.roll(now_ms)
        await _settled(partition, segment)
        end = next(one.base_offset for one in log.segments if one.base_offset > segment.base_offset)
        repair = SegmentRepair(
            directory=log.directory,
            base_offset=segment.base_offset,
            end_offset=end,
            is_last=False,
            is_dense=segment.is_dense,
            epochs=log.epochs.before(end),
            client_offsets=log.client_offsets.before(end),
            may_lose=partition.topic != METADATA_TOPIC,
        )
        new = await asyncio.to_thread(repair.run, segment.last_append_ms) if segment in log.segments else None
        if partition.is_closed or not partition.is_only_copy:
            return
        if new is not None:
            _swap_in(partition, files, new, is_dense=segment.is_dense)
        partition.note_set_aside()
    log.damage = None


async def _settled(partition: Partition, segment: Segment) -> None:
    for _ in range(int(CHECKPOINT_WAIT_S / CHECKPOINT_POLL_S)):
        if partition.failure is not None:
            raise detached(partition.failure)
        if partition.log.is_settled(segment):
            return
        partition.request_checkpoint()
        await asyncio.sleep(CHECKPOINT_POLL_S)
    raise StorageError(f"{partition.log.directory}: no checkpoint can be written")


def _swap_in(partition: Partition, files: OpenFiles, new: CleanedSegment, *, is_dense: bool) -> bool:
    segment = Segment(
        segment_path(partition.log.directory, new.bases[0]),
        files,
        base_offset=new.bases[0],
        end_offset=new.end_offset,
        size_bytes=new.size_bytes,
        index=new.index,
        last_append_ms=new.last_append_ms,
        is_dense=is_dense,
    )
    try:
        return partition.swap_in(segment, new.bases)
    except OSError as error:
        if error.errno not in NO_ROOM_ERRORS or segment.path.with_suffix(SWAP_SUFFIX).exists():
            partition.close()  # the state of the files is unknown; the next start finishes the swap
        raise
