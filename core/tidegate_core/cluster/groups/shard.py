"""Runs a `Coordinator` on asyncio for one partition of `__consumer_offsets`, while this node leads it.

    LOADING --replayed--> ACTIVE --leads no more--> UNLOADED
        +----can't be read---> FAILED ----------------^

A shard serves one leader epoch and is never reloaded. Requests that are waiting when it is unloaded get
NOT_COORDINATOR. Their writes take effect if the next coordinator finds them in the log.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from enum import Enum, auto
from typing import Final

import structlog

from tidegate_core.cluster.groups.coordinator import AnyGroup, Change, Coordinator, TopicPartition
from tidegate_core.cluster.groups.messages import (
    ConsumerHeartbeat,
    HeartbeatReply,
    HeartbeatResult,
    JoinReply,
    JoinRequest,
    JoinResult,
    LeavingMember,
    LogRecord,
    StoreGroup,
    StoreRecords,
    SyncReply,
    SyncRequest,
    SyncResult,
)
from tidegate_core.cluster.groups.records import CommittedOffset, encode_group, encode_group_key
from tidegate_core.partition.partition import Partition
from tidegate_core.partition.readers import replay
from tidegate_core.protocol.error_codes import KafkaError, refusal_of
from tidegate_runtime.tasks import spawn
from tidegate_wire.identifiers import Offset
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.records import RecordBatchBuilder

_log = structlog.get_logger()

WRITE_RECORDS_MAX: Final = 1000
"""The most records in one batch. Writing them blocks the event loop for about 10 ms."""

SWEPT_AT_ONCE: Final = 500
"""How many offsets or groups are checked before yielding to the event loop.

It is well below `WRITE_RECORDS_MAX`, so that the resulting changes are appended in one batch before any other write.
"""

LOADED_AT_ONCE: Final = 500
"""How many records or groups are loaded before yielding to the event loop, which takes a few milliseconds.

