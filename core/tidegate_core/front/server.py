"""Listens for Kafka clients, and keeps their connections within bounds.

Three counts, so that nobody waits for somebody who waits for them. Answers are held until their peer took them, or is
closed for not doing so. Requests are held until they are answered, and may wait for room for answers. A request that is
half read gives nothing back before its other half came, so when all of those wait for each other, one is let through:
the one that is nearest to its end; clients that send half a request and stop are in the way of nobody else.
"""

from __future__ import annotations

import asyncio
import ctypes
import heapq
import itertools
import os
from collections.abc import Callable
from functools import partial
from typing import Final

import structlog

from tidegate_core.front.access.rights import check_is_node, principal_for
from tidegate_core.front.connection import Connection
from tidegate_core.front.dispatch import Dispatcher
from tidegate_core.front.handlers.peer import PeerServer
from tidegate_core.front.node import Node
from tidegate_core.front.watchdog import Watchdog
from tidegate_core.settings import CoreSettings, Listener
from tidegate_runtime.address import Address
from tidegate_runtime.tls.acceptor import TlsAcceptor
from tidegate_runtime.tls.identity import TlsCertificate, read_certificate
from tidegate_wire.errors import ConfigError

BUFFER_BYTES_MAX: Final = 16 * 1024 * 1024
FREED_BYTES_KEPT: Final = 32 * 1024 * 1024
_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3


def keep_freed_buffers() -> None:
    """Have glibc use the memory of large requests and answers again, instead of giving it back after each.

    Fresh memory costs a page fault for every 4 KiB, which is half the work of a fetch.
    """
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is not None:
        mallopt(_M_MMAP_THRESHOLD, BUFFER_BYTES_MAX)
        mallopt(_M_TRIM_THRESHOLD, FREED_BYTES_KEPT)


class Budget:
    """Bytes that are held, and those who wait until they are fewer."""

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.used_bytes = 0
        self._waiting: list[tuple[int, int, Callable[[], object]]] = []
        """A heap: by rank, then first come first served."""
        self._numbers = itertools.count()

    @property
    def is_full(self) -> bool:
        """Whether more should wait; each connection may pass the limit by one read and one answer."""
        return self.used_bytes > self.bytes_max

    def take(self, size_bytes: int) -> None:
        """Count bytes that are held from now on."""
        self.used_bytes += size_bytes

    def give_back(self, size_bytes: int) -> None:
        """Bytes are held no longer; those who wait are called while there is room."""
        self.used_bytes -= size_bytes
        assert self.used_bytes >= 0
        while self._waiting and not self.is_full:
            heapq.heappop(self._waiting)[2]()

    def _wait(self, rank: int, callback: Callable[[], object]) -> None:
        heapq.heappush(self._waiting, (rank, next(self._numbers), callback))


class InFlight(Budget):
    """Of requests that are not answered, or of answers that are not sent."""

    def when_room(self, callback: Callable[[], None]) -> None:
        """Call `callback` once there is room; it may be called when nobody needs it any more."""
        self._wait(0, callback)

    async def room(self) -> None:
        """Return once there is room."""
        while self.is_full:
            happened = asyncio.Event()
            self.when_room(happened.set)
            await happened.wait()


class HalfRead(Budget):
    """Of requests that are not whole yet; one of them may pass the limit."""

    def __init__(self, bytes_max: int) -> None:
        super().__init__(bytes_max)
        self._is_letting_through = False

    def when_room(self, missing_bytes: int, callback: Callable[[], bool]) -> None:
        """Call `callback` once reading may go on; it says whether anybody still wants to.

        If it is full even then, that request was let through, and `end_passage` has to be called once it is whole or
        gone, or has to make way for another: then after it asked for room again.
        """
        self._wait(missing_bytes, callback)
        self._let_one_through()

    def end_passage(self) -> None:
        """The request that was let through is whole or gone, or waits again."""
        self._is_letting_through = False
        self._let_one_through()

    def _let_one_through(self) -> None:
        while self.is_full and self._waiting and not self._is_letting_through:
            self._is_letting_through = True
            self._is_letting_through = bool(heapq.heappop(self._waiting)[2]())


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

