"""One connection to the user's broker, with paho-mqtt. All calls block, and paho runs no thread of its own."""

import secrets
import ssl
import time
from typing import Any, Final

from paho.mqtt.client import Client
from paho.mqtt.enums import CallbackAPIVersion, MQTTErrorCode, MQTTProtocolVersion
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties
from paho.mqtt.reasoncodes import ReasonCode

from tidegate.errors import RefusedError
from tidegate_runtime.address import MqttUrl
from tidegate_sinks.mqtt.messages import Message
from tidegate_sinks.mqtt.refusals import Refusal
from tidegate_sinks.mqtt.settings import MqttSettings
from tidegate_sinks.settings import read_secret
from tidegate_sinks.target import TargetUnavailableError

CONNECT_TIMEOUT_S: Final = 5.0
KEEP_ALIVE_S: Final = 30
WINDOW_MAX: Final = 200
"""The most unacknowledged messages, if an MQTT 5 broker allows as many."""

WINDOW_MQTT_311: Final = 20
PACKET_BYTES_MAX: Final = 268_435_455

_UNSUPPORTED_PROTOCOL: Final = 0x84
_REFUSED_LOGINS: Final = frozenset({0x85, 0x86, 0x87, 0x8A, 0x8C})
LOAD_REASONS: Final = frozenset({0x89, 0x8B, 0x8D, 0x8E, 0x91, 0x93, 0x96, 0x97, 0x98, 0x9C, 0x9D, 0x9F, 0xA0})
"""The reasons in a PUBACK or DISCONNECT that blame the broker's state: busy, shutting down, a quota, a rate limit."""

_HINT: Final = "check --broker, and that the broker is running"


class MessageRefusedError(TargetUnavailableError):
    """The broker has not accepted a message. The message may be the cause, whatever the broker blames."""

    def __init__(self, reason: str, *, blames_load: bool = False, hint: str = "") -> None:
        super().__init__(reason, hint=hint)
        self.refusal = Refusal(reason, blames_load)


class ConnectionLostError(MessageRefusedError):
    """The broker closed the connection, or the network did."""


class ProtocolRefusedError(TargetUnavailableError):
    """The broker may not speak this version of MQTT."""


class _Client(Client):
    disconnect_reason: int | None = None

    def _handle_disconnect(self) -> None:
        """Keep the reason of the broker's DISCONNECT. paho 2.1 drops it from a packet without properties."""
        self.disconnect_reason = next(iter(self._in_packet["packet"]), None)
        super()._handle_disconnect()


