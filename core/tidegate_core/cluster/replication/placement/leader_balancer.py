"""Does a leader's periodic work: leadership transfers, reassignments, and announcing the in-sync replicas.

A transfer loses no request, because all appended records are committed and acknowledged before another node leads. A
leader whose log is found damaged also transfers leadership, and then fetches the log again as a follower.

A reassignment changes one voter at a time (KIP-853). First the new replicas catch up and become voters, then the old
ones leave. A leader that has to leave transfers leadership before it is removed.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final

import structlog

from tidegate_core.cluster.replication.hosted_replica import HostedReplica
from tidegate_core.cluster.replication.replicas import ReplicaManager
from tidegate_core.cluster.replication.transport.messages import METADATA_KEY, Channel, ElectPreferred, Moved
from tidegate_core.cluster.replication.transport.peers import PeerError, PeerNetwork, PeerRefused
from tidegate_core.errors import DiskFull, PartitionDamaged, PartitionError
from tidegate_core.raft.messages import ReplicaKey, is_unsure
from tidegate_runtime.tasks import cancel_and_wait, spawn
from tidegate_wire.identifiers import NodeId
from tidegate_wire.kafka.messages import ErrorCode

ROUND_S: Final = 0.5
"""How often all partitions that this node leads are checked."""

PREFERRED_AFTER_MS: Final = 5_000
"""A leader keeps a partition at least this long before returning it to the preferred leader, so that a flapping node
does not move its partitions each time.
"""

HAND_OVERS_MAX: Final = 20
"""The most transfers in one round. Each makes the partition's clients refresh their metadata."""

HAND_OVER_TIMEOUT_S: Final = 2.0
"""A transfer is abandoned unless the records appended before it are committed within this time."""

POLL_S: Final = 0.01
"""How often to check whether a follower has caught up. A transfer is rare, and needs only a few checks."""

LONELY_POLL_S: Final = 0.1
"""How often to check, during shutdown, whether any node is left to take over."""

_log = structlog.get_logger()


