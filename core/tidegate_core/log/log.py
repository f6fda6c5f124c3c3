"""Implements a log as a sequence of segments, of which only the last is appended to.

Invariants: segments are ordered and never overlap. A closed segment ends where the next one begins. Nothing is appended
while the end of the log is unknown (`failure`).
"""

import os
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Final

import structlog

from tidegate_core.errors import OffsetOutOfRange, PartitionDamaged, StorageFailed
from tidegate_core.log.checkpoint import Checkpoint, CheckpointWriter, SyncedEnd
from tidegate_core.log.cleanup import removable_segments
from tidegate_core.log.client_offsets import ClientOffsets
from tidegate_core.log.config import LogConfig
from tidegate_core.log.control import LeaderEpochs, VoterSets
from tidegate_core.log.files import (
    DELETED_SUFFIX,
    NO_ROOM_ERRORS,
    OpenFiles,
    save_index,
    storage_error,
    sync_directory,
    unless_full,
)
from tidegate_core.log.flusher import SyncJob
from tidegate_core.log.priorities import pool_of, spare_for
from tidegate_core.log.reserve import Pool, give_up_derived_files, take_spare, using_reserve
from tidegate_core.log.segment import OFFSET_DELTA_MAX, LogPosition, Segment, segment_path
from tidegate_core.log.snapshots import PartitionSnapshot, carry_out_reset, remove_snapshots
from tidegate_core.log.swap import carry_out_swap, decide_swap, load_state, save_state
from tidegate_wire.identifiers import LeaderEpoch, Offset
from tidegate_wire.records import BatchHeader

CHECKPOINT_INTERVAL_BYTES: Final = 64 * 1024 * 1024
"""The bytes appended between checkpoints.

They take about 0.1 s to scan after a crash, and a checkpoint takes two small syncs.
"""

CHECKPOINT_INTERVAL_BYTES_MIN: Final = 2 * 1024 * 1024
"""The smallest interval, even with many partitions, because each checkpoint costs syncs."""

BATCH_CHECK_BYTES: Final = 2048
"""The fixed cost of verifying a batch, expressed in bytes. It counts toward the checkpoint interval."""

_logger = structlog.get_logger()


