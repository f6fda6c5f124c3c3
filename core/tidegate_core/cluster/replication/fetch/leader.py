"""Implements the leader's side of replication, with one fetch session for each follower node.

A request lists only the positions that changed, and a response only the partitions with changes, so a thousand idle
partitions cost nothing (KIP-227). A change wakes the waiting request. Otherwise the request is answered at its timeout,
which serves as the heartbeat in both directions.

A follower that confirms a few records only after a majority already has them is a spare. Its next response is delayed
briefly, so that one fetch and one sync cover all records that arrive meanwhile. A stream of small writes then costs
little more than it would on two nodes.
"""

import asyncio
from collections.abc import Callable, Mapping
from typing import Final

import structlog

from tidegate_core.cluster.replication.hosted_replica import FollowedReplica, FollowerSession, HostedReplica
from tidegate_core.cluster.replication.transport.messages import (
    METADATA_KEY,
    NO_OFFSET,
    FetchedReplica,
    FollowerPosition,
    ReplicaFetch,
    ReplicaFetched,
    SnapshotFetch,
    SnapshotFetched,
)
from tidegate_core.errors import OffsetOutOfRange, PartitionClosed, PartitionError
from tidegate_core.raft.messages import ReplicaKey
from tidegate_runtime.token_bucket import TokenBucket
from tidegate_wire.identifiers import LeaderEpoch, NodeId, Offset
from tidegate_wire.kafka.messages import ErrorCode

BURST_S: Final = 0.1
"""The throttle's burst size, in seconds at the configured rate."""

WAIT_MS_MAX: Final = 1000
"""The longest a follower may let its request wait."""

ANSWER_BYTES_MAX: Final = 8 * 1024 * 1024
"""The most bytes in a response, unless one batch is larger.

It is large enough to amortize the round trip and the sync. A follower holds one response at a time.
"""

PARTITION_BYTES_MAX: Final = 4 * 1024 * 1024
"""The most bytes per partition in a response, so that busy partitions share it."""

IN_SYNC_BYTES: Final = 16 * 1024 * 1024
"""A follower that lags by more than this is recovering, and is throttled. In-sync followers are not."""

REST_BYTES_MAX: Final = 32 * 1024
"""After a response larger than this, a spare follower is not delayed, because its fetches are already full."""

SNAPSHOTS_MAX: Final = 4
"""The most snapshots kept in memory for followers. A follower whose snapshot was evicted starts again."""

_NOTHING: Final = b""

_log = structlog.get_logger()


class Throttle:
    """A token bucket that all recovering followers share, so that recovery leaves bandwidth for new records."""

    def __init__(self, bytes_per_s: int) -> None:
        self._bucket = TokenBucket(burst=max(int(bytes_per_s * BURST_S), 1), rate=bytes_per_s / 1000)
        self.pause_s = BURST_S / 2
        """How long to wait before asking the throttle again."""

    def allowed(self, now_ms: int) -> int:
        """Bytes that may be sent now; not positive if nothing may."""
        return int(self._bucket.refill(now_ms))

    def take(self, size_bytes: int) -> None:
        """Count sent bytes. One batch may exceed the allowance, and the excess is deducted later."""
        self._bucket.take(size_bytes)


