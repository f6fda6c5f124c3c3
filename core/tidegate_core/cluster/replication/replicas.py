"""Runs all replicas of this node, connecting each one's Raft state to its log and to the other nodes.

Everything runs on the event loop's thread. Events come from the partitions (`LogManager.news`) and from other nodes.
Every step of a replica ends in `settle`, the only place that applies its `Ready` to the log, the fetchers, the sessions
and the leader directory. Changes that the layers above need are queued in `changes`.
"""

import asyncio
import contextlib
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from random import Random
from uuid import UUID

import structlog

from tidegate_core.cluster.replication.election.leader_directory import LeaderDirectory
from tidegate_core.cluster.replication.election.own_leaderships import OwnLeaderships
from tidegate_core.cluster.replication.election.vote_store import VoteStore
from tidegate_core.cluster.replication.election.voting import Elections
from tidegate_core.cluster.replication.fetch.follower import LeaderFetcher
from tidegate_core.cluster.replication.fetch.leader import FollowerSessions, Snapshots, Throttle
from tidegate_core.cluster.replication.hosted_replica import NOTHING_COMMITTED, Deadlines, HostedReplica
from tidegate_core.cluster.replication.placement.node_health import DiskSpace, HealthMonitor
from tidegate_core.cluster.replication.rollback.detector import RollbackDetector
from tidegate_core.cluster.replication.rollback.losses import LossJudge
from tidegate_core.cluster.replication.rollback.marker import RollbackMarker, RollbackMarkerWriter
from tidegate_core.cluster.replication.transport.messages import (
    HIDES_CONTROL_RECORDS,
    METADATA_KEY,
    BeginEpochs,
    Done,
    EndEpochs,
    Leadership,
    Leaderships,
    PeerRequest,
    PeerResponse,
    Refused,
    ReplicaFetch,
    SnapshotFetch,
    Votes,
)
from tidegate_core.cluster.replication.transport.peers import PeerNetwork
from tidegate_core.errors import DiskFull, PartitionError, StorageError
from tidegate_core.log.control import leader_change, voters_record
from tidegate_core.partition.log_manager import LogManager
from tidegate_core.partition.partition import Partition
from tidegate_core.partition.restore_note import RestoreNote
from tidegate_core.raft.messages import BeginEpoch, EndEpoch, ReplicaKey, Role, Standing, Timing, VoteState
from tidegate_core.raft.replica import Replica
from tidegate_runtime.address import Address
from tidegate_runtime.tasks import spawn
from tidegate_wire.identifiers import LeaderEpoch, NodeId
from tidegate_wire.kafka.messages import ErrorCode

_log = structlog.get_logger()


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplicationRules:
    """How replication behaves; times in milliseconds."""

    timing: Timing
    fetch_wait_ms: int
    """How long an idle fetch waits at the leader. Its response is the heartbeat."""
    request_timeout_ms: int
    recovery_bytes_per_s: int


class Change(Enum):
    """A change in a partition that the metadata or the consumer groups must react to."""

    SETTLED = auto()
    """This node leads the partition and has established its high watermark."""
    UNSETTLED = auto()
    """This node has stopped leading the partition."""
    METADATA_COMMITTED = auto()
    """More of the metadata is committed and can be applied."""