SWEEP_S: Final = 4.0
"""How often connections are looked at for stalled peers and removed users, at least."""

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
        self.advertised: dict[str, Address] = {}
        """What the clients of each further listener are told, once it is bound."""
        self.decoy_key = os.urandom(32)
        self.checking_password = asyncio.Lock()
        """One at a time, on a thread: whoever tries many takes neither the loop nor all threads."""
        self._acceptors: list[TlsAcceptor] = []
        self._servers: list[asyncio.Server] = []
        self._sweeper: asyncio.Task[None] | None = None

    @property
    def connections_open(self) -> dict[str, int]:
        """By whose they are, as far as they have shown it."""
        return {"client": len(self._clients), "node": len(self._nodes), "unknown": len(self._strangers)}

    async def bind(self, address: Address) -> Address:
        """Take the address and those of `listeners`; returns the real one. Nobody is served before `start`.

        Raises:
            ConfigError: the address can't be had, a file of the node's TLS identity can't be used, or the node is no
                superuser.
        """
        identity = self.settings.tls_identity
        if identity is not None and self.settings.is_closed:
            check_is_node(read_certificate(identity.certificate), self.settings.superusers)
        elif identity is not None:
            reason = "each certificate of tls_authorities that lacks `--role edge` reads and writes every stream"
            _log.warning("core_is_open", reason=reason, hint="docs/how-to/tls.md, 'Close an open cluster'")
        bound = await self._bind(Listener("", address, address, identity is not None, has_login=False))
        for listener in self.settings.further_listeners:
            port = (await self._bind(listener)).port
            self.advertised[listener.name] = Address(listener.advertised.host, listener.advertised.port or port)
            if listener.has_login and identity is None and not bound.host.startswith(("127.", "::1")):
                hint = "whoever reaches it may do everything: let only the nodes reach it, or set tls_certificate"
                _log.warning("listen_has_no_login", listen=str(bound), hint=hint)
        return bound

    async def _bind(self, listener: Listener) -> Address:
        address, identity = listener.address, self.settings.tls_identity
        make, tls = partial(Connection, self, listener), None
        if listener.is_tls:
            assert identity is not None, "the settings check it"
            shown = TlsCertificate(identity.certificate, identity.key) if listener.has_login else identity
            tls = TlsAcceptor(
                shown.server_context(), make, handshakes_max=self.settings.connections_max, on_refused=self.refused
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
            self.watchdog.hold(listening, listening)
        host, port = server.sockets[0].getsockname()[:2]
        return Address(host, port)

    def serve(self, node: Node) -> None:
        """Answer clients from now on."""
        self.node = node
        node.listeners = self.advertised
        self.dispatcher.set_result(Dispatcher(node))
        if self.settings.watchdog:
            self.watchdog.start(lambda: len(node.image.nodes) > 1)

    async def start(self) -> None:
        """Accept connections.

        Raises:
            ConfigError: two listeners have the same port, which binding does not show.
        """
        for server in self._servers:
            try:
                await server.start_serving()
            except OSError as error:
                address = Address(*server.sockets[0].getsockname()[:2])
                raise ConfigError(f"can't listen on {address}: {error.strerror}", hint="choose another port") from error
        self._sweeper = asyncio.create_task(self._sweep(), name="kafka-sweep")

    async def close(self) -> None:
        """Stop listening, close all connections, and wait for what they were doing."""
        await self.watchdog.close()
        if self._sweeper is not None:
            self._sweeper.cancel()
            await asyncio.gather(self._sweeper, return_exceptions=True)
        for server in self._servers:
            server.close()
        for acceptor in self._acceptors:
            acceptor.close()
        connections = [*self._strangers, *self._clients, *self._nodes]
        workers = [connection.worker for connection in connections if connection.worker is not None]
        for connection in connections:
            connection.close()
        await asyncio.sleep(0)  # lets the loop tell the connections
        await asyncio.gather(*workers, return_exceptions=True)

    def principal_of(self, listener: Listener, name: str | None, role: str | None = None) -> str | None:
        """Whose ACLs count for a client, as its certificate or login names it; None if it may do everything.

        At `listen` without TLS nobody can be told from a node.
        """
        if not (self.settings.is_closed or role == "edge") or not (listener.name or listener.is_tls):
            return None
        return principal_for(name, role, self.settings.superusers)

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
            for connection in open_ones:
                if (
                    connection.user is not None
                    and self.node is not None
                    and connection.user not in self.node.image.users
                ):
                    self.refused(connection.host, f"user {connection.user!r} was removed")
                    connection.close()
            if self._too_many:
                _log.warning("too_many_connections", count=self._too_many, limit=self.settings.connections_max)
            if self._refused > REFUSALS_LOGGED_MAX:
                _log.warning("more_connections_refused", count=self._refused - REFUSALS_LOGGED_MAX)
            self._too_many = self._refused = 0