class LeaderBalancer:
    """Transfers leaderships and carries out reassignments.

    `target` returns a partition's reassignment target, if any, and `moved` reports a completed reassignment to the
    controller.
    """

    def __init__(
        self,
        replicas: ReplicaManager,
        network: PeerNetwork,
        *,
        target: Callable[[ReplicaKey], tuple[NodeId, ...] | None],
        moved: Callable[[Moved], Awaitable[None]],
    ) -> None:
        self._replicas = replicas
        self._network = network
        self._target = target
        self._moved = moved
        self._task = spawn(self._run(), name="balancer")
        self._handing_over: dict[ReplicaKey, asyncio.Task[None]] = {}

    async def close(self) -> None:
        """Stop the periodic work."""
        tasks = [self._task, *self._handing_over.values()]
        await cancel_and_wait(tasks)

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(ROUND_S)
            self._replicas.leaderships.announce_changes()
            for hosted in self._replicas.hosted_replicas:
                if hosted.partition.log.damage is not None and hosted.key not in self._handing_over:
                    self._repair(hosted, hosted.partition.log.damage)
            for hosted in [one for one in self._replicas.hosted_replicas if one.replica.is_leader]:
                if hosted.key in self._handing_over or not hosted.replica.is_leader:
                    continue
                try:
                    if hosted.replica.is_settled and (hosted.loss is None or hosted.partition.failure is not None):
                        await self._attend(hosted)
                    else:
                        self._begin_late(hosted)
                except PartitionError as error:
                    partition = hosted.partition
                    _log.warning(
                        "reassignment_delayed", topic=partition.topic, partition=partition.index, error=str(error)
                    )

    def _repair(self, hosted: HostedReplica, damage: PartitionDamaged) -> None:
        """Discard a damaged replica once the others can elect a leader without its vote."""
        replicas, replica = self._replicas, hosted.replica
        if replica.is_leader:
            others, followers = set(hosted.partition.voters) - {replicas.node_id}, replicas.followers
            if others and all(followers.is_there(one) and followers.is_in_sync(hosted, one) for one in others):
                self._hand_over(hosted, None)
        elif replicas.hears_leader(hosted) and replica.leader_high_watermark >= 0:
            hosted.partition.found_damaged(damage)

    def _begin_late(self, hosted: HostedReplica) -> None:
        """Retry an epoch's first record, which did not fit on the disk, or let another node lead."""
        try:
            self._replicas.begin_epoch(hosted)
        except DiskFull:
            self._make_way(hosted)

    async def _attend(self, hosted: HostedReplica) -> None:
        target = self._target(hosted.key)
        if hosted.replica.can_change_voters and self._finish_change(hosted):
            return
        if target is not None:
            await self._move(hosted, target)
        elif self._replicas.is_short:
            self._make_way(hosted)
        elif hosted.key != METADATA_KEY:
            self._give_back(hosted)

    def _finish_change(self, hosted: HostedReplica) -> bool:
        """Finish a committed voter change, and return whether there was anything to do."""
        partition = hosted.partition
        if is_unsure(partition):
            self._replicas.set_voters(hosted, partition.voters)
        elif self._replicas.node_id not in partition.voters:
            self._hand_over(hosted, None)
        else:
            return False
        return True

    async def _move(self, hosted: HostedReplica, target: tuple[NodeId, ...]) -> None:
        replicas = self._replicas
        if not hosted.replica.can_change_voters:
            return
        step = next_step(
            replicas.node_id,
            hosted.partition.voters,
            target,
            lambda node: node == replicas.node_id or replicas.followers.has_everything(hosted, node),
        )
        match step:
            case SetVoters(voters):
                replicas.set_voters(hosted, voters)
            case HandOver(to):
                self._hand_over(hosted, to)
            case Finished():
                await self._moved(Moved(hosted.key, hosted.replica.epoch, hosted.partition.voters))
            case None:
                pass

    def _make_way(self, hosted: HostedReplica) -> None:
        """Transfer leadership to a node with enough disk space."""
        others = (voter for voter in hosted.partition.voters if voter != self._replicas.node_id)
        able = next((other for other in others if self._replicas.followers.can_lead(hosted, other)), None)
        if able is not None and len(self._handing_over) < HAND_OVERS_MAX:
            self._hand_over(hosted, able)

    def _give_back(self, hosted: HostedReplica) -> None:
        replicas = self._replicas
        preferred = hosted.partition.voters[0]
        if preferred == replicas.node_id or len(self._handing_over) >= HAND_OVERS_MAX:
            return
        if replicas.now_ms() - hosted.led_since_ms < PREFERRED_AFTER_MS:
            return
        if replicas.followers.can_lead(hosted, preferred):
            self._hand_over(hosted, preferred)

    async def elect_preferred(self, key: ReplicaKey) -> ErrorCode:
        """Transfer a partition to its preferred leader, whichever node leads it now (ElectLeaders)."""
        leadership = self._replicas.leaders.get(key)
        if leadership is None:
            return ErrorCode.leader_not_available
        if leadership.leader == self._replicas.node_id:
            return await self.give_back(key)
        try:
            await self._network.request(
                leadership.leader, Channel.FORWARD, ElectPreferred(key), 2 * HAND_OVER_TIMEOUT_S
            )
        except PeerRefused as error:
            return error.error
        except PeerError:
            return ErrorCode.leader_not_available
        return ErrorCode.none

    async def give_back(self, key: ReplicaKey) -> ErrorCode:
        """Transfer a partition that this node leads to its preferred leader."""
        hosted = self._replicas.hosted(key)
        if hosted is None or not hosted.replica.is_leader:
            return ErrorCode.not_leader_or_follower
        preferred = hosted.partition.voters[0]
        if preferred == self._replicas.node_id:
            return ErrorCode.election_not_needed
        if not self._replicas.followers.is_heard(preferred):
            return ErrorCode.preferred_leader_not_available
        is_done = await hand_over(self._replicas, hosted, preferred, HAND_OVER_TIMEOUT_S)
        return ErrorCode.none if is_done else ErrorCode.preferred_leader_not_available

    def _hand_over(self, hosted: HostedReplica, to: NodeId | None) -> None:
        async def run() -> None:
            try:
                await hand_over(self._replicas, hosted, to, HAND_OVER_TIMEOUT_S)
            finally:
                del self._handing_over[hosted.key]

        self._handing_over[hosted.key] = spawn(run(), name=f"hand over {hosted.key}")


