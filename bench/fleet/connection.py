"""Implements one MQTT connection of a simulated edge, with the timeouts of a real edge."""

import time
from collections.abc import Sequence
from typing import Protocol

from bench.fleet.link import Link, Route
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
    Disconnect,
    Packet,
    Pingreq,
    Pingresp,
    Puback,
    Publish,
    Suback,
    Subscribe,
    Subscription,
)
from tidegate_wire.mqtt.states import ClientConnection
from tidegate_wire.uplink.deflate import MessageCodec


class Owner(Protocol):
    """Receives what happens on a connection."""

    def subscribed(self) -> None: ...
    def received(self, topic: str, payload: bytes) -> None: ...
    def confirmed(self, packet_id: int) -> None: ...
    def lost(self, reason: str) -> None: ...


class Connection(Link):
    """Connects, subscribes, and then publishes with QoS 1."""

    def __init__(self, loop: Loop, route: Route, owner: Owner, connect: Connect, filters: Sequence[str]) -> None:
        super().__init__(loop, route, owner.lost)
        self._owner, self._filters = owner, filters
        self._version = connect.version
        self._mqtt = ClientConnection(connect, packet_bytes_max=INBOUND_BYTES_MAX)
        self.codec: MessageCodec | None = None
        """The owner sets it to accept the offer of deflate."""
        self._packet_id = 1
        self._unconfirmed = 0
        self._still_since_s = self._sent_s = 0.0
        self._is_checking = False
        self._keep_alive_s = connect.keep_alive_s
        self._open(CONNECT_TIMEOUT_S, HANDSHAKE_TIMEOUT_S)

    @property
    def offers(self) -> tuple[tuple[str, str], ...]:
        """The user properties of the bridge's CONNACK."""
        return self._mqtt.granted.user_properties

    def hand_to(self, owner: Owner) -> None:
        self._owner, self._lost = owner, owner.lost

    def leave(self) -> None:
        """Close the connection without a last will."""
        self._send(Disconnect())
        self.close()

    def close(self) -> None:
        self._mqtt.close()
        super().close()

    def publish(self, topic: str, payload: bytes, *, retain: bool = False) -> int:
        """Return the packet id, with which the owner gets the PUBACK."""
        self._packet_id = self._packet_id % PACKET_ID_MAX + 1
        if not self._unconfirmed:
            self._still_since_s = time.monotonic()
        self._unconfirmed += 1
        if not self._is_checking:
            self._check_liveness()
        if self.codec is not None:
            topic, payload = self.codec.deflate(topic, payload)
        self._send(Publish(topic=topic, payload=payload, qos=1, retain=retain, packet_id=self._packet_id))
        return self._packet_id

    def _check_liveness(self) -> None:
        self._is_checking = bool(self._unconfirmed) and not self.is_closed
        if self._is_checking and time.monotonic() >= self._still_since_s + GIVE_UP_S:
            self.fail("no PUBACK")
        elif self._is_checking:
            self._loop.at(self._still_since_s + GIVE_UP_S, self._check_liveness)

    def _keep_alive(self) -> None:
        if not self.is_closed:
            if time.monotonic() >= self._sent_s + self._keep_alive_s:
                self._send(Pingreq())
            self._loop.at(self._sent_s + self._keep_alive_s, self._keep_alive)

    def _begin(self) -> None:
        self.stage = "CONNACK"
        self._write(self._mqtt.greeting)
        self._limit(GREETING_TIMEOUT_S, "CONNACK", "SUBACK")

    def _received(self, data: bytes) -> None:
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
            message = packet.topic, packet.payload
            self._owner.received(*(message if self.codec is None else self.codec.inflate(*message)))
        elif isinstance(packet, Connack) and not packet.reason_code:
            self.stage = "SUBACK"
            subscriptions = tuple(Subscription(topic_filter=name, qos=1) for name in self._filters)
            self._send(Subscribe(packet_id=1, subscriptions=subscriptions))
        elif isinstance(packet, Suback) and not max(packet.reason_codes).is_error:
            self.stage = "open"
            self._keep_alive()
            self._owner.subscribed()
        elif not isinstance(packet, Pingresp):
            self.stage = "refused"
            self.fail(f"{type(packet).__name__.upper()} {getattr(packet, 'reason_code', '')!r}")

    def _send(self, packet: Packet) -> None:
        self._sent_s = time.monotonic()
        self._write(encode(packet, self._version))
