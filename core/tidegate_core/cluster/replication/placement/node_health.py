"""Tracks which nodes are alive, in sync and able to lead, once per node instead of once per partition.

A leader counts as alive while it answers fetches, and a follower while it sends them.
"""

import asyncio
import itertools
import shutil
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

import structlog

from tidegate_core.cluster.replication.election.leader_directory import Announcer
from tidegate_core.cluster.replication.election.voting import Elections
from tidegate_core.cluster.replication.fetch.follower import LeaderFetcher
from tidegate_core.cluster.replication.fetch.leader import FollowerSessions
from tidegate_core.cluster.replication.hosted_replica import HostedReplica
from tidegate_core.cluster.replication.transport.messages import METADATA_KEY
from tidegate_core.raft.messages import ReplicaKey, Timing
from tidegate_runtime.tasks import spawn
from tidegate_wire.identifiers import NodeId, Offset

SWEEP_S: Final = 0.1
"""How often liveness is checked: a tenth of the default election timeout."""

SWEEP_MS_MAX: Final = 200
"""The most that one check adds to the time without a controller. A paused process was not listening either."""

DISK_SWEEPS: Final = 5
"""The disk is checked once in this many sweeps."""

HEARD_FACTOR: Final = 1.5
"""A leader considers a follower dead after this many election timeouts. By then the others have a new leader."""

STUCK_FACTOR: Final = 2.0
"""A disk that finishes no sync of a log for this many election timeouts is stuck. Producers do not wait for that:
the followers' disks are a majority."""

CUT_OFF_FACTOR: Final = 3.0
"""A node without contact to a controller for this many election timeouts is isolated.

Electing a new controller takes one timeout, and part of another after a split vote. Rejecting clients during that time
would not help them.
"""

IN_SYNC_MS: Final = 10_000
"""A follower that was fully caught up this recently is in sync (Kafka's replica.lag.time.max.ms is 30 s)."""

LOOK_S: Final = 0.25
"""How often the free disk space is read."""

_log = structlog.get_logger()


class HealthMonitor:
    """Periodically checks the leaders, the followers, the controller and the disk. Owned by the replica manager."""

    def __init__(
        self,
        node_id: NodeId,
        hosted: Mapping[ReplicaKey, HostedReplica],
        fetchers: Mapping[NodeId, LeaderFetcher],
        last_fetch_ms: Mapping[NodeId, int],
        elections: Elections,
        *,
        settle: Callable[[HostedReplica], None],
        now_ms: Callable[[], int],
        timing: Timing,
    ) -> None:
        self._node_id = node_id
        self._hosted = hosted
        self._fetchers = fetchers
        self._last_fetch_ms = last_fetch_ms
        self._elections = elections
        self._settle = settle
        self._now_ms = now_ms
        self._timing = timing
        self._task: asyncio.Task[None] | None = None
        self._without_controller_ms = 0
        self._unsynced_ms: dict[tuple[ReplicaKey, Offset], int] = {}
        """For how long a log has been waiting to be synced beyond an offset."""
        self.is_disk_stuck = False

    def start(self) -> None:
        """Start the periodic checks."""
        self._task = spawn(self._run(), name="watch")

    async def close(self) -> None:
        """Stop the periodic checks."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    def is_heard(self, follower: NodeId) -> bool:
        """Return whether a follower's node has fetched recently."""
        at_ms = self._last_fetch_ms.get(follower)
        return at_ms is not None and self._now_ms() - at_ms <= self._timing.election_timeout_ms

    @property
    def is_cut_off(self) -> bool:
        """Whether this node has been without a controller for so long that its view of the leaders may be stale."""
        return self._without_controller_ms > self._timing.election_timeout_ms * CUT_OFF_FACTOR

    def hears_leader(self, hosted: HostedReplica) -> bool:
        """Whether the node that leads a partition, as far as this replica knows, answers."""
        leader = hosted.replica.leader
        if leader is None or leader == self._node_id:
            return leader == self._node_id
        fetcher = self._fetchers.get(leader)
        return fetcher is not None and self._now_ms() - fetcher.last_answer_ms <= self._timing.election_timeout_ms

    async def _run(self) -> None:
        looked_ms = self._now_ms()
        for number in itertools.count():
            await asyncio.sleep(SWEEP_S)
            if self._now_ms() - looked_ms > SWEEP_MS_MAX:
                await asyncio.sleep(SWEEP_S)  # this node itself was paused, so first read what has arrived meanwhile
            now_ms = self._now_ms()
            for fetcher in list(self._fetchers.values()):
                if fetcher.following and now_ms - fetcher.last_answer_ms > self._timing.election_timeout_ms:
                    fetcher.lost()
            self._check_quorums(now_ms)
            self._check_controller(min(now_ms - looked_ms, SWEEP_MS_MAX))
            if number % DISK_SWEEPS == 0:
                self._check_disk(int(DISK_SWEEPS * SWEEP_S * 1000))
            looked_ms = now_ms

    def _check_disk(self, passed_ms: int) -> None:
        waiting = [
            (key, partition.synced_offset)
            for key, hosted in self._hosted.items()
            if (partition := hosted.partition).synced_offset < partition.log_end_offset and partition.failure is None
        ]
        self._unsynced_ms = {place: self._unsynced_ms.get(place, -passed_ms) + passed_ms for place in waiting}
        was_stuck, longest_ms = self.is_disk_stuck, max(self._unsynced_ms.values(), default=0)
        self.is_disk_stuck = longest_ms >= self._timing.election_timeout_ms * STUCK_FACTOR
        if self.is_disk_stuck and not was_stuck:
            _log.warning(
                "disk_stuck",
                waited_ms=longest_ms,
                hint="other nodes lead its partitions meanwhile; check the kernel log for disk errors",
            )
        elif was_stuck and not self.is_disk_stuck:
            _log.info("disk_stuck_no_more")

    def _check_controller(self, passed_ms: int) -> None:
        metadata = self._hosted.get(METADATA_KEY)
        was_cut_off = self.is_cut_off
        is_heard = metadata is not None and self.hears_leader(metadata)
        self._without_controller_ms = 0 if is_heard else self._without_controller_ms + passed_ms
        if self.is_cut_off and not was_cut_off:
            _log.warning(
                "node_cut_off",
                node_id=self._node_id,
                reason="a majority of the voters is down, or this node can't reach them",
                hint=(
                    "this node can't reach a controller, so it disconnects clients: start the other nodes, or "
                    "repair the network"
                ),
            )
        elif was_cut_off and is_heard:
            _log.info("node_cut_off_no_more", node_id=self._node_id)

    def _check_quorums(self, now_ms: int) -> None:
        limit_ms = int(self._timing.election_timeout_ms * HEARD_FACTOR)
        heard = {self._node_id, *(node for node, at_ms in self._last_fetch_ms.items() if now_ms - at_ms <= limit_ms)}
        for hosted in list(self._hosted.values()):
            if not hosted.replica.is_leader or len(hosted.partition.voters) < 2:
                continue
            if now_ms - hosted.led_since_ms <= limit_ms:
                self._remind(hosted, now_ms)
            elif not heard.issuperset(hosted.partition.voters):
                hosted.replica.check_quorum(heard.__contains__, now_ms)
                self._settle(hosted)

    def _remind(self, hosted: HostedReplica, now_ms: int) -> None:
        """Announce the epoch again to voters that have not fetched in it yet."""
        progress = hosted.replica.progress
        if now_ms - hosted.led_since_ms > self._timing.stagger_ms:
            missing = [voter for voter, known in progress.items() if known.end_offset < 0]
            if missing:
                self._elections.begin_epoch(hosted, missing)