class Connection:
    """A connection that is never reopened, so paho never retransmits and the caller alone decides the order."""

    def __init__(self, settings: MqttSettings, *, mqtt5: bool) -> None:
        """Connect.

        Raises:
            TargetUnavailableError: the broker is down.
            RefusedError: it refuses the login, or its certificate is not trusted.
        """
        self.window = WINDOW_MQTT_311
        self.packet_bytes_max = PACKET_BYTES_MAX
        self.acknowledgements: dict[int, ReasonCode] = {}
        """The PUBACKs by packet id. The caller removes them."""
        self.mqtt5 = mqtt5
        self._retains = settings.retain or settings.retain_as_published
        self._connack: tuple[ReasonCode, Properties] | None = None
        self._client = _Client(
            CallbackAPIVersion.VERSION2,
            client_id=settings.client_id or f"tidegate-sink-{secrets.token_hex(4)}",
            protocol=MQTTProtocolVersion.MQTTv5 if mqtt5 else MQTTProtocolVersion.MQTTv311,
            reconnect_on_failure=False,
        )
        try:
            self._connect(settings)
            self._accept_connack()
        except BaseException:
            self.close()
            raise

    def _connect(self, settings: MqttSettings) -> None:
        client, url = self._client, MqttUrl.parse(settings.broker)
        password_file = settings.broker_password_file
        client.username_pw_set(url.username, read_secret(password_file) if password_file else url.password)
        if tls := settings.broker_tls():
            client.tls_set_context(tls.client_context())
        client.connect_timeout = CONNECT_TIMEOUT_S
        client.max_inflight_messages = 0  # the caller keeps the window
        client.on_connect = self._on_connect
        client.on_publish = self._on_publish
        try:
            client.connect(url.address.host, url.address.port, keepalive=KEEP_ALIVE_S)
        except ssl.SSLCertVerificationError as error:
            raise RefusedError(
                f"the certificate of {url} is not trusted: {error.verify_message}",
                hint="check --broker-authorities, and the host name in --broker",
            ) from error
        except (OSError, ValueError) as error:
            raise TargetUnavailableError(getattr(error, "strerror", None) or str(error), hint=_HINT) from error

    def _accept_connack(self) -> None:
        deadline_s = time.monotonic() + CONNECT_TIMEOUT_S
        try:
            while self._connack is None and time.monotonic() < deadline_s:
                self.poll(0.1)
        except ConnectionLostError as error:
            if error.refusal.blames_load:
                raise TargetUnavailableError(str(error), hint=_HINT) from error
        if self._connack is None or self._connack[0].value == _UNSUPPORTED_PROTOCOL:
            raise ProtocolRefusedError("the broker did not accept the MQTT connection", hint=_HINT)
        reason, properties = self._connack
        if reason.value in _REFUSED_LOGINS:
            raise RefusedError(
                f"the broker refused the login: {reason}",
                hint="check the user name and the password in --broker, and --client-id",
            )
        if reason.is_failure:
            raise TargetUnavailableError(f"the broker refused the connection: {reason}", hint=_HINT)
        if getattr(properties, "MaximumQoS", 1) < 1:
            raise RefusedError("the broker accepts only QoS 0", hint="allow QoS 1, which at-least-once delivery needs")
        if self._retains and not getattr(properties, "RetainAvailable", 1):
            raise RefusedError(
                "the broker accepts no retained messages",
                hint="run the sink without --retain and --retain-as-published",
            )
        if self.mqtt5:
            self.window = min(getattr(properties, "ReceiveMaximum", WINDOW_MAX), WINDOW_MAX)
            self.packet_bytes_max = getattr(properties, "MaximumPacketSize", PACKET_BYTES_MAX)

    def publish(self, message: Message) -> int:
        """Send a message with QoS 1, and return its packet id."""
        properties = None
        if self.mqtt5:
            properties = Properties(PacketTypes.PUBLISH)  # type: ignore[no-untyped-call]
            properties.UserProperty = message.user_properties
            if message.content_type:
                properties.ContentType = message.content_type
            if message.expiry_s is not None:
                properties.MessageExpiryInterval = message.expiry_s
        return self._client.publish(message.topic, message.payload, 1, message.retain, properties).mid

    def poll(self, timeout_s: float) -> None:
        """Send and receive what is due. The keep-alive ends a connection to a broker that does not answer.

        Raises:
            ConnectionLostError: the connection is closed.
        """
        try:
            result = self._client.loop(timeout_s)
        except (ValueError, KeyError) as error:  # such as a reason code that the packet type does not allow
            raise ConnectionLostError(f"the broker sent a packet that is not valid MQTT: {error}") from error
        if (code := self._client.disconnect_reason) in LOAD_REASONS:
            reason = ReasonCode(PacketTypes.DISCONNECT, identifier=code)
            raise ConnectionLostError(f"the broker disconnected: {reason}", blames_load=True)
        if result == MQTTErrorCode.MQTT_ERR_KEEPALIVE:
            raise TargetUnavailableError("the broker stopped answering", hint=_HINT)
        if result != MQTTErrorCode.MQTT_ERR_SUCCESS or code is not None:
            raise ConnectionLostError("the connection to the broker was closed", hint=_HINT)

    def close(self) -> None:
        """Disconnect."""
        self._client.disconnect()
        self._client.on_connect = self._client.on_publish = None  # breaks the cycle, so paho frees its sockets now

    def _on_connect(self, _client: Client, _data: Any, _flags: Any, reason: ReasonCode, properties: Any) -> None:
        self._connack = (reason, properties)

    def _on_publish(self, _client: Client, _data: Any, packet_id: int, reason: ReasonCode, _properties: Any) -> None:
        self.acknowledgements[packet_id] = reason
