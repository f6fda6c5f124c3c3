"""Keeps this node a member of its cluster.

It applies the metadata to the node's replicas and peer addresses, registers the node, sends requests to the controller,
and answers such requests while this node is the controller.
"""

import asyncio
import itertools
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Final
from uuid import UUID

import structlog

from tidegate_core.cluster.groups.records import OFFSETS_TOPIC, OFFSETS_TOPIC_SETTINGS
from tidegate_core.cluster.metadata.assignments import move_target, wanted_replicas
from tidegate_core.cluster.metadata.controller import Controller, NewTopic
from tidegate_core.cluster.metadata.controller_link import ControllerLink
from tidegate_core.cluster.metadata.image import Changes, MetadataImage, NodeInfo
from tidegate_core.cluster.metadata.metadata_log import MetadataLog
from tidegate_core.cluster.metadata.restored import decode_image
from tidegate_core.cluster.replication.election.leader_directory import LeaderDirectory
from tidegate_core.cluster.replication.placement.reconciler import Reconciler
from tidegate_core.cluster.replication.replicas import ReplicaManager
from tidegate_core.cluster.replication.transport.messages import (
    METADATA_KEY,
    CatchUp,
    Channel,
    Done,
    Forward,
    Forwarded,
    Leadership,
    Moved,
    PeerRequest,
    PeerResponse,
    Refused,
    Register,
)
from tidegate_core.cluster.replication.transport.peers import PeerError, PeerNetwork, PeerRefused, PeerUnreachable
from tidegate_core.protocol.error_codes import KafkaError, refusal_of
from tidegate_core.raft.messages import ReplicaKey
from tidegate_runtime.address import Address
from tidegate_runtime.tasks import spawn
from tidegate_wire.identifiers import NodeId
from tidegate_wire.kafka.messages import ErrorCode

CONTROLLER_TIMEOUT_S: Final = 10.0
"""How long to wait for the controller, which may itself wait for an election and for a majority to sync."""

MISSING_RETRY_S: Final = 5.0
"""The delay before retrying to create replicas. A full disk may have room by then."""

RETRY_S: Final = 0.05
"""The pause between two attempts to find the controller."""

_log = structlog.get_logger()


