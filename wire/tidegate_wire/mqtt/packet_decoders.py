"""Decodes the fields that follow the fixed header of each type of packet. `decode` finds where a packet ends.

Each function reads from a `Reader`, and raises an MqttError for anything that the specification forbids.
"""

from collections.abc import Callable
from typing import Final

from tidegate_wire.mqtt.errors import (
    ConnectReturnCode,
    MalformedPacketError,
    MqttError,
    ProtocolViolationError,
    ReasonCode,
    UnsupportedVersionError,
)
from tidegate_wire.mqtt.packets import (
    Ack,
    Auth,
    Connack,
    Connect,
    Disconnect,
    Packet,
    Pingreq,
    Pingresp,
    ProtocolVersion,
    Puback,
    Pubcomp,
    Pubrec,
    Pubrel,
    Suback,
    Subscribe,
    Subscription,
    Unsuback,
    Unsubscribe,
    Will,
)
from tidegate_wire.mqtt.primitives import Reader
from tidegate_wire.mqtt.properties import NO_PROPERTIES, WILL, PacketType, Properties, decode_properties
from tidegate_wire.mqtt.topics import check_topic_filter, check_topic_name


def decode_packet_id(reader: Reader, error: Callable[[str], MqttError] = ProtocolViolationError) -> int:
    """Read a packet id, which may not be 0. The specification names no `error` for that, so it follows mosquitto."""
    value = reader.u16()
    if value == 0:
        raise error("a packet id of 0")
    return value


def _reason(value: int) -> ReasonCode:
    try:
        return ReasonCode(value)
    except ValueError as error:
        raise ProtocolViolationError(f"0x{value:02x} is not a reason code") from error


def decode_protocol_level(reader: Reader) -> int:
    """Read the protocol name and level of a CONNECT. A bridging broker sets the level's highest bit."""
    name = reader.binary()
    level = reader.u8()
    if name not in (b"MQTT", b"MQIsdp"):
        raise MalformedPacketError(f"CONNECT names the protocol {name[:20]!r}, not MQTT")
    if level not in ((4, 0x84, 5) if name == b"MQTT" else (3, 0x83)):
        raise UnsupportedVersionError(
            f"protocol {name.decode()} level {level}; only MQTT 3.1, 3.1.1 and 5 are supported", level
        )
    return level


def decode_connect(reader: Reader, level: int) -> Connect:
    """Read the rest of a CONNECT after its protocol level."""
    v5, v31 = level == ProtocolVersion.V5, level & 0x7F == 3
    flags = reader.u8()
    has_will = bool(flags & 0x04)
    has_username, has_password = bool(flags & 0x80), bool(flags & 0x40)
    unused = 0x01 if has_will else 0x39  # the reserved bit, and without a will its QoS and RETAIN
    if (flags & unused and not v31) or flags & 0x18 == 0x18:
        raise MalformedPacketError(f"the flags of CONNECT are wrong: 0x{flags:02x}")
    if has_password and not has_username and not v5:
        raise MalformedPacketError("a password without a user name")
    keep_alive_s = reader.u16()
    properties = decode_properties(reader, PacketType.CONNECT) if v5 else NO_PROPERTIES
    connect = Connect(
        version=ProtocolVersion.V5 if v5 else ProtocolVersion.V311,
        is_v31=v31,
        is_bridge=level > 0x7F,
        clean_start=bool(flags & 0x02),
        keep_alive_s=keep_alive_s,
        properties=properties,
        client_id=_client_id(reader),
        will=_decode_will(reader, flags, v5) if has_will else None,
        # MQTT 3.1 lets a client announce these two and leave them out
        username=reader.string() if has_username and (reader.remaining or not v31) else None,
        password=reader.binary() if has_password and (reader.remaining or not v31) else None,
    )
    reader.expect_end()
    return connect


def _client_id(reader: Reader) -> str:
    raw = reader.binary()
    try:
        return reader.text(raw)
    except MalformedPacketError as error:
        raise ProtocolViolationError(f"the client id: {error}", ReasonCode.CLIENT_IDENTIFIER_NOT_VALID) from error


def _decode_will(reader: Reader, flags: int, v5: bool) -> Will:
    properties = decode_properties(reader, WILL) if v5 else NO_PROPERTIES
    topic = reader.string()
    check_topic_name(topic)
    if properties.response_topic is not None:
        check_topic_name(properties.response_topic)
    return Will(
        topic=topic,
        payload=reader.binary(),
        qos=flags >> 3 & 0x03,
        retain=bool(flags & 0x20),
        properties=properties,
    )


def _decode_connack(reader: Reader, v5: bool) -> Connack:
    flags = reader.u8()
    if flags > 1:
        raise MalformedPacketError(f"the flags of CONNACK are wrong: 0x{flags:02x}")
    value = reader.u8()
    if v5:
        return Connack(
            session_present=bool(flags),
            reason_code=_reason(value),
            properties=decode_properties(reader, PacketType.CONNACK),
        )
    try:
        return Connack(session_present=bool(flags), reason_code=ConnectReturnCode(value))
    except ValueError as error:
        raise MalformedPacketError(f"0x{value:02x} is not a return code of CONNACK") from error


