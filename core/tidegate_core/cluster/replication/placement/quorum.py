"""Describes a partition's quorum, and changes the metadata's voters.

The controller changes one voter at a time (KIP-853). Every node already follows the metadata, so a new voter only has
to be fully caught up. `leader_balancer` finishes the work after a change.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Final
from uuid import UUID

from tidegate_core.cluster.metadata.image import MetadataImage
from tidegate_core.cluster.replication.hosted_replica import HostedReplica
from tidegate_core.cluster.replication.replicas import ReplicaManager
from tidegate_core.cluster.replication.transport.messages import METADATA_KEY
from tidegate_core.errors import NotLeader
from tidegate_core.protocol.error_codes import KafkaError
from tidegate_core.raft.messages import ReplicaKey, is_unsure
from tidegate_wire.identifiers import LeaderEpoch, NodeId, Offset
from tidegate_wire.kafka.messages import ErrorCode

POLL_S: Final = 0.05
"""How often to check whether a change can begin. Changes are rare, and wait for syncs and elections anyway."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplicaProgress:
    """A replica's progress. Times are Unix times in milliseconds, and -1 means never."""

    node: NodeId
    end_offset: Offset
    """The end of its synced log, or -1 if unknown."""
    last_fetch_ms: int
    last_caught_up_ms: int


@dataclass(frozen=True, slots=True, kw_only=True)
class QuorumState:
    """A partition as its leader sees it, in the offsets that clients see."""

    epoch: LeaderEpoch
    leader: NodeId
    high_watermark: Offset
    """-1 while it is not known."""
    voters: tuple[ReplicaProgress, ...]
    observers: tuple[ReplicaProgress, ...]


def describe_quorum(replicas: ReplicaManager, key: ReplicaKey) -> QuorumState | None:
    """Describe the quorum of a partition, or return None if this node does not lead it."""
    hosted = replicas.hosted(key)
    if hosted is None or not hosted.replica.is_leader:
        return None
    replica, voters = hosted.replica, hosted.partition.voters
    unix_ms, loop_ms = replicas.wall_clock_ms(), replicas.now_ms()

    def told(offset: Offset) -> Offset:
        return offset if offset < 0 or key == METADATA_KEY else hosted.partition.log.client_offsets.end_at(offset)

    def progress_of(node: NodeId) -> ReplicaProgress:
        if node == replicas.node_id:
            end_offset = told(hosted.partition.synced_offset)
            return ReplicaProgress(node=node, end_offset=end_offset, last_fetch_ms=unix_ms, last_caught_up_ms=unix_ms)
        progress = replica.progress.get(node)
        if progress is None:
            return ReplicaProgress(node=node, end_offset=Offset(-1), last_fetch_ms=-1, last_caught_up_ms=-1)

        def unix(at_ms: int) -> int:
            return -1 if at_ms < 0 else unix_ms - (loop_ms - at_ms)

        # A follower's fetches omit an idle partition, which means that it is fully caught up.
        fetched_ms = replicas.sessions.last_fetch_ms.get(node, -1)
        has_all = progress.end_offset >= hosted.partition.log_end_offset
        return ReplicaProgress(
            node=node,
            end_offset=told(progress.end_offset),
            last_fetch_ms=unix(fetched_ms),
            last_caught_up_ms=unix(fetched_ms if has_all else progress.last_caught_up_ms),
        )

    return QuorumState(
        epoch=replica.epoch,
        leader=replicas.node_id,
        high_watermark=told(replica.high_watermark) if replica.is_settled else Offset(-1),
        voters=tuple(progress_of(node) for node in voters),
        observers=tuple(
            progress_of(node) for node in sorted({replicas.node_id, *replica.progress}) if node not in voters
        ),
    )


def low_watermark(replicas: ReplicaManager, hosted: HostedReplica) -> Offset:
    """Return the lowest log start offset among the in-sync replicas of a partition that this node leads (KIP-107)."""
    starts = [hosted.partition.log_start_offset]
    for session in hosted.sessions:
        followed = session.followed.get(hosted.key)
        if followed is not None and replicas.followers.is_in_sync(hosted, session.follower):
            starts.append(followed.log_start_offset)
    return min(starts)


