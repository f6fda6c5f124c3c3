"""Runs a core node from startup to shutdown."""

import asyncio
import gc
from contextlib import AsyncExitStack, suppress
from random import Random
from uuid import uuid4

import structlog

from tidegate_core.cluster.known_cluster import GuardedIdentity, KnownCluster
from tidegate_core.cluster.known_voters import KnownVoters
from tidegate_core.cluster.metadata.controller_link import CONTROLLER_WAIT_S
from tidegate_core.cluster.replication.bootstrap import HandshakeResponder, find_cluster
from tidegate_core.cluster.replication.transport.peers import PeerName, TcpPeerNetwork
from tidegate_core.cluster_node import ClusterNode
from tidegate_core.front.handlers.peer import PeerServer
from tidegate_core.front.memory import keep_freed_buffers
from tidegate_core.front.revocations import credentials_kept
from tidegate_core.front.server import KafkaServer
from tidegate_core.metrics import CoreMetrics
from tidegate_core.partition.data_dir import DataDir
from tidegate_core.partition.log_manager import wall_clock_ms
from tidegate_core.settings import CoreSettings
from tidegate_runtime.address import Address
from tidegate_runtime.observability.serving import observable
from tidegate_runtime.readiness import announce_ready
from tidegate_runtime.signals import extend_stop_deadline
from tidegate_runtime.tasks import spawn, supervised
from tidegate_wire.identifiers import NodeId

_log = structlog.get_logger()


@supervised()
async def run(settings: CoreSettings) -> None:
    """Serve until cancelled, then transfer this node's leaderships and shut down cleanly.

    Raises:
    - DataDirError if the data directory is another node's or cluster's, too new, or in use.
    - IntegrityError if the data is gone and no other node has it, or is not that of the node's known cluster.
    - PartitionDamaged or BatchError if the metadata log is unreadable and no other node has it.
    - ConfigError if the address or a TLS file is unusable, or the id or voters conflict with the other nodes.
    - OSError if the disk fails.
    """
    extend_stop_deadline(settings.shutdown_timeout_s - CoreSettings.model_fields["shutdown_timeout_s"].default)
    node_id = NodeId(settings.node_id)
    known, data_dir = _claim(settings)
    async with AsyncExitStack() as stack:
        stack.callback(data_dir.release)
        name = PeerName(node_id, data_dir.directory_id, data_dir.cluster_id or "")
        network = TcpPeerNetwork(name, settings.tls_identity)
        stack.push_async_callback(network.close)
        peers = PeerServer(data_dir.cluster_id)
        server = KafkaServer(settings, peers)
        stack.push_async_callback(server.close)
        stack.enter_context(credentials_kept(settings, lambda: server.node))
        listening = await server.bind(Address.parse(settings.listen))
        advertised = Address.parse(settings.advertise or settings.listen)
        advertised = Address(advertised.host, advertised.port or listening.port)
        known_voters = KnownVoters(settings, advertised)
        network.set_addresses(told := known_voters.addresses)
        incarnation = uuid4()
        handshake_responder = peers.handshake_responder = HandshakeResponder(
            data_dir,
            voters=tuple(told),
            incarnation=incarnation,
            heard=peers.heard,
            clock_s=asyncio.get_running_loop().time,
        )
        await server.start()
        metrics_at = await stack.enter_async_context(
            observable(CoreMetrics(server, settings.data_dir), settings.metrics_listen)
        )
        was_founded = data_dir.cluster_id is not None
        await find_cluster(
            GuardedIdentity(data_dir, known),
            network,
            voters=tuple(told),
            incarnation=incarnation,
            new_cluster_id=known.new_cluster_id,
        )
        assert data_dir.cluster_id is not None
        network.set_name(PeerName(node_id, data_dir.directory_id, data_dir.cluster_id))
        peers.cluster_id = data_dir.cluster_id
        core = await ClusterNode.start(
            settings,
            data_dir,
            network,
            told=told,
            advertised=advertised,
            random=Random(),
            clock_ms=wall_clock_ms,
            was_founded=was_founded,
        )
        stack.push_async_callback(core.close)
        known.remember(data_dir.cluster_id)
        peers.handler = core
        handshake_responder.current_voters = core.membership.voters
        server.serve(core.node)
        await core.joined()
        stack.callback(spawn(known_voters.follow(core.membership.voters, core.node.image)).cancel)
        stack.callback(spawn(core.later.watch(core.node)).cancel)
        listeners = core.node.listeners
        registering = spawn(core.node.link.register_listeners(node_id, listeners))
        stack.callback(registering.cancel)
        await asyncio.wait([registering], timeout=CONTROLLER_WAIT_S)
        further = {"listeners": {name: str(at) for name, at in listeners.items()}} if listeners else {}
        _settle_memory()
        announce_ready(
            settings.ready_file, listen=str(listening), node_id=settings.node_id, metrics=metrics_at, **further
        )
        _log.info("core_ready", listen=str(listening), node_id=settings.node_id, topics=len(core.node.image.topics))
        try:
            await asyncio.Event().wait()
        finally:
            await core.leave()
            _log.info("core_stopped", node_id=settings.node_id)


def _claim(settings: CoreSettings) -> tuple[KnownCluster, DataDir]:
    known = KnownCluster(settings)
    with suppress(PermissionError, NotADirectoryError):  # `claim` explains these
        known.check(KnownVoters(settings, Address.parse(settings.listen)).addresses)
    return known, DataDir.claim(settings.data_dir, node_id=NodeId(settings.node_id))


def _settle_memory() -> None:
    keep_freed_buffers()
    gc.collect()
    gc.freeze()  # exclude long-lived objects from later collections, which block the event loop