def _reason_and_properties(reader: Reader, kind: PacketType, v5: bool) -> tuple[ReasonCode, Properties]:
    """Read the end of an acknowledgement, DISCONNECT or AUTH. Both fields are optional, and absent in MQTT 3.1.1."""
    if not v5 or not reader.remaining:
        return ReasonCode.SUCCESS, NO_PROPERTIES
    reason = _reason(reader.u8())
    return reason, decode_properties(reader, kind) if reader.remaining else NO_PROPERTIES


def _ack_decoder(make: Callable[..., Ack], kind: PacketType) -> Callable[[Reader, bool], Packet]:
    def decode(reader: Reader, v5: bool) -> Packet:
        packet_id = decode_packet_id(reader)
        reason, properties = _reason_and_properties(reader, kind, v5)
        return make(packet_id=packet_id, reason_code=reason, properties=properties)

    return decode


def _decode_subscribe(reader: Reader, v5: bool) -> Subscribe:
    packet_id = decode_packet_id(reader, MalformedPacketError)
    properties = decode_properties(reader, PacketType.SUBSCRIBE) if v5 else NO_PROPERTIES
    subscriptions: list[Subscription] = []
    while reader.remaining:
        topic_filter = reader.string()
        check_topic_filter(topic_filter)
        options = reader.u8()
        if options & 0x03 == 0x03 or options & (0xC0 if v5 else 0xFC) or options & 0x30 == 0x30:
            raise MalformedPacketError(f"the options of a subscription are wrong: 0x{options:02x}")
        subscriptions.append(
            Subscription(
                topic_filter=topic_filter,
                qos=options & 0x03,
                no_local=bool(options & 0x04),
                retain_as_published=bool(options & 0x08),
                retain_handling=options >> 4,
            )
        )
    if not subscriptions:
        raise ProtocolViolationError("a SUBSCRIBE without a topic filter")
    return Subscribe(packet_id=packet_id, subscriptions=tuple(subscriptions), properties=properties)


def _decode_suback(reader: Reader, v5: bool) -> Suback:
    packet_id = decode_packet_id(reader)
    properties = decode_properties(reader, PacketType.SUBACK) if v5 else NO_PROPERTIES
    reasons = tuple(map(_reason, reader.rest()))
    return Suback(packet_id=packet_id, reason_codes=reasons, properties=properties)


def _decode_unsubscribe(reader: Reader, v5: bool) -> Unsubscribe:
    packet_id = decode_packet_id(reader, MalformedPacketError)
    properties = decode_properties(reader, PacketType.UNSUBSCRIBE) if v5 else NO_PROPERTIES
    filters: list[str] = []
    while reader.remaining:
        filters.append(reader.string())
        check_topic_filter(filters[-1])
    if not filters:
        raise ProtocolViolationError("an UNSUBSCRIBE without a topic filter")
    return Unsubscribe(packet_id=packet_id, topic_filters=tuple(filters), properties=properties)


def _decode_unsuback(reader: Reader, v5: bool) -> Unsuback:
    packet_id = decode_packet_id(reader)
    if not v5:
        return Unsuback(packet_id=packet_id)
    properties = decode_properties(reader, PacketType.UNSUBACK)
    return Unsuback(packet_id=packet_id, reason_codes=tuple(map(_reason, reader.rest())), properties=properties)


def _decode_disconnect(reader: Reader, v5: bool) -> Disconnect:
    reason, properties = _reason_and_properties(reader, PacketType.DISCONNECT, v5)
    return Disconnect(reason_code=reason, properties=properties)


def _decode_auth(reader: Reader, v5: bool) -> Auth:
    reason, properties = _reason_and_properties(reader, PacketType.AUTH, v5)
    return Auth(reason_code=reason, properties=properties)


DECODERS: Final[dict[PacketType, Callable[[Reader, bool], Packet]]] = {
    PacketType.CONNACK: _decode_connack,
    PacketType.PUBACK: _ack_decoder(Puback, PacketType.PUBACK),
    PacketType.PUBREC: _ack_decoder(Pubrec, PacketType.PUBREC),
    PacketType.PUBREL: _ack_decoder(Pubrel, PacketType.PUBREL),
    PacketType.PUBCOMP: _ack_decoder(Pubcomp, PacketType.PUBCOMP),
    PacketType.SUBSCRIBE: _decode_subscribe,
    PacketType.SUBACK: _decode_suback,
    PacketType.UNSUBSCRIBE: _decode_unsubscribe,
    PacketType.UNSUBACK: _decode_unsuback,
    PacketType.PINGREQ: lambda _reader, _v5: Pingreq(),
    PacketType.PINGRESP: lambda _reader, _v5: Pingresp(),
    PacketType.DISCONNECT: _decode_disconnect,
    PacketType.AUTH: _decode_auth,
}
"""Each decoder is told whether the version is MQTT 5. CONNECT and PUBLISH need more state, so they are not here."""