class VoterChanges:
    """Adds and removes metadata voters on the controller. `image` supplies the nodes and their directory ids."""

    def __init__(self, replicas: ReplicaManager, image: MetadataImage) -> None:
        self._replicas = replicas
        self._image = image
        self._changing = asyncio.Lock()

    async def add(self, node: NodeId, directory_id: UUID | None, timeout_s: float, *, awaits_commit: bool) -> None:
        """Make a running node a voter. `directory_id`, if given, must be that of its data directory.

        Raises KafkaError with DUPLICATE_VOTER, BROKER_ID_NOT_REGISTERED, INVALID_VOTER_KEY (another directory id),
        NOT_CONTROLLER, or REQUEST_TIMED_OUT (the node has not caught up, or the change is not committed). Raises
        PartitionError if the disk failed.
        """
        began_ms = self._replicas.now_ms()  # the node must fetch after this, because a quorum of two needs both
        async with self._turn(timeout_s, f"node {node} has not caught up with the metadata"):
            while True:
                hosted = self._led()
                voters = hosted.partition.voters
                if node in voters:
                    raise KafkaError(ErrorCode.duplicate_voter, f"node {node} is already a voter")
                self._check_new(node, directory_id)
                is_alive = self._replicas.sessions.last_fetch_ms.get(node, -1) > began_ms
                has_all = self._replicas.followers.has_everything(hosted, node)
                if is_alive and has_all and hosted.replica.can_change_voters:
                    break
                await asyncio.sleep(POLL_S)
            await self._change(hosted, (*voters, node), awaits_commit=awaits_commit)

    def _check_new(self, node: NodeId, directory_id: UUID | None) -> None:
        info = self._image.nodes.get(node)
        if info is None:
            raise KafkaError(
                ErrorCode.broker_id_not_registered,
                f"there is no node {node}: start it first, so that it joins the cluster",
            )
        if directory_id is not None and directory_id != info.directory_id:
            raise KafkaError(
                ErrorCode.invalid_voter_key, f"node {node} has the directory {info.directory_id}, not {directory_id}"
            )

    async def remove(self, node: NodeId, directory_id: UUID | None, timeout_s: float) -> None:
        """Remove a voter, which may be dead or be the controller itself. The node stays in the cluster.

        Raises KafkaError with VOTER_NOT_FOUND, with POLICY_VIOLATION if too few in-sync voters would remain, or with
        REQUEST_TIMED_OUT or NOT_CONTROLLER as `add` does. Raises PartitionError if the disk failed.
        """
        async with self._turn(timeout_s, "the previous change is not committed yet"):
            while True:
                hosted = self._led()
                voters = hosted.partition.voters
                info = self._image.nodes.get(node)
                if node not in voters:
                    raise KafkaError(ErrorCode.voter_not_found, f"node {node} is not a voter")
                if info is not None and directory_id not in (None, info.directory_id):
                    raise KafkaError(ErrorCode.voter_not_found, f"voter {node} has the directory {info.directory_id}")
                remaining = tuple(voter for voter in voters if voter != node)
                self._check_majority(hosted, node, remaining)
                if hosted.replica.can_change_voters:
                    break
                await asyncio.sleep(POLL_S)
            await self._change(hosted, remaining, awaits_commit=True)

    def _check_majority(self, hosted: HostedReplica, node: NodeId, remaining: tuple[NodeId, ...]) -> None:
        if not remaining:
            raise KafkaError(ErrorCode.policy_violation, f"node {node} is the only voter")
        followers, me = self._replicas.followers, self._replicas.node_id
        there = [
            voter
            for voter in remaining
            if voter == me or (followers.is_there(voter) and followers.is_in_sync(hosted, voter))
        ]
        if len(there) <= len(remaining) // 2:
            raise KafkaError(
                ErrorCode.policy_violation,
                f"without node {node} there would be {len(remaining)} voters, and only {len(there)} of them are "
                "in sync: add one first, or bring one back",
            )

    def _led(self) -> HostedReplica:
        hosted = self._replicas.hosted(METADATA_KEY)
        if hosted is None or not self._replicas.is_controller():
            raise KafkaError(ErrorCode.not_controller, "this node is not the controller")
        return hosted

    async def _change(self, hosted: HostedReplica, voters: tuple[NodeId, ...], *, awaits_commit: bool) -> None:
        partition = hosted.partition
        self._replicas.set_voters(hosted, voters)
        if not awaits_commit:
            return
        try:
            await partition.committed(partition.log_end_offset)
            if hosted.replica.can_change_voters and is_unsure(partition):
                self._replicas.set_voters(hosted, voters)
            await partition.committed(partition.log_end_offset)
        except NotLeader as error:
            raise KafkaError(
                ErrorCode.request_timed_out,
                "the change was written but is not committed yet; check the voters before trying again",
            ) from error

    @asynccontextmanager
    async def _turn(self, timeout_s: float, else_what: str) -> AsyncIterator[None]:
        """Serialize voter changes."""
        try:
            async with asyncio.timeout(timeout_s), self._changing:
                yield
        except TimeoutError:
            raise KafkaError(
                ErrorCode.request_timed_out, f"{else_what}, or the change is not committed, after {timeout_s:g} s"
            ) from None
