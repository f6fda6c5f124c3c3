"""Accepts direct connections from edges on an embedded MQTT broker, and passes their messages to the uplink service.

A PUBACK only means that the bridge has received a batch, so it never waits for the core. The uplink's `ack` message
means that the core has stored the batch. An edge keeps its events until the `ack`. If the bridge dies, the connection
breaks, and the edge sends them again.

Only uplink topics are accepted. A client that publishes anything else is a device that was pointed at the bridge by
mistake. A PUBACK would be a false promise, and MQTT 3.1.1 can't refuse a message, so the bridge closes the connection.

With TLS, an edge's certificate determines its name, its client id and its topics, so it can't publish or receive for
another edge. An edge, an administrator or another bridge may connect with another client id, as `tidegate doctor` does,
but can then neither publish nor receive.
"""

import time
from collections.abc import Callable, Container, Sequence
from dataclasses import replace
from typing import Final

from tidegate_bridge.status.refusals import CONNECTION
from tidegate_bridge.uplink.admission import UplinkGate
from tidegate_bridge.uplink.batch_intake import BridgeStopping
from tidegate_bridge.uplink.deflate_layer import DeflateLayer
from tidegate_bridge.uplink.overload import Connections
from tidegate_bridge.uplink.service import UplinkService
from tidegate_broker import EndpointLimits, MqttEndpoint, PublishRefused
from tidegate_broker.access import Client, Login
from tidegate_broker.storage.host import MemoryHost
from tidegate_runtime.address import Address
from tidegate_runtime.tls.acceptor import Guest, Queueing
from tidegate_runtime.tls.identity import TlsIdentity
from tidegate_wire.errors import RefusedError, TidegateError
from tidegate_wire.mqtt import ReceivedMessage
from tidegate_wire.mqtt.errors import ProtocolViolationError, ReasonCode
from tidegate_wire.uplink.busy import URGENT_PROTOCOLS
from tidegate_wire.uplink.certificate_check import OFFER
from tidegate_wire.uplink.deflate import DEFLATE_OFFER
from tidegate_wire.uplink.messages import DIRECT
from tidegate_wire.uplink.topics import FROM_DIRECT_EDGE, TO_EDGE, UplinkKind, client_id, parse_topic, topic

_SITE_CONNECTIONS_MAX: Final = 8
"""Connections with one certificate name: the uplink, and a few of `doctor`."""
_SITE_SHARE: Final = 0.05
"""The part of all subscriptions and retained messages that one certificate name may hold."""
_REPORT_BYTES: Final = 8 * 1024
"""Room for an edge's retained status report. One with 20 devices has 3 KiB."""
_PACKET_SPARE_BYTES: Final = 64 * 1024
"""The bytes of a PUBLISH around a batch: the topic, MQTT 5 properties, and the batch's prefix with the
stream's name.
"""
_QUEUEING: Final = Queueing(wait_s_max=15.0, urgent_protocol=URGENT_PROTOCOLS[-1].encode())
"""An edge allows 30 s for its TLS handshake, and a slow link needs ten of them."""
_GATHER_S_PER_THOUSAND_EDGES: Final = 0.005
_GATHER_S_MAX: Final = 0.05
"""A bridge with many edges collects their messages for a moment, and then handles them together.

They share system calls, the CPU's caches and the core's syncs. With fewer than a thousand edges, nothing is delayed.
"""


