"""Checks what a CONNECT asks for, and builds the CONNACK that answers it."""

from collections.abc import Callable
from typing import NamedTuple

from tidegate_broker.limits import EndpointLimits
from tidegate_broker.sessions.wills import will_message
from tidegate_wire.mqtt.encode import encode
from tidegate_wire.mqtt.errors import ConnectReturnCode, ProtocolViolationError, ReasonCode
from tidegate_wire.mqtt.packets import Connack, Connect, ProtocolVersion
from tidegate_wire.mqtt.properties import Properties
from tidegate_wire.mqtt.topics import TopicNames


class Negotiation(NamedTuple):
    """The parameters that the client and the broker have agreed on."""

    connack: Connack
    keep_alive_s: int
    send_window: int
    """The QoS 1 and 2 messages that the broker may have in flight to the client."""


def choose_client_id(packet: Connect, limits: EndpointLimits, make_client_id: Callable[[], str]) -> str:
    """Return the client's id, or generate one if it sent none.

    Raises:
        ProtocolViolationError: the id is too long, or it is empty although the client needs one.
    """
    client_id = packet.client_id
    if not client_id:
        if packet.is_v31 or (packet.version is ProtocolVersion.V311 and not packet.clean_start):
            raise ProtocolViolationError("a session needs a client id", ReasonCode.CLIENT_IDENTIFIER_NOT_VALID)
        return make_client_id()
    if len(client_id.encode()) > limits.client_id_bytes_max:
        raise ProtocolViolationError(
            f"a client id of more than {limits.client_id_bytes_max} bytes", ReasonCode.CLIENT_IDENTIFIER_NOT_VALID
        )
    return client_id


def check_will(packet: Connect, client_id: str, limits: EndpointLimits, topics: TopicNames) -> None:
    """Check that a will can be published and is small enough to be stored.

    Raises:
        MqttError: the will is not acceptable.
    """
    will = packet.will
    if will is None:
        return
    if will.retain and packet.version is ProtocolVersion.V5 and not limits.retain_available:
        raise ProtocolViolationError(
            "the will is retained, but retain_available is off", ReasonCode.RETAIN_NOT_SUPPORTED
        )
    topics.decode(will.topic.encode())
    size = will_message(client_id, will).content_bytes
    if size > limits.will_bytes_max:
        raise ProtocolViolationError(
            f"the will has {size} bytes; the limit is {limits.will_bytes_max}", ReasonCode.QUOTA_EXCEEDED
        )


def session_expiry_s(packet: Connect, limits: EndpointLimits) -> int:
    """Return how long the session may outlive the connection. MQTT 3.1.1 offers only zero and unlimited."""
    longest = limits.session_expiry_max_s
    if packet.version is ProtocolVersion.V5:
        return min(packet.properties.session_expiry_interval_s or 0, longest)
    return 0 if packet.clean_start else longest


def agree(
    packet: Connect, client_id: str, expiry_s: int, limits: EndpointLimits, offers: tuple[tuple[str, str], ...] = ()
) -> Negotiation:
    """Build the CONNACK for an accepted client, without its Session Present flag. `offers` are its user properties.

    Raises:
        ProtocolViolationError: the CONNACK is above the client's Maximum Packet Size.
    """
    keep_alive_s = packet.keep_alive_s
    if packet.version is ProtocolVersion.V311:
        connack = Connack(reason_code=ConnectReturnCode.ACCEPTED)
        return Negotiation(connack, keep_alive_s, limits.inflight_max)
    asked = packet.properties
    if not 0 < keep_alive_s <= limits.keep_alive_max_s:
        keep_alive_s = limits.keep_alive_max_s
    granted = Properties(
        session_expiry_interval_s=None if expiry_s == (asked.session_expiry_interval_s or 0) else expiry_s,
        receive_maximum=limits.receive_maximum,
        maximum_packet_size=limits.packet_bytes_max,
        assigned_client_identifier=None if packet.client_id else client_id,
        retain_available=None if limits.retain_available else 0,
        topic_alias_maximum=limits.topic_alias_maximum,
        server_keep_alive_s=None if keep_alive_s == packet.keep_alive_s else keep_alive_s,
        user_properties=offers,
    )
    connack = Connack(properties=granted)
    if asked.maximum_packet_size and len(encode(connack, packet.version)) > asked.maximum_packet_size:
        raise ProtocolViolationError("CONNACK is above the client's Maximum Packet Size", ReasonCode.PACKET_TOO_LARGE)
    return Negotiation(connack, keep_alive_s, min(limits.inflight_max, asked.receive_maximum or limits.inflight_max))
