"""A replica that this node has (its log, its Raft state, who follows it), and the timers that replicas share."""

from __future__ import annotations

import asyncio
import heapq
import itertools
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple

from tidegate_core.partition.partition import Partition
from tidegate_core.raft.messages import ReplicaKey, Standing, VoteState
from tidegate_core.raft.replica import Replica
from tidegate_wire.identifiers import LeaderEpoch, Offset

if TYPE_CHECKING:
    from tidegate_core.cluster.replication.fetch.leader import FollowerSession


class Committed(NamedTuple):
    """Every leader from `epoch` on has to have what a log has before `offset`."""

    epoch: LeaderEpoch
    offset: Offset


NOTHING_COMMITTED: Final = Committed(LeaderEpoch(0), Offset(0))


@dataclass(slots=True, eq=False)
class HostedReplica:
    """Changed by the `ReplicaManager` and its parts only."""

    key: ReplicaKey
    partition: Partition
    replica: Replica
    standing: Standing = (False, LeaderEpoch(-1), None)
    """What the partition, the fetchers and the sessions were told last."""
    term: int = 0
    """Grows with each change of standing: what was begun in an earlier one is void."""
    led_since_ms: int = 0
    was_settled: bool = False
    """Whether the owner was told that this node leads and knows what is committed."""
    scheduled_ms: int = -1
    """When its deadline is looked at next."""
    saving: VoteState | None = None
    """On its way to the disk."""
    sessions: list[FollowerSession] = field(default_factory=list)
    """Of the followers that fetch this partition."""
    awaits_leader: bool = False
    """The log is damaged: it is fetched anew as soon as a leader is known."""
    stands_in: bool = False
    """The log was set aside as damaged, and its copy is not complete yet."""
    sealed: Committed = NOTHING_COMMITTED
    """What was known before this start; the high watermark begins anew with each."""

    @property
    def committed(self) -> Committed:
        """What is known to be committed, and is on this disk."""
        partition = self.partition
        offset = min(max(partition.high_watermark, self.sealed.offset), partition.synced_offset)
        return Committed(max(self.replica.epoch, self.sealed.epoch), offset)


class Deadlines:
    """Calls `due` for each replica whose deadline came; one that was set anew meanwhile is called for nothing."""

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
        """Call no more."""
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


class Wakeup:
    """Lets one task wait for a call, or for a time. Most waits end early, so one timer serves many of them."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._waiting: asyncio.Future[None] | None = None
        self._timer: asyncio.Handle | None = None
        self._timer_s = self._until_s = 0.0

    def wait(self, timeout_s: float) -> asyncio.Future[None]:
        """Done at the next `wake`, or after `timeout_s`."""
        self.wake()
        self._waiting = self._loop.create_future()
        self._until_s = self._loop.time() + timeout_s
        if self._timer is None or self._until_s < self._timer_s:
            self._set_timer()
        return self._waiting

    def wake(self) -> None:
        """End the wait, if there is one."""
        waiting, self._waiting = self._waiting, None
        if waiting is not None and not waiting.done():
            waiting.set_result(None)

    def _set_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer_s = self._until_s
        self._timer = self._loop.call_at(self._timer_s, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        if self._waiting is not None and self._until_s > self._timer_s:
            self._set_timer()
        else:
            self.wake()