class Membership:
    """Follows the cluster's metadata on behalf of one node, and talks to the controller."""

    def __init__(
        self,
        node_id: NodeId,
        *,
        metadata: MetadataLog,
        controller: Controller,
        replicas: ReplicaManager,
        reconciler: Reconciler,
        network: PeerNetwork,
        told: Mapping[NodeId, Address],
        default_settings: Mapping[str, str],
    ) -> None:
        self._node_id = node_id
        self._metadata = metadata
        self._controller = controller
        self._replicas = replicas
        self._reconciler = reconciler
        self._network = network
        self._told = told
        self._found = {node: info.peer_address for node, info in metadata.nodes_on_disk().items()}
        """The node addresses in the local log, committed or not. They are used until the metadata is loaded."""
        self._heard: dict[NodeId, Address] = {}
        """The addresses that other nodes have announced since this node started."""
        self._nodes_in_turn = itertools.cycle(sorted({*told, *self._found}))
        self._default_settings = default_settings
        self._has_changed = asyncio.Event()
        self._has_changed.set()
        self._is_caught_up = asyncio.Event()
        self._deleted: set[UUID] = set()
        """Topics that were deleted since the last reconciliation."""
        self._task = spawn(self._follow_metadata(), name="membership")

    async def close(self) -> None:
        """Stop following the metadata."""
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)

    @property
    def image(self) -> MetadataImage:
        """The metadata as far as this node has it."""
        return self._metadata.image

    def voters(self) -> tuple[NodeId, ...]:
        """The metadata's voters, or none until this node has caught up with the metadata."""
        return self._metadata.partition.voters if self._is_caught_up.is_set() else ()

    # --- following the metadata

    def apply_committed(self) -> Changes:
        """Apply newly committed metadata, and return what changed."""
        changes = self._metadata.on_high_watermark()
        self._deleted.update(changes.deleted)
        if changes.topics or changes.nodes or changes.deleted or self._is_complete():
            self._has_changed.set()
        return changes

    def _is_complete(self) -> bool:
        """Return whether everything is applied that was committed when this node first reached the leader."""
        hosted = self._replicas.hosted(METADATA_KEY)
        if hosted is None:
            return False
        replica = hosted.replica
        known = replica.high_watermark if replica.is_settled else replica.leader_high_watermark
        return 0 <= known <= self._metadata.applied_offset

    async def _follow_metadata(self) -> None:
        has_all = True
        while True:
            try:
                async with asyncio.timeout(None if has_all else MISSING_RETRY_S):
                    await self._has_changed.wait()
            except TimeoutError:
                pass
            self._has_changed.clear()
            try:
                has_all = await self._reconcile_once()
            except Exception:
                has_all = False
                _log.exception("metadata_not_followed", node_id=self._node_id)

    async def _reconcile_once(self) -> bool:
        """Reconcile this node with the metadata, and return whether it has all its assigned replicas."""
        image = self.image
        self._replicas.leaderships.set_nodes(self._set_addresses())
        wanted = wanted_replicas(image, self._node_id, self._default_settings)
        is_complete = self._is_complete()
        deleted, self._deleted = self._deleted, set()
        has_all = await self._reconciler.reconcile(wanted, self._is_gone, is_complete=is_complete)
        if is_complete:
            if not self._is_caught_up.is_set():
                self._is_caught_up.set()
                self._replicas.leaderships.set_nodes(self._set_addresses())
            self._replicas.forget_topics({topic_id for topic_id in deleted if image.is_deleted(topic_id)})
        else:
            self._deleted |= deleted
        return has_all

    def _set_addresses(self) -> Collection[NodeId]:
        """Update the peer addresses. A node's own announcement overrides `voters`, which overrides the metadata."""
        addresses = {node: info.peer_address for node, info in self.image.nodes.items()}
        if self._is_caught_up.is_set():
            members = {*addresses, *self._metadata.partition.voters}
            self._told = {node: address for node, address in self._told.items() if node in members}
            self._heard = {node: address for node, address in self._heard.items() if node in members}
        else:
            addresses = self._found | addresses
        addresses |= {**self._told, **self._heard}
        addresses.pop(self._node_id, None)
        self._network.set_addresses(addresses)
        return addresses.keys()

    def heard(self, node: NodeId, address: Address) -> None:
        """Record the address that a node has announced."""
        if self._heard.get(node) != address:
            self._heard[node] = address
            self._set_addresses()
            self._has_changed.set()

    def _is_gone(self, key: ReplicaKey) -> bool:
        """Return whether the metadata shows that a partition was deleted or has no replica on this node."""
        topic = self.image.topic_by_id(key.topic_id)
        if topic is None:
            return self.image.is_deleted(key.topic_id)
        return key.partition < topic.partition_count and self._node_id not in topic.hosts(key.partition)

    async def metadata_caught_up(self) -> None:
        """Wait until this node has all the replicas that the metadata assigned to it when it started."""
        await self._is_caught_up.wait()

    def move_target(self, key: ReplicaKey) -> tuple[NodeId, ...] | None:
        """Return the target replicas of a partition's reassignment, if there is one."""
        return move_target(self.image, key)

    # --- asking the controller

    async def register(self, info: NodeInfo) -> None:
        """Register this node's addresses, and return once the controller has committed them."""
        message = Register(self._node_id, info.directory_id, info.host, info.port, info.peer_host, info.peer_port)
        while self.image.nodes.get(self._node_id) != info:
            try:
                await self.ask_controller(message)
            except KafkaError as error:
                _log.info("not_registered_yet", node_id=self._node_id, reason=str(error))
            await asyncio.sleep(RETRY_S)

    async def catch_up(self, file: Path) -> None:
        """Have the controller write the metadata that a restore has left in a file, and then delete the file.

        Raises PartitionDamaged if the file is malformed, and OSError if it can't be read or deleted.
        """
        snapshot = await asyncio.to_thread(file.read_bytes)
        wanted_ms = decode_image(snapshot, self._node_id).access_changed_ms
        await self.metadata_caught_up()
        while True:
            try:
                await self.ask_controller(CatchUp(snapshot))
                break
            except KafkaError as error:
                _log.warning("later_metadata_not_restored_yet", node_id=self._node_id, reason=str(error))
            await asyncio.sleep(RETRY_S)
        while self.image.access_changed_ms < wanted_ms:  # noqa: ASYNC110 # as in `register`
            await asyncio.sleep(RETRY_S)
        await asyncio.to_thread(file.unlink)

    async def moved(self, message: Moved) -> None:
        """Report a finished reassignment. The leader balancer repeats this until the metadata shows it."""
        try:
            await self.ask_controller(message)
        except KafkaError as error:
            _log.info("move_not_noted_yet", reason=str(error))

    async def forward(self, request: Forward, timeout_s: float) -> bytes | memoryview:
        """Forward a client's request to the controller. The response frame has a length prefix, the request has none.

        Raises KafkaError with NOT_CONTROLLER if there is no controller and nothing was done, or with REQUEST_TIMED_OUT
        if the outcome is unknown.
        """
        leadership = self._replicas.leaders.get(METADATA_KEY)
        if leadership is None or leadership.leader == self._node_id:
            raise KafkaError(ErrorCode.not_controller, "the cluster has no controller at the moment")
        try:
            answer = await self._network.request(leadership.leader, Channel.FORWARD, request, timeout_s)
        except PeerRefused as error:
            raise KafkaError(error.error, str(error)) from error
        except PeerUnreachable as error:
            code = ErrorCode.request_timed_out if error.was_sent else ErrorCode.not_controller
            raise KafkaError(code, str(error)) from error
        except PeerError as error:
            raise KafkaError(ErrorCode.request_timed_out, str(error)) from error
        assert isinstance(answer, Forwarded)
        return answer.frame

    async def ask_controller(self, message: PeerRequest) -> PeerResponse:
        """Send a request to the controller. Raise KafkaError if there is none or it refuses."""
        try:
            async with asyncio.timeout(CONTROLLER_TIMEOUT_S):
                while True:
                    answer = await self._try_controller(message)
                    if answer is not None:
                        return answer
                    await asyncio.sleep(RETRY_S)
        except TimeoutError:
            raise KafkaError(ErrorCode.not_controller, "the cluster has no controller at the moment") from None

    async def _try_controller(self, message: PeerRequest) -> PeerResponse | None:
        if self._controller.is_active:
            answer = await self.answer(self._node_id, message)
            if not isinstance(answer, Refused):
                return answer
            if answer.error is not ErrorCode.not_controller:
                raise KafkaError(answer.error, answer.reason)
            return None
        leadership = self._replicas.leaders.get(METADATA_KEY)
        # An unregistered node is not told who leads, so it tries the nodes that it knows in turn.
        asked = next(self._nodes_in_turn) if leadership is None else leadership.leader
        if asked == self._node_id:
            return None
        try:
            return await self._network.request(asked, Channel.FORWARD, message, CONTROLLER_TIMEOUT_S)
        except PeerRefused as error:
            if error.error is not ErrorCode.not_controller:
                raise KafkaError(error.error, str(error)) from error
        except PeerError as error:
            _log.debug("controller_not_reached", error=str(error))
        return None

    # --- answering as the controller

    async def answer(self, sender: NodeId, message: PeerRequest) -> PeerResponse:
        """Answer a request to the controller from any node, including this one."""
        if not self._controller.is_active:
            if isinstance(message, Register) and message.node_id == sender != self._node_id:
                return await self._pass_on(message)
            return Refused(ErrorCode.not_controller, f"node {self._node_id} is not the controller")
        try:
            return await self._answer(message)
        except Exception as error:  # becomes the answer
            refusal = refusal_of(error)
            return Refused(refusal.code, refusal.message or str(error))

    async def _pass_on(self, message: Register) -> PeerResponse:
        """Forward a registration to the controller, because a new node may know only this one."""
        leadership = self._replicas.leaders.get(METADATA_KEY)
        refused = Refused(ErrorCode.not_controller, f"node {self._node_id} is not the controller")
        if leadership is None or leadership.leader == self._node_id:
            return refused
        try:
            return await self._network.request(leadership.leader, Channel.FORWARD, message, CONTROLLER_TIMEOUT_S)
        except PeerRefused as error:
            return Refused(error.error, str(error))
        except PeerError:
            return refused

    async def _answer(self, message: PeerRequest) -> PeerResponse:
        controller = self._controller
        match message:
            case Register():
                info = NodeInfo(
                    host=message.host,
                    port=message.port,
                    peer_host=message.peer_host,
                    peer_port=message.peer_port,
                    directory_id=message.directory_id,
                )
                await controller.register_node(message.node_id, info)
            case CatchUp():
                await controller.catch_up(decode_image(message.snapshot, self._node_id))
            case Moved():
                await controller.moved(message.key, message.voters)
            case _:
                return Refused(ErrorCode.invalid_request, f"{type(message).__name__} is not for the controller")
        return Done()


class ClusterOffsetsTopic:
    """Implements `groups.records.OffsetsTopic` on the cluster's metadata."""

    def __init__(
        self, image: MetadataImage, leaders: LeaderDirectory, link: ControllerLink, new_partitions: int
    ) -> None:
        self._image = image
        self._leaders = leaders
        self._link = link
        self._new_partitions = new_partitions

    @property
    def partition_count(self) -> int:
        """0 while there is no such topic."""
        topic = self._image.topics.get(OFFSETS_TOPIC)
        return 0 if topic is None else topic.partition_count

    def leader_of(self, index: int) -> Leadership | None:
        """Return a partition's leader, or None if none is known."""
        topic = self._image.topics.get(OFFSETS_TOPIC)
        return None if topic is None else self._leaders.get(topic.key(index))

    async def create(self) -> None:
        """Create the topic unless it exists, and wait until this node sees it. Raise KafkaError if that fails."""
        wanted = NewTopic(name=OFFSETS_TOPIC, partition_count=self._new_partitions, settings=OFFSETS_TOPIC_SETTINGS)
        await self._link.create_topic(wanted)
