"""Listens for Kafka clients, and keeps their connections within bounds."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Final

import structlog

from tidegate_core.connection import Connection
from tidegate_core.dispatch import Dispatcher
from tidegate_core.handlers.peer import PeerServer
from tidegate_core.memory import HalfRead, InFlight
from tidegate_core.node import Node
from tidegate_core.settings import CoreSettings
from tidegate_core.watchdog import Watchdog
from tidegate_wire.address import Address
from tidegate_wire.errors import ConfigError
from tidegate_wire.tls import TlsIdentity, peer_name
from tidegate_wire.tls_server import TlsAcceptor

LANDING_BYTES: Final = 256 * 1024
"""What one read takes at most: the size of asyncio's own reads, and larger ones measure no faster."""

BACKLOG: Final = 1024
"""Connections that wait to be accepted: a fleet that reconnects at once."""

REFUSALS_LOGGED_MAX: Final = 20
"""Refused connections that are logged between two sweeps; more are only counted, or a scan would fill the log."""

STRANGERS_MAX: Final = 256
"""Connections beyond `connections_max` that have asked nothing yet. What a new one is, a client or a node, its first
request shows; when more come, the oldest is closed. A node asks as soon as it is connected, so a flood would have to
bring so many connections in a few milliseconds to keep it out."""

NODE_CONNECTIONS_MAX: Final = 1024
"""Connections of other nodes: a node has at most seven to another one."""

SWEEP_S: Final = 5.0
"""How often connections are looked at for stalled peers, at most; the timeouts are tens of seconds."""

_log = structlog.get_logger()