class Log:
    """The log of one partition, opened by `recovery.open_log`. One thread owns it, except for `SyncJob.run`."""

    def __init__(
        self,
        directory: Path,
        config: LogConfig,
        files: OpenFiles,
        *,
        segments: list[Segment],
        epochs: LeaderEpochs,
        voter_sets: VoterSets,
        client_offsets: ClientOffsets,
        checkpoint: Checkpoint,
        discard: Callable[[Path], None],
        is_dense: bool = True,
        damage: PartitionDamaged | None = None,
        failure: PartitionDamaged | None = None,
    ) -> None:
        self.directory = directory
        self.config = config
        """The topic's configuration. It may be replaced at any time."""
        self.epochs = epochs
        self.voter_sets = voter_sets
        self.client_offsets = client_offsets
        self.damage = damage
        """The first damage that was found. The rest of the log can still be read."""
        self.failure = failure
        """Set if the end of the log is unknown, so that nothing may be appended."""
        self.is_dense = is_dense
        """Whether every offset has a record, because compaction has removed none here or on a leader."""
        self.compacted_to = checkpoint.compacted_to
        """Batches before this offset may lack records, because they were copied from a compacted log."""
        self.log_start_offset = max(checkpoint.log_start_offset, segments[0].base_offset)
        self.segments = segments
        self._active = segments[-1]
        last_ms = self._active.last_append_ms
        self._active_created_ms = min(checkpoint.segment_created_ms or last_ms, last_ms)
        self._bases = [segment.base_offset for segment in segments]
        self._files = files
        self._discard = discard
        self._checkpoint = CheckpointWriter(directory, checkpoint)
        self.synced_end = SyncedEnd(directory)
        self._unindexed: list[Segment] = []
        """The segments that were closed since the last checkpoint."""
        self._directory_dirty = False
        self._appended_since_checkpoint = 0
        self.checkpoint_interval_bytes = CHECKPOINT_INTERVAL_BYTES
        """The bytes that are appended between two checkpoints."""
        self.new_bytes = self.new_records = 0
        """What was appended since `GrowthMeter` last reset these."""
        self.lacks_room = False
        """Whether the last append failed because the disk is full."""
        self._pool = pool_of(directory.name.rpartition("-")[0])

    @property
    def generation(self) -> int:
        """Increases whenever the log is truncated or reset."""
        return self._checkpoint.generation

    @property
    def log_end_offset(self) -> Offset:
        """One after the last record."""
        return self._active.end_offset

    @property
    def end(self) -> LogPosition:
        """Where the next batch goes."""
        return self._active.end

    @property
    def size_bytes(self) -> int:
        """The total size of all segments."""
        return sum(segment.size_bytes for segment in self.segments)

    @property
    def is_checkpoint_due(self) -> bool:
        """Whether enough was appended since the last checkpoint, or a segment was closed."""
        return self._appended_since_checkpoint >= self.checkpoint_interval_bytes or bool(self._unindexed)

    @property
    def is_synced(self) -> bool:
        """Whether there is nothing to hand to a sync."""
        return not self._active.is_dirty and not self._directory_dirty and not self._unindexed

    @property
    def is_checkpointed(self) -> bool:
        """Whether the next start has nothing to scan."""
        return self._checkpoint.is_at(self.end)

    @property
    def recovery_offset(self) -> Offset:
        """Everything before this offset is synced and checkpointed, and its producers are in a snapshot."""
        point = self._checkpoint.recovery_point
        return point.offset if point is not None else Offset(0)

    def is_settled(self, segment: Segment) -> bool:
        """Return whether a segment is closed and checkpointed, so that it and its index are final."""
        point = self._checkpoint.recovery_point
        return point is not None and point.segment_base > segment.base_offset

    def use_files(self, files: OpenFiles) -> None:
        """Switch to another descriptor cache, because another thread now owns the log."""
        for segment in self.segments:
            segment.use_files(files)
        self._files = files

    # --- appending

    def append(
        self, batches: memoryview, headers: Sequence[BatchHeader], now_ms: int, *, is_copy: bool = False
    ) -> None:
        """Atomically append batches that already have their offsets and epochs, to one segment (see `runs`).

        Raises DiskFull if nothing was written and a retry may work, StorageFailed if the state of the file is unknown,
        and StorageError if too many files are open. `is_copy` means that the batches come from the leader.
        """
        active = self._active
        try:
            if active.size_bytes and self._must_roll(active, len(batches), headers[-1].last_offset, now_ms):
                active = self._roll(headers[0].base_offset, now_ms)
            elif not active.size_bytes:
                self._active_created_ms = now_ms
            active.append(batches, headers, now_ms)
        except OSError as error:
            self.lacks_room = error.errno in NO_ROOM_ERRORS
            if not (self.lacks_room and self._append_to_spare(batches, headers, now_ms, is_copy=is_copy)):
                raise storage_error(error, f"{active.path} can't be written") from error
        self.lacks_room = False
        self._appended_since_checkpoint += len(batches) + len(headers) * BATCH_CHECK_BYTES
        self.new_bytes += len(batches)
        for header in headers:
            self.new_records += header.record_count
            self.epochs.note(header.leader_epoch, header.base_offset)

    def _append_to_spare(
        self, batches: memoryview, headers: Sequence[BatchHeader], now_ms: int, *, is_copy: bool
    ) -> bool:
        """Continue the log in a segment from the reserve. Return False if the reserve has none for these batches."""
        active, base = self._active, headers[0].base_offset
        pool, ample_bytes = spare_for(headers, self._pool, active.size_bytes, is_copy=is_copy)
        path = segment_path(self.directory, base) if active.size_bytes else active.path
        try:
            with using_reserve(self.directory.parent, pool):
                if not (take_spare(path, ample_bytes) or take_spare(path, len(batches))):
                    if not give_up_derived_files(len(batches)):
                        return False
                elif active.size_bytes:
                    self._continue_in(Segment.empty(path, base, self._files, now_ms, is_dense=self.is_dense), now_ms)
                else:  # the spare has replaced the empty file
                    self._files.close(active)
                    self._directory_dirty = True
            self._active.append(batches, headers, now_ms)
        except OSError as error:
            raise storage_error(error, f"{path} can't be written") from error
        return True

    def runs(self, headers: Sequence[BatchHeader]) -> Iterator[Sequence[BatchHeader]]:
        """Split batches into groups that each go into one segment."""
        first, base, size_bytes = 0, self._active.base_offset, self._active.size_bytes
        for number, header in enumerate(headers):
            is_full = size_bytes + header.size_bytes > self.config.roll_bytes
            if size_bytes and (is_full or header.last_offset - base > OFFSET_DELTA_MAX):
                if number > first:
                    yield headers[first:number]
                first, base, size_bytes = number, header.base_offset, 0
            size_bytes += header.size_bytes
        yield headers[first:]

    def allow_gaps(self) -> None:
        """Durably record that the log may have offset gaps from now on. Raise a StorageError if that fails."""
        if self.is_dense:
            try:
                save_state(self.directory, load_state(self.directory))
            except OSError as error:
                raise storage_error(error, f"{self.directory} can't be written") from error
            self.is_dense = self._active.is_dense = False

    def tombstones_removed_to(self) -> Offset:
        """The offset of the last tombstone that compaction may have removed, here or on a leader, or -1.

        Raises OSError if the compaction state is unreadable.
        """
        return max(load_state(self.directory).tombstones_removed_to, Offset(self.compacted_to - 1))

    def _must_roll(self, active: Segment, append_bytes: int, last_offset: int, now_ms: int) -> bool:
        return (
            active.size_bytes + append_bytes > self.config.roll_bytes
            or now_ms - self._active_created_ms >= self.config.roll_ms
            or last_offset - active.base_offset > OFFSET_DELTA_MAX
        )

    def roll(self, now_ms: int) -> None:
        """Close the active segment, if it holds anything, and begin a new one.

        Raises:
            DiskFull, StorageFailed, StorageError: as in `append`.
        """
        if self._active.size_bytes:
            try:
                self._roll(self.log_end_offset, now_ms)
            except OSError as error:
                raise storage_error(error, f"{self.directory}: a new segment can't be created") from error

    def roll_if_old(self, now_ms: int) -> None:
        """Close the active segment if `segment.ms` or `max.compaction.lag.ms` says so. It raises as `roll` does."""
        if now_ms - self._active_created_ms >= self.config.roll_ms:
            self.roll(now_ms)

    def _roll(self, base_offset: Offset, now_ms: int) -> Segment:
        path = segment_path(self.directory, base_offset)
        return self._continue_in(Segment.create(path, base_offset, self._files, now_ms, is_dense=self.is_dense), now_ms)

    def _continue_in(self, segment: Segment, now_ms: int) -> Segment:
        sealed, base_offset = self._active, segment.base_offset
        sealed.is_sealed = True
        sealed.end_offset = base_offset
        self._unindexed.append(sealed)
        self._directory_dirty = True
        self.segments.append(segment)
        self._bases.append(base_offset)
        self._active = segment
        self._active_created_ms = now_ms
        return segment

    # --- syncing

    def begin_sync(self, write_snapshot: Callable[[], None] | None) -> SyncJob:
        """Return the job that syncs everything appended so far. Raise OSError if no descriptor is free.

        With `write_snapshot`, the job also writes a checkpoint, and calls `write_snapshot` in its thread just before.
        """
        active = self._active
        dirty = [segment for segment in (*self._unindexed, active) if segment.is_dirty]
        directory = self.directory if self._directory_dirty else None
        job = SyncJob(active.end, [], directory, None, self.generation)
        try:
            for segment in dirty:
                job.descriptors.append(os.dup(self._files.get(segment)))
        except OSError:
            job.abandon()
            raise
        if write_snapshot is not None:
            job.checkpoint = self._checkpoint_at(job.end, write_snapshot)
        for segment in dirty:
            segment.is_dirty = False
        self._directory_dirty = False
        return job

    def sync_from(self, offset: Offset) -> None:
        """Put everything at and after `offset` on disk now.

        Raises:
            StorageFailed, StorageError: it may not be.
        """
        try:
            for segment in self.segments:
                if segment.end_offset > offset:
                    os.fdatasync(self._files.get(segment))
            sync_directory(self.directory)
        except OSError as error:
            raise storage_error(error, f"{self.directory} can't be synced") from error

    def _checkpoint_at(self, end: LogPosition, write_snapshot: Callable[[], None]) -> Callable[[], None]:
        indexes = [(segment.index_path, self._encode_index(segment)) for segment in (*self._unindexed, self._active)]
        generation = self._checkpoint.generation
        content = Checkpoint(
            recovery_point=end,
            leader_epochs=tuple(self.epochs.entries),
            segment_created_ms=self._active_created_ms,
            voter_sets=self.voter_sets.entries,
            compacted_to=self.compacted_to,
            segment_times=tuple((segment.end_offset, segment.last_append_ms) for segment in self.segments),
            controls=self.client_offsets.entries,
            jumps=self.client_offsets.jump_entries,
        )
        self._unindexed.clear()
        self._appended_since_checkpoint = 0

        def prepare() -> None:
            write_snapshot()
            for path, data in indexes:
                save_index(path, data)

        pool = (self._pool or Pool.RECOVERY) if self.has_deleted else None  # deleted segments wait for a checkpoint
        advance = partial(self._checkpoint.advance, generation, content, prepare)
        return using_reserve(self.directory.parent, pool)(advance)

    @staticmethod
    def _encode_index(segment: Segment) -> bytes:
        return segment.load_index().encode(
            segment.base_offset, segment.end_offset, segment.size_bytes, is_final=segment.is_sealed
        )

    # --- reading

    def read(self, offset: Offset, bytes_max: int, end: LogPosition) -> list[bytes]:
        """Whole batches from the one that holds `offset` on, before `end`: at most `bytes_max` bytes, at least one.

        Raises:
            OffsetOutOfRange: `offset` is below the log's start or above its end.
            PartitionDamaged: the first batch is not what was written.
            StorageFailed, StorageError: the file can't be read.
        """
        if not self.log_start_offset <= offset <= self.log_end_offset:
            raise OffsetOutOfRange(
                f"offset {offset} is not in {self.directory.name}, which spans offsets {self.log_start_offset} "
                f"to {self.log_end_offset}"
            )
        if offset >= end.offset:
            return []
        buffers: list[bytes] = []
        room = bytes_max
        for segment in self.segments[bisect_right(self._bases, offset) - 1 :]:
            if segment.base_offset > end.segment_base:
                break
            is_last = segment.base_offset == end.segment_base
            try:
                first, until = max(offset, segment.base_offset), end if is_last else segment.end
                data, is_whole = segment.read(first, room, until, self.epochs, at_least_one=not buffers)
                if not data and not buffers and offset >= segment.end_offset:
                    raise segment.damaged(segment.size_bytes, f"offset {offset} is missing: a file is gone")
            except PartitionDamaged as error:
                self.note_damage(error)
                if buffers:
                    break
                raise
            except OSError as error:
                raise storage_error(error, f"{segment.path} can't be read") from error
            if data:
                buffers.append(data)
                room -= len(data)
            if is_last or not is_whole or (buffers and room <= 0):
                break
        return buffers

    def note_damage(self, damage: PartitionDamaged) -> None:
        """Record damage that a reader found, and log it once."""
        if self.damage is None:
            _logger.error("log_damaged", path=str(self.directory), problem=str(damage), found_by="read")
            self.damage = damage

    def position_at(self, offset: Offset) -> LogPosition:
        """Return the file position after all batches that end at or before `offset`, which must be in the log.

        Raises PartitionDamaged for a damaged batch on the way, and StorageFailed or StorageError for an unreadable
        file.
        """
        if offset >= self.log_end_offset:
            return self.end
        segment = self.segments[bisect_right(self._bases, offset) - 1]
        try:
            return LogPosition(offset, segment.base_offset, segment.position_after(offset).byte)
        except OSError as error:
            raise storage_error(error, f"{segment.path} can't be read") from error

    def headers_from(self, offset: Offset) -> Iterator[BatchHeader]:
        """Yield the batch headers from `offset` on, which must be a batch boundary.

        Raises PartitionDamaged for an invalid batch, and StorageFailed or StorageError for an unreadable file.
        """
        for segment in self.segments[max(bisect_right(self._bases, offset) - 1, 0) :]:
            try:
                place = segment.load_index().place_for_offset(offset)
                for _, header in segment.walk(place, segment.size_bytes):
                    if header.base_offset >= offset:
                        yield header
            except OSError as error:
                raise storage_error(error, f"{segment.path} can't be read") from error

    def end_offset_for_epoch(self, epoch: LeaderEpoch) -> tuple[LeaderEpoch, Offset]:
        """The largest epoch at or below `epoch` in this log, and where it ends; (-1, -1) if there is none."""
        found, end = self.epochs.end_offset(epoch, self.log_end_offset)
        return found, max(end, self.log_start_offset) if end >= 0 else end

    # --- removing

    def delete_before(self, offset: Offset) -> None:
        """Durably raise the log start offset to `offset`, which must be synced.

        Raises:
            OffsetOutOfRange: above the log's end.
            DiskFull, StorageFailed, StorageError: the new start can't be written; the log is as it was.
        """
        if offset > self.log_end_offset:
            raise OffsetOutOfRange(f"offset {offset} is above the end of {self.directory.name}, {self.log_end_offset}")
        if offset <= self.log_start_offset:
            return
        if offset == self.log_end_offset:
            self.roll(self._active.last_append_ms)
        try:
            with using_reserve(self.directory.parent, self._pool or Pool.RECOVERY):
                self._checkpoint.raise_log_start(offset)
        except OSError as error:
            raise storage_error(error, f"{self.directory}: the log's start can't be raised") from error
        self.log_start_offset = offset
        self.epochs.cut_start(offset)
        self.voter_sets.cut_start(offset)
        self.client_offsets.cut_start(offset)

    @property
    def has_deleted(self) -> bool:
        """Whether a whole segment lies below the log's start."""
        return len(self.segments) > 1 and self.segments[0].end_offset <= self.log_start_offset

    def remove_deleted(self, snapshot_offset: Offset) -> None:
        """Remove the segments that lie wholly below the log's start, and below `snapshot_offset`.

        It stops at the recovery point, so that the producers of the removed records are in a snapshot.

        Raises:
            DiskFull, StorageFailed, StorageError: a file can't be renamed.
        """
        removable = removable_segments(
            self.segments,
            log_start=self.log_start_offset,
            recovery_offset=self.recovery_offset,
            snapshot_offset=snapshot_offset,
        )
        try:
            self._remove(removable)
        except OSError as error:
            raise storage_error(error, f"{self.directory}: a segment can't be removed") from error

    def truncate_to(self, offset: Offset) -> None:
        """Durably remove every batch that ends after `offset`, and the producer snapshots that cover them.

        Raises OffsetOutOfRange below the log's start, PartitionDamaged if the position can't be found, DiskFull or
        StorageError if nothing was changed, and StorageFailed if the truncation may be incomplete.
        """
        if offset >= self.log_end_offset:
            return
        if offset < self.log_start_offset:
            raise OffsetOutOfRange(
                f"{self.directory.name} can't be truncated at offset {offset}, because it starts at "
                f"{self.log_start_offset}"
            )
        at = bisect_right(self._bases, offset) - 1
        segment = self.segments[at]
        self._checkpoint.void()  # otherwise a pending checkpoint could write a snapshot or index of the truncated part
        try:
            end = segment.position_after(offset)
            self.synced_end.remove()
            remove_snapshots(self.directory, end.offset)
            segment.index_path.unlink(missing_ok=True)  # it may say that the segment is complete
            content = Checkpoint(
                recovery_point=end,
                leader_epochs=tuple(self.epochs.before(end.offset).entries),
                segment_created_ms=segment.last_append_ms,
                voter_sets=self.voter_sets.before(end.offset).entries,
                compacted_to=min(self.compacted_to, end.offset),
                segment_times=tuple((min(one.end_offset, end.offset), one.last_append_ms) for one in self.segments),
                controls=self.client_offsets.before(end.offset).entries,
                jumps=self.client_offsets.before(end.offset).jump_entries,
            )
            with using_reserve(self.directory.parent, Pool.RECOVERY):
                self._checkpoint.truncate(content)
        except OSError as error:
            raise storage_error(error, f"{self.directory} can't be truncated") from error
        self.compacted_to = content.compacted_to
        self.client_offsets = self.client_offsets.before(end.offset)
        self.epochs, self.voter_sets = LeaderEpochs(content.leader_epochs), VoterSets(content.voter_sets)
        try:
            self._remove(self.segments[:at:-1])
            segment.cut(end)
            segment.is_dense = self.is_dense
            self._active = segment
            self._active_created_ms = segment.last_append_ms
            # the pending checkpoint that would have written these indexes has been invalidated
            self._unindexed = [sealed for sealed in self.segments[:-1] if sealed.end_offset > self.recovery_offset]
            os.fdatasync(self._files.get(segment))
            sync_directory(self.directory)
        except OSError as error:
            raise StorageFailed(
                f"{self.directory} can't be truncated: {error.strerror}",
                hint="check the kernel log for disk errors, then restart the core",
            ) from error

    def reset(self, snapshot: PartitionSnapshot, now_ms: int) -> None:
        """Durably replace the log with an empty one that starts from a snapshot, after `decide_reset`.

        After a StorageError, the log refuses appends until the next start finishes the reset.
        """
        gone: list[Path] = []

        def carry_out() -> Checkpoint:
            for segment in self.segments:
                self._files.close(segment)
            checkpoint, segments = carry_out_reset(self.directory, snapshot)
            gone.extend(segments)
            return checkpoint

        try:
            with using_reserve(self.directory.parent, Pool.RECOVERY):
                self._checkpoint.begin_anew(carry_out)
        except OSError as error:
            raise storage_error(error, f"{self.directory} can't be reset") from error
        for path in gone:
            self._discard(path)
        base = snapshot.offset
        segment = Segment.empty(segment_path(self.directory, base), base, self._files, now_ms, is_dense=True)
        self.epochs, self.voter_sets = LeaderEpochs(snapshot.leader_epochs), VoterSets([(-1, snapshot.voters)])
        self.segments, self._bases, self._active = [segment], [base], segment
        self.log_start_offset = base
        self.compacted_to = snapshot.compacted_to
        self.client_offsets = ClientOffsets(snapshot.controls, snapshot.jumps)
        self.is_dense = True
        self._active_created_ms = now_ms
        self._unindexed.clear()
        self._appended_since_checkpoint = 0
        self._directory_dirty = False
        self.damage = None

    def swap_in(self, new: Segment, bases: Sequence[Offset]) -> bool:
        """Replace the segments at `bases` with the cleaned segment `new` (see `swap`).

        Returns False, and changes nothing, if one of them has been deleted. After an OSError nothing may be appended
        until the next start, which finishes the swap if needed.
        """
        at = bisect_left(self._bases, bases[0])
        if self._bases[at : at + len(bases)] != list(bases) or at + len(bases) >= len(self._bases):
            return False
        decide_swap(self.directory, bases)
        for segment in self.segments[at : at + len(bases)]:
            self._files.close(segment)
        for path in carry_out_swap(self.directory, bases):
            self._discard(path)
        new.is_sealed = True
        self.segments[at : at + len(bases)] = [new]
        self._bases[at : at + len(bases)] = [new.base_offset]
        save_index(new.index_path, self._encode_index(new))
        return True

    def _remove(self, segments: Sequence[Segment]) -> None:
        """Remove segments from the log. Their space is freed later, in the background."""
        for segment in segments:
            self._files.close(segment)
            at = self.segments.index(segment)
            del self.segments[at], self._bases[at]
            if segment in self._unindexed:
                self._unindexed.remove(segment)
            with unless_full():
                self._discard(segment.path.rename(segment.path.with_name(segment.path.name + DELETED_SUFFIX)))
            segment.path.unlink(missing_ok=True)  # the directory may have had no space for the longer name
            segment.index_path.unlink(missing_ok=True)

    def close(self) -> None:
        """Close the files, without a sync; nothing is written to the directory after this."""
        self._checkpoint.void()  # the directory may soon be another partition's
        for segment in self.segments:
            self._files.close(segment)
