"""Holds one partition on this node: its log, its high watermark, its producers, and the requests that wait for it.

It makes no replication decisions. `raft.replica` decides who leads, what is committed and what to truncate, and
`replication.replicas` calls `lead`, `follow`, `set_high_watermark`, `truncate` and `reset` accordingly. The partition
never calls back. It posts its events to `news`.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Final

import structlog

from tidegate_core.errors import (
    CorruptBatchRefused,
    DiskFull,
    NotLeader,
    OffsetOutOfRange,
    PartitionClosed,
    PartitionDamaged,
    PartitionError,
    StorageError,
    StorageFailed,
)
from tidegate_core.log.admission import batch_to_store, check_new_batch, check_replicated_batches
from tidegate_core.log.client_offsets import ClientOffsets
from tidegate_core.log.control import ControlRecord, leader_change, read_voters
from tidegate_core.log.damage import SetAside, find_set_aside
from tidegate_core.log.files import storage_error
from tidegate_core.log.history import rebuild_producers, take_snapshot
from tidegate_core.log.identity import PartitionIdentity, write_identity
from tidegate_core.log.leaps import Loss, offset_after_loss
from tidegate_core.log.log import Log
from tidegate_core.log.producers import ProducerStates
from tidegate_core.log.segment import LogPosition, Segment
from tidegate_core.log.snapshots import PartitionSnapshot, decide_reset, snapshot_offset, write_snapshot
from tidegate_core.partition.storage import AppendResult, ReadResult, Storage, duplicate_of
from tidegate_core.partition.watermarks import HighWatermark, OffsetWaits, ReadWait, ReadWaits, Syncing
from tidegate_core.raft.messages import ReplicaKey
from tidegate_runtime.failures import detached
from tidegate_wire.identifiers import LeaderEpoch, NodeId, Offset
from tidegate_wire.kafka.offset_jumps import offset_after
from tidegate_wire.records import BatchHeader, stamp, stamp_log_append_time

JUMP_INTERVAL_MS: Final = 600_000
"""The least time after a jump that a receipt caused, because a stolen edge can claim a loss at will.

