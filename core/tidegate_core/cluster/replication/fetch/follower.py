"""Implements the follower's side of replication, with one fetch loop for each leader node.

Fetched records are appended and synced before the next request reports them, so a fetch offset is an acknowledgement.
"""

import asyncio
from dataclasses import dataclass
from random import Random
from typing import Final, Protocol

import structlog

from tidegate_core.cluster.replication.hosted_replica import HostedReplica
from tidegate_core.cluster.replication.rollback.detector import RollbackDetector
from tidegate_core.cluster.replication.transport.messages import (
    METADATA_KEY,
    Channel,
    FetchedReplica,
    FollowerPosition,
    ReplicaFetch,
    ReplicaFetched,
    SnapshotFetch,
    SnapshotFetched,
)
from tidegate_core.cluster.replication.transport.peers import PeerError, PeerNetwork, PeerUnreachable
from tidegate_core.cluster.replication.wakeup import Wakeup
from tidegate_core.errors import DiskFull, PartitionClosed, PartitionError, StorageFailed
from tidegate_core.log.snapshots import PartitionSnapshot
from tidegate_core.raft.messages import BeginEpoch, ReplicaKey
from tidegate_runtime.tasks import cancel_and_wait, spawn
from tidegate_wire.identifiers import LeaderEpoch, NodeId, Offset
from tidegate_wire.kafka.messages import ErrorCode

FETCH_BYTES_MAX: Final = 8 * 1024 * 1024
"""The largest fetch size. A response is held in memory until it is written."""

FETCH_BYTES_MIN: Final = 64 * 1024
"""The smallest fetch size, however slow the link is."""

POSITIONS_MAX: Final = 5000
"""The most positions in one request. The rest follow in the next."""

SNAPSHOT_PIECE_BYTES: Final = 1024 * 1024
SNAPSHOT_BYTES_MAX: Final = 256 * 1024 * 1024
"""A snapshot is held in memory; a hundred thousand producers take 20 MB."""

DOUBT_POLL_S: Final = 0.01
"""How often to check whether a replica's restricted voting state is saved. This is rare and takes one sync."""

RETRY_DISK_FULL_S: Final = 1.0
"""The delay before fetching records again that did not fit on the disk."""

_log = structlog.get_logger()


class FetchOwner(Protocol):
    """What a fetcher needs of the replica manager."""

    past: RollbackDetector

    @property
    def is_short(self) -> bool:
        """Whether this node has too little free disk space to lead."""

    def settle(self, hosted: HostedReplica) -> None:
        """Carry out the effects of a change in a replica's state."""

    def now_ms(self) -> int:
        """The loop's clock."""


@dataclass(slots=True)
class _Sent:
    term: int
    offset: Offset