class FollowerSessions:
    """The sessions of all follower nodes. `settle` is called for each replica whose state may have changed."""

    def __init__(
        self,
        hosted: Mapping[ReplicaKey, HostedReplica],
        *,
        settle: Callable[[HostedReplica], None],
        damaged: Callable[[HostedReplica], None],
        now_ms: Callable[[], int],
        throttle: Throttle,
    ) -> None:
        self._hosted = hosted
        self._settle = settle
        self._damaged = damaged
        self._now_ms = now_ms
        self._throttle = throttle
        self._sessions: dict[NodeId, FollowerSession] = {}
        self.last_fetch_ms: dict[NodeId, int] = {}
        """When each node last fetched, which shows whether it is alive."""
        self.short: set[NodeId] = set()
        """The nodes that last reported too little disk space to lead."""

    async def fetch(self, sender: NodeId, request: ReplicaFetch) -> ReplicaFetched:
        """Answer a follower's fetch as soon as there are changes, or at its timeout."""
        self.last_fetch_ms[sender] = self._now_ms()
        if request.is_short:
            self.short.add(sender)
        else:
            self.short.discard(sender)
        session = self._session(sender, request)
        if session is None:
            return ReplicaFetched(ErrorCode.fetch_session_id_not_found, ())
        is_spare = self._is_spare(session, request)
        answers = self._take_positions(session, request)
        session.answer_bytes, session.is_recalled = 0, False
        if is_spare and not answers and all(_can_spare_one(session.followed[key].hosted) for key in session.news):
            await session.rest()
        if not answers and session.news:
            answers = self._gather(session, request.bytes_max)
        if not answers:
            if not session.is_recalled:
                await session.wakeup.wait(min(request.wait_ms, WAIT_MS_MAX) / 1000)
            answers = self._gather(session, request.bytes_max)
            answers += self._watermarks(session)
        if self._sessions.get(sender) is not session:
            return ReplicaFetched(ErrorCode.fetch_session_id_not_found, ())
        return ReplicaFetched(ErrorCode.none, answers)

    def _is_spare(self, session: FollowerSession, request: ReplicaFetch) -> bool:
        """Return whether all that a follower confirms was committed without it.

        Only one follower is a spare at a time, because the other may be needed.
        """
        if not (0 < session.answer_bytes <= REST_BYTES_MAX and request.positions and request.wait_ms):
            return False
        for position in request.positions:
            hosted = self._hosted.get(position.key)
            if hosted is None or position.offset > hosted.replica.high_watermark:
                return False
        return not any(other.is_resting for other in self._sessions.values())

    def _session(self, sender: NodeId, request: ReplicaFetch) -> FollowerSession | None:
        session = self._sessions.get(sender)
        if request.number == 0:
            if session is not None and session.session == request.session:
                return None  # a duplicate request
            if session is not None:
                session.end()
            session = self._sessions[sender] = FollowerSession(sender, request.session)
            for hosted in self._hosted.values():
                hosted.replica.on_session(sender)
        elif session is None or session.session != request.session or session.number + 1 != request.number:
            return None
        session.number = request.number
        return session

    # --- reading a fetch request

    def _take_positions(self, session: FollowerSession, request: ReplicaFetch) -> list[FetchedReplica]:
        """Record the follower's positions, and return the errors and corrections that it must get first."""
        answers: list[FetchedReplica] = []
        for key in request.forgotten:
            followed = session.followed.pop(key, None)
            if followed is not None:
                followed.hosted.sessions.remove(session)
            session.news.pop(key, None)
        now_ms = self._now_ms()
        for position in request.positions:
            answer = self._take_position(session, position, now_ms)
            if answer is not None:
                answers.append(answer)
        return answers

    def _take_position(
        self, session: FollowerSession, position: FollowerPosition, now_ms: int
    ) -> FetchedReplica | None:
        key = position.key
        hosted = self._hosted.get(key)
        if hosted is None:
            unknown = ErrorCode.unknown_topic_or_partition
            return FetchedReplica(key, unknown, LeaderEpoch(-1), None, NO_OFFSET, NO_OFFSET)
        replica, partition = hosted.replica, hosted.partition
        followed = session.followed.get(key)
        is_new = followed is None
        if followed is None or followed.hosted is not hosted:
            if followed is not None:
                followed.hosted.sessions.remove(session)
            followed = session.followed[key] = FollowedReplica(hosted)
            hosted.sessions.append(session)
        is_first = followed.is_first or followed.epoch != position.epoch
        followed.epoch, followed.offset = position.epoch, position.offset
        followed.last_epoch, followed.log_start_offset = position.last_epoch, position.log_start_offset
        if replica.is_leader and position.epoch == replica.epoch:
            if is_new and replica.has_forgotten(session.follower, position.offset):
                return self._answer(followed, error=ErrorCode.offset_out_of_range)
            if self._is_too_old(hosted, position, is_first):
                return self._answer(followed, snapshot_offset=partition.log_start_offset)
        verdict = replica.on_fetch(session.follower, position.epoch, position.offset, position.last_epoch, now_ms)
        self._settle(hosted)
        if verdict.error is not ErrorCode.none:
            session.news.pop(key, None)
            return self._answer(followed, error=verdict.error)
        if verdict.diverging is not None:
            return self._answer(followed, diverging=verdict.diverging)
        followed.is_first = False
        if is_first or partition.log_end_offset > position.offset:
            session.news[key] = None
        return None

    @staticmethod
    def _is_too_old(hosted: HostedReplica, position: FollowerPosition, is_first: bool) -> bool:
        """Return whether the follower needs records, or tombstones, that the leader has already deleted."""
        partition = hosted.partition
        start = partition.log_start_offset
        return position.offset < start or (
            is_first and start < position.offset <= partition.log.tombstones_removed_to()
        )

    # --- building the response

    def _gather(self, session: FollowerSession, bytes_max: int) -> list[FetchedReplica]:
        """Collect the changes of as many partitions as fit, serving in-sync partitions first."""
        answers: list[FetchedReplica] = []
        room = min(bytes_max, ANSWER_BYTES_MAX)
        if METADATA_KEY in session.news:
            room -= self._gather_one(session, METADATA_KEY, room, answers)
        behind: list[ReplicaKey] = []
        for key in list(session.news):
            followed = session.followed[key]
            progress = followed.hosted.replica.progress.get(session.follower)
            if room <= 0:
                break
            if progress is not None and self._recovers(followed):
                behind.append(key)
            else:
                room -= self._gather_one(session, key, room, answers)
        for key in behind:
            allowed = min(room, self._throttle.allowed(self._now_ms()))
            if allowed <= 0:
                if not answers:
                    asyncio.get_running_loop().call_later(self._throttle.pause_s, session.wakeup.wake)
                break
            taken = self._gather_one(session, key, allowed, answers)
            self._throttle.take(taken)
            room -= taken
        return answers

    @staticmethod
    def _recovers(followed: FollowedReplica) -> bool:
        """Whether the follower lacks so much that catching up has to be slowed down."""
        lacking_bytes = 0
        for segment in reversed(followed.hosted.partition.log.segments):
            begins_after = segment.base_offset >= followed.offset
            records = max(segment.end_offset - segment.base_offset, 1)
            share = 1.0 if begins_after else (segment.end_offset - followed.offset) / records
            lacking_bytes += int(segment.size_bytes * share)
            if lacking_bytes > IN_SYNC_BYTES or not begins_after:
                break
        return lacking_bytes > IN_SYNC_BYTES

    def _gather_one(self, session: FollowerSession, key: ReplicaKey, room: int, answers: list[FetchedReplica]) -> int:
        """Add one partition's changes to `answers`, and return their size."""
        session.news.pop(key, None)
        followed = session.followed[key]
        hosted = followed.hosted
        partition = hosted.partition
        if not hosted.replica.is_leader or followed.epoch != hosted.replica.epoch:
            answers.append(self._answer(followed, error=ErrorCode.not_leader_or_follower))
            return 0
        buffers: tuple[bytes, ...] = ()
        if followed.offset < partition.log_end_offset:
            try:
                buffers = partition.read_for_replica(followed.offset, min(room, PARTITION_BYTES_MAX))
            except OffsetOutOfRange:  # the log's start was raised meanwhile
                answers.append(self._answer(followed, snapshot_offset=partition.log_start_offset))
                return 0
            except PartitionClosed:  # a shutdown or a deleted topic, not damage
                answers.append(self._answer(followed, error=ErrorCode.not_leader_or_follower))
                return 0
            except PartitionError as error:
                _log.error("replica_not_read", topic=partition.topic, partition=partition.index, error=str(error))
                self._damaged(hosted)
                answers.append(self._answer(followed, error=ErrorCode.kafka_storage_error))
                return 0
        answers.append(self._answer(followed, buffers=buffers))
        size_bytes = sum(map(len, buffers))
        session.answer_bytes += size_bytes
        return size_bytes

    def _watermarks(self, session: FollowerSession) -> list[FetchedReplica]:
        """Return the watermark changes that come without records. They are sent only at the request's timeout."""
        keys, session.watermarks = session.watermarks, {}
        answers: list[FetchedReplica] = []
        for key in keys:
            followed = session.followed.get(key)
            if followed is None or not followed.hosted.replica.is_leader:
                continue
            partition = followed.hosted.partition
            if (followed.told_hw, followed.told_start) != (partition.high_watermark, partition.log_start_offset):
                answers.append(self._answer(followed))
        return answers

    @staticmethod
    def _answer(
        followed: FollowedReplica,
        *,
        error: ErrorCode = ErrorCode.none,
        diverging: tuple[LeaderEpoch, Offset] | None = None,
        snapshot_offset: Offset = NO_OFFSET,
        buffers: tuple[bytes, ...] = (),
    ) -> FetchedReplica:
        hosted = followed.hosted
        replica = hosted.replica
        high_watermark = replica.high_watermark if replica.is_settled else NO_OFFSET
        if error is ErrorCode.none:
            followed.told_hw, followed.told_start = high_watermark, hosted.partition.log_start_offset
        return FetchedReplica(
            hosted.key,
            error,
            replica.epoch,
            replica.leader,
            high_watermark,
            hosted.partition.log_start_offset,
            diverging,
            snapshot_offset,
            buffers,
        )

    # --- what happens to a partition

    @staticmethod
    def appended(hosted: HostedReplica) -> None:
        """Wake the followers' fetches after the leader has appended records."""
        for session in hosted.sessions:
            session.has_news(hosted.key, can_wait=session.is_resting and _can_spare_one(hosted))

    @staticmethod
    def watermark_moved(hosted: HostedReplica) -> None:
        """Send a new watermark with the next response, or at once for the metadata, which every node waits for."""
        key = hosted.key
        for session in hosted.sessions:
            if key == METADATA_KEY:
                session.has_news(key)
            else:
                session.watermarks[key] = None

    @staticmethod
    def stopped(hosted: HostedReplica) -> None:
        """Tell the followers that this node no longer leads the partition."""
        key = hosted.key
        for session in hosted.sessions:
            session.has_news(key)

    def wake(self, follower: NodeId) -> None:
        """Answer the follower's waiting request, so that it can send a new one."""
        session = self._sessions.get(follower)
        if session is not None:
            session.is_recalled = True
            session.wakeup.wake()

    def removed(self, hosted: HostedReplica) -> None:
        """Remove a deleted replica from all sessions."""
        for session in list(hosted.sessions):
            session.followed.pop(hosted.key, None)
            session.news.pop(hosted.key, None)
        hosted.sessions.clear()


