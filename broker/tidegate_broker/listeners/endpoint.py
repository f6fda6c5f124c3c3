"""Runs the broker on asyncio: listens on sockets, and passes messages and state to the host to be stored."""

import asyncio
import contextlib
import math
import secrets
import socket
import time
from collections.abc import Callable, Iterable, Mapping, Set
from dataclasses import replace
from functools import cached_property, partial
from typing import Final

import structlog

from tidegate_broker.access import Access, Login, ReservedReaders, nobody_reads
from tidegate_broker.budget import FREE_BUFFER_BYTES, READ_BYTES, handshakes_max
from tidegate_broker.connections.commit_rule import CommitTiming
from tidegate_broker.connections.connection import ServerConnection
from tidegate_broker.connections.server import Server
from tidegate_broker.connections.urgency import Urgency
from tidegate_broker.limits import EndpointLimits
from tidegate_broker.listeners.accepting import listen
from tidegate_broker.listeners.commits import Commits
from tidegate_broker.listeners.layer import Layer
from tidegate_broker.listeners.poller import Poller
from tidegate_broker.listeners.refusal import explain_refusal
from tidegate_broker.sessions.delivery import Delivery, Receipt
from tidegate_broker.sessions.session import Session
from tidegate_broker.stats import EndpointStats
from tidegate_broker.storage.clock import Boot
from tidegate_broker.storage.host import Append, Host, MemoryHost
from tidegate_broker.storage.journal import Kept
from tidegate_runtime.address import Address
from tidegate_runtime.boot_clock import BootClock
from tidegate_runtime.listeners import stop_listening
from tidegate_runtime.tasks import spawn_for_client
from tidegate_runtime.tls.acceptor import Guest, Queueing, TlsAcceptor
from tidegate_runtime.tls.certificates import Certificate
from tidegate_runtime.tls.identity import ServerTls, peer_certificate
from tidegate_wire.mqtt.errors import MqttError
from tidegate_wire.mqtt.messages import ReceivedMessage
from tidegate_wire.mqtt.states import State
lazy from tidegate_broker.listeners.websocket import WebSocket

log = structlog.get_logger()

_TICK_S: Final = 0.25
"""How often timeouts are checked. The shortest one is 1.5 s, for a keep-alive of 1 s."""
_TICK_CONNECTIONS_MAX: Final = 1_000
"""The connections that one tick checks. If there are more, they take turns, so that a tick stays short."""
_QUEUEING: Final = Queueing(wait_s_max=120.0)
"""Clients differ in their patience, and one that has given up costs no handshake."""
_CLOSE_TIMEOUT_S: Final = 5.0
"""How long `close` waits for running appends, and then for the sockets to send their last bytes."""


