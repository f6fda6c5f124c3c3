"""Assembles a core node from its components, without the sockets, so that a simulator can supply the network."""

import asyncio
import uuid
from collections.abc import Callable, Mapping
from contextlib import AsyncExitStack
from random import Random

import structlog

from tidegate_core.catch_up import LaterChanges
from tidegate_core.cluster.groups.coordinator import CoordinatorLimits
from tidegate_core.cluster.groups.coordinator_link import CoordinatorLink
from tidegate_core.cluster.groups.rules import GroupRules
from tidegate_core.cluster.groups.service import GroupService
from tidegate_core.cluster.groups.sink_holds import HoldFinder, read_since_ms
from tidegate_core.cluster.membership import ClusterOffsetsTopic, Membership
from tidegate_core.cluster.metadata.assignments import METADATA_CONFIG, config_before_metadata
from tidegate_core.cluster.metadata.controller import Controller, ControllerRules
from tidegate_core.cluster.metadata.controller_link import ControllerLink, ProducerIds
from tidegate_core.cluster.metadata.image import MetadataImage, NodeInfo
from tidegate_core.cluster.metadata.metadata_log import MetadataLog
from tidegate_core.cluster.replication.election.vote_store import VoteStore
from tidegate_core.cluster.replication.placement.leader_balancer import LeaderBalancer, hand_over_all
from tidegate_core.cluster.replication.placement.node_health import DiskSpace
from tidegate_core.cluster.replication.placement.quorum import VoterChanges
from tidegate_core.cluster.replication.placement.reconciler import Reconciler
from tidegate_core.cluster.replication.replicas import Change, ReplicaManager, ReplicationRules
from tidegate_core.cluster.replication.rollback.marker import RollbackMarker
from tidegate_core.cluster.replication.transport.messages import (
    METADATA_KEY,
    CatchUp,
    CatchUpRecords,
    Done,
    ElectPreferred,
    Forward,
    Forwarded,
    Leaderships,
    Moved,
    PeerRequest,
    PeerResponse,
    Refused,
    Register,
)
from tidegate_core.cluster.replication.transport.peers import PeerNetwork
from tidegate_core.errors import PartitionDamaged
from tidegate_core.front.access.rights import RefusalLog
from tidegate_core.front.dispatch import Dispatcher
from tidegate_core.front.node import Node
from tidegate_core.log.identity import METADATA_TOPIC, METADATA_TOPIC_ID
from tidegate_core.partition.data_dir import DataDir
from tidegate_core.partition.growth import GrowthMeter
from tidegate_core.partition.log_manager import LogManager
from tidegate_core.partition.partition import Partition
from tidegate_core.partition.restore_note import read_restore_note
from tidegate_core.partition.scrubber import Scrubber
from tidegate_core.protocol.error_codes import refusal_of
from tidegate_core.protocol.versions import Api
from tidegate_core.raft.messages import Timing, VoteState
from tidegate_core.settings import CoreSettings
from tidegate_runtime.address import Address
from tidegate_runtime.tasks import spawn
from tidegate_wire.identifiers import LeaderEpoch, NodeId
from tidegate_wire.kafka.messages import ErrorCode, decode_request_header

VOTES_NAME = "votes"

_FOR_CONTROLLER = (Register, Moved, CatchUp)

_log = structlog.get_logger()