class ReplicaManager:
    """Owns the replicas. `start` hosts those on disk, and `placement.reconciler` matches them to the metadata."""

    def __init__(
        self,
        node_id: NodeId,
        logs: LogManager,
        votes: VoteStore,
        network: PeerNetwork,
        *,
        rules: ReplicationRules,
        room: DiskSpace,
        seal: RollbackMarker,
        random: Random,
        wall_clock_ms: Callable[[], int],
        address: Address | None = None,
        restored: RestoreNote | None = None,
    ) -> None:
        self.node_id = node_id
        self.leaders = LeaderDirectory()
        self.elections_won = 0
        """The elections that this node has won since startup, in all partitions."""
        self.changes: asyncio.Queue[tuple[Change, Partition]] = asyncio.Queue()
        """The queue of changes. It has one consumer, which must not wait for anything else."""
        self._logs = logs
        self._votes = votes
        self._network = network
        self._rules = rules
        self._room = room
        self._seal = seal
        self._losses = LossJudge(logs, restored, wall_clock_ms)
        self._random = random
        self._wall_clock_ms = wall_clock_ms
        self._loop = asyncio.get_running_loop()
        self._hosted: dict[ReplicaKey, HostedReplica] = {}
        self._partitions: dict[tuple[str, int], Partition] = {}
        self._fetchers: dict[NodeId, LeaderFetcher] = {}
        self._is_closed = False
        self._told_by: set[NodeId] = set()
        """The nodes that have sent their full list of leaderships and have not been considered dead since."""
        self.sessions = FollowerSessions(
            self._hosted,
            settle=self.settle,
            damaged=self._damaged,
            now_ms=self.now_ms,
            throttle=Throttle(rules.recovery_bytes_per_s),
        )
        self._elections = Elections(
            self._hosted,
            votes,
            network,
            settle=self.settle,
            votes_failed=self._votes_failed,
            begin_heard=self._begin_heard,
            now_ms=self.now_ms,
            timeout_ms=rules.request_timeout_ms,
        )
        self._deadlines = Deadlines(self._due)
        self._watch = HealthMonitor(
            node_id,
            self._hosted,
            self._fetchers,
            self.sessions.last_fetch_ms,
            self._elections,
            settle=self.settle,
            now_ms=self.now_ms,
            timing=rules.timing,
        )
        self.leaderships = OwnLeaderships(
            node_id,
            self._hosted,
            self.leaders,
            network,
            sessions=self.sessions,
            watch=self._watch,
            now_ms=self.now_ms,
            timeout_ms=rules.request_timeout_ms,
            address=address,
        )
        self.announcer, self.followers = self.leaderships.announcer, self.leaderships.followers
        self._reading: asyncio.Task[None] | None = None
        self._sealer = RollbackMarkerWriter(node_id, seal, self._hosted, votes)
        self.past = RollbackDetector(self._hosted, settle=self.settle, halt=self._mark_failed)
        self._snapshots = Snapshots(self._hosted)

    # --- what others ask

    @property
    def partitions(self) -> Mapping[tuple[str, int], Partition]:
        """The local partitions that are in the metadata, by topic and index."""
        return self._partitions

    def hosted(self, key: ReplicaKey) -> HostedReplica | None:
        """A replica of this node."""
        return self._hosted.get(key)

    def is_settled(self, partition: Partition) -> bool:
        """Whether this node leads the partition and knows what is committed."""
        hosted = self._hosted.get(partition.key)
        return hosted is not None and hosted.replica.is_settled

    def is_controller(self) -> bool:
        """Whether this node leads the metadata and knows what of it is committed; never once it is closed."""
        hosted = self._hosted.get(METADATA_KEY)
        return hosted is not None and hosted.replica.is_settled and not hosted.partition.is_closed

    @property
    def hosted_replicas(self) -> Iterable[HostedReplica]:
        """Return all replicas of this node."""
        return self._hosted.values()

    @property
    def is_short(self) -> bool:
        """Whether this node's disk is stuck or too full to lead."""
        return self._watch.is_disk_stuck or self._room.is_short

    def now_ms(self) -> int:
        """The loop's clock."""
        return int(self._loop.time() * 1000)

    def wall_clock_ms(self) -> int:
        """Unix time."""
        return self._wall_clock_ms()

    # --- life

    def start(self, *, lost: Collection[Partition] = ()) -> None:
        """Host the replicas on disk and start the background tasks.

        The partitions in `lost` have lost their records.
        """
        partitions = list(self._logs.partitions.values())
        if self._seal.is_broken:
            self.past.report("the data directory is a copy")
        for partition in partitions:
            sealed = self._seal.committed.get(partition.key, NOTHING_COMMITTED)
            is_lost = self._votes.is_damaged or self._seal.is_broken or partition in lost
            is_shorter = partition.log_end_offset < sealed.offset
            if is_shorter and not (is_lost or partition.is_damaged or partition.identity.stands_in):
                self.past.report(f"{partition.topic}-{partition.index} had {sealed.offset} records, and has fewer")
                is_lost = True
            hosted = self.host(partition, is_new=not is_lost and partition.key == METADATA_KEY, is_lost=is_lost)
            hosted.stands_in = partition.identity.stands_in
            hosted.sealed = NOTHING_COMMITTED if is_shorter else sealed
        self._watch.start()
        self._reading = spawn(self._read_news(), name="news of partitions")
        self._sealer.start()

    async def close(self) -> None:
        """Stop at once. For a graceful shutdown, call `leader_balancer.hand_over_all` first."""
        self._is_closed = True
        self._deadlines.close()
        await self._watch.close()
        await self.announcer.close()
        await self._elections.close()
        for fetcher in self._fetchers.values():
            await fetcher.close()
        if self._reading is not None:
            self._reading.cancel()
            await asyncio.gather(self._reading, return_exceptions=True)
        await self._sealer.close()

    def forget_topics(self, topic_ids: Collection[UUID]) -> None:
        """Forget deleted topics, whose local replicas have been removed."""
        if topic_ids:
            self._votes.forget_topics(topic_ids)
            self.leaders.forget_topics(topic_ids)

    def host(self, partition: Partition, *, is_new: bool, is_lost: bool) -> HostedReplica:
        """Start hosting a replica.

        `is_new` means that it has never voted or stored records. `is_lost` means that it may have, but has lost its
        records.
        """
        key = partition.key
        state = self._votes.get(key) or VoteState(LeaderEpoch(0))
        replica = Replica(
            self.node_id,
            partition,
            state,
            random=self._random,
            timing=self._rules.timing,
            high_watermark=partition.high_watermark,
            is_partial=partition.identity.stands_in,
            epoch_min=partial(self._losses.epoch_min, partition),
        )
        hosted = self._hosted[key] = HostedReplica(key, partition, replica)
        if self._is_alone(partition):
            replica.lead_alone()
        elif partition.failure is not None:
            self._mark_failed(hosted)
        else:
            if is_lost:
                replica.forget_log()
            replica.start(self.now_ms(), is_new=is_new)
        self.settle(hosted)
        return hosted

    def drop(self, hosted: HostedReplica) -> None:
        """Forget a replica, whose log is or will be closed."""
        hosted.replica.halt()
        self.settle(hosted)
        self.sessions.removed(hosted)
        del self._hosted[hosted.key]
        partition = hosted.partition
        if self._partitions.get((partition.topic, partition.index)) is partition:
            del self._partitions[partition.topic, partition.index]

    def adopt(self, topic: str, index: int, partition: Partition) -> None:
        """Make a partition available to clients under its name in the metadata."""
        self._partitions[topic, index] = partition

    # --- settling

    def settle(self, hosted: HostedReplica) -> None:
        """End a replica's step by carrying out its `Ready`."""
        ready, partition = hosted.replica.ready(), hosted.partition
        if ready.standing != hosted.standing:
            self._stand(hosted, ready.standing)
        if ready.high_watermark > partition.high_watermark:
            partition.set_high_watermark(ready.high_watermark)
            if hosted.sessions:
                self.sessions.watermark_moved(hosted)
            if hosted.key == METADATA_KEY:
                self.changes.put_nowait((Change.METADATA_COMMITTED, partition))
        if ready.is_settled != hosted.was_settled:
            hosted.was_settled = ready.is_settled
            self.changes.put_nowait((Change.SETTLED if ready.is_settled else Change.UNSETTLED, partition))
        if ready.vote is not None or ready.requests:
            self._elections.attend(hosted, ready)
        if ready.deadline_ms is not None:
            self._deadlines.add(ready.deadline_ms, hosted)

    def _stand(self, hosted: HostedReplica, standing: Standing) -> None:
        was_leader, old_epoch, old_leader = hosted.standing
        is_leader, epoch, leader = hosted.standing = standing
        hosted.term += 1
        partition, key = hosted.partition, hosted.key
        if old_leader in self._fetchers:
            self._fetchers[old_leader].leave(hosted)
        if was_leader:
            self.sessions.stopped(hosted)
            if hosted.was_settled:
                hosted.was_settled = False
                self.changes.put_nowait((Change.UNSETTLED, partition))
        if is_leader:
            self._begin_leading(hosted)
            return
        partition.follow(epoch)
        if leader is None:
            self.leaders.lost(key, old_epoch if old_leader is not None else LeaderEpoch(epoch - 1))
            if old_leader is not None:
                self._told_by.discard(old_leader)  # if it still leads, it has to announce that again
            return
        self.leaders.found_again(key, epoch)
        self.leaders.followed(Leadership(key, epoch, leader, partition.voters, (leader,)))
        if hosted.awaits_leader:
            self._loop.call_soon(self._refetch, hosted)
        elif hosted.replica.role is Role.FOLLOWER and not self._is_closed:
            self._fetcher(leader).follow(hosted)

    def _begin_leading(self, hosted: HostedReplica) -> None:
        partition, replica = hosted.partition, hosted.replica
        hosted.led_since_ms = self.now_ms()
        partition.lead(replica.epoch)
        hosted.loss = self._losses.loss_of(partition, is_doubted=replica.is_doubted)
        if self._is_alone(partition):
            with contextlib.suppress(PartitionError):  # appends are refused, and the leader balancer retries
                self.begin_epoch(hosted)
        else:
            self.elections_won += 1
            _log.info("leader_elected", topic=partition.topic, partition=partition.index, epoch=replica.epoch)
            try:
                self.begin_epoch(hosted)
            except PartitionError as error:
                _log.warning("epoch_not_begun", topic=partition.topic, partition=partition.index, error=str(error))
                if not isinstance(error, DiskFull):  # on a full disk it keeps leading, and the leader balancer retries
                    self._loop.call_soon(self.resign, hosted, None)
                    return
            self._elections.begin_epoch(hosted, partition.voters)
        self.leaders.found_again(hosted.key, replica.epoch)
        self.leaderships.announce(hosted)

    def begin_epoch(self, hosted: HostedReplica) -> None:
        """Write the first record of this leader's epoch if it is missing. Appends wait for that record.

        Raises DiskFull if a retry may work, and otherwise the errors of `Partition.append_control`.
        """
        partition, replica = hosted.partition, hosted.replica
        is_missing = 0 < replica.epoch_start == partition.log_end_offset and not self._is_alone(partition)
        if is_missing or hosted.loss is not None:
            partition.is_epoch_begun = False
            record = leader_change(self.node_id, partition.voters)
            may_hide = self._may_hide(hosted, ())
            partition.append_control(record, self._wall_clock_ms(), may_hide=may_hide, loss=hosted.loss)
            hosted.loss = None
        partition.is_epoch_begun = True

    def _may_hide(self, hosted: HostedReplica, voters: Iterable[NodeId]) -> bool:
        """Return whether all these voters support hiding control records from client offsets."""
        levels = (self._sealer.feature_levels.get(voter, 0) for voter in {*voters, *hosted.partition.voters})
        return hosted.key != METADATA_KEY and min(levels) >= HIDES_CONTROL_RECORDS

    def _fetcher(self, leader: NodeId) -> LeaderFetcher:
        fetcher = self._fetchers.get(leader)
        if fetcher is None:
            rules = self._rules
            fetcher = self._fetchers[leader] = LeaderFetcher(
                self, self._network, leader, self._random, rules.request_timeout_ms, rules.fetch_wait_ms
            )
        return fetcher

    # --- who leads

    def is_alive(self, node: NodeId) -> bool:
        """Return whether a node, which may be this one, has answered within the last few seconds."""
        return not self.announcer.is_silent(node)

    @property
    def is_cut_off(self) -> bool:
        """Whether this node is isolated from the controller, so that its metadata may be stale (ADR 0010)."""
        return self._watch.is_cut_off

    @property
    def hears_controller(self) -> bool:
        """Whether this node is the controller or is in contact with it."""
        metadata = self._hosted.get(METADATA_KEY)
        return metadata is not None and self._watch.hears_leader(metadata)

    def hears_leader(self, hosted: HostedReplica) -> bool:
        """Whether the node that leads a partition answers."""
        return self._watch.hears_leader(hosted)

    @property
    def leads_any(self) -> bool:
        """Whether this node leads a partition."""
        return any(hosted.replica.is_leader for hosted in self._hosted.values())

    def _on_leaderships(self, sender: NodeId, message: Leaderships) -> PeerResponse:
        if message.begins:
            self._told_by.add(sender)
            self._sealer.note_level(sender, message.feature_level)
        elif sender not in self._told_by:
            return Refused(
                ErrorCode.fetch_session_id_not_found, f"node {self.node_id} needs the full list of leaderships"
            )
        now_ms = self.now_ms()
        for leadership in message.leaderships:
            self.leaders.heard(leadership)
            if leadership.leader == sender:  # a missing or damaged local replica would not rediscover the leader
                self.leaders.found_again(leadership.key, leadership.epoch)
            hosted = self._hosted.get(leadership.key)
            if hosted is not None:
                hosted.replica.on_begin_epoch(BeginEpoch(leadership.leader, leadership.epoch), now_ms)
                self.settle(hosted)
                if hosted.awaits_leader:
                    self._refetch(hosted)
        return Done()

    def _begin_heard(self, voter: NodeId) -> None:
        """Wake a voter's fetch once it knows that this node leads, so that it can report its position."""
        self.sessions.wake(voter)

    # --- events from partitions

    async def _read_news(self) -> None:
        while True:
            news = await self._logs.news.take()
            for partitions, take in (
                (news.failed, self._on_failed),
                (news.appended, self.sessions.appended),
                (news.synced, self._on_synced),
            ):
                for partition in partitions:
                    hosted = self._hosted.get(partition.key)
                    try:
                        if hosted is not None and hosted.partition is partition and not partition.is_closed:
                            take(hosted)
                    except Exception:  # all other partitions go on
                        _log.exception("news_not_taken", topic=partition.topic, partition=partition.index)

    def _on_synced(self, hosted: HostedReplica) -> None:
        replica, partition = hosted.replica, hosted.partition
        replica.on_synced()
        self.settle(hosted)
        if replica.leader in self._fetchers:
            self._fetchers[replica.leader].synced(hosted)
        if hosted.stands_in and replica.may_vote:
            with contextlib.suppress(StorageError):  # tried again after the next sync
                self._logs.discard_damaged(partition.topic, partition.index)
                hosted.stands_in = False

    def _on_failed(self, hosted: HostedReplica) -> None:
        if hosted.partition.had_one_voter_only and not hosted.partition.is_damaged:
            return  # no other node could lead, so keep serving committed records
        self._mark_failed(hosted)
        self.settle(hosted)

    def _mark_failed(self, hosted: HostedReplica) -> None:
        """Take a failed or damaged replica out of elections until it has an intact log again.

        A sole replica keeps serving reads, and its partition refuses appends.
        """
        replica, partition = hosted.replica, hosted.partition
        if self._is_alone(partition):
            return
        ended = replica.resign(self.now_ms())
        if ended is not None:
            self._elections.end_epoch(hosted.key, ended, partition.voters)
        replica.halt()
        hosted.awaits_leader = partition.is_damaged and len(partition.voters) > 1

    def _is_alone(self, partition: Partition) -> bool:
        return partition.had_one_voter_only and partition.voters == (self.node_id,)

    def _damaged(self, hosted: HostedReplica) -> None:
        """Handle damage that a read has found in a replica's log."""
        if hosted.replica.role is not Role.HALTED and len(hosted.partition.voters) > 1:
            self._loop.call_soon(self._repair, hosted)

    def _repair(self, hosted: HostedReplica) -> None:
        if self._hosted.get(hosted.key) is hosted and hosted.replica.role is not Role.HALTED:
            self._mark_failed(hosted)
            hosted.awaits_leader = True
            self.settle(hosted)

    def _refetch(self, hosted: HostedReplica) -> None:
        """Set a damaged log aside, and fetch the whole partition again from the known leader."""
        partition, key = hosted.partition, hosted.key
        leadership = self.leaders.get(key)
        if self._hosted.get(key) is not hosted or leadership is None or leadership.leader == self.node_id:
            return
        self.drop(hosted)
        try:
            replacement = self._logs.set_aside_damaged(partition.topic, partition.index)
        except (StorageError, OSError) as error:
            _log.error("replica_not_repaired", topic=partition.topic, partition=partition.index, error=str(error))
            return
        _log.warning("replica_fetched_anew", topic=partition.topic, partition=partition.index, leader=leadership.leader)
        self._partitions[partition.topic, partition.index] = replacement
        hosted = self.host(replacement, is_new=False, is_lost=True)
        hosted.stands_in = True
        hosted.replica.on_begin_epoch(BeginEpoch(leadership.leader, leadership.epoch), self.now_ms())
        self.settle(hosted)

    def _votes_failed(self, error: StorageError) -> None:
        _log.error(
            "votes_not_saved", error=str(error), hint="this node no longer takes part in elections; replace its disk"
        )
        for hosted in list(self._hosted.values()):
            if not hosted.partition.had_one_voter_only:
                self._mark_failed(hosted)
                self.settle(hosted)

    # --- time

    def _due(self, hosted: HostedReplica) -> None:
        if self._hosted.get(hosted.key) is hosted:
            hosted.replica.tick(self.now_ms())
            self.settle(hosted)

    # --- from other nodes

    async def handle(self, sender: NodeId, message: PeerRequest) -> PeerResponse:
        """Answer another node."""
        match message:
            case ReplicaFetch():
                return await self.sessions.fetch(sender, message)
            case Votes():
                return await self._elections.on_votes(message, self._watch.hears_leader)
            case BeginEpochs():
                self._elections.on_begin_epochs(message)
            case EndEpochs():
                self._elections.on_end_epochs(message)
            case Leaderships():
                return self._on_leaderships(sender, message)
            case SnapshotFetch():
                return self._snapshots.piece(message)
            case _:
                return Refused(ErrorCode.invalid_request, f"{type(message).__name__} is not for replicas")
        return Done()

    # --- voters and successors

    def set_voters(self, hosted: HostedReplica, voters: tuple[NodeId, ...]) -> None:
        """Append a new voter set, which differs by one voter; only while `replica.can_change_voters`.

        Raises:
            PartitionError: it can't be written.
        """
        assert hosted.replica.can_change_voters
        before = hosted.partition.voters
        hosted.partition.append_control(
            voters_record(voters), self._wall_clock_ms(), may_hide=self._may_hide(hosted, voters)
        )
        _log.info("voters_changed", topic=hosted.partition.topic, partition=hosted.partition.index, voters=voters)
        hosted.replica.on_synced()
        self.settle(hosted)
        self._elections.begin_epoch(hosted, set(voters) - set(before))
        self.leaderships.announce(hosted)

    def resign(self, hosted: HostedReplica, to: NodeId | None) -> None:
        """Resign as leader. `to`, or else the most up-to-date follower, is the first to stand for election."""
        message = hosted.replica.resign(self.now_ms())
        if message is not None:
            if to is not None:
                others = tuple(node for node in message.successors if node != to)
                message = EndEpoch(message.leader, message.epoch, (to, *others))
            self._elections.end_epoch(hosted.key, message, hosted.partition.voters)
        self.settle(hosted)
