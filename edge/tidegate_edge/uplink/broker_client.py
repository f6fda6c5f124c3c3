"""Implements the uplink's MQTT client. Each instance is one connection to a bridge or broker, and never retransmits.

It is not a library's client because the uplink needs what libraries hide: why a connection ended, whether a slow packet
is still moving, and how many bytes crossed the link.
"""

import asyncio
import socket
import ssl
import struct
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final, cast

from tidegate_edge.uplink.link import QUICK_PING_S, FastPings, Liveness, TcpState
from tidegate_runtime.address import Address
from tidegate_runtime.failures import detached
from tidegate_runtime.proxy import ProxyError, ProxyUrl, connection_failure, dial
from tidegate_runtime.tls.identity import (
    CA_NOT_TRUSTED,
    CA_RETIRED,
    ClientTls,
    TlsFault,
    peer_role,
    tls_failure,
    tls_fault,
)
from tidegate_wire.errors import ConfigError
from tidegate_wire.mqtt.encode import encode
from tidegate_wire.mqtt.errors import ConnectReturnCode, MqttError, ReasonCode
from tidegate_wire.mqtt.packets import (
    PACKET_ID_MAX,
    Connack,
    Connect,
    Disconnect,
    Packet,
    Pingreq,
    Pingresp,
    ProtocolVersion,
    Puback,
    Publish,
    Suback,
    Subscribe,
    Subscription,
)
from tidegate_wire.mqtt.states import ClientConnection, State
from tidegate_wire.uplink.busy import URGENT_PROTOCOLS
from tidegate_wire.uplink.deflate import DEFLATE_OFFER, MessageCodec
from tidegate_wire.uplink.messages import UplinkMessageError

HANDSHAKE_TIMEOUT_S: Final = 30.0
"""The timeout for the TLS handshake. Exchanging both certificates takes ten seconds at 1 kB/s."""
GREETING_TIMEOUT_S: Final = 10.0
"""The timeout from the end of the TLS handshake to CONNACK and SUBACK."""
LOOK_INTERVAL_S: Final = 0.5
INBOUND_BYTES_MAX: Final = 1024 * 1024
"""The largest packet that the edge accepts. A `Welcome` that refuses a thousand streams is half as large."""

_READ_BYTES_MAX: Final = 65_536
_TCP_INFO: Final = struct.Struct("=2xB21xI92xQQIII")
"""These fields of Linux's `tcp_info`: retransmits, unacked, bytes_acked, bytes_received, segs_out, segs_in and
notsent_bytes.
"""
_SEGMENT_OVERHEAD_BYTES: Final = 52
"""IPv4, and TCP with timestamps."""
_PING: Final = 0
"""Stands for PINGREQ among packet identifiers, which begin at 1."""

Answered = Callable[[ReasonCode], None]
"""A callback for a PUBACK or SUBACK."""


class BrokerUnreachable(Exception):  # noqa: N818  # says what happened
    """The connection could not be established. The message says why.

    If the cause was a timeout or an error of the socket, that error is the `__cause__`. `fault` classifies a rejected
    certificate, and `code` is the reason code with which the broker has refused.
    """

    def __init__(
        self, message: str, *, fault: TlsFault | None = None, code: ReasonCode | ConnectReturnCode | None = None
    ) -> None:
        super().__init__(message)
        self.fault, self.code = fault, code


class NotUnderstood(BrokerUnreachable):
    """The peer accepted the connection but not the CONNECT. It may need another MQTT version, or TLS."""


