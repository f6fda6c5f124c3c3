"""Receives uplinks through an MQTT broker, such as mosquitto, EMQX or a cloud service.

The bridge acknowledges a message to the broker only after handling it. So the broker's limit on unacknowledged messages
provides backpressure while the core is slow.

Bridges divide the load with a shared subscription. Some brokers grant `$share/...` and never deliver on it, so each
bridge first tests one on a private topic. If the test fails, every bridge receives every batch, and the core drops the
duplicates.

An idle edge would not notice that its bridge is gone. So a bridge publishes a liveness probe when it starts, when it
stops, and as its last will. Edges answer with a new handshake.

paho-mqtt runs its own thread, whose callbacks only pass work to the event loop. Each connection has a new client and
publishes with QoS 0, so that paho never queues anything.
"""

import asyncio
import secrets
import ssl
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

import structlog
from paho.mqtt.client import Client, ConnectFlags, DisconnectFlags, MQTTMessage
from paho.mqtt.enums import CallbackAPIVersion, MQTTErrorCode, MQTTProtocolVersion
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties
from paho.mqtt.reasoncodes import ReasonCode

from tidegate_bridge.errors import Chance
from tidegate_bridge.status.edge_roster import EDGES_MAX
from tidegate_bridge.uplink.batch_intake import BridgeStopping
from tidegate_bridge.uplink.service import UplinkService
from tidegate_runtime.address import Address, MqttUrl
from tidegate_runtime.backoff import Backoff
from tidegate_runtime.daemon_threads import on_daemon_thread
from tidegate_runtime.tls.identity import ClientTls, tls_failure
from tidegate_wire.errors import ConfigError, UnreachableError
from tidegate_wire.uplink.topics import FROM_EDGE, PREFIX, ROLL_CALL, UplinkKind, filter_for, parse_topic, topic

SHARE_GROUP: Final = "tidegate-bridge"
RECEIVE_MAXIMUM: Final = 64
"""How many unacknowledged messages the broker may send.

At 10 ms a commit, that allows 6,400 batches/s. An MQTT 3.1.1 broker has its own limit (20 in mosquitto).
"""

HANDED_OVER_MAX: Final = 1_024
"""The most messages from paho's thread that wait for the event loop.

Only a flood of QoS 0 reaches it, and is dropped.
"""

PACKET_SPARE_BYTES: Final = 64 * 1024
KEEP_ALIVE_S: Final = 30
HANDSHAKE_TIMEOUT_S: Final = 5.0
"""The timeout for each of TCP, CONNACK and SUBACK. A broker on a slow link answers in a fraction of it."""
PROBE_TIMEOUT_S: Final = 2.0
"""How long the test message may take through the broker before the bridge stops using shared subscriptions."""

RECONNECT_MS: Final = Backoff(first=200, longest=30_000)

_REFUSED: Final = 0x80
_UNSUPPORTED_PROTOCOL: Final = 0x84
_OTHER_PROTOCOL: Final = {
    MQTTProtocolVersion.MQTTv5: MQTTProtocolVersion.MQTTv311,
    MQTTProtocolVersion.MQTTv311: MQTTProtocolVersion.MQTTv5,
}

_log = structlog.get_logger()


class BrokerUnreachable(UnreachableError):  # noqa: N818  # says what happened
    """The broker does not answer, or refuses the bridge."""


class ProtocolRefused(BrokerUnreachable):
    """The broker does not speak MQTT 5."""


