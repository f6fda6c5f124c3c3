"""Listens for Kafka clients and other nodes, and closes connections that have stalled."""

import asyncio
from functools import partial
from typing import Final

import structlog

from tidegate_core.front.access.rights import check_is_node
from tidegate_core.front.connection import Connection
from tidegate_core.front.context import ConnectionContext
from tidegate_core.front.dispatch import Dispatcher
from tidegate_core.front.handlers.peer import PeerServer
from tidegate_core.front.node import Node
from tidegate_core.settings import CoreSettings, Listener
from tidegate_runtime.address import Address
from tidegate_runtime.listeners import stop_listening
from tidegate_runtime.tasks import spawn
from tidegate_runtime.tls.acceptor import TlsAcceptor
from tidegate_runtime.tls.identity import TlsCertificate, read_certificate
from tidegate_wire.errors import ConfigError

BACKLOG: Final = 1024
"""The accept backlog, sized for a fleet that reconnects all at once."""

SWEEP_S: Final = 4.0
"""The longest interval between checks for stalled connections and removed users."""

_log = structlog.get_logger()


class KafkaServer:
    """Owns a node's listeners and connections. Clients wait until `serve` is called, but other nodes do not."""

    def __init__(self, settings: CoreSettings, peers: PeerServer) -> None:
        self.settings = settings
        self.context = ConnectionContext[Connection](settings, peers)
        self.advertised: dict[str, Address] = {}
        """The advertised address of each additional listener, once it is bound."""
        self._acceptors: list[TlsAcceptor] = []
        self._servers: list[asyncio.Server] = []
        self._sweeper: asyncio.Task[None] | None = None

    @property
    def node(self) -> Node | None:
        """The node that serves the clients, or None before `serve`."""
        return self.context.node

    async def bind(self, address: Address) -> Address:
        """Bind `address` and the additional listeners, and return the bound address. `start` begins accepting.

        Raises ConfigError if an address is unavailable, a TLS file is unusable, or the node is not a superuser.
        """
        identity = self.settings.tls_identity
        if identity is not None and self.settings.is_closed:
            check_is_node(read_certificate(identity.certificate), self.settings.superusers)
        elif identity is not None:
            reason = (
                "every certificate from tls_authorities, except those with `--role edge`, can read and write every "
                "stream"
            )
            _log.warning("core_is_open", reason=reason, hint="`tidegate manual operate/open-cluster`")
        bound = await self._bind(Listener("", address, address, identity is not None, has_login=False))
        for listener in self.settings.further_listeners:
            port = (await self._bind(listener)).port
            self.advertised[listener.name] = Address(listener.advertised.host, listener.advertised.port or port)
            if listener.has_login and identity is None and not bound.host.startswith(("127.", "::1")):
                hint = (
                    "any client that reaches this address has full access: restrict it to the core nodes, or set "
                    "tls_certificate"
                )
                _log.warning("listen_has_no_login", listen=str(bound), hint=hint)
        return bound

    async def _bind(self, listener: Listener) -> Address:
        address, identity = listener.address, self.settings.tls_identity
        make, tls = partial(Connection, self.context, listener), None
        if listener.is_tls:
            assert identity is not None, "the settings check it"
            shown = TlsCertificate(identity.certificate, identity.key) if listener.has_login else identity
            tls = TlsAcceptor(
                shown.server_context(),
                make,
                handshakes_max=self.settings.connections_max,
                on_refused=self.context.refused,
            )
            self._acceptors.append(tls)
        try:
            server = await asyncio.get_running_loop().create_server(
                tls or make, address.host, address.port, backlog=BACKLOG, start_serving=False
            )
        except OSError as error:
            hint = (
                f"choose another port for {listener.name} in --listeners"
                if listener.name
                else "choose another --listen"
            )
            raise ConfigError(f"can't listen on {address}: {error.strerror}", hint=hint) from error
        self._servers.append(server)
        for listening in server.sockets:
            self.context.watchdog.hold(listening, listening)
        host, port = server.sockets[0].getsockname()[:2]
        return Address(host, port)

    def serve(self, node: Node) -> None:
        """Answer clients from now on."""
        self.context.node = node
        node.listeners = self.advertised
        self.context.dispatcher.set_result(Dispatcher(node))
        if self.settings.watchdog:
            self.context.watchdog.start(lambda: len(node.image.nodes) > 1)

    async def start(self) -> None:
        """Start accepting connections. Raise ConfigError if two listeners share a port, which binding misses."""
        for server in self._servers:
            try:
                await server.start_serving()
            except OSError as error:
                address = Address(*server.sockets[0].getsockname()[:2])
                raise ConfigError(f"can't listen on {address}: {error.strerror}", hint="choose another port") from error
        self._sweeper = spawn(self._sweep(), name="kafka-sweep")

    async def close(self) -> None:
        """Stop listening, close all connections, and wait for what they were doing."""
        await self.context.watchdog.close()
        if self._sweeper is not None:
            self._sweeper.cancel()
            await asyncio.gather(self._sweeper, return_exceptions=True)
        await stop_listening(self._servers)
        for acceptor in self._acceptors:
            acceptor.close()
        connections = self.context.connections()
        workers = [connection.worker for connection in connections if connection.worker is not None]
        for connection in connections:
            connection.close()
        await asyncio.sleep(0)  # let the event loop call connection_lost
        await asyncio.gather(*workers, return_exceptions=True)

    async def _sweep(self) -> None:
        loop = asyncio.get_running_loop()
        pause_s = min(SWEEP_S, self.settings.connection_stall_s / 2, self.settings.connection_idle_s / 2)
        while True:
            await asyncio.sleep(pause_s)
            now = loop.time()
            open_ones = self.context.connections()
            for connection in [one for one in open_ones if one.is_stalled(now)]:
                _log.info("connection_timed_out", host=connection.host)
                connection.close()
            for connection in open_ones:
                if (
                    connection.user is not None
                    and self.node is not None
                    and connection.user not in self.node.image.users
                ):
                    self.context.refused(connection.host, f"user {connection.user!r} was removed")
                    connection.close()
            self.context.log_refusals()
