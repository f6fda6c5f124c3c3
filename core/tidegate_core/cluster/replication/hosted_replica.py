"""Holds the state of each replica on this node, and of the fetch sessions of the followers that copy it."""

import asyncio
import heapq
import itertools
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from tidegate_core.cluster.replication.transport.messages import NO_OFFSET
from tidegate_core.cluster.replication.wakeup import Wakeup
from tidegate_core.log.leaps import Loss
from tidegate_core.partition.partition import Partition
from tidegate_core.raft.messages import ReplicaKey, Standing, VoteState
from tidegate_core.raft.replica import Replica
from tidegate_wire.identifiers import LeaderEpoch, NodeId, Offset

REST_S: Final = 0.005
"""How long a spare follower's fetch is delayed. One commit is late by this much if the faster follower stalls."""


class Committed(NamedTuple):
    """A committed prefix: every leader from `epoch` on must have the records before `offset`."""

    epoch: LeaderEpoch
    offset: Offset


NOTHING_COMMITTED: Final = Committed(LeaderEpoch(0), Offset(0))


@dataclass(slots=True, eq=False)
class HostedReplica:
    """One replica on this node. Only the `ReplicaManager` and its components change it."""

    key: ReplicaKey
    partition: Partition
    replica: Replica
    standing: Standing = (False, LeaderEpoch(-1), None)
    """The role that was last applied to the partition, the fetchers and the sessions."""
    term: int = 0
    """Increases with each role change. Work that began under an earlier value is discarded."""
    led_since_ms: int = 0
    was_settled: bool = False
    """Whether the owner has been told that this node leads with an established high watermark."""
    scheduled_ms: int = -1
    """When its deadline is next checked."""
    saving: VoteState | None = None
    """The vote state that is being saved."""
    sessions: list[FollowerSession] = field(default_factory=list)
    """The sessions of the followers that fetch this partition."""
    awaits_leader: bool = False
    """Whether the log is damaged and will be fetched again once a leader is known."""
    stands_in: bool = False
    """Whether this log replaces a damaged one and has not caught up yet."""
    loss: Loss | None = None
    """Why this leader's offsets must jump, until the record that starts its epoch is written."""
    sealed: Committed = NOTHING_COMMITTED
    """The committed prefix known before this start. The high watermark itself does not survive a restart."""

    @property
    def committed(self) -> Committed:
        """The prefix of the log that is known to be committed and is on this disk."""
        partition = self.partition
        offset = min(max(partition.high_watermark, self.sealed.offset), partition.synced_offset)
        return Committed(max(self.replica.epoch, self.sealed.epoch), offset)


class FollowedReplica:
    """One partition in a session."""

    __slots__ = ("epoch", "hosted", "is_first", "last_epoch", "log_start_offset", "offset", "told_hw", "told_start")

    def __init__(self, hosted: HostedReplica) -> None:
        self.hosted = hosted
        self.is_first = True
        self.offset = Offset(0)
        self.epoch = LeaderEpoch(-1)
        self.last_epoch = LeaderEpoch(-1)
        self.log_start_offset = Offset(0)
        self.told_hw = NO_OFFSET
        self.told_start = NO_OFFSET


class FollowerSession:
    """The leader's state for one follower node's fetch session."""

    def __init__(self, follower: NodeId, session: int) -> None:
        self.follower = follower
        self.session = session
        self.number = -1
        self.followed: dict[ReplicaKey, FollowedReplica] = {}
        self.news: dict[ReplicaKey, None] = {}
        """Partitions that have records, or a new state, for the follower."""
        self.watermarks: dict[ReplicaKey, None] = {}
        """Partitions with a new watermark. It goes with the next response, but does not trigger one."""
        self.answer_bytes = 0
        """The size of the records in the last response."""
        self.is_resting = False
        self.is_recalled = False
        """Whether the waiting request must be answered even without changes, so that the follower can send another."""
        self.wakeup = Wakeup()
        """Wakes the waiting request."""

    def has_news(self, key: ReplicaKey, *, can_wait: bool = False) -> None:
        """Wake the waiting request. With `can_wait`, a spare follower's delay runs out first."""
        if key in self.followed:
            self.news[key] = None
            if not can_wait:
                self.wakeup.wake()

    async def rest(self) -> None:
        """Delay the response briefly, to batch more records."""
        self.is_resting = True
        try:
            await self.wakeup.wait(REST_S)
        finally:
            self.is_resting = False

    def end(self) -> None:
        """End the session, because a new one replaces it."""
        for followed in self.followed.values():
            followed.hosted.sessions.remove(self)
        self.followed.clear()
        self.news.clear()
        self.wakeup.wake()


class Deadlines:
    """Calls `due` for each replica whose deadline has passed. A deadline that moved causes a harmless extra call."""

    def __init__(self, due: Callable[[HostedReplica], None]) -> None:
        self._due = due
        self._loop = asyncio.get_running_loop()
        self._heap: list[tuple[int, int, HostedReplica]] = []
        self._numbers = itertools.count()
        self._timer: asyncio.TimerHandle | None = None
        self._is_closed = False

    def add(self, deadline_ms: int, hosted: HostedReplica) -> None:
        """Call for `hosted` at `deadline_ms` of the loop's clock."""
        if hosted.scheduled_ms == deadline_ms:
            return
        hosted.scheduled_ms = deadline_ms
        heapq.heappush(self._heap, (deadline_ms, next(self._numbers), hosted))
        if self._heap[0][0] == deadline_ms:
            self._set_timer()

    def close(self) -> None:
        """Cancel the timer."""
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()

    def _set_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._heap and not self._is_closed:
            self._timer = self._loop.call_at(self._heap[0][0] / 1000, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        now_ms = self._loop.time() * 1000
        while self._heap and self._heap[0][0] <= now_ms:
            deadline_ms, _, hosted = heapq.heappop(self._heap)
            if hosted.scheduled_ms == deadline_ms:
                hosted.scheduled_ms = -1
                self._due(hosted)
        self._set_timer()