class ClusterNode:
    """A running core node, created by `start`. It answers other nodes as their `PeerHandler`."""

    def __init__(
        self,
        node: Node,
        membership: Membership,
        info: NodeInfo,
        stack: AsyncExitStack,
        later: LaterChanges,
        *,
        holds: HoldFinder,
    ) -> None:
        self._holds = holds
        self.later = later
        self.node = node
        self.membership = membership
        self._info = info
        self._stack = stack

    @classmethod
    async def start(
        cls,
        settings: CoreSettings,
        data_dir: DataDir,
        network: PeerNetwork,
        *,
        told: Mapping[NodeId, Address],
        advertised: Address,
        random: Random,
        clock_ms: Callable[[], int],
        was_founded: bool,
    ) -> ClusterNode:
        """Open a data directory that belongs to a cluster, and start replicating.

        `was_founded` means that it belonged to the cluster before this start, so its votes must exist. Raises
        PartitionDamaged or BatchError if the metadata is unreadable and no other node has it, and OSError for disk
        errors.
        """
        node_id = data_dir.node_id
        async with AsyncExitStack() as stack:
            logs = await LogManager.open(
                data_dir,
                config_of=config_before_metadata,
                clock_ms=clock_ms,
                free_bytes_min=settings.disk_free_bytes_min,
                reserve_bytes=settings.disk_reserve_bytes,
            )
            stack.push_async_callback(logs.close)
            must_exist = was_founded and _has_shared_metadata(logs, data_dir)
            votes = VoteStore.open(data_dir.path / VOTES_NAME, must_exist=must_exist)
            stack.push_async_callback(votes.close)
            lost = await _make_metadata(logs, votes, data_dir, is_alone=set(told) == {node_id})
            peer = told.get(node_id, advertised)
            replicas = ReplicaManager(
                node_id,
                logs,
                votes,
                network,
                rules=_rules(settings),
                room=DiskSpace(data_dir.path, settings.disk_free_bytes_min, asyncio.get_running_loop().time),
                seal=RollbackMarker(data_dir.path),
                random=random,
                wall_clock_ms=clock_ms,
                address=peer,
                restored=read_restore_note(data_dir.path),
            )
            stack.push_async_callback(replicas.close)
            metadata = MetadataLog(logs)
            metadata.load()
            controller = Controller(
                metadata,
                rules=ControllerRules(
                    default_settings=settings.topic_defaults,
                    default_replication_factor=settings.default_replication_factor,
                    partitions_max=settings.partitions_max,
                ),
                is_settled=lambda: _is_controller(replicas, metadata),
                is_alive=lambda other: other == node_id or replicas.followers.is_heard(other),
                random=random,
                clock_ms=clock_ms,
            )
            membership = Membership(
                node_id,
                metadata=metadata,
                controller=controller,
                replicas=replicas,
                reconciler=Reconciler(replicas, logs, votes),
                network=network,
                told=told,
                default_settings=settings.topic_defaults,
            )
            stack.push_async_callback(membership.close)
            link = ControllerLink(controller, replicas.leaders, membership.forward)
            offsets_topic = ClusterOffsetsTopic(metadata.image, replicas.leaders, link, settings.offsets_partitions)
            groups = GroupService(
                _group_rules(settings, metadata.image, random, clock_ms),
                _group_limits(settings),
                offsets_topic,
                metadata.image.is_deleted,
            )
            stack.push_async_callback(groups.close)
            since_ms = read_since_ms(data_dir.path, clock_ms())
            holds = HoldFinder(
                node_id, groups, offsets_topic, network, is_cut_off=lambda: replicas.is_cut_off, since_ms=since_ms
            )
            balancer = LeaderBalancer(replicas, network, target=membership.move_target, moved=membership.moved)
            stack.push_async_callback(balancer.close)
            passing_on = spawn(_pass_on(replicas, membership, groups), name="changes of replicas")
            stack.callback(passing_on.cancel)
            scrubber = Scrubber(
                logs.partitions, bytes_per_second=settings.scrub_bytes_per_s, found=Partition.notice_damage
            )
            stack.push_async_callback(scrubber.close)
            growth = GrowthMeter(logs, data_dir.path, settings.disk_free_bytes_min)
            stack.push_async_callback(growth.close)
            later = LaterChanges(data_dir.path, membership, network)
            node = Node(
                node_id=node_id,
                cluster_id=str(data_dir.cluster_id),
                settings=settings,
                logs=logs,
                replicas=replicas,
                balancer=balancer,
                image=metadata.image,
                controller=controller,
                groups=groups,
                coordinators=CoordinatorLink(node_id, groups, network),
                advertised=advertised,
                clock_ms=clock_ms,
                link=link,
                voter_changes=VoterChanges(replicas, metadata.image),
                metadata_caught_up=later.caught_up,
                refusals=RefusalLog(clock_ms),
                holds_since_ms=since_ms,
                growth=growth,
                scrub=scrubber.stats,
                producer_ids=ProducerIds(link.allocate_producer_ids, clock_ms),
            )
            info = NodeInfo(
                host=advertised.host,
                port=advertised.port,
                peer_host=peer.host,
                peer_port=peer.port,
                directory_id=data_dir.directory_id,
            )
            replicas.start(lost=lost)
            scrubber.start()
            if later.are_waiting:
                stack.callback(spawn(later.apply(node), name="changes from after the backup").cancel)
            return cls(node, membership, info, stack.pop_all(), later, holds=holds)

    async def joined(self) -> None:
        """Wait until this node is registered and has its assigned replicas."""
        await self.membership.register(self._info)
        await self.node.metadata_caught_up()
        self.node.logs.find_holds = self._holds.find

    async def leave(self) -> None:
        """Transfer this node's leaderships to other nodes."""
        await hand_over_all(self.node.replicas, self.node.settings.shutdown_timeout_s)

    async def close(self) -> None:
        """Stop, and sync everything to disk."""
        await self._stack.aclose()

    async def handle(self, sender: NodeId, message: PeerRequest) -> PeerResponse:
        """Answer another node."""
        if isinstance(message, Forward):
            return await self._answer_forwarded(message)
        if isinstance(message, CatchUpRecords):
            return await self.later.answer(self.node, message)
        if isinstance(message, _FOR_CONTROLLER):
            return await self.membership.answer(sender, message)
        if isinstance(message, Leaderships) and message.address is not None:
            self.membership.heard(sender, message.address)
        if isinstance(message, ElectPreferred):
            code = await self.node.balancer.give_back(message.key)
            return Done() if code is ErrorCode.none else Refused(code, code.name)
        return await self.node.replicas.handle(sender, message)

    async def _answer_forwarded(self, message: Forward) -> PeerResponse:
        frame = memoryview(message.frame)
        try:
            header = decode_request_header(frame)
            if header.api_key == Api.LIST_GROUPS:
                return self._holds.answer()
            rights = self.node.rights_of(message.principal, message.host) if message.principal else None
            buffers = await Dispatcher(self.node, is_forwarded=True).answer(header, frame, message.host, rights)
        except Exception as error:  # becomes the answer
            refusal = refusal_of(error)
            return Refused(refusal.code, refusal.message or str(error))
        return Forwarded(b"".join(buffers))