class BrokerTransport:
    """Subscribes at a broker for as long as `run` runs, over as many connections as it takes."""

    def __init__(
        self, broker: MqttUrl, *, tls: ClientTls | None, shared: bool, batch_bytes_max: int, chance: Chance
    ) -> None:
        self._broker = broker.address
        self._login = (broker.username, broker.password)
        self._tls = tls
        self._shared = shared
        self._tries_polls = True
        self._hears_polls = False
        self._packet_bytes_max = batch_bytes_max + PACKET_SPARE_BYTES
        self._chance = chance
        self._client_id = f"tidegate-bridge-{secrets.token_hex(6)}"
        self._protocol = MQTTProtocolVersion.MQTTv5
        self._connection: _Connection | None = None

    @property
    def is_up(self) -> bool:
        """Whether it is subscribed at the broker."""
        return self._connection is not None

    def publish(self, topic: str, payload: bytes) -> None:
        """Send a message if there is a connection. If it is lost, the edge asks again."""
        if self._connection is not None and (self._hears_polls or not topic.endswith(f"/{UplinkKind.COMMAND}")):
            self._connection.publish(topic, payload)

    def forget(self, edge: str) -> None:
        """Clear an edge's retained report at the broker.

        If this message is lost, the next subscription shows the report again.
        """
        if self._connection is not None:
            self._connection.publish(topic(edge, UplinkKind.STATUS_REPORT), b"", retain=True)

    async def run(self, service: UplinkService, on_ready: Callable[[], None]) -> None:
        """Receive uplinks until cancelled. `on_ready` is called once the first subscriptions are granted."""
        failures = 0
        ready = False
        calls_roll = True
        logged = ""
        while True:
            connection = _Connection(self._client_id, self._login, self._protocol, self._packet_bytes_max)
            if calls_roll:
                connection.set_will(ROLL_CALL)
            try:
                await connection.open(self._broker, self._tls)
                is_shared = await self._subscribe(connection)
                self._connection = connection
                failures, logged = 0, ""
                connection.say_will()
                _log.info("broker_connected", broker=str(self._broker), protocol=self._protocol.name, shared=is_shared)
                if not ready:
                    ready = True
                    on_ready()
                await connection.hand_over(service)
            except ProtocolRefused:
                self._protocol = MQTTProtocolVersion.MQTTv311
                continue
            except BrokerUnreachable as error:
                failures += 1
                if connection.is_misunderstood:
                    self._protocol = _OTHER_PROTOCOL[self._protocol]
                if connection.is_refused:  # perhaps for the will's topic
                    calls_roll = not calls_roll
                if logged != str(error):
                    logged = str(error)
                    _log.warning("broker_unreachable", broker=str(self._broker), reason=str(error))
            finally:
                self._connection = None
                connection.say_will()
                await connection.close()
            await asyncio.sleep(RECONNECT_MS.jittered(failures, self._chance) / 1000)

    async def _subscribe(self, connection: _Connection) -> bool:
        """Subscribe to what edges send; returns whether it is shared with other bridges."""
        is_shared = self._shared and await self._can_share(connection)
        if self._shared and not is_shared:
            _log.warning(
                "shared_subscription_unavailable",
                broker=str(self._broker),
                hint="every bridge will receive every batch; shared_subscription = false silences this warning",
            )
        prefix = f"$share/{SHARE_GROUP}/" if is_shared else ""
        if is_shared:  # a shared subscription delivers no retained messages, such as wills that no bridge has received
            connection.ask_for_retained(filter_for(UplinkKind.STATUS_REPORT))
        for kind in FROM_EDGE:
            if kind is not UplinkKind.POLL and not await connection.subscribe(prefix + filter_for(kind)):
                raise BrokerUnreachable(f"the broker refuses the subscription to {filter_for(kind)}")
        await self._subscribe_to_polls(connection, prefix)
        return is_shared

    async def _subscribe_to_polls(self, connection: _Connection, prefix: str) -> None:
        """Subscribe to polls, which older broker ACLs may forbid.

        If the broker disconnects, the next connection omits them.
        """
        tries, self._tries_polls = self._tries_polls, False
        self._hears_polls = tries and await connection.subscribe(prefix + filter_for(UplinkKind.POLL))
        self._tries_polls = True
        if not self._hears_polls:
            reason = f"the broker refuses the subscription to {filter_for(UplinkKind.POLL)}"
            _log.warning("commands_not_carried", reason=reason, hint="events are still forwarded")

    async def _can_share(self, connection: _Connection) -> bool:
        """Test shared subscriptions, by sending a message through one that no other client has."""
        own_topic = f"{PREFIX}/{self._client_id}/{UplinkKind.COMMAND}"
        try:
            granted = await connection.subscribe(f"$share/{self._client_id}/{own_topic}")
        except BrokerUnreachable:
            # Some brokers close the connection instead of refusing: without shared subscriptions from now on.
            self._shared = False
            raise
        if not granted:
            return False
        return await connection.comes_back(own_topic)


class _Message(NamedTuple):
    topic: str
    payload: bytes
    message_id: int
    qos: int
    is_retained: bool


