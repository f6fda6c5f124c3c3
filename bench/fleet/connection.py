"""Implements one MQTT connection of a simulated edge, with the timeouts of a real edge."""

from __future__ import annotations

import socket
import ssl
import time
from collections.abc import Sequence
from functools import partial
from typing import Protocol

from bench.fleet.loop import Loop
from tidegate_edge.uplink.broker_client import (
    GREETING_TIMEOUT_S,
    HANDSHAKE_TIMEOUT_S,
    INBOUND_BYTES_MAX,
)
from tidegate_edge.uplink.link import GIVE_UP_S
from tidegate_runtime.proxy import CONNECT_TIMEOUT_S
from tidegate_wire.mqtt.encode import encode
from tidegate_wire.mqtt.packets import (
    PACKET_ID_MAX,
    Connack,
    Connect,
    Packet,
    Puback,
    Publish,
    Suback,
    Subscribe,
    Subscription,
)
from tidegate_wire.mqtt.states import ClientConnection

_READ_BYTES = 16_384
_WOULD_BLOCK = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


class Owner(Protocol):
    """Receives what happens on a connection."""

    def subscribed(self) -> None: ...
    def received(self, topic: str, payload: bytes) -> None: ...
    def confirmed(self, packet_id: int) -> None: ...
    def lost(self, reason: str) -> None: ...


class Connection:
    """Connects, subscribes, and then publishes with QoS 1. `stage` says what it is waiting for."""

    def __init__(
        self, loop: Loop, owner: Owner, connect: Connect, filters: Sequence[str], tls: ssl.SSLContext | None
    ) -> None:
        self._loop, self._owner, self._filters, self._tls = loop, owner, filters, tls
        self._version = connect.version
        self._mqtt = ClientConnection(connect, packet_bytes_max=INBOUND_BYTES_MAX)
        self._socket = socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        self._unsent = b""
        self._packet_id = 1
        self._unconfirmed = 0
        self._still_since_s = 0.0
        self.is_closed = False
        self.stage = "TCP"

    def open(self, source: str, port: int) -> None:
        """Connect from the loopback address `source`."""
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._socket.bind((source, 0))
        self._socket.connect_ex(("127.0.0.1", port))
        self._loop.watch(self._socket.fileno(), self._ready)
        self._limit(CONNECT_TIMEOUT_S, "TCP")

    def publish(self, topic: str, payload: bytes, *, retain: bool = False) -> int:
        """Return the packet id, with which the owner gets the PUBACK."""
        self._packet_id = self._packet_id % PACKET_ID_MAX + 1
        if not self._unconfirmed:
            self._still_since_s = time.monotonic()
        self._unconfirmed += 1
        self._send(Publish(topic=topic, payload=payload, qos=1, retain=retain, packet_id=self._packet_id))
        return self._packet_id

    def fail(self, reason: str) -> None:
        """Close the connection, and tell the owner."""
        if not self.is_closed:
            self.close()
            self._owner.lost(reason)

    def close(self) -> None:
        if not self.is_closed:
            self.is_closed = True
            self._mqtt.close()
            self._loop.forget(self._socket.fileno())
            self._socket.close()

    def _limit(self, timeout_s: float, *stages: str) -> None:
        self._loop.at(time.monotonic() + timeout_s, partial(self._time_out, stages))

    def _time_out(self, stages: tuple[str, ...]) -> None:
        if self.stage in stages:
            self.fail("timed out")

    def _check_liveness(self) -> None:
        if self.is_closed:
            return
        now_s = time.monotonic()
        since_s = self._still_since_s if self._unconfirmed else now_s
        if now_s >= since_s + GIVE_UP_S:
            self.fail("no PUBACK")
        else:
            self._loop.at(since_s + GIVE_UP_S, self._check_liveness)

    def _ready(self) -> None:
        try:
            if self.stage in ("TCP", "TLS"):
                self._greet()
            self._flush()
            self._read()
        except _WOULD_BLOCK:
            pass
        except OSError as error:
            self.fail(type(error).__name__)

    def _greet(self) -> None:
        if self.stage == "TCP":
            if code := self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                raise OSError(code, "the connection failed")
            if self._tls is not None:
                self._wrap(self._tls)
        if isinstance(self._socket, ssl.SSLSocket):
            self._socket.do_handshake()
        self.stage, self._unsent = "CONNACK", self._mqtt.greeting
        self._limit(GREETING_TIMEOUT_S, "CONNACK", "SUBACK")

    def _wrap(self, tls: ssl.SSLContext) -> None:
        self._socket.getpeername()  # Raises if the connection was reset, which would make the wrapper close the socket.
        self._socket = tls.wrap_socket(self._socket, do_handshake_on_connect=False)
        self.stage = "TLS"
        self._limit(HANDSHAKE_TIMEOUT_S, "TLS")

    def _read(self) -> None:
        while not self.is_closed:
            if not (data := self._socket.recv(_READ_BYTES)):
                self.fail("closed")
            for packet in self._mqtt.receive(data):
                self._handle(packet)

    def _handle(self, packet: Packet) -> None:
        if isinstance(packet, Puback):
            self._unconfirmed -= 1
            self._still_since_s = time.monotonic()
            self._owner.confirmed(packet.packet_id)
        elif isinstance(packet, Publish):
            if packet.qos:
                self._send(Puback(packet_id=packet.packet_id))
            self._owner.received(packet.topic, packet.payload)
        elif isinstance(packet, Connack) and not packet.reason_code:
            self.stage = "SUBACK"
            subscriptions = tuple(Subscription(topic_filter=name, qos=1) for name in self._filters)
            self._send(Subscribe(packet_id=1, subscriptions=subscriptions))
        elif isinstance(packet, Suback) and not max(packet.reason_codes).is_error:
            self.stage = "open"
            self._check_liveness()
            self._owner.subscribed()
        else:
            self.stage = "refused"
            self.fail(f"{type(packet).__name__.upper()} {getattr(packet, 'reason_code', '')!r}")

    def _send(self, packet: Packet) -> None:
        self._unsent += encode(packet, self._version)
        self._flush()

    def _flush(self) -> None:
        try:
            while self._unsent:
                self._unsent = self._unsent[self._socket.send(self._unsent) :]
        except OSError:  # The loop reports when the socket has room again, or has failed.
            pass