def _is_controller(replicas: ReplicaManager, metadata: MetadataLog) -> bool:
    """Whether this node leads the metadata, and has applied all that earlier leaders committed."""
    hosted = replicas.hosted(METADATA_KEY)
    return hosted is not None and replicas.is_controller() and metadata.applied_offset >= hosted.replica.epoch_start


def _has_shared_metadata(logs: LogManager, data_dir: DataDir) -> bool:
    """Return whether the metadata has or had other voters, which means that this node has taken part in elections."""
    partition = logs.partitions.get((METADATA_TOPIC, 0))
    return len(data_dir.founders) > 1 if partition is None else partition.identity.is_shared


async def _make_metadata(
    logs: LogManager, votes: VoteStore, data_dir: DataDir, *, is_alone: bool
) -> frozenset[Partition]:
    """Create the metadata log if it is missing. Return it if it must be fetched from other nodes.

    The log starts with the founding voters, because later changes are among its records. It must not stand for election
    before it has fetched those, and a node that once had peers must not start again alone.

    Raises PartitionDamaged if the log was lost and no node is known to have it, and StorageError if it can't be
    created.
    """
    partition = logs.partitions.get((METADATA_TOPIC, 0))
    lost: frozenset[Partition] = frozenset()
    if partition is None:
        is_copy = data_dir.is_replacement or votes.get(METADATA_KEY) is not None
        if is_copy and is_alone and (METADATA_TOPIC, 0) not in logs.unopened:
            raise PartitionDamaged(
                f"{data_dir.path / METADATA_TOPIC}-0 is missing, and this node knows no other node that has it",
                hint="restore it from a copy; if other nodes have it, name them in --voters",
            )
        founders = tuple(node for node, _ in data_dir.founders)
        partition = logs.create(METADATA_TOPIC, 0, METADATA_CONFIG, METADATA_TOPIC_ID, founders, stands_in=is_copy)
        lost = frozenset({partition}) if is_copy else lost
    if votes.get(METADATA_KEY) is None:  # records that the log has existed
        may_vote = not partition.identity.stands_in
        await votes.save({METADATA_KEY: VoteState(LeaderEpoch(0), may_vote=may_vote)})
    return lost


async def _pass_on(replicas: ReplicaManager, membership: Membership, groups: GroupService) -> None:
    """Pass partition changes on to the metadata and the consumer groups."""
    while True:
        change, partition = await replicas.changes.get()
        try:
            if change is Change.UNSETTLED:
                groups.on_follower(partition)
            elif partition.key == METADATA_KEY:
                if membership.apply_committed().deleted:
                    groups.on_topics_deleted()
            elif replicas.is_settled(partition):
                groups.on_leader(partition)
        except Exception:  # all other partitions go on
            _log.exception("change_not_passed_on", topic=partition.topic, partition=partition.index)


def _rules(settings: CoreSettings) -> ReplicationRules:
    timeout_ms = settings.election_timeout_ms
    return ReplicationRules(
        timing=Timing(
            election_timeout_ms=timeout_ms, stagger_ms=max(timeout_ms // 6, 5), retry_ms=max(timeout_ms // 4, 10)
        ),
        fetch_wait_ms=settings.heartbeat_interval_ms,
        request_timeout_ms=timeout_ms,
        recovery_bytes_per_s=settings.recovery_bytes_per_s,
    )


def _group_rules(
    settings: CoreSettings, image: MetadataImage, random: Random, clock_ms: Callable[[], int]
) -> GroupRules:
    return GroupRules(
        initial_delay_ms=settings.group_initial_delay_ms,
        members_max=settings.group_members_max,
        new_member_id=lambda prefix: f"{prefix}-{uuid.UUID(int=random.getrandbits(128), version=4)}",
        wall_clock_ms=clock_ms,
        heartbeat_interval_ms=settings.group_consumer_heartbeat_interval_ms,
        session_timeout_ms=settings.group_consumer_session_timeout_ms,
        image=image,
    )


def _group_limits(settings: CoreSettings) -> CoordinatorLimits:
    return CoordinatorLimits(
        groups_max=settings.groups_max,
        session_timeout_ms_min=settings.group_session_timeout_ms_min,
        session_timeout_ms_max=settings.group_session_timeout_ms_max,
        offsets_retention_ms=settings.offsets_retention_minutes * 60_000,
    )