class MqttEndpoint:
    """An MQTT 3.1, 3.1.1 and 5 broker that acknowledges a message only after `append`, or a `Host`, has stored it.

    `commit_rule` decides when messages are stored. They are collected for at least `commit_interval_ms`, and a client
    that has time waits at most `commit_pause_ms`. QoS 0 messages wait at most `qos0_pause_ms`, and less than a second.
    `urgency` selects the messages that end a pause early.

    `access` decides who may connect, publish and receive; without it, everything is allowed. `rules` holds further
    access rules by name, for listeners that have their own. The callbacks `on_connect(client_id)`,
    `on_disconnect(client_id, reason)` and `on_subscribe(client_id)` report what clients do. `offers()` returns the
    user properties of an MQTT 5 CONNACK.
    """

    def __init__(
        self,
        append: Append | Host,
        *,
        limits: EndpointLimits | None = None,
        appends_in_flight_max: int = 1,
        commit_interval_ms: int = 0,
        commit_pause_ms: int = 0,
        qos0_pause_ms: float = math.inf,
        urgency: Urgency | None = None,
        on_connect: Callable[[str], None] | None = None,
        on_disconnect: Callable[[str, str], None] | None = None,
        on_subscribe: Callable[[str], None] | None = None,
        offers: Callable[[], tuple[tuple[str, str], ...]] = tuple,
        access: Access | None = None,
        rules: Mapping[str, Access | None] | None = None,
        reserved_readers: ReservedReaders = nobody_reads,
    ) -> None:
        assert appends_in_flight_max >= 1, "nothing would ever be appended"
        limits = limits if limits is not None else EndpointLimits()
        self.stats = EndpointStats()
        self._limits = limits
        self._host: Host = MemoryHost(append) if callable(append) else append
        self._appends_in_flight_max = appends_in_flight_max
        self._is_round_open = False
        self._is_work_scheduled = False
        self._closing = False
        self._all_gone = asyncio.Event()
        self._all_gone.set()
        self._protocols: set[_ClientProtocol] = set()
        self._unchecked: list[_ClientProtocol] = []
        self._newcomers: dict[_ClientProtocol, None] = {}
        """The sockets that may not have sent CONNECT yet, oldest first."""
        self._listeners: list[asyncio.Server] = []
        self._acceptors: list[TlsAcceptor] = []
        self._tick_handle: asyncio.TimerHandle | None = None
        self._read_buffer = bytearray(READ_BYTES)
        self._poller = Poller(partial(self._end_turn, at_once=True))
        self._logins: dict[ServerConnection, asyncio.Task[None]] = {}
        """The running login checks."""
        self._server = Server(
            limits,
            self.stats,
            self._host,
            make_client_id=lambda: f"auto-{secrets.token_hex(8)}",
            timing=CommitTiming(commit_interval_ms / 1000, commit_pause_ms / 1000, qos0_pause_ms / 1000, urgency),
            on_connect=on_connect,
            on_disconnect=on_disconnect,
            on_subscribe=on_subscribe,
            offers=offers,
            rules={"": access, **(rules or {})},
            judge_login=self._judge_login,
            reserved_readers=reserved_readers,
        )

    @cached_property
    def _loop(self) -> asyncio.AbstractEventLoop:
        """The event loop, which is kept because asyncio makes a system call to find it."""
        return asyncio.get_running_loop()

    @cached_property
    def _commits(self) -> Commits:
        return Commits(self._server, self._end_turn, self._appends_in_flight_max)

    def restore(self, kept: Kept) -> None:
        """Load the state that the host stored for an earlier run."""
        clock = BootClock()
        boot = Boot(clock.boot_id, clock.now_ms(), time.time_ns() // 1_000_000)
        self._server.restore(kept, boot, self._loop.time())

    def retain(self, messages: Iterable[ReceivedMessage]) -> None:
        """Add these retained messages at start-up."""
        now_s = self._loop.time()
        for message in messages:
            self._server.broker.publish(replace(message, retain=True), now_s)

    async def start(
        self,
        address: Address,
        tls: ServerTls | None = None,
        *,
        rules: str = "",
        websocket: bool = False,
        layer: type[Layer] | None = None,
        guest: Guest | None = None,
        queueing: Queueing = _QUEUEING,
    ) -> Address:
        """Listen on an address, with TLS if `tls` is given. An endpoint may listen on several.

        A `layer` stands between each socket and the broker, and a `guest` shares a TLS port. Returns the actual
        address, because port 0 asks for a free port.

        Raises:
            ConfigError: a file of the identity can't be used.
            OSError: the address can't be listened on.
        """
        loop = self._loop
        if websocket:
            layer = WebSocket
        is_plain = tls is None and layer is None
        make: Callable[[], asyncio.BufferedProtocol] = partial(_ClientProtocol, self, loop, rules, is_plain=is_plain)
        if layer is not None:
            make = partial(layer, make, memoryview(bytearray(READ_BYTES)))
        if tls is not None:
            make = TlsAcceptor(
                tls.server_context(),
                make,
                handshakes_max=lambda: handshakes_max(self._limits, len(self._protocols)),
                buffer_bytes=self._limits.tls_buffer_bytes,
                on_refused=self._tls_refused,
                explain=explain_refusal,
                guest=guest,
                queueing=queueing,
            )
            self._acceptors.append(make)
        sockets_max = self._limits.connections_max + self._limits.spare_sockets_max
        listener = await listen(make, address, waiting_max=sockets_max, is_tls=tls is not None)
        self._listeners.append(listener)
        if self._tick_handle is None:
            self._tick_handle = loop.call_later(_TICK_S, self._tick, loop)
        host, port = listener.sockets[0].getsockname()[:2]
        return Address(host, port)

    @property
    def connected(self) -> Set[str]:
        """A live view of the client ids that are connected."""
        return self._server.connections.keys()

    @property
    def handshakes(self) -> tuple[int, int]:
        """How many TLS connections wait for their handshake, and how many were reset because they waited too long."""
        queues = [acceptor.queue for acceptor in self._acceptors]
        return sum(map(len, queues)), sum(queue.turned_away for queue in queues)

    @property
    def unstored_for_s(self) -> float:
        """How long ago the oldest message arrived that waits for its commit, or 0 if there is none."""
        oldest_s = self._server.intake.oldest_s
        return 0.0 if oldest_s is None else self._loop.time() - oldest_s

    def peer(self, client_id: str) -> str:
        """Return the HOST:PORT of a client, or an empty string if it is not connected."""
        connection = self._server.connections.get(client_id)
        return "" if connection is None else connection.peer

    def certificate(self, client_id: str) -> Certificate | None:
        """Return the TLS certificate of a client, or None if it has none or is not connected."""
        connection = self._server.connections.get(client_id)
        return None if connection is None else connection.certificate

    def publish(self, topic: str, payload: bytes, *, qos: int = 0, retain: bool = False) -> None:
        """Deliver a message of the host program to subscribers; it is not appended.

        Raises:
            ProtocolViolationError: `topic` is not a topic name.
        """
        assert qos in (0, 1, 2), qos
        now_s = self._loop.time()
        self._server.publish(ReceivedMessage("", topic, payload, qos, retain), now_s)
        self._server.flush()

    async def publish_retained(self, message: ReceivedMessage) -> bool:
        """Publish and retain a message as if its client id had sent it, without appending it.

        Returns once it is on disk, or at once if the disk has no room. The result is False if a limit kept it from
        being retained.
        """
        not_retained = self.stats.retained_dropped
        self._server.publish(replace(message, retain=True), self._loop.time())
        is_retained = self.stats.retained_dropped == not_retained
        self._server.flush()
        await self._commits.keep_now(_TICK_S)
        return is_retained

    @property
    def sessions(self) -> Mapping[str, Session]:
        """A read-only view of all sessions by client id, connected or not."""
        return self._server.broker.sessions

    def hand(self, client_id: str, message: ReceivedMessage, identifiers: tuple[int, ...], receipt: Receipt) -> None:
        """Send a message of the host program to one connected client. See `Session.hand`."""
        now_s, interval_s = self._loop.time(), message.message_expiry_interval_s
        expires_at_s = None if interval_s is None else now_s + interval_s
        self.sessions[client_id].hand(Delivery(message, message.qos, False, identifiers, expires_at_s), receipt, now_s)
        self._end_turn()

    def judge_again(self, revoked: Set[str], rules: str = "") -> None:
        """Apply changed access rules. The connections of the users in `revoked` are closed."""
        self._server.judge_again(revoked, self._loop.time(), rules)
        self._end_turn()

    async def close(self) -> None:
        """Stop reading, store and acknowledge what was received, and close the connections.

        MQTT 5 clients get "server shutting down". An `append` that does not finish in time is cancelled.
        """
        loop = self._loop
        await stop_listening(self._listeners)
        self._closing = True
        for acceptor in self._acceptors:
            acceptor.close()
        for protocol in self._protocols:
            protocol.pause_reading()
        deadline_s = loop.time() + (_CLOSE_TIMEOUT_S if self._host.can_keep else _TICK_S)
        await self._commits.drain(deadline_s)
        for protocol in list(self._protocols):
            protocol.connection.shut_down(loop.time())
        self._server.ingress.shed_waiting(loop.time())
        await self._commits.finish_groups(deadline_s)  # only now: a client whose append fails has its will published
        self._server.ingress.write_down_shed()
        self._server.journal.save_clock()
        await self._commits.finish_pages(_CLOSE_TIMEOUT_S)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(deadline_s - loop.time()):
                await self._all_gone.wait()
        for protocol in list(self._protocols):
            protocol.abort()
        await self._all_gone.wait()
        if self._tick_handle is not None:
            self._tick_handle.cancel()
        for listener in self._listeners:
            await listener.wait_closed()

    # Turns: after each event, every connection writes once

    def _end_turn(self, *, at_once: bool = False) -> None:
        server = self._server
        server.flush()
        if server.yielded and not self._is_work_scheduled:
            self._is_work_scheduled = True
            self._loop.call_soon(self._work)
        if not (server.intake.is_empty and server.journal.is_empty):
            self._commits.schedule(at_once=at_once)

    def _work(self) -> None:
        self._is_work_scheduled = False
        self._server.work(self._loop.time())
        self._end_turn()

    def _end_read(self, loop: asyncio.AbstractEventLoop) -> None:
        """End the turn after a read. The first socket in a round of the event loop ends its turn at once.

        The others share one turn, so a subscriber to a hundred devices gets two writes and not a hundred.
        """
        if self._is_round_open:
            return
        if self._server.outputs.unflushed:
            self._server.flush()
            self._is_round_open = True
            loop.call_soon(self._end_round)
        else:
            self._end_turn()

    def _end_round(self) -> None:
        self._is_round_open = False
        self._end_turn()

    def _tick(self, loop: asyncio.AbstractEventLoop) -> None:
        now_s = loop.time()
        self._tick_handle = loop.call_later(_TICK_S, self._tick, loop)
        unchecked = self._unchecked or list(self._protocols)
        self._unchecked = unchecked[_TICK_CONNECTIONS_MAX:]
        for protocol in self._protocols.intersection(unchecked[:_TICK_CONNECTIONS_MAX]):
            if protocol.is_backed_up:
                protocol.report_unsent()
            protocol.connection.tick(now_s)
        self._server.tick(now_s)
        self._end_turn()

    # Connections

    def _connected(self, protocol: _ClientProtocol) -> bool:
        """Register a new connection. Returns False if there are too many."""
        if (
            len(self._protocols) >= self._limits.connections_max + self._limits.spare_sockets_max
            and not self._drop_silent()
        ):
            self.stats.connections_refused += 1
            reason = f"server busy: connections_max is {self._limits.connections_max}"
            now_s = self._loop.time()
            self._server.warnings.add("mqtt_server_busy", "", now_s, peer=protocol.connection.peer, reason=reason)
            return False
        self._protocols.add(protocol)
        self._newcomers[protocol] = None
        self._all_gone.clear()
        self.stats.connections_accepted += 1
        self.stats.connections_now = len(self._protocols)
        return True

    def _drop_silent(self) -> bool:
        """Close the oldest socket that has not sent CONNECT, so that such sockets can't lock clients out."""
        while self._newcomers:
            del self._newcomers[oldest := next(iter(self._newcomers))]
            if oldest.connection.state is State.AWAITING_CONNECT:
                self.stats.connect_timeouts += 1
                oldest.abort()
                return True
        return False

    def _judge_login(self, connection: ServerConnection, login: Login) -> None:
        self._logins[connection] = spawn_for_client(
            self._log_in(connection, login), on_failure=partial(self._login_failed, connection)
        )

    async def _log_in(self, connection: ServerConnection, login: Login) -> None:
        access = self._server.rules[connection.rules]
        assert access is not None
        loop = self._loop
        try:
            client = await access.admit(login)
        except MqttError as error:
            connection.turn_away(error, loop.time())
        else:
            connection.admit(client, loop.time())
        finally:
            self._logins.pop(connection, None)
        self._end_turn()

    def _login_failed(self, connection: ServerConnection) -> None:
        for protocol in [one for one in self._protocols if one.connection is connection]:
            protocol.abort()

    def _tls_refused(self, peer: str, reason: str) -> None:
        self.stats.connections_refused += 1
        log.warning("mqtt_tls_refused", peer=peer, reason=reason)

    def _disconnected(self, protocol: _ClientProtocol) -> None:
        self._protocols.discard(protocol)
        self._newcomers.pop(protocol, None)
        login = self._logins.pop(protocol.connection, None)
        if login is not None:
            login.cancel()
        self.stats.connections_now = len(self._protocols)
        if not self._protocols:
            self._all_gone.set()


class _ClientProtocol(asyncio.BufferedProtocol):
    """The asyncio protocol of one socket. All sockets share one read buffer, because each read is handled at once.

    A plain TCP socket moves to the `Poller` after its first read, and again after each pause.
    """

    connection: ServerConnection

    def __init__(self, endpoint: MqttEndpoint, loop: asyncio.AbstractEventLoop, rules: str, *, is_plain: bool) -> None:
        self._endpoint = endpoint
        self._is_plain = is_plain
        self._polled: int | None = None
        """The socket's descriptor while the poller reads it."""
        self.is_backed_up = False
        """Whether the socket has left so much unsent that it counts against the budget."""
        self._is_full = False
        self._rules = rules
        self._loop = loop
        self._view = memoryview(endpoint._read_buffer)
        self._transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        limits = self._endpoint._limits
        peer = transport.get_extra_info("peername")
        self.connection = self._endpoint._server.accept(
            self,
            peer=str(peer and Address(*peer[:2])),
            certificate=peer_certificate(transport),
            rules=self._rules,
            now_s=self._loop.time(),
        )
        if not self._endpoint._connected(self):
            transport.abort()
            return
        transport.set_write_buffer_limits(high=min(FREE_BUFFER_BYTES, limits.outbound_bytes_max))
        transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)

    def get_buffer(self, sizehint: int) -> memoryview:  # noqa: ARG002 - BufferedProtocol's signature
        return self._view

    def buffer_updated(self, nbytes: int) -> None:
        self.connection.receive(bytes(self._view[:nbytes]), self._loop.time())
        self._endpoint._end_read(self._loop)
        assert self._transport is not None
        if self._is_plain and self._transport.is_reading():
            descriptor = self._transport.get_extra_info("socket").fileno()
            self._endpoint._poller.watch(descriptor, self, self._loop)
            self._polled = descriptor
            self._transport.pause_reading()

    def _leave_poller(self) -> None:
        if self._polled is not None:
            self._endpoint._poller.forget(self._polled, self._loop)
            self._polled = None

    def pause_writing(self) -> None:
        self.is_backed_up = True

    def report_unsent(self) -> None:
        assert self._transport is not None
        now_s = self._loop.time()
        if self.connection.report_unsent(self._transport.get_write_buffer_size(), now_s) and not self._is_full:
            self._is_full = True
            self.connection.pause_writing(now_s)

    def resume_writing(self) -> None:
        was_full, self._is_full, self.is_backed_up = self._is_full, False, False
        self.connection.report_unsent(0, self._loop.time())
        if was_full:
            self.connection.resume_writing(self._loop.time())
            self._endpoint._end_turn()

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002 - Protocol's signature
        self.is_backed_up = False
        self._leave_poller()
        self._endpoint._disconnected(self)
        self.connection.connection_lost(self._loop.time())
        self._endpoint._end_turn()

    # The connection's `Link`

    def write(self, data: bytes) -> None:
        assert self._transport is not None
        self._transport.write(data)
        if self.is_backed_up:
            self.report_unsent()

    def close(self) -> None:
        assert self._transport is not None
        self._leave_poller()
        self._transport.close()

    def close_for_writing(self) -> None:
        assert self._transport is not None
        self._leave_poller()
        try:
            self._transport.write_eof()
        except OSError:  # the client is gone already, and asyncio has not noticed
            self._transport.abort()
        self._transport.resume_reading()

    def abort(self) -> None:
        assert self._transport is not None
        self._leave_poller()
        self._transport.abort()

    def pause_reading(self) -> None:
        assert self._transport is not None
        self._leave_poller()
        self._transport.pause_reading()

    def resume_reading(self) -> None:
        assert self._transport is not None
        if not self._endpoint._closing and self._polled is None:
            self._transport.resume_reading()
