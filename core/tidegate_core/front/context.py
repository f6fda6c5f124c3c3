"""Holds what all connections of a node share: the memory budgets, the connection limits and the request handlers."""

import asyncio
import os
from typing import Final, Protocol

import structlog

from tidegate_core.front.access.rights import principal_for
from tidegate_core.front.dispatch import Dispatcher
from tidegate_core.front.handlers.peer import PeerServer
from tidegate_core.front.memory import HalfRead, InFlight
from tidegate_core.front.node import Node
from tidegate_core.front.watchdog import Watchdog
from tidegate_core.settings import CoreSettings, Listener

LANDING_BYTES: Final = 256 * 1024
"""The most bytes in one read. It is the size of asyncio's own reads, and larger reads measure no faster."""

REFUSALS_LOGGED_MAX: Final = 20
"""Refused connections that are logged between two sweeps; more are only counted, or a scan would fill the log."""

STRANGERS_MAX: Final = 256
"""How many connections beyond `connections_max` may wait to send their first request, which shows whether they are
clients or nodes.

When more arrive, the oldest is closed. A node sends a request as soon as it connects, so a flood would need this many
connections within a few milliseconds to lock it out.
"""

NODE_CONNECTIONS_MAX: Final = 1024
"""The most connections from other nodes. Each node opens at most seven to another."""

_log = structlog.get_logger()


class _Closable(Protocol):
    def close(self) -> None: ...


class ConnectionContext[C: _Closable]:
    """Counts the connections of a node, and gives each one what it needs to answer requests."""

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
        """The shared read buffer. The event loop reads one socket at a time, and its bytes are consumed at once."""
        self.connections_refused = 0
        """How many connections have been closed for invalid input or because of the connection limit."""
        self._strangers: dict[C, None] = {}
        """The connections that have not sent a request yet, oldest first."""
        self._clients: set[C] = set()
        self._nodes: set[C] = set()
        self._too_many = 0
        self._refused = 0
        self.decoy_key = os.urandom(32)
        self.checking_password = asyncio.Lock()
        """Passwords are checked one at a time on a thread, so that many logins can't block the loop or the pool."""

    @property
    def connections_open(self) -> dict[str, int]:
        """The number of open connections by kind of peer."""
        return {"client": len(self._clients), "node": len(self._nodes), "unknown": len(self._strangers)}

    def connections(self) -> list[C]:
        """Return all open connections."""
        return [*self._strangers, *self._clients, *self._nodes]

    def principal_of(self, listener: Listener, name: str | None, role: str | None = None) -> str | None:
        """Return the principal for a client's certificate or login, or None if it may do everything.

        On the `listen` address without TLS, clients can't be distinguished from nodes.
        """
        if not (self.settings.is_closed or role == "edge") or not (listener.name or listener.is_tls):
            return None
        return principal_for(name, role, self.settings.superusers)

    def meet(self, connection: C) -> None:
        """Register a new connection. Its first request will show whether it is a client or a node."""
        self._strangers[connection] = None
        if len(self._clients) + len(self._strangers) > self.settings.connections_max + STRANGERS_MAX:
            self._too_many += 1
            self.connections_refused += 1
            oldest = next(iter(self._strangers))
            del self._strangers[oldest]
            oldest.close()

    def admit(self, connection: C, *, is_node: bool) -> bool:
        """Admit a connection at its first request. Return False if the connection limit is reached."""
        self._strangers.pop(connection, None)
        admitted = self._nodes if is_node else self._clients
        if len(admitted) >= (NODE_CONNECTIONS_MAX if is_node else self.settings.connections_max):
            self._too_many += 1
            self.connections_refused += 1
            return False
        admitted.add(connection)
        return True

    def dismiss(self, connection: C) -> None:
        """Forget a closed connection."""
        self.watchdog.release(connection)
        self._strangers.pop(connection, None)
        self._clients.discard(connection)
        self._nodes.discard(connection)

    def refused(self, host: str, reason: str) -> None:
        """Count and log a connection that was closed because of what it sent."""
        self._refused += 1
        self.connections_refused += 1
        if self._refused <= REFUSALS_LOGGED_MAX:
            _log.warning("connection_refused", host=host, reason=reason)

    def log_refusals(self) -> None:
        """Log how many connections were refused since the last call without a log line of their own."""
        if self._too_many:
            _log.warning("too_many_connections", count=self._too_many, limit=self.settings.connections_max)
        if self._refused > REFUSALS_LOGGED_MAX:
            _log.warning("more_connections_refused", count=self._refused - REFUSALS_LOGGED_MAX)
        self._too_many = self._refused = 0