class BrokerClient(asyncio.BufferedProtocol):
    """One MQTT connection.

    `on_lost(reason)` is called once, but not after `close` or `abort`. `on_look(sent, received)` is called twice a
    second with the bytes transferred since the last call.
    """

    def __init__(
        self,
        connect: Connect,
        *,
        on_message: Callable[[str, bytes], None],
        on_lost: Callable[[str], None],
        on_look: Callable[[int, int], None],
        fast_pings: FastPings,
        patience: int = 1,
    ) -> None:
        self.mqtt = ClientConnection(connect, packet_bytes_max=INBOUND_BYTES_MAX)
        self.version = connect.version
        self.local_address = ""
        self.liveness = Liveness(connect.keep_alive_s, patience)
        self.was_taken_over = False
        self.may_have_refused_size = False
        """Whether the connection ended as it does when a packet is too large."""
        self.closed_after_idle_s = 0.0
        """If the other side has closed the connection, for how long it had sent nothing before."""
        self._loop = asyncio.get_running_loop()
        self._received_at_s = self._loop.time()
        self._on_message = on_message
        self._on_lost = on_lost
        self._on_look = on_look
        self._fast_pings = fast_pings
        self._source = ""
        """The address that this machine last had on its route to the other side; empty: it had no route."""
        self._transport: asyncio.Transport | None = None
        self._socket: socket.socket | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._filters: Sequence[str] = ()
        self._is_open = False
        self._greeting: asyncio.Future[BrokerUnreachable | None] = self._loop.create_future()
        self._gone = asyncio.Event()
        self._buffer = memoryview(bytearray(_READ_BYTES_MAX))
        self._packet_id = 0
        self._unanswered: dict[int, tuple[int, Answered | None]] = {}
        """The size and the callback of each unacknowledged packet, by packet id, oldest first."""
        self._held: deque[tuple[int, bytes, Answered | None]] = deque()
        """The packets that wait because of the broker's Receive Maximum. The window limits their number."""
        self._counted = (0, 0)
        self._codec: MessageCodec | None = None
        """None unless a bridge has offered deflate on this connection."""

    async def open(
        self,
        address: Address,
        filters: Sequence[str],
        tls: ClientTls | None = None,
        proxy: ProxyUrl | None = None,
        *,
        is_urgent: bool = False,
    ) -> None:
        """Connect, and subscribe. With `is_urgent`, a busy bridge begins the TLS handshake before those of others.

        Raises:
            BrokerUnreachable: the connection failed, or the broker refused it or a subscription.
        """
        self._filters = filters
        try:
            context = None if tls is None else tls.client_context()
            if context is not None and is_urgent:
                context.set_alpn_protocols(URGENT_PROTOCOLS)
            self._socket = await dial(address, proxy)
            self.local_address = str(Address(*self._socket.getsockname()[:2]))
            self._source = _source_address(self._socket)
            await self._loop.create_connection(
                lambda: self,
                sock=self._socket,
                ssl=context,
                server_hostname=None if context is None else address.host,
                ssl_handshake_timeout=None if context is None else HANDSHAKE_TIMEOUT_S,
            )
            await asyncio.wait([self._greeting], timeout=GREETING_TIMEOUT_S)
            if not self._greeting.done():
                self._fail(f"no answer to {'SUBSCRIBE' if self._has_connack else 'CONNECT'}")
                raise detached(cast("BrokerUnreachable", self._greeting.result())) from TimeoutError()
            if (failure := self._greeting.result()) is not None:
                raise detached(failure)
        except ConfigError as error:  # files that were changed since the start, and are wrong now
            raise BrokerUnreachable(str(error)) from error
        except ProxyError as error:
            raise BrokerUnreachable(f"{error}; {error.hint}") from error
        except (OSError, UnicodeError) as error:
            describe = connection_failure if self._socket is None else _handshake_failure
            raise BrokerUnreachable(describe(error), fault=tls_fault(error)) from error
        finally:
            if not self._is_open:
                self.abort()

    @property
    def peer_role(self) -> str | None:
        """The role in the other side's certificate, if it has one."""
        return None if self._transport is None else peer_role(self._transport)

    def publish(self, topic: str, payload: bytes, answered: Answered | None = None, *, retain: bool = False) -> None:
        """Publish with QoS 1; nothing happens if the connection is gone."""
        retain = retain and self.mqtt.granted.retain_available != 0
        if self._codec is not None:
            topic, payload = self._codec.deflate(topic, payload)
        self._request(Publish(topic=topic, payload=payload, qos=1, retain=retain, packet_id=self._next_id()), answered)

    def subscribe(self, filters: Sequence[str], answered: Answered) -> None:
        """Subscribe with QoS 1. `answered` gets the worst of the reason codes."""
        subscriptions = tuple(Subscription(topic_filter=name, qos=1) for name in filters)
        self._request(Subscribe(packet_id=self._next_id(), subscriptions=subscriptions), answered)

    async def close(self, timeout_s: float) -> None:
        """Send the waiting packets and DISCONNECT within the timeout, and then close the socket in any case."""
        try:
            # Otherwise the last report would not be sent, and the will must replace it.
            if self._is_open and not self._held:
                self._is_open = False
                self._write(encode(Disconnect(), self.version))
                with suppress(TimeoutError):
                    async with asyncio.timeout(timeout_s):
                        await self._gone.wait()
        finally:
            self.abort()
        await asyncio.sleep(0)  # the transport lets go of its socket

    def abort(self) -> None:
        """Close the socket; the broker will publish the will."""
        self._is_open = False
        self.mqtt.close()
        if self._timer is not None:
            self._timer.cancel()
        if self._transport is not None:
            transport, self._transport = self._transport, None
            self._read_tcp()
            transport.abort()

    # asyncio.BufferedProtocol ----------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send CONNECT."""
        self._transport = cast("asyncio.Transport", transport)
        self._write(self.mqtt.greeting)

    def get_buffer(self, sizehint: int) -> memoryview:  # noqa: ARG002 - BufferedProtocol's signature
        """Return a reusable buffer. asyncio's own would map and unmap 256 KiB for each acknowledgement."""
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        """Handle the complete packets."""
        self._received_at_s = self._loop.time()
        try:
            for packet in self.mqtt.receive(bytes(self._buffer[:nbytes])):
                self._handle(packet)
        except MqttError as error:
            self._fail(f"its response is not valid MQTT: {error}")
        except UplinkMessageError as error:
            self._fail(str(error))

    def connection_lost(self, exc: Exception | None) -> None:
        """Report why the connection ended."""
        self._gone.set()
        if self._transport is None:
            return
        if isinstance(exc, ssl.SSLError):
            self._fail(f"no TLS: {tls_failure(exc)}", BrokerUnreachable, fault=tls_fault(exc))
        elif exc is None or isinstance(exc, ConnectionError):
            self.may_have_refused_size = self.version is ProtocolVersion.V311
            self.closed_after_idle_s = self._loop.time() - self._received_at_s if self._is_open else 0.0
            when = "" if self._has_connack else " before it answered CONNECT; its log may say why"
            self._fail(f"the connection ended: the other side closed it{when}")
        else:
            self._fail(f"the connection ended: {connection_failure(exc)}")

    # Packets ---------------------------------------------------------------------------------------------------------

    @property
    def _has_connack(self) -> bool:
        return self.mqtt.state is not State.AWAITING_CONNACK

    def _handle(self, packet: Packet) -> None:
        match packet:
            case Puback():
                self._answered(packet.packet_id, packet.reason_code)
            case Publish():
                if packet.qos:
                    self._write(encode(Puback(packet_id=packet.packet_id), self.version))
                message = packet.topic, packet.payload
                self._on_message(*(message if self._codec is None else self._codec.inflate(*message)))
            case Pingresp():
                self._answered(_PING, ReasonCode.SUCCESS)
            case Suback():
                self._answered(packet.packet_id, max(packet.reason_codes, default=ReasonCode.PROTOCOL_ERROR))
            case Connack():
                self._connected(packet)
            case Disconnect():
                self.may_have_refused_size = packet.reason_code is ReasonCode.PACKET_TOO_LARGE
                self.was_taken_over = packet.reason_code is ReasonCode.SESSION_TAKEN_OVER
                self._fail(f"the other side ended the connection: {_reason(packet)}", code=packet.reason_code)
            case _:
                self._fail(f"it sent an unexpected {type(packet).__name__.upper()} packet")

    def _connected(self, connack: Connack) -> None:
        code = connack.reason_code
        if code:
            of_version = (ReasonCode.UNSUPPORTED_PROTOCOL_VERSION, ConnectReturnCode.UNACCEPTABLE_PROTOCOL_VERSION)
            kind = NotUnderstood if code in of_version else BrokerUnreachable
            fault = (
                TlsFault.OUR_CA_UNKNOWN if connack.properties.reason_string in (CA_NOT_TRUSTED, CA_RETIRED) else None
            )
            self._fail(f"the broker refused the connection: {_reason(connack)}", kind, fault=fault, code=code)
            return
        self.liveness.keepalive_s = self.mqtt.keep_alive_s
        if DEFLATE_OFFER in self.mqtt.granted.user_properties:
            self._codec = MessageCodec()
        self.subscribe(self._filters, self._subscribed)

    def _subscribed(self, code: ReasonCode) -> None:
        if code.is_error:
            self._fail(f"the broker refused a subscription to {', '.join(self._filters)}: {in_words(code)}", code=code)
            return
        self._is_open = True
        self._greeting.set_result(None)
        self._timer = self._loop.call_later(LOOK_INTERVAL_S, self._look)

    def _next_id(self) -> int:
        while True:
            self._packet_id = self._packet_id % PACKET_ID_MAX + 1
            if self._packet_id not in self._unanswered:
                return self._packet_id

    def _request(self, packet: Publish | Subscribe, answered: Answered | None) -> None:
        self._held.append((packet.packet_id, encode(packet, self.version), answered))
        self._send_held()

    def _send_held(self) -> None:
        while self._held and len(self._unanswered) < self.mqtt.send_window:
            packet_id, data, answered = self._held.popleft()
            self._unanswered[packet_id] = (len(data), answered)
            self.liveness.asked(self._loop.time())
            self._write(data)

    def _answered(self, packet_id: int, code: ReasonCode) -> None:
        if packet_id not in self._unanswered:
            return
        _, answered = self._unanswered.pop(packet_id)
        self.liveness.answered(self._loop.time(), is_waiting=bool(self._unanswered))
        self._send_held()
        if answered is not None:
            answered(code)

    def _write(self, data: bytes) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(data)

    # Whether it lives ------------------------------------------------------------------------------------------------

    def _look(self) -> None:
        self._timer = self._loop.call_later(LOOK_INTERVAL_S, self._look)
        now_s = self._loop.time()
        oldest_bytes, _ = next(iter(self._unanswered.values()), (0, None))
        self.liveness.look(now_s, self._read_tcp(), oldest_bytes)
        if self.liveness.is_dead:
            self._fail("the link is down: the other side acknowledges nothing")
        elif self._wants_ping(now_s + LOOK_INTERVAL_S):
            self._held.append((_PING, encode(Pingreq(), self.version), None))
            self._send_held()

    def _wants_ping(self, by_s: float) -> bool:
        """Whether to ping.

        That is due at the keep-alive, and sooner if someone is checking the uplink or the route has changed, which TCP
        does not report.
        """
        if self.liveness.wants_ping(by_s):
            return True
        if not self.liveness.is_quiet(by_s, QUICK_PING_S):
            return False
        assert self._socket is not None
        before, self._source = self._source, _source_address(self._socket)
        return before != self._source or self._fast_pings.take_ping(by_s)

    def _read_tcp(self) -> TcpState:
        """Ask the kernel, which also sees TLS and empty segments."""
        assert self._socket is not None
        try:
            info = self._socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
        except OSError:  # closed a moment ago
            return TcpState()
        retransmits, unacked, acked, received, segments_out, segments_in, unsent = _TCP_INFO.unpack(
            info.ljust(_TCP_INFO.size, b"\0")
        )
        sent = acked + segments_out * _SEGMENT_OVERHEAD_BYTES
        received += segments_in * _SEGMENT_OVERHEAD_BYTES
        before, self._counted = self._counted, (sent, received)
        self._on_look(max(0, sent - before[0]), max(0, received - before[1]))
        return TcpState(acked_bytes=acked, has_queue=bool(unacked or unsent), is_retransmitting=retransmits > 0)

    def _fail(
        self,
        reason: str,
        kind: type[BrokerUnreachable] | None = None,
        *,
        fault: TlsFault | None = None,
        code: ReasonCode | ConnectReturnCode | None = None,
    ) -> None:
        was_open = self._is_open
        kind = kind or (BrokerUnreachable if self._has_connack else NotUnderstood)
        self.abort()
        if not self._greeting.done():
            self._greeting.set_result(kind(reason, fault=fault, code=code))
        elif was_open:
            self._on_lost(reason)


def in_words(code: ReasonCode | ConnectReturnCode) -> str:
    """Return a reason code as readable text."""
    if code in (ReasonCode.UNSPECIFIED_ERROR, ReasonCode.SUCCESS):
        return "it gave no reason; see its log"
    if code is ReasonCode.SESSION_TAKEN_OVER:
        return "another client connected with this edge's id"
    return code.name.replace("_", " ").capitalize()


def _source_address(connected: socket.socket) -> str:
    """Return the local address that a new connection to the same peer would have.

    Connecting a datagram socket sends nothing.
    """
    try:
        with socket.socket(connected.family, socket.SOCK_DGRAM) as asking:
            asking.connect(connected.getpeername())
            return str(asking.getsockname()[0])
    except OSError:
        return ""


def _reason(packet: Connack | Disconnect) -> str:
    said = packet.properties.reason_string
    return in_words(packet.reason_code) + (f" ({said[:200]})" if said else "")


def _handshake_failure(error: Exception) -> str:
    if isinstance(error, ssl.SSLError):
        return f"no TLS: {tls_failure(error)}"
    return "no TLS: the handshake was not answered, because the server is busy, hangs, or needs uplink to be mqtt://"