class LeaderFetcher:
    """Fetches all partitions that this node follows from one leader node."""

    def __init__(  # noqa: PLR0917  # its parts, each of its own type
        self, owner: FetchOwner, network: PeerNetwork, leader: NodeId, random: Random, timeout_ms: int, wait_ms: int
    ) -> None:
        self.leader = leader
        self.last_answer_ms = owner.now_ms()
        """When the leader's node last responded."""
        self.following: dict[ReplicaKey, HostedReplica] = {}
        self._lost: dict[ReplicaKey, LeaderEpoch] = {}
        """The partitions, with their leader epochs, that gave up on this node since its last response.

        Other nodes may still name it as leader, but following it on their word does not show that it is alive.
        """
        self._owner = owner
        self._network = network
        self._random = random
        self._timeout_ms = timeout_ms
        self._wait_ms = wait_ms
        self._changed: dict[ReplicaKey, None] = {}
        self._forgotten: dict[ReplicaKey, None] = {}
        """Partitions whose last response was discarded, so the leader must resend it if they are still followed."""
        self._sent: dict[ReplicaKey, _Sent] = {}
        self._snapshots: dict[ReplicaKey, asyncio.Task[None]] = {}
        self._bytes_max = FETCH_BYTES_MIN * 4
        """The fetch size, adapted so that a response arrives within a heartbeat.

        On a slow link, a large response would make the leader look dead.
        """
        self._syncing: dict[HostedReplica, None] = {}
        """Replicas with appended records that are not synced yet. Their positions are reported after the sync."""
        self._all_synced = Wakeup()
        self._session = 0
        self._number = 0
        self._has_work = asyncio.Event()
        self._task = spawn(self._run(), name=f"fetch from {leader}")

    def follow(self, hosted: HostedReplica) -> None:
        """Fetch a partition from this leader from now on."""
        if not self.following and self._lost.get(hosted.key) != hosted.replica.epoch:
            self.last_answer_ms = self._owner.now_ms()
        self.following[hosted.key] = hosted
        self._mark(hosted.key)

    def leave(self, hosted: HostedReplica) -> None:
        """Stop fetching a partition from this leader."""
        key = hosted.key
        if self.following.pop(key, None) is None:
            return
        self._changed.pop(key, None)
        self._sent.pop(key, None)
        self._end_sync(hosted)
        self._forgotten[key] = None
        task = self._snapshots.pop(key, None)
        if task is not None:
            task.cancel()

    def synced(self, hosted: HostedReplica) -> None:
        """Handle a finished sync, and report the position once the whole log is on disk."""
        if hosted in self._syncing and hosted.partition.synced_offset >= hosted.partition.log_end_offset:
            self._changed[hosted.key] = None
            self._end_sync(hosted)

    def _end_sync(self, hosted: HostedReplica) -> None:
        self._syncing.pop(hosted, None)
        if not self._syncing:
            self._all_synced.wake()

    async def close(self) -> None:
        """Stop fetching."""
        tasks = [self._task, *self._snapshots.values()]
        await cancel_and_wait(tasks)

    def _mark(self, key: ReplicaKey) -> None:
        self._changed[key] = None
        self._has_work.set()

    # --- the loop

    async def _run(self) -> None:
        failures = 0
        while True:
            if not self.following:
                self._has_work.clear()
                await self._has_work.wait()
            began_ms = self._owner.now_ms()
            try:
                answer = await self._fetch()
            except PeerError as error:
                failures += 1
                self._bytes_max = max(self._bytes_max // 2, FETCH_BYTES_MIN)
                await self._failed(error, failures)
                continue
            failures = 0
            self._adapt(answer, self._owner.now_ms() - began_ms)
            self.last_answer_ms = self._owner.now_ms()
            self._lost.clear()
            if answer.error is not ErrorCode.none:
                self._begin_session()
                continue
            try:
                await self._take(answer)
            except Exception:
                _log.exception("fetch_failed", leader=self.leader)
                self._begin_session()
                await asyncio.sleep(0.1)

    def _adapt(self, answer: ReplicaFetched, took_ms: int) -> None:
        """Adapt the fetch size to what arrives in half a heartbeat."""
        size_bytes = sum(len(buffer) for item in answer.replicas for buffer in item.buffers)
        if size_bytes > FETCH_BYTES_MIN and took_ms > self._wait_ms:
            self._bytes_max = max(self._bytes_max // 2, FETCH_BYTES_MIN)
        elif size_bytes >= self._bytes_max // 2 and took_ms < self._wait_ms // 2:
            self._bytes_max = min(self._bytes_max * 2, FETCH_BYTES_MAX)

    async def _failed(self, error: PeerError, failures: int) -> None:
        self._begin_session()
        if isinstance(error, PeerUnreachable) and error.is_down:
            # React at once, because clients have seen the same and are asking for the leader. If the leader is alive
            # after all, the pre-vote shows that.
            self.lost()
        await asyncio.sleep(self._random.uniform(0.005, 0.02) * min(failures, 10))

    def lost(self) -> None:
        """Tell the replicas that follow this node that it is dead or silent, so that they can start elections."""
        now_ms = self._owner.now_ms()
        for hosted in list(self.following.values()):
            self._lost[hosted.key] = hosted.replica.epoch
            hosted.replica.leader_lost(now_ms)
            self._owner.settle(hosted)

    def _begin_session(self) -> None:
        self._number = 0
        self._forgotten.clear()
        self._sent.clear()
        self._changed = dict.fromkeys(self.following)

    async def _fetch(self) -> ReplicaFetched:
        if self._number == 0:
            self._session = self._random.getrandbits(31)
        positions: list[FollowerPosition] = []
        for key in list(self._changed)[:POSITIONS_MAX]:
            del self._changed[key]
            hosted = self.following[key]
            if key in self._snapshots:
                continue
            partition = hosted.partition
            offset = partition.synced_offset
            self._sent[key] = _Sent(hosted.term, offset)
            positions.append(
                FollowerPosition(key, hosted.replica.epoch, offset, partition.last_epoch, partition.log_start_offset)
            )
        forgotten, self._forgotten = self._forgotten, {}
        request = ReplicaFetch(
            self._session,
            self._number,
            0 if self._changed or self._syncing else self._wait_ms,
            self._bytes_max,
            self._owner.is_short,
            positions,
            list(forgotten),
        )
        self._number += 1
        answer = await self._network.request(
            self.leader, Channel.FETCH, request, (self._wait_ms + self._timeout_ms) / 1000
        )
        if not isinstance(answer, ReplicaFetched):
            return ReplicaFetched(ErrorCode.fetch_session_id_not_found, ())
        return answer

    async def _take(self, answer: ReplicaFetched) -> None:
        is_full = False
        for item in answer.replicas:
            hosted = self.following.get(item.key)
            sent = self._sent.get(item.key)
            if hosted is None or sent is None or sent.term != hosted.term:
                continue  # the partition was dropped, or changed its role, since the request was sent
            try:
                if self._take_one(hosted, item):
                    self._syncing[hosted] = None
            except DiskFull:
                is_full = True
                self._changed[item.key] = None
            except PartitionClosed:
                continue
            except PartitionError as error:
                self._refuse(hosted, error)
            self._owner.settle(hosted)
        for hosted in list(self._syncing):
            self.synced(hosted)  # a log that was truncated meanwhile has no sync to wait for
        if self._syncing:  # keep fetching, so that a slow disk makes neither node look dead
            await self._all_synced.wait(self._wait_ms / 1000)
        if is_full:
            await asyncio.sleep(RETRY_DISK_FULL_S)

    def _refuse(self, hosted: HostedReplica, error: PartitionError) -> None:
        partition = hosted.partition
        _log.error("records_not_taken", topic=partition.topic, partition=partition.index, error=str(error))
        if isinstance(error, StorageFailed) or partition.failure is not None:
            return  # the partition has reported the failure to its owner
        self._changed[hosted.key] = None

    def _take_one(self, hosted: HostedReplica, item: FetchedReplica) -> bool:
        """Append the fetched records or follow the leader's instruction. Return whether a sync is needed."""
        replica, partition = hosted.replica, hosted.partition
        now_ms = self._owner.now_ms()
        if item.error is not ErrorCode.none:
            self._take_error(hosted, item, now_ms)
            return False
        if item.epoch != replica.epoch:
            if item.leader is not None:
                replica.on_begin_epoch(BeginEpoch(item.leader, item.epoch), now_ms)
            return False
        if item.snapshot_offset >= 0:
            self._begin_snapshot(hosted, item.snapshot_offset)
            return False
        if item.diverging is not None:
            self._truncate(hosted, replica.truncation_point(item.diverging))
            return False
        has_records = bool(item.buffers)
        if has_records:
            sent = self._sent[item.key]
            if partition.log_end_offset != sent.offset:
                self._forgotten[item.key] = None
                self._changed[item.key] = None
                return False
            records = item.buffers[0] if len(item.buffers) == 1 else b"".join(item.buffers)
            partition.append_as_follower(memoryview(records))
        replica.on_fetched(self.leader, item.epoch, item.high_watermark)
        # The metadata log is trimmed only up to this node's own snapshot.
        if item.log_start_offset > partition.log_start_offset and hosted.key != METADATA_KEY:
            self._owner.settle(hosted)
            partition.delete_before(Offset(min(item.log_start_offset, partition.high_watermark)))
            if not has_records:
                self._changed[item.key] = None
        return has_records

    def _take_error(self, hosted: HostedReplica, item: FetchedReplica, now_ms: int) -> None:
        if item.error is ErrorCode.offset_out_of_range:
            self._owner.past.found_behind(hosted)
        hosted.replica.on_fetch_error(self.leader, item.error, item.epoch, item.leader, now_ms)
        if item.error is ErrorCode.unknown_topic_or_partition:
            hosted.replica.leader_lost(now_ms)
        elif hosted.key in self.following:
            self._changed[hosted.key] = None

    def _truncate(self, hosted: HostedReplica, offset: Offset) -> None:
        partition = hosted.partition
        if not self._owner.past.may_truncate(hosted, offset):
            return
        _log.info(
            "log_truncated", topic=partition.topic, partition=partition.index, to=offset, end=partition.log_end_offset
        )
        partition.truncate(offset)
        self._changed[hosted.key] = None

    # --- snapshots

    def _begin_snapshot(self, hosted: HostedReplica, offset: Offset) -> None:
        if hosted.key not in self._snapshots:
            task = spawn(self._fetch_snapshot(hosted, offset), name=f"snapshot of {hosted.key}")
            self._snapshots[hosted.key] = task

    async def _fetch_snapshot(self, hosted: HostedReplica, offset: Offset) -> None:
        key, term = hosted.key, hosted.term
        try:
            data = await self._fetch_pieces(hosted, offset)
            snapshot = None if data is None else PartitionSnapshot.decode(data)
            if snapshot is not None and snapshot.offset < hosted.partition.log_end_offset:
                await self._doubt(hosted)
            if snapshot is not None and hosted.term == term:
                _log.info(
                    "snapshot_taken",
                    topic=hosted.partition.topic,
                    partition=hosted.partition.index,
                    offset=snapshot.offset,
                    size_bytes=len(data or b""),
                )
                hosted.partition.reset(snapshot)
                self._owner.settle(hosted)
        except (PeerError, PartitionError, ValueError, OSError) as error:
            _log.warning("snapshot_not_taken", topic=hosted.partition.topic, error=str(error))
            await asyncio.sleep(0.1)
        finally:
            if self._snapshots.get(key) is asyncio.current_task():
                del self._snapshots[key]
                if key in self.following:
                    self._mark(key)

    async def _doubt(self, hosted: HostedReplica) -> None:
        """Durably restrict the replica's vote before it discards acknowledged records, until it has caught up."""
        hosted.replica.forget_log()
        self._owner.settle(hosted)
        while True:
            if hosted.replica.unsaved is None:
                return
            await asyncio.sleep(DOUBT_POLL_S)

    async def _fetch_pieces(self, hosted: HostedReplica, offset: Offset) -> bytes | None:
        pieces: list[bytes] = []
        position, size_bytes = 0, 1
        while position < size_bytes:
            request = SnapshotFetch(hosted.key, hosted.replica.epoch, offset, position, SNAPSHOT_PIECE_BYTES)
            answer = await self._network.request(self.leader, Channel.FORWARD, request, self._timeout_ms / 1000 * 5)
            if not isinstance(answer, SnapshotFetched) or answer.error is not ErrorCode.none:
                return None
            if answer.size_bytes > SNAPSHOT_BYTES_MAX or (not answer.piece and position < answer.size_bytes):
                return None
            size_bytes = answer.size_bytes
            pieces.append(bytes(answer.piece))
            position += len(answer.piece)
        return b"".join(pieces)