class EndpointTransport:
    """Listens for edges."""

    def __init__(
        self,
        *,
        batch_bytes_max: int,
        connections_max: int,
        tls: TlsIdentity | None,
        gate: UplinkGate | None = None,
        deflates: bool = True,
    ) -> None:
        self._deflates = deflates
        self._gate = gate or UplinkGate()
        limits = EndpointLimits.for_connections(connections_max)
        self._endpoint = MqttEndpoint(
            MemoryHost(self._append, self._gather_s),
            limits=replace(
                limits,
                packet_bytes_max=batch_bytes_max + _PACKET_SPARE_BYTES,
                user_connections_max=_SITE_CONNECTIONS_MAX,
                user_share=_SITE_SHARE,
                retained_messages_max=max(limits.retained_messages_max, 2 * connections_max),
                retained_bytes_max=max(limits.retained_bytes_max, connections_max * _REPORT_BYTES),
                # Every edge may be half-way through a batch on a slow link.
                buffered_bytes_max=connections_max * batch_bytes_max,
            ),
            access=None if tls is None else _EdgeAccess(self._gate, self._refused),
            offers=self._offers,
        )
        self._tls = tls
        self._service: UplinkService | None = None
        self._is_listening = False

    def publish(self, topic: str, payload: bytes) -> None:
        """Send a message to its subscribers. If it is lost, the edge asks again."""
        self._endpoint.publish(topic, payload)

    def publish_reliably(self, topic: str, payload: bytes) -> None:
        """Send a message with QoS 1, which waits in a queue while a subscriber's socket is full."""
        self._endpoint.publish(topic, payload, qos=1)

    def forget(self, edge: str) -> None:
        """Clear what is retained of an edge."""
        self._endpoint.publish(topic(edge, UplinkKind.STATUS_REPORT), b"", retain=True)

    async def start(self, service: UplinkService, address: Address, guest: Guest | None = None) -> Address:
        """Listen, and hand what comes to `service`; returns the address it really listens on.

        Raises:
            ConfigError: a file of the TLS identity can't be used.
            OSError: the address can't be listened on.
        """
        self._service = service
        layer = DeflateLayer if self._deflates else None
        listening = await self._endpoint.start(address, self._tls, layer=layer, guest=guest, queueing=_QUEUEING)
        self._is_listening = True
        return listening

    @property
    def is_up(self) -> bool:
        """Whether it listens."""
        return self._is_listening

    def is_connected(self, edge: str) -> bool:
        """Whether an edge has a connection."""
        return client_id(edge) in self._endpoint.connected

    def connections(self) -> Connections:
        """Count the connections."""
        return Connections(len(self._endpoint.connected), *self._endpoint.handshakes)

    async def close(self) -> None:
        """Disconnect every edge."""
        self._is_listening = False
        await self._endpoint.close()

    def _refused(self, edge: str, reason: str) -> None:
        if self._service is not None:
            self._service.sites.refusals.refused(edge, CONNECTION, reason, time.monotonic())

    def _offers(self) -> tuple[tuple[str, str], ...]:
        answers_checks = self._service is not None and self._service.certificate_checks is not None
        has_tls = self._tls is not None
        offers = {DIRECT: has_tls, OFFER: has_tls and answers_checks, DEFLATE_OFFER: self._deflates}
        troubles = () if self._service is None else self._service.overload.troubles
        return (*(offer for offer, applies in offers.items() if applies), *troubles)

    def _gather_s(self) -> float:
        return min(_GATHER_S_MAX, len(self._endpoint.connected) // 1_000 * _GATHER_S_PER_THOUSAND_EDGES)

    async def _append(self, messages: Sequence[ReceivedMessage]) -> None:
        service = self._service
        assert service is not None, "messages before start"
        if self._gate.closed_because:  # the edges keep their events, and send them again later
            raise PublishRefused({message.client_id for message in messages}, self._gate.closed_because)
        if service.batches.is_stopping:
            raise BridgeStopping("the bridge is stopping")
        strangers: dict[str, str] = {}
        for message in messages:
            parsed = parse_topic(message.topic)
            if parsed is None or parsed[1] not in FROM_DIRECT_EDGE:
                strangers[message.client_id] = (
                    f"{message.topic!r} is not an uplink topic; connect devices to an edge, not to a bridge"
                )
                continue
            if parsed[1] is UplinkKind.CHECK:
                service.receive_check(parsed[0], message.payload, self._endpoint.certificate(message.client_id))
                continue
            service.receive(*parsed, message.payload, peer=self._endpoint.peer(message.client_id))
        if strangers:
            raise PublishRefused(strangers.keys(), next(iter(strangers.values())))


class _EdgeAccess:
    """The access rules that limit each edge to the name in its certificate."""

    def __init__(self, gate: UplinkGate, refused: Callable[[str, str], None]) -> None:
        self._gate = gate
        self._refused = refused

    async def admit(self, login: Login) -> Client:
        certificate, name = login.certificate, login.certificate_name
        is_uplink = login.client_id.startswith(client_id(""))
        if certificate is None or not name or (is_uplink and login.client_id != client_id(name)):
            raise ProtocolViolationError(
                f"{name}, as its certificate names it, may not connect with this client id", ReasonCode.NOT_AUTHORIZED
            )
        try:
            self._gate.check_open()
            if is_uplink or certificate.role not in ("admin", "bridge"):
                await self._gate.check_edge(certificate)
        except TidegateError as error:
            if is_uplink and not self._gate.closed_because:
                self._refused(name, str(error))
            code = ReasonCode.NOT_AUTHORIZED if type(error) is RefusedError else ReasonCode.SERVER_UNAVAILABLE
            raise ProtocolViolationError(str(error), code) from error
        return Client(login.client_id, name)

    def may_publish(self, client: Client, topic: str) -> bool:
        return _is_of(client, topic, FROM_DIRECT_EDGE)

    def may_hear(self, client: Client, topic: str) -> bool:
        return _is_of(client, topic, TO_EDGE)


def _is_of(client: Client, topic: str, kinds: Container[UplinkKind]) -> bool:
    parsed = parse_topic(topic)
    return parsed is not None and parsed[1] in kinds and client.client_id == client_id(parsed[0])