Each further one makes it four times as long, until the node restarts, as it does after a rollback.
"""

_logger = structlog.get_logger()


class Partition:
    """One partition's replica on this node. All methods must be called on the event loop's thread."""

    __slots__ = (
        "_committed_waits",
        "_high_watermark",
        "_jump_interval_ms",
        "_lost_to",
        "_may_jump_ms",
        "_read_waits",
        "_running_ms",
        "_storage",
        "_syncing",
        "failure",
        "identity",
        "index",
        "is_closed",
        "is_draining",
        "is_epoch_begun",
        "is_leader",
        "key",
        "leader_epoch",
        "log",
        "news",
        "producers",
        "set_aside",
        "topic",
    )

    def __init__(  # noqa: PLR0917  # its parts, each of its own type
        self,
        topic: str,
        index: int,
        identity: PartitionIdentity,
        log: Log,
        producers: ProducerStates,
        storage: Storage[Partition],
    ) -> None:
        self.topic = topic
        self.index = index
        self.identity = identity
        self.key = ReplicaKey(identity.topic_id, index)
        self.leader_epoch = log.epochs.latest or LeaderEpoch(0)
        """The epoch in which this node leads or follows."""
        self.is_leader = False
        self.is_draining = False
        """Whether leadership is about to end. Appends are refused, so that earlier ones can be committed."""
        self.is_epoch_begun = False
        """Whether this leader has written the record that starts its epoch. Appends must come after that record."""
        self.log = log
        self.producers = producers
        self.failure: PartitionError | None = log.failure
        """Why appends are refused, if they are."""
        self.set_aside: list[SetAside] = []
        """Repaired damage whose `.damaged` files still exist."""
        self._lost_to = 0
        self._may_jump_ms, self._jump_interval_ms = 0, JUMP_INTERVAL_MS
        self.note_set_aside()
        self.news = storage.news
        self._storage = storage
        self._running_ms = storage.running_ms
        self._high_watermark = HighWatermark(log)
        self._syncing = Syncing(
            log, storage.flusher, take_snapshot=self._take_snapshot, on_synced=self._synced, on_failed=self._fail
        )
        self._committed_waits = OffsetWaits()
        self._read_waits = ReadWaits()
        self.is_closed = False
        """Deleted, or shutting down."""

    @property
    def log_start_offset(self) -> Offset:
        """The first offset that can be read."""
        return self.log.log_start_offset

    @property
    def log_end_offset(self) -> Offset:
        """One after the last record written, synced or not."""
        return self.log.log_end_offset

    @property
    def high_watermark(self) -> Offset:
        """The offset after the last committed record. Consumers read only below it."""
        return self._high_watermark.offset

    @property
    def committed_end(self) -> LogPosition:
        """The file position of the high watermark. Use it only inside `reading`."""
        return self._high_watermark.position

    @property
    def client_offsets(self) -> ClientOffsets:
        """Translates between client offsets and log offsets. This class uses log offsets unless it says otherwise."""
        return self.log.client_offsets

    @property
    def client_span(self) -> tuple[Offset, Offset]:
        """The log start and the high watermark, as client offsets."""
        return self.log.client_offsets.span(self.log.log_start_offset, self._high_watermark.offset)

    @property
    def synced_offset(self) -> Offset:
        """One after the last record that is on this disk."""
        return self._syncing.synced_offset

    @property
    def last_epoch(self) -> LeaderEpoch:
        """The epoch of the last batch, or -1 if there never was one."""
        latest = self.log.epochs.latest
        return LeaderEpoch(-1) if latest is None else latest

    @property
    def voters(self) -> tuple[NodeId, ...]:
        """The newest voters in the log, committed or not; the first is the preferred leader."""
        return self.log.voter_sets.latest[1]

    @property
    def voters_offset(self) -> Offset:
        """The offset of the record that set those voters, or -1 for the initial ones."""
        return Offset(self.log.voter_sets.latest[0])

    @property
    def former_voters(self) -> tuple[NodeId, ...]:
        """The previous voters, or none if the log no longer has them."""
        return self.log.voter_sets.former

    @property
    def had_one_voter_only(self) -> bool:
        """Whether the partition never had a voter other than its initial one."""
        return len(self.voters) == 1 and not self.identity.is_shared

    @property
    def is_only_copy(self) -> bool:
        """Whether no other node could supply records that are damaged here."""
        offset, voters = self.log.voter_sets.latest
        if voters != (self._storage.node_id,):
            return False
        return not self.identity.is_shared or (self.is_leader and offset < self._high_watermark.offset)

    @property
    def is_damaged(self) -> bool:
        """Whether bytes that were on disk are gone or changed."""
        return self.log.damage is not None

    @property
    def size_bytes(self) -> int:
        """The total size of all segments (DescribeLogDirs)."""
        return self.log.size_bytes

    # --- appending

    def append_as_leader(self, batch: memoryview, now_ms: int, *, may_resume: bool = False) -> AppendResult:
        """Validate, deduplicate, stamp and append one record batch, which is all that Produce allows per partition.

        A writable `batch` is stamped in place, and a read-only one is copied. The append is synced in the background.
        Await `committed(result.end_offset)` before acknowledging, even for a duplicate, whose original may not be
        synced yet. `now_ms` is Unix time. For `may_resume`, see `log.producers`.

        Raises:
        - AppendRefused (a subclass gives the reason) or DiskFull if nothing was written.
        - StorageFailed if the disk failed.
        - PartitionDamaged if the end of the log is unknown.
        - PartitionClosed if the partition is deleted or the node is shutting down.
        """
        self._check_working()
        if not self.is_leader or self.is_draining or not self.is_epoch_begun:
            raise self._not_leader()
        log = self.log
        header = check_new_batch(batch, log.config, now_ms)
        running_ms = self._running_ms()
        if header.producer_id >= 0:
            written = self.producers.check(header, running_ms, may_resume=may_resume, lost_to=self._lost_to)
            if written is not None:
                return duplicate_of(written, self.leader_epoch, log)
        base_offset = log.log_end_offset
        batch = batch_to_store(batch, header, log.config)  # after the check: a duplicate may no longer fit
        stamp(batch, base_offset, self.leader_epoch)
        append_time_ms = -1
        if log.config.message_timestamp_type == "LogAppendTime":
            stamp_log_append_time(batch, now_ms)
            append_time_ms = now_ms
        header = BatchHeader.parse(batch)
        try:
            self._storage.check_room(self.topic)
            self._write(batch, (header,), running_ms)
        except DiskFull:
            if header.producer_id >= 0:
                self.producers.not_written(header, running_ms)
            raise
        if header.producer_id >= 0:
            self.producers.record(header, running_ms)
        self.news.appended(self)
        told = log.client_offsets.from_log
        return AppendResult(
            told(base_offset), log.log_end_offset, self.leader_epoch, append_time_ms, told(log.log_start_offset), False
        )

    def append_control(
        self, record: ControlRecord, now_ms: int, *, may_hide: bool = False, loss: Loss | None = None, claimed: int = 0
    ) -> Offset:
        """Append a control record as leader, and return the offset after it.

        With `may_hide`, all voters support `log.client_offsets`, so the record takes no client offset. Once one record
        is hidden, all later ones are. With `loss`, client offsets jump, also past a `claimed` one. Raises the storage
        errors of `append_as_leader`.
        """
        assert self.is_leader
        self._check_working()
        base_offset = self.log.log_end_offset
        hidden = self.client_offsets.hidden
        if loss is not None:
            next_offset = self.client_offsets.from_log(base_offset)
            if (to_offset := loss.to_offset) <= next_offset + 1:
                to_offset = offset_after_loss(next_offset, now_ms, loss.backup_ms, claimed=claimed)
            hidden = base_offset + 1 - to_offset
        elif may_hide or hidden:
            hidden += 1
        batch = memoryview(record.to_batch(now_ms, hidden, loss))
        voters = read_voters(batch)
        if voters is not None:
            self._share()
        stamp(batch, base_offset, self.leader_epoch)
        self._write(batch, (BatchHeader.parse(batch),), self._running_ms())
        self.client_offsets.note(base_offset, hidden, loss)
        if loss is not None:
            self.request_checkpoint()  # a second copy of the jump, in case its record is damaged
            _logger.info(
                "offsets_jumped", topic=self.topic, partition=self.index, from_offset=next_offset, to_offset=to_offset
            )
        if voters is not None:
            self.log.voter_sets.note(base_offset, voters)
        self.news.appended(self)
        return self.log.log_end_offset

    async def jump_past(self, offset: int, now_ms: int) -> bool:
        """Make client offsets jump, because an edge has a receipt for the client `offset` and the record is gone.

        Returns whether it jumped, once that is committed. It does nothing if a jump has already passed that offset, or
        if a receipt has caused one recently. Raises the errors of `append_control` and `committed`.
        """
        if not self.is_leader or self.is_draining or not self.is_epoch_begun:
            raise self._not_leader()
        jumps, running_ms = self.client_offsets.jumps, self._running_ms()
        if running_ms < self._may_jump_ms or (jumps and offset < jumps[-1].to_offset):
            return False
        record = leader_change(self._storage.node_id, self.voters)
        end = self.append_control(record, now_ms, loss=Loss(now_ms), claimed=offset)
        self._may_jump_ms = running_ms + self._jump_interval_ms
        self._jump_interval_ms *= 4
        await self.committed(end)
        return True

    def append_as_follower(self, batches: memoryview) -> None:
        """Append whole batches from the leader, with their offsets and epochs. They are synced in the background.

        Raises:
            CorruptBatchRefused: a CRC is wrong, or a batch does not follow the log; nothing was written.
            DiskFull: some whole batches may have been written, and a later append may work.
            StorageFailed, PartitionDamaged, PartitionClosed: as `append_as_leader`.
        """
        assert not self.is_leader
        self._check_working()
        log = self.log
        try:
            checked = check_replicated_batches(batches, log.log_end_offset, self.last_epoch, self.leader_epoch)
        except CorruptBatchRefused as error:
            raise CorruptBatchRefused(f"{self.topic}-{self.index}: from the leader: {error}") from error
        if not checked.headers:
            return
        self._storage.check_margin(self.topic)
        if checked.compacted_to is not None:
            log.allow_gaps()
            log.compacted_to = checked.compacted_to
        if checked.voter_sets:
            self._share()
        at, running_ms = 0, self._running_ms()
        for headers in log.runs(checked.headers):
            end = at + sum(header.size_bytes for header in headers)
            self._write(batches[at:end], headers, running_ms)
            at = end
            for header in headers:
                if header.producer_id >= 0:
                    self.producers.record(header, running_ms)
            checked.note_controls(log.voter_sets, log.client_offsets, log.log_end_offset)

    def _share(self) -> None:
        """Durably mark the partition as replicated, since the records that add voters may later be deleted."""
        try:
            self.log.synced_end.remove()
            if not self.identity.is_shared:
                identity = replace(self.identity, was_shared=True)
                write_identity(self.log.directory, identity)
                self.identity = identity
        except OSError as error:
            raise storage_error(error, f"{self.log.directory} can't be written") from error

    def _write(self, batches: memoryview, headers: Sequence[BatchHeader], running_ms: int) -> None:
        log = self.log
        before = log.end if len(headers) > 1 else None
        try:
            log.append(batches, headers, running_ms, is_copy=not self.is_leader)
        except StorageFailed as error:
            self._fail(error)
            raise
        if before is None:
            self._high_watermark.ends.append(log.end)
        else:
            self._high_watermark.wrote(before, headers)
        self._syncing.flusher.request(self._syncing)

    def has_committed(self, offset: Offset, in_epoch: LeaderEpoch) -> bool:
        """Return whether what this node appended before `offset`, in `in_epoch`, is known to be committed."""
        return self.is_leader and self.leader_epoch == in_epoch and self._high_watermark.offset >= offset

    async def committed(self, offset: Offset, in_epoch: LeaderEpoch | None = None) -> None:
        """Wait until `high_watermark >= offset`.

        Raises NotLeader if this node does not lead (in `in_epoch`, if given), so that the outcome is unknown. Raises
        StorageFailed if the disk failed, and PartitionClosed if the partition was deleted or closed.
        """
        if self.failure is not None and self._high_watermark.offset < offset:
            raise detached(self.failure)
        if not self.is_leader or (in_epoch is not None and in_epoch != self.leader_epoch):
            raise self._not_leader()
        if self._high_watermark.offset < offset:
            await self._committed_waits.add(offset)

    # --- what replication decides

    def lead(self, epoch: LeaderEpoch) -> None:
        """Become the leader: accept appends, and stamp them with `epoch`."""
        self.leader_epoch = epoch
        self.is_leader, self.is_draining, self.is_epoch_begun = True, False, True

    def follow(self, epoch: LeaderEpoch) -> None:
        """Become a follower, and notify the requests that wait for a commit or for records."""
        self.leader_epoch = epoch
        if self.is_leader:
            self.is_leader = False
            self._tell_all(self._not_leader())

    def set_high_watermark(self, offset: Offset) -> None:
        """Raise the high watermark to `offset`, and wake the requests that wait for it. It never decreases."""
        if offset <= self._high_watermark.offset:
            return
        self._high_watermark.advance(offset)
        self._committed_waits.reached(offset)
        if self._read_waits:
            self._read_waits.reached(offset)

    def truncate(self, offset: Offset) -> None:
        """Durably remove the uncommitted batches that end after `offset`.

        Raises DiskFull or StorageError if nothing changed and a retry may work. After StorageFailed or
        PartitionDamaged, the partition refuses appends.
        """
        assert not self.is_leader
        assert offset >= self._high_watermark.offset, "committed records are never truncated"
        self._check_working()
        log = self.log
        if offset >= log.log_end_offset:
            return
        try:
            log.truncate_to(offset)
        except (StorageFailed, PartitionDamaged) as error:
            raise self._failed(error) from error
        try:
            self.producers = rebuild_producers(log, log.log_end_offset, self._running_ms())
        except (OSError, StorageError) as error:
            raise self._failed(
                StorageFailed(f"{log.directory} can't be read after it was truncated: {error}")
            ) from error
        self._high_watermark.truncated()
        self._syncing.cut(min(self.synced_offset, log.log_end_offset))

    def reset(self, snapshot: PartitionSnapshot) -> None:
        """Atomically and durably replace the log with an empty one that starts from the leader's snapshot.

        Raises DiskFull if nothing changed and a retry may work. After any other StorageError, the partition refuses
        appends.
        """
        assert not self.is_leader
        self._check_working()
        log = self.log
        self._share()
        now_ms = self._running_ms()
        snapshot.producers.limit_times(now_ms, now_ms)
        try:
            decide_reset(log.directory, snapshot)
        except OSError as error:
            refused = storage_error(error, f"{log.directory} can't be reset")
            raise (self._failed(refused) if isinstance(refused, StorageFailed) else refused) from error
        try:
            log.reset(snapshot, now_ms)
        except StorageError as error:
            raise self._failed(error) from error
        self.producers = snapshot.producers
        self._high_watermark.begin_anew()
        self._syncing.cut(snapshot.offset)

    def snapshot(self) -> bytes:
        """Return the snapshot for a follower whose position is before the log's start.

        Raises a StorageError if the log can't be read, and OSError if a state file can't be.
        """
        with self.reading():
            return take_snapshot(self.log, self.producers, self.high_watermark, self._running_ms())

    # --- reading

    def read(self, offset: Offset, bytes_max: int) -> ReadResult:
        """Whole batches from the one that holds `offset` on, up to `bytes_max` bytes but at least one (KIP-74).

        Empty at and above the high watermark.

        Raises:
            OffsetOutOfRange: below the log's start or above its end.
            PartitionDamaged: the bytes there are not what was written.
            StorageFailed, PartitionClosed: the disk can't be read there; deleted, or shutting down.
        """
        with self.reading():
            buffers = tuple(self.log.read(offset, bytes_max, self._high_watermark.position))
        return ReadResult(buffers, sum(map(len, buffers)), self.high_watermark, self.log.log_start_offset)

    def read_for_replica(self, offset: Offset, bytes_max: int) -> tuple[bytes, ...]:
        """As `read`, but up to the log's end: a follower may have what is not committed yet.

        Raises:
            OffsetOutOfRange, PartitionDamaged, StorageFailed, PartitionClosed: as `read`.
        """
        with self.reading():
            return tuple(self.log.read(offset, bytes_max, self.log.end))

    def when_readable(self, offset: Offset, callback: Callable[[], None]) -> ReadWait:
        """Call `callback` once when `high_watermark > offset`, or when the partition failed or was closed.

        If that is so already, it is called before this returns. It must not block and must not raise.
        """
        is_due = self.high_watermark > offset or self.failure is not None or not self.is_leader
        return self._read_waits.new(offset, callback, is_due=is_due)

    @contextmanager
    def reading(self, *, can_wait: bool = False) -> Iterator[None]:
        """Wrap a read of the log, so that any damage is repaired. The repair starts at once unless `can_wait`."""
        self._check_open()
        was_whole = self.log.damage is None
        try:
            yield
        except PartitionDamaged as error:
            self._storage.damage_read[self.topic] += was_whole
            (self.notice_damage if can_wait else self.found_damaged)(error)
            raise
        except StorageFailed as error:
            if self.identity.is_shared:
                self.found_damaged(error)
            raise

    def notice_damage(self, error: StorageError) -> None:
        """Record damage. A replica keeps serving the rest of its log until the others can do without it."""
        segment = error.segment if isinstance(error, PartitionDamaged) else None
        self.log.note_damage(PartitionDamaged(str(error), hint=error.hint, segment=segment))
        if self.is_only_copy:
            self._storage.needs_repair.set()

    def found_damaged(self, error: StorageError) -> None:
        """Record damage, and stop a replica at once so that it is fetched again."""
        self.notice_damage(error)
        if self.identity.is_shared and not self.is_only_copy:
            self.news.failed(self)

    def note_set_aside(self) -> None:
        """Refresh `set_aside` from the directory."""
        self.set_aside = find_set_aside(self.log.directory)
        for first_offset, lost_records, _ in self.set_aside:
            if lost_records:
                end = offset_after(self.client_offsets.jumps, first_offset, lost_records)
                self._lost_to = max(self._lost_to, self.client_offsets.to_log(end))

    def end_offset_for_epoch(self, epoch: LeaderEpoch) -> tuple[LeaderEpoch, Offset]:
        """The largest epoch at or below `epoch` and where it ends (KIP-101, KIP-279); (-1, -1) if there is none."""
        if epoch == self.leader_epoch:
            return epoch, self.log_end_offset
        return self.log.end_offset_for_epoch(epoch)

    # --- removing

    def delete_before(self, offset: Offset) -> Offset:
        """Raise the log's start to `offset` (DeleteRecords), on disk when this returns; returns the new start.

        Raises:
            OffsetOutOfRange: above the high watermark, or negative.
            DiskFull, StorageFailed, PartitionClosed: it was not done.
        """
        self._check_open()
        if not 0 <= offset <= self.high_watermark:
            raise OffsetOutOfRange(f"offset {offset} is not between 0 and the high watermark, {self.high_watermark}")
        if offset > self.synced_offset:  # committed by other replicas; the log start must not pass the synced end
            try:
                self.log.sync_from(self.synced_offset)
            except StorageFailed as error:
                raise self._failed(error) from error
        self.log.delete_before(offset)
        self.remove_deleted()
        return self.log.log_start_offset

    def remove_deleted(self) -> None:
        """Free the segments before the log start, except those needed to rebuild the producers after a truncation.

        Raises a StorageError if a file can't be renamed.
        """
        if self.log.has_deleted:
            self.log.remove_deleted(self.safe_snapshot_offset)

    @property
    def safe_snapshot_offset(self) -> Offset:
        """The offset of the newest producer snapshot that no truncation can remove."""
        return snapshot_offset(self.log.directory, self.high_watermark)

    def close(self) -> None:
        """Answer all waiting requests, and close the files. Records that were not synced stay unacknowledged."""
        self.is_closed = True
        self._fail(
            PartitionClosed(f"{self.topic}-{self.index} is closed", hint="refresh the metadata to find the leader")
        )
        self.log.close()

    def swap_in(self, new: Segment, bases: Sequence[Offset]) -> bool:
        """Replace segments with a compacted or repaired one. See `Log.swap_in`."""
        self._high_watermark.forget_position()
        return self.log.swap_in(new, bases)

    def _check_open(self) -> None:
        if self.is_closed:
            self._check_working()

    def _check_working(self) -> None:
        if self.failure is not None:
            raise detached(self.failure)

    # --- syncing

    def request_checkpoint(self) -> None:
        """Write a checkpoint soon, so that the next start has nothing to scan."""
        self._syncing.request_checkpoint()

    def _take_snapshot(self) -> Callable[[], None]:
        directory, end = self.log.directory, self.log.log_end_offset
        return partial(write_snapshot, directory, end, self.producers.copy(), committed=self.high_watermark)

    def _synced(self) -> None:
        if self.is_only_copy:
            self.log.synced_end.note(self.synced_offset)
        self.news.synced(self)

    def _fail(self, error: PartitionError) -> None:
        """Permanently refuse appends and fail all waiting requests. A later successful sync does not undo this."""
        if self.failure is not None and not isinstance(error, PartitionClosed):
            return
        self.failure = error
        self._syncing.is_stopped = True
        if isinstance(error, StorageFailed):
            _logger.error("partition_failed", topic=self.topic, partition=self.index, error=str(error))
        self._tell_all(error)
        self.news.failed(self)

    def _failed(self, error: StorageError) -> StorageError:
        """Fail the partition with `error`, and return it to be raised."""
        self._fail(error)
        return error

    def _tell_all(self, error: PartitionError) -> None:
        self._committed_waits.reject(error)
        self._read_waits.call_all()

    def _not_leader(self) -> NotLeader:
        return NotLeader(
            f"this node is not the leader of {self.topic}-{self.index}", hint="refresh the metadata to find the leader"
        )