def _can_spare_one(hosted: HostedReplica) -> bool:
    """Return whether one follower may be delayed. None may with two voters, or for the metadata."""
    return len(hosted.partition.voters) > 2 and hosted.key != METADATA_KEY


class Snapshots:
    """Serves snapshots in chunks to followers whose position is before the start of the leader's log."""

    def __init__(self, hosted: Mapping[ReplicaKey, HostedReplica]) -> None:
        self._hosted = hosted
        self._taken: dict[ReplicaKey, tuple[Offset, bytes]] = {}

    def piece(self, request: SnapshotFetch) -> SnapshotFetched:
        """Return the requested chunk of a snapshot."""
        hosted = self._hosted.get(request.key)
        if hosted is None or not hosted.replica.is_leader or hosted.replica.epoch != request.epoch:
            return SnapshotFetched(ErrorCode.not_leader_or_follower, 0, _NOTHING)
        offset, data = self._taken.get(request.key, (Offset(-1), _NOTHING))
        if request.position == 0 or offset != request.offset:
            if hosted.partition.log_start_offset != request.offset or request.position != 0:
                return SnapshotFetched(ErrorCode.snapshot_not_found, 0, _NOTHING)
            try:
                data = hosted.partition.snapshot()
            except (OSError, PartitionError) as error:
                _log.warning("snapshot_not_made", topic=hosted.partition.topic, error=str(error))
                return SnapshotFetched(ErrorCode.kafka_storage_error, 0, _NOTHING)
            self._taken.pop(request.key, None)
            self._taken[request.key] = request.offset, data
            if len(self._taken) > SNAPSHOTS_MAX:
                del self._taken[next(iter(self._taken))]
        piece = data[request.position : request.position + request.bytes_max]
        if request.position + len(piece) >= len(data):
            self._taken.pop(request.key, None)
        return SnapshotFetched(ErrorCode.none, len(data), piece)