class KafkaServer:
    """The connections of a node. Clients wait until it is known what they are served with (`serve`); nodes don't."""

    def __init__(self, settings: CoreSettings, peers: PeerServer) -> None:
        self.node: Node | None = None
        self.dispatcher: asyncio.Future[Dispatcher] = asyncio.get_running_loop().create_future()
        self.peers = peers
        self.settings = settings
        self.watchdog = Watchdog(settings.election_timeout_ms / 1000)
        self.half_read = HalfRead(settings.memory_bytes_max // 4)
        self.requests = InFlight(settings.memory_bytes_max // 4)
        self.answers = InFlight(settings.memory_bytes_max // 2)
        self.landing = memoryview(bytearray(LANDING_BYTES))
        """Where reads land; the loop reads one socket at a time and hands the bytes over before the next."""
        self.connections_refused = 0
        """Closed for what they sent, or because there were too many, since the start."""
        self._strangers: dict[Connection, None] = {}
        """Those that have asked nothing yet, the oldest first."""
        self._clients: set[Connection] = set()
        self._nodes: set[Connection] = set()
        self._too_many = 0
        self._refused = 0
        self._tls: TlsAcceptor | None = None
        self._server: asyncio.Server | None = None
        self._sweeper: asyncio.Task[None] | None = None

    @property
    def connections_open(self) -> dict[str, int]:
        """By whose they are, as far as they have shown it."""
        return {"client": len(self._clients), "node": len(self._nodes), "unknown": len(self._strangers)}

    async def bind(self, address: Address) -> Address:
        """Take the address, so that it is known; returns the real one. Nobody is served before `start`.

        Raises:
            ConfigError: the address can't be had, a file of the node's TLS identity can't be used, or the node is no
                superuser.
        """
        loop = asyncio.get_running_loop()
        make = partial(Connection, self)
        identity = self.settings.tls_identity
        if identity is not None:
            self._check_superusers(identity)
            self._tls = TlsAcceptor(
                identity.server_context(),
                make,
                handshakes_max=self.settings.connections_max,
                on_refused=self.refused,
            )
        try:
            self._server = await loop.create_server(
                self._tls or make, address.host, address.port, backlog=BACKLOG, start_serving=False
            )
        except OSError as error:
            raise ConfigError(f"can't listen on {address}: {error.strerror}", hint="choose another --listen") from error
        for listening in self._server.sockets:
            self.watchdog.hold(listening, listening)
        host, port = self._server.sockets[0].getsockname()[:2]
        return Address(host, port)

    def _check_superusers(self, identity: TlsIdentity) -> None:
        superusers, name = self.settings.superusers, identity.name()
        if superusers and name not in superusers:
            raise ConfigError(
                f"superusers lacks {name!r}, as this node's certificate names it: the other nodes would refuse it",
                hint="name all core nodes there, the same on each",
            )

    def serve(self, node: Node) -> None:
        """Answer clients from now on."""
        self.node = node
        self.dispatcher.set_result(Dispatcher(node))
        if self.settings.watchdog:
            self.watchdog.start(lambda: len(node.image.nodes) > 1)

    async def start(self) -> None:
        """Accept connections."""
        assert self._server is not None
        await self._server.start_serving()
        self._sweeper = asyncio.create_task(self._sweep(), name="kafka-sweep")

    async def close(self) -> None:
        """Stop listening, close all connections, and wait for what they were doing."""
        await self.watchdog.close()
        if self._sweeper is not None:
            self._sweeper.cancel()
            await asyncio.gather(self._sweeper, return_exceptions=True)
        if self._server is not None:
            self._server.close()
        if self._tls is not None:
            self._tls.close()
        connections = [*self._strangers, *self._clients, *self._nodes]
        workers = [connection.worker for connection in connections if connection.worker is not None]
        for connection in connections:
            connection.close()
        await asyncio.sleep(0)  # lets the loop tell the connections
        await asyncio.gather(*workers, return_exceptions=True)

    def principal_of(self, transport: asyncio.BaseTransport) -> str | None:
        """Whose ACLs count for a client, as its certificate names it; None if it may do everything."""
        superusers = self.settings.superusers
        if not superusers:
            return None
        name = peer_name(transport)
        return None if name in superusers else f"User:{name or 'ANONYMOUS'}"

    def meet(self, connection: Connection) -> None:
        """There is a new connection; its first request will show whose."""
        self._strangers[connection] = None
        if len(self._clients) + len(self._strangers) > self.settings.connections_max + STRANGERS_MAX:
            self._too_many += 1
            self.connections_refused += 1
            oldest = next(iter(self._strangers))
            del self._strangers[oldest]
            oldest.close()

    def admit(self, connection: Connection, *, is_node: bool) -> bool:
        """Whether a connection that asks for the first time may stay."""
        self._strangers.pop(connection, None)
        admitted = self._nodes if is_node else self._clients
        if len(admitted) >= (NODE_CONNECTIONS_MAX if is_node else self.settings.connections_max):
            self._too_many += 1
            self.connections_refused += 1
            return False
        admitted.add(connection)
        return True

    def dismiss(self, connection: Connection) -> None:
        """A connection is gone."""
        self.watchdog.release(connection)
        self._strangers.pop(connection, None)
        self._clients.discard(connection)
        self._nodes.discard(connection)

    def refused(self, host: str, reason: str) -> None:
        """A connection was closed for what it sent."""
        self._refused += 1
        self.connections_refused += 1
        if self._refused <= REFUSALS_LOGGED_MAX:
            _log.warning("connection_refused", host=host, reason=reason)

    async def _sweep(self) -> None:
        loop = asyncio.get_running_loop()
        pause_s = min(SWEEP_S, self.settings.connection_stall_s / 2, self.settings.connection_idle_s / 2)
        while True:
            await asyncio.sleep(pause_s)
            now = loop.time()
            open_ones = [*self._strangers, *self._clients, *self._nodes]
            for connection in [one for one in open_ones if one.is_stalled(now)]:
                _log.info("connection_timed_out", host=connection.host)
                connection.close()
            if self._too_many:
                _log.warning("too_many_connections", count=self._too_many, limit=self.settings.connections_max)
            if self._refused > REFUSALS_LOGGED_MAX:
                _log.warning("more_connections_refused", count=self._refused - REFUSALS_LOGGED_MAX)
            self._too_many = self._refused = 0