It is a count and not a time, so that simulated runs are deterministic.
"""

_COORDINATOR_ERRORS: Final = {
    ErrorCode.not_leader_or_follower: ErrorCode.not_coordinator,
    ErrorCode.kafka_storage_error: ErrorCode.coordinator_not_available,
}
"""Maps partition errors to coordinator errors, so that clients find another coordinator or retry."""


class ShardState(Enum):
    """The life cycle of a shard."""

    LOADING = auto()
    ACTIVE = auto()
    FAILED = auto()
    UNLOADED = auto()


class GroupShard:
    """Appends a coordinator's records in order, reports when they are committed, and runs its timer."""

    def __init__(self, partition: Partition, coordinator: Coordinator, wall_clock_ms: Callable[[], int]) -> None:
        self.partition = partition
        self.coordinator = coordinator
        self.state = ShardState.LOADING
        self._epoch = partition.leader_epoch
        self._wall_clock_ms = wall_clock_ms
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._writes: deque[tuple[Offset, Callable[[Exception | None], None]]] = deque()
        self._has_writes = asyncio.Event()
        self._committer = spawn(self._follow_commits(), name=f"groups-{partition.index}")
        self._joins: dict[asyncio.Future[JoinResult], JoinRequest] = {}
        self._syncs: dict[asyncio.Future[SyncResult], SyncRequest] = {}
        self._heartbeats: dict[asyncio.Future[HeartbeatResult], None] = {}

    async def load(self) -> None:
        """Replay the partition. The shard serves requests once this returns.

        Raises GroupRecordError or BatchError for an unreadable record, and PartitionError if the log is unreadable or
        this node no longer leads it.
        """
        await self.partition.committed(self.partition.log_end_offset)
        count = 0
        for record in replay(self.partition):
            assert record.key is not None  # a compacted topic accepts only records with keys
            self.coordinator.replay(record.key, record.value)
            count += 1
            if count % LOADED_AT_ONCE == 0:
                await asyncio.sleep(0)
        for steps, _ in enumerate(self.coordinator.end_replay(self.now_ms), start=1):
            if steps % LOADED_AT_ONCE == 0:
                await asyncio.sleep(0)
        assert self.state is ShardState.LOADING
        self.state = ShardState.ACTIVE
        self._settle()
        if count:
            groups = len(self.coordinator.groups)
            _log.info("groups_loaded", partition=self.partition.index, epoch=self._epoch, records=count, groups=groups)

    def fail(self) -> None:
        """Mark the shard's groups as unavailable because its log can't be read."""
        self.state = ShardState.FAILED

    def check_active(self) -> None:
        """Raise KafkaError unless the shard is active."""
        match self.state:
            case ShardState.ACTIVE:
                return
            case ShardState.LOADING:
                raise KafkaError(
                    ErrorCode.coordinator_load_in_progress, "the coordinator is still loading the group; try again"
                )
            case ShardState.FAILED:
                raise KafkaError(
                    ErrorCode.coordinator_not_available, "the coordinator can't read the group's records; see its log"
                )
            case ShardState.UNLOADED:
                raise _moved()

    def unload(self) -> None:
        """Stop serving after the loss of leadership, and fail every waiting request."""
        self.state = ShardState.UNLOADED
        if self._timer is not None:
            self._timer.cancel()
        self._committer.cancel()
        writes, self._writes = self._writes, deque()
        for _, on_committed in writes:
            on_committed(_moved())
        for join, asked in self._joins.items():
            if not join.done():
                join.set_result(JoinResult(error=ErrorCode.not_coordinator, member_id=asked.member_id))
        for sync in self._syncs:
            if not sync.done():
                sync.set_result(SyncResult(error=ErrorCode.not_coordinator))
        for heartbeat in self._heartbeats:
            if not heartbeat.done():
                heartbeat.set_result(HeartbeatResult(error=ErrorCode.not_coordinator))

    async def ended(self) -> None:
        """Wait until the unloaded shard's task has ended."""
        await asyncio.gather(self._committer, return_exceptions=True)

    def now_ms(self) -> int:
        """Return the event loop's time, which the coordinator uses for timeouts."""
        return int(self._loop.time() * 1000)

    # Members.

    async def join(self, request: JoinRequest) -> JoinResult:
        """JoinGroup; returns when the next generation begins."""
        answer: asyncio.Future[JoinResult] = self._loop.create_future()
        self._joins[answer] = request
        try:
            self.coordinator.join(request, answer, self.now_ms())
            self._settle()
            return await answer
        finally:
            del self._joins[answer]

    async def sync(self, request: SyncRequest) -> SyncResult:
        """Handle SyncGroup, and return once the leader's assignment is persisted."""
        answer: asyncio.Future[SyncResult] = self._loop.create_future()
        self._syncs[answer] = request
        try:
            self.coordinator.sync(request, answer, self.now_ms())
            self._settle()
            return await answer
        finally:
            del self._syncs[answer]

    def heartbeat(self, group_id: str, member_id: str, instance_id: str | None, generation: int) -> ErrorCode:
        """Heartbeat."""
        error = self.coordinator.heartbeat(group_id, member_id, instance_id, generation, self.now_ms())
        self._settle()
        return error

    async def consumer_heartbeat(self, request: ConsumerHeartbeat) -> HeartbeatResult:
        """Handle ConsumerGroupHeartbeat, and return once everything that the response depends on is persisted."""
        answer: asyncio.Future[HeartbeatResult] = self._loop.create_future()
        self._heartbeats[answer] = None
        try:
            self.coordinator.consumer_heartbeat(request, answer, self.now_ms())
            self._settle()
            return await answer
        finally:
            del self._heartbeats[answer]

    def leave(self, group_id: str, leaving: list[LeavingMember]) -> list[ErrorCode]:
        """LeaveGroup."""
        errors = self.coordinator.leave(group_id, leaving, self.now_ms())
        self._settle()
        return errors

    def check_commit(self, group_id: str, generation: int, member_id: str, instance_id: str | None) -> ErrorCode:
        """Whether an OffsetCommit may be written."""
        return self.coordinator.check_commit(group_id, generation, member_id, instance_id, self.now_ms())

    # Writing.

    async def write(self, changes: Sequence[Change]) -> None:
        """Write changes, and return once they are committed and visible.

        Raises KafkaError if they were not committed or the outcome is unknown: NOT_COORDINATOR if this node lost the
        leadership, COORDINATOR_NOT_AVAILABLE if the disk failed.
        """
        writes: list[asyncio.Future[None]] = []
        try:
            for start in range(0, len(changes), WRITE_RECORDS_MAX):
                if start:
                    await asyncio.sleep(0)
                writes.append(self._write(changes[start : start + WRITE_RECORDS_MAX]))
            await asyncio.gather(*writes)
        except Exception as error:
            for write in writes:
                write.cancel()
            if isinstance(error, KafkaError):
                raise
            raise KafkaError(_code_of(error), str(error)) from error

    def _write(self, changes: Sequence[Change]) -> asyncio.Future[None]:
        done: asyncio.Future[None] = self._loop.create_future()

        def on_committed(error: Exception | None) -> None:
            self.coordinator.end_write(changes, is_committed=error is None)
            if done.done():
                return  # the caller was cancelled
            if error is None:
                done.set_result(None)
            else:
                done.set_exception(error)

        self._append([change.to_record() for change in changes], on_committed)
        self.coordinator.begin_write(changes)
        return done

    def _append(self, records: Iterable[LogRecord], on_committed: Callable[[Exception | None], None]) -> None:
        """Append the records as one batch. Raise PartitionError or KafkaError if that fails."""
        if self.state is ShardState.UNLOADED or self.partition.leader_epoch != self._epoch:
            raise _moved()
        now_ms = self._wall_clock_ms()
        builder = RecordBatchBuilder()
        for key, value in records:
            builder.append(now_ms, key, value)
        result = self.partition.append_as_leader(memoryview(bytearray(builder.build())), now_ms)
        self._writes.append((result.end_offset, on_committed))
        self._has_writes.set()

    async def _follow_commits(self) -> None:
        """Complete the writes in log order, so that memory changes in the order that a replay would use."""
        while True:
            await self._has_writes.wait()
            self._has_writes.clear()
            while self._writes:
                end_offset, on_committed = self._writes[0]
                error = await _error_of(self.partition.committed(end_offset))
                self._writes.popleft()
                try:
                    on_committed(error)
                except Exception:  # a bug that affects one group must not stop the writes of the others
                    _log.exception("group_write_not_taken", partition=self.partition.index)

    def _settle(self) -> None:
        """Carry out the coordinator's pending effects."""
        effects = self.coordinator.effects
        while effects:
            group, effect = effects.pop(0)
            match effect:
                case JoinReply() | SyncReply() | HeartbeatReply():
                    assert isinstance(effect.token, asyncio.Future)
                    if not effect.token.done():  # its connection may be gone
                        effect.token.set_result(effect.result)
                case StoreGroup(number=number, group=stored):
                    self._store(group, number, [(encode_group_key(stored.group_id), encode_group(stored))])
                case StoreRecords(number=number, records=records):
                    self._store(group, number, records)
        self._set_timer()

    def _store(self, group: AnyGroup | None, number: int, records: Sequence[LogRecord]) -> None:
        def on_committed(error: Exception | None) -> None:
            if self.state is ShardState.UNLOADED:
                return  # its members are told that the coordinator moved
            if group is None:
                return  # the records only tidy up, and the next coordinator repeats that if they are lost
            code = ErrorCode.none
            if error is not None:
                code = _code_of(error)
                # NOT_COORDINATOR only means that the shard is about to be unloaded
                if code is not ErrorCode.not_coordinator:
                    _log.error("group_not_stored", group=group.group_id, error=str(error))
            self.coordinator.stored(group, number, code, self.now_ms())
            self._settle()

        try:
            self._append(records, on_committed)
        except Exception as error:  # the members need a response after any error
            self._loop.call_soon(on_committed, error)

    # Sweeping.

    async def expire(self) -> None:
        """Delete groups that are empty and expired, or whose room is needed. Raise KafkaError if the write fails."""
        coordinator = self.coordinator
        surplus = coordinator.surplus_groups()
        count = await self._sweep(surplus, coordinator.offsets_expired)
        for group_id in surplus:
            if group_id not in coordinator.offsets:
                _log.warning(
                    "group_forgotten",
                    group=group_id,
                    hint=(
                        "the group limit was near, so this unused group was deleted; delete unused groups, or raise "
                        "groups_max"
                    ),
                )
        group_ids = list(coordinator.groups)
        for start in range(0, len(group_ids), SWEPT_AT_ONCE):
            changes = coordinator.groups_expired(group_ids[start : start + SWEPT_AT_ONCE])
            count += await self._write_some(changes)
        if count:
            _log.info("offsets_expired", partition=self.partition.index, records=count)

    async def forget_offsets(self, is_gone: Callable[[str, CommittedOffset], bool]) -> None:
        """Delete the committed offsets for which `is_gone(topic, committed)` is true.

        Commits in flight are awaited first, so they are checked too. Raises KafkaError if the write fails.
        """
        await self._all_written()
        coordinator = self.coordinator
        await self._sweep(
            list(coordinator.offsets),
            lambda group_id, partitions: coordinator.offsets_gone(group_id, partitions, is_gone),
        )

    async def _all_written(self) -> None:
        """Wait until every earlier write has been committed or has failed."""
        if not self._writes:
            return
        done: asyncio.Future[None] = self._loop.create_future()

        def on_committed(_error: Exception | None) -> None:
            if not done.done():
                done.set_result(None)

        last_end_offset, _ = self._writes[-1]
        self._writes.append((last_end_offset, on_committed))
        await done

    async def _sweep(self, group_ids: list[str], find: Callable[[str, list[TopicPartition]], list[Change]]) -> int:
        offsets = self.coordinator.offsets
        count = looked_at = 0
        changes: list[Change] = []
        for group_id in group_ids:
            partitions = list(offsets.get(group_id, ()))
            for start in range(0, len(partitions), SWEPT_AT_ONCE):
                some = partitions[start : start + SWEPT_AT_ONCE]
                changes += find(group_id, some)
                looked_at += len(some)
                if looked_at >= SWEPT_AT_ONCE:
                    count += await self._write_some(changes)
                    looked_at, changes = 0, []
        return count + await self._write_some(changes)

    async def _write_some(self, changes: list[Change]) -> int:
        assert len(changes) <= WRITE_RECORDS_MAX
        if changes:
            await self.write(changes)
        else:
            await asyncio.sleep(0)
        return len(changes)

    # Time.

    def _set_timer(self) -> None:
        deadline_ms = self.coordinator.next_deadline_ms()
        if deadline_ms is None:
            return
        when = deadline_ms / 1000
        if self._timer is not None:
            if self._timer.when() <= when:
                return
            self._timer.cancel()
        self._timer = self._loop.call_at(when, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self.coordinator.tick(self.now_ms())
        self._settle()


def _moved() -> KafkaError:
    return KafkaError(ErrorCode.not_coordinator, "this node is no longer the group's coordinator")


def _code_of(error: Exception) -> ErrorCode:
    code = refusal_of(error).code
    return _COORDINATOR_ERRORS.get(code, code)


async def _error_of(awaitable: Awaitable[None]) -> Exception | None:
    try:
        await awaitable
    except Exception as error:  # handed to whoever waits for this write
        return error
    return None