class Followers:
    """Tells a leader which of its followers are alive, in sync, and able to take over."""

    def __init__(
        self, sessions: FollowerSessions, watch: HealthMonitor, announcer: Announcer, now_ms: Callable[[], int]
    ) -> None:
        self._sessions = sessions
        self._watch = watch
        self._announcer = announcer
        self._now_ms = now_ms

    def is_heard(self, node: NodeId) -> bool:
        """Return whether a follower's node has fetched recently."""
        return self._watch.is_heard(node)

    def is_there(self, node: NodeId) -> bool:
        """Return whether a follower's node has fetched recently and is not known to have exited since."""
        return self.is_heard(node) and not self._announcer.is_down(node)

    def is_in_sync(self, hosted: HostedReplica, node: NodeId) -> bool:
        """Return whether a follower is in sync, which means fully caught up now or recently."""
        progress = hosted.replica.progress.get(node)
        fetched_ms = self._sessions.last_fetch_ms.get(node)
        now_ms = self._now_ms()
        if progress is None or fetched_ms is None or now_ms - fetched_ms > IN_SYNC_MS:
            return False
        has_just_had_all = progress.last_caught_up_ms >= 0 and now_ms - progress.last_caught_up_ms < IN_SYNC_MS
        return has_just_had_all or self.has_everything(hosted, node)

    def has_everything(self, hosted: HostedReplica, node: NodeId) -> bool:
        """Whether a follower has all of the log on its disk."""
        progress = hosted.replica.progress.get(node)
        return progress is not None and progress.end_offset >= hosted.partition.log_end_offset

    def can_lead(self, hosted: HostedReplica, node: NodeId) -> bool:
        """Return whether a follower is alive, is in sync, and has enough disk space."""
        return self.is_heard(node) and self.is_in_sync(hosted, node) and node not in self._sessions.short


class DiskSpace:
    """Tracks the free space on the file system of `directory`.

    Space counts as short from when it falls below `free_bytes_min` until it is twice that, so that leadership does not
    flap at the limit. `now_s` is a monotonic clock.
    """

    def __init__(self, directory: Path, free_bytes_min: int, now_s: Callable[[], float]) -> None:
        self._directory = directory
        self._free_bytes_min = free_bytes_min
        self._now_s = now_s
        self._looked_s = float("-inf")
        self._is_short = False

    @property
    def is_short(self) -> bool:
        """Whether free space is short. The reading is at most `LOOK_S` old."""
        now_s = self._now_s()
        if now_s - self._looked_s >= LOOK_S:
            self._looked_s = now_s
            self._look()
        return self._is_short

    def _look(self) -> None:
        try:
            free_bytes = shutil.disk_usage(self._directory).free
        except OSError:
            return  # the next write reports the error
        was_short = self._is_short
        self._is_short = free_bytes < self._free_bytes_min * (2 if was_short else 1)
        if self._is_short and not was_short:
            _log.warning(
                "disk_nearly_full",
                directory=str(self._directory),
                free_bytes=free_bytes,
                free_bytes_min=self._free_bytes_min,
                hint="this node passes its leaderships to nodes with more disk space; free some space",
            )
        elif was_short and not self._is_short:
            _log.info("disk_has_room_again", directory=str(self._directory), free_bytes=free_bytes)