class _Connection:
    """One connection to the broker, from its CONNECT to its end."""

    def __init__(
        self, client_id: str, login: tuple[str | None, str | None], protocol: MQTTProtocolVersion, packet_bytes_max: int
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._protocol = protocol
        self._packet_bytes_max = packet_bytes_max
        self._messages: deque[_Message] = deque()
        self.is_refused = False
        self._will_topic: str | None = None
        self._dropped = 0
        self._is_open = False
        self._has_connack = False
        self._has_tls = False
        self._loss: str | None = None
        self._changed = asyncio.Event()
        """Something arrived, or the connection was lost."""
        self._connected: asyncio.Future[None] = self._loop.create_future()
        self._granted: dict[int, asyncio.Future[bool]] = {}
        client = Client(
            CallbackAPIVersion.VERSION2,
            client_id=client_id,
            protocol=protocol,
            clean_session=None if protocol is MQTTProtocolVersion.MQTTv5 else True,
            manual_ack=True,
            reconnect_on_failure=False,
        )
        client.username_pw_set(*login)
        client.connect_timeout = HANDSHAKE_TIMEOUT_S
        client.on_connect = self._on_connect
        client.on_disconnect = self._on_disconnect
        client.on_subscribe = self._on_subscribe
        client.on_message = self._on_message
        self._client = client

    @property
    def is_misunderstood(self) -> bool:
        """Whether the broker accepted the connection and then stayed silent, perhaps because it supports only the other
        MQTT version.
        """
        return self._is_open and not self._has_connack

    def set_will(self, topic: str) -> None:
        """Set the last will on this topic. Call it before `open`."""
        self._will_topic = topic
        self._client.will_set(topic, b"{}")

    def say_will(self) -> None:
        """Publish the will now, if there is one."""
        if self._will_topic is not None:
            self.publish(self._will_topic, b"{}")

    def ask_for_retained(self, topic_filter: str) -> None:
        """Fetch retained messages by subscribing briefly."""
        self._client.subscribe(topic_filter, 0)
        self._client.unsubscribe(topic_filter)

    async def open(self, broker: Address, tls: ClientTls | None) -> None:
        """Connect, with TLS if there is an identity.

        Raises:
            ProtocolRefused: the broker does not speak this version of MQTT.
            BrokerUnreachable: it does not answer, or refuses.
        """
        options: dict[str, Any] = {}
        if self._protocol is MQTTProtocolVersion.MQTTv5:
            properties = Properties(PacketTypes.CONNECT)  # type: ignore[no-untyped-call] # paho types only a part
            properties.ReceiveMaximum = RECEIVE_MAXIMUM
            properties.MaximumPacketSize = self._packet_bytes_max
            options = {"clean_start": True, "properties": properties}
        try:
            if tls is not None:
                self._client.tls_set_context(tls.client_context())
                self._has_tls = True
            connect = partial(self._client.connect, broker.host, broker.port, KEEP_ALIVE_S, **options)
            await on_daemon_thread(connect, "broker-connect")
        except ConfigError as error:  # files that were changed since the start, and are wrong now
            raise BrokerUnreachable(str(error)) from error
        except ssl.SSLError as error:
            raise BrokerUnreachable(f"no TLS with the broker at {broker}: {tls_failure(error)}") from error
        except OSError as error:
            raise BrokerUnreachable(f"the broker at {broker} can't be reached: {error}") from error
        self._is_open = True
        self._client.loop_start()
        await _answered(self._connected)

    async def subscribe(self, topic_filter: str) -> bool:
        """Subscribe with QoS 1; whether the broker grants it.

        Raises:
            BrokerUnreachable: it does not answer.
        """
        code, message_id = self._client.subscribe(topic_filter, 1)
        if code is not MQTTErrorCode.MQTT_ERR_SUCCESS or message_id is None:
            raise BrokerUnreachable(self._loss or f"the connection was lost: {code.name}")
        granted = self._granted.setdefault(message_id, self._loop.create_future())
        return await _answered(granted)

    async def comes_back(self, topic: str) -> bool:
        """Publish on a subscribed topic, and return whether the message is delivered back.

        Raises:
            BrokerUnreachable: the connection was lost.
        """
        self._client.publish(topic, b"")
        try:
            async with asyncio.timeout(PROBE_TIMEOUT_S):
                while not any(message.topic == topic for message in self._messages):
                    await self._change()
        except TimeoutError:
            return False
        return True

    def publish(self, topic: str, payload: bytes, *, retain: bool = False) -> None:
        """Send with QoS 0; lost if the connection is."""
        self._client.publish(topic, payload, retain=retain)

    async def hand_over(self, service: UplinkService) -> None:
        """Give what arrives to the service, until the connection is lost.

        Raises:
            BrokerUnreachable: the connection was lost.
        """
        while True:
            while self._messages:
                message = self._messages.popleft()
                parsed = parse_topic(message.topic)
                if parsed is None or parsed[1] not in FROM_EDGE:
                    self._acknowledge(message)
                    continue
                if not service.batches.has_room:
                    try:
                        await service.batches.room()
                    except BridgeStopping:
                        await asyncio.Event().wait()  # answers keep going out until the caller cancels this
                service.receive(
                    *parsed, message.payload, partial(self._acknowledge, message), is_retained=message.is_retained
                )
            await self._change()

    async def close(self) -> None:
        """Disconnect, and wait for paho's thread to end."""
        self._client.disconnect()
        with suppress(AttributeError):  # paho raises this if its thread ends during the call
            await asyncio.to_thread(self._client.loop_stop)
        # paho closes its sockets when the client is freed, so no reference cycle may delay that.
        self._client.on_connect = self._client.on_disconnect = None
        self._client.on_subscribe = self._client.on_message = None
        for future in self._handshakes():
            if not future.cancel() and not future.cancelled():
                future.exception()  # nobody waits for it any more

    def _acknowledge(self, message: _Message) -> None:
        self._client.ack(message.message_id, message.qos)

    def _handshakes(self) -> list[asyncio.Future[Any]]:
        return [self._connected, *self._granted.values()]

    async def _change(self) -> None:
        """Return when something arrived.

        Raises:
            BrokerUnreachable: the connection was lost.
        """
        self._changed.clear()
        if self._loss is None:
            await self._changed.wait()
        if self._loss is not None:
            raise BrokerUnreachable(self._loss)

    # These run in paho's thread, and only pass work to the event loop.

    def _on_connect(
        self, _client: Client, _data: Any, _flags: ConnectFlags, reason: ReasonCode, _properties: Properties | None
    ) -> None:
        self._loop.call_soon_threadsafe(self._take_connack, reason)

    def _on_disconnect(
        self, _client: Client, _data: Any, _flags: DisconnectFlags, reason: ReasonCode, _properties: Properties | None
    ) -> None:
        why = "the broker closed it, or the link broke" if reason.value == _REFUSED else reason  # paho's "unspecified"
        self._loop.call_soon_threadsafe(self._take_loss, f"the connection was lost: {why}")

    def _on_subscribe(
        self, _client: Client, _data: Any, mid: int, reasons: list[ReasonCode], _properties: Properties | None
    ) -> None:
        self._loop.call_soon_threadsafe(self._take_suback, mid, reasons[0].value < _REFUSED)

    def _on_message(self, _client: Client, _data: Any, message: MQTTMessage) -> None:
        self._loop.call_soon_threadsafe(self._take_message, message)

    # In the event loop

    def _take_connack(self, reason: ReasonCode) -> None:
        self._has_connack = True
        if self._connected.done():
            return
        if reason.value < _REFUSED:
            self._connected.set_result(None)
        elif reason.value == _UNSUPPORTED_PROTOCOL and self._protocol is MQTTProtocolVersion.MQTTv5:
            self._connected.set_exception(ProtocolRefused("the broker does not speak MQTT 5"))
        else:
            self.is_refused = True
            self._connected.set_exception(BrokerUnreachable(f"the broker refuses the connection: {reason}"))

    def _take_loss(self, reason: str) -> None:
        if not self._has_connack and self._has_tls:  # paho does not tell why TLS ended
            reason = f"{reason}; the broker's log says whether it accepts our certificate"
        self._loss = reason
        self._changed.set()
        for future in self._handshakes():
            if not future.done():
                future.set_exception(BrokerUnreachable(reason))

    def _take_suback(self, message_id: int, granted: bool) -> None:
        future = self._granted.setdefault(message_id, self._loop.create_future())
        if not future.done():
            future.set_result(granted)

    def _take_message(self, message: MQTTMessage) -> None:
        if len(self._messages) >= HANDED_OVER_MAX + (EDGES_MAX if message.retain else 0):
            if self._dropped == 0:
                _log.warning("broker_floods", handed_over_max=HANDED_OVER_MAX)
            self._dropped += 1
            return
        try:
            topic = message.topic
        except UnicodeDecodeError:
            topic = ""
        self._messages.append(_Message(topic, bytes(message.payload), message.mid, message.qos, bool(message.retain)))
        self._changed.set()


async def _answered[R](future: asyncio.Future[R]) -> R:
    """The broker's answer.

    Raises:
        BrokerUnreachable: it does not come in time, or the connection was lost.
    """
    try:
        async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
            return await future
    except TimeoutError as error:
        raise BrokerUnreachable(f"the broker did not answer in {HANDSHAKE_TIMEOUT_S:g} s") from error