async def hand_over(replicas: ReplicaManager, hosted: HostedReplica, to: NodeId | None, timeout_s: float) -> bool:
    """Transfer leadership to another voter, and return whether this node has stopped leading.

    If `to` is None, the most up-to-date follower is chosen. Appends are refused meanwhile, so that no record is left
    with an unknown outcome. Clients then refresh their metadata and find the new leader.
    """
    replica, partition = hosted.replica, hosted.partition
    epoch = replica.epoch
    if not replica.is_leader or set(partition.voters) <= {replicas.node_id}:
        return not replica.is_leader
    partition.is_draining = True
    try:
        async with asyncio.timeout(timeout_s):
            await partition.committed(partition.log_end_offset)
            await _caught_up(replicas, hosted, to)
    except (TimeoutError, PartitionError) as error:
        _log.info("hand_over_hurried", topic=partition.topic, partition=partition.index, reason=repr(error))
    finally:
        partition.is_draining = False
    if (hosted.standing[0], replica.epoch) != (True, epoch):
        return True
    if to is not None and not replicas.followers.has_everything(hosted, to):
        return False
    replicas.resign(hosted, to)
    return True


async def _caught_up(replicas: ReplicaManager, hosted: HostedReplica, node: NodeId | None) -> None:
    while True:
        if node is None or not hosted.replica.is_leader or replicas.followers.has_everything(hosted, node):
            return
        await asyncio.sleep(POLL_S)


async def hand_over_all(replicas: ReplicaManager, timeout_s: float) -> None:
    """Transfer all leaderships before shutdown, and wait up to `timeout_s` for the new leaders."""
    led = [one for one in replicas.hosted_replicas if one.replica.is_leader and _has_successor(replicas, one)]
    if not led or timeout_s <= 0:
        return
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout_s
    handing = asyncio.gather(*(hand_over(replicas, hosted, None, timeout_s / 2) for hosted in led))
    lonely = spawn(_nobody_left(replicas, led), name="nobody left")
    ends: set[asyncio.Future[Any]] = {handing, lonely}
    try:
        await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
    finally:
        handing.cancel()
        lonely.cancel()
        await asyncio.gather(handing, lonely, return_exceptions=True)
    _log.info("leadership_handed_over", partitions=sum(not hosted.replica.is_leader for hosted in led))
    while loop.time() < deadline:
        waiting = (one for one in led if not one.replica.is_leader and replicas.leaders.get(one.key) is None)
        if not any(_has_successor(replicas, hosted) for hosted in waiting):
            return
        await asyncio.sleep(POLL_S)


async def _nobody_left(replicas: ReplicaManager, led: Sequence[HostedReplica]) -> None:
    """Return once no other node could lead, so that the last node does not wait when all are stopped together."""
    while True:
        if not any(_has_successor(replicas, hosted) for hosted in led):
            return
        await asyncio.sleep(LONELY_POLL_S)


def _has_successor(replicas: ReplicaManager, hosted: HostedReplica) -> bool:
    """Return whether enough other voters are online to elect one of them."""
    voters = hosted.partition.voters
    there = sum(1 for voter in voters if voter != replicas.node_id and replicas.followers.is_there(voter))
    return there > len(voters) // 2 or there == len(voters) - 1 > 0


@dataclass(frozen=True, slots=True)
class SetVoters:
    """Append this voter set, which differs from the present one by one voter or only in its order."""

    voters: tuple[NodeId, ...]


@dataclass(frozen=True, slots=True)
class HandOver:
    """Transfer leadership to one of the voters that stay."""

    to: NodeId


@dataclass(frozen=True, slots=True)
class Finished:
    """The voters match the target."""


Step = SetVoters | HandOver | Finished


def next_step(
    leader: NodeId,
    voters: Sequence[NodeId],
    target: Sequence[NodeId],
    is_caught_up: Callable[[NodeId], bool],
) -> Step | None:
    """Return a reassignment's next step once the last is committed, or None to wait for a replica to catch up."""
    added = [node for node in target if node not in voters]
    if added:
        ready = next((node for node in added if is_caught_up(node)), None)
        return None if ready is None else SetVoters((*voters, ready))
    removed = [node for node in voters if node not in target and node != leader]
    if removed:
        return SetVoters(tuple(node for node in voters if node != removed[0]))
    if leader not in target:
        successor = next((node for node in target if is_caught_up(node)), None)
        return None if successor is None else HandOver(successor)
    return Finished() if tuple(voters) == tuple(target) else SetVoters(tuple(target))
