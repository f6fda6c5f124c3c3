"""Defines the 27 MQTT 5 properties (section 2.2.2) and the packets that may carry them, and their encoding."""

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, IntEnum, auto
from typing import Any, Final, NamedTuple

from tidegate_wire.mqtt.errors import MalformedPacketError, OverLimitError, ProtocolViolationError, ReasonCode
from tidegate_wire.mqtt.primitives import Reader, encode_binary, encode_string, encode_varint


class PacketType(IntEnum):
    """The upper four bits of a packet's first byte."""

    CONNECT = 1
    CONNACK = 2
    PUBLISH = 3
    PUBACK = 4
    PUBREC = 5
    PUBREL = 6
    PUBCOMP = 7
    SUBSCRIBE = 8
    SUBACK = 9
    UNSUBSCRIBE = 10
    UNSUBACK = 11
    PINGREQ = 12
    PINGRESP = 13
    DISCONNECT = 14
    AUTH = 15


WILL: Final = 0
"""Used in place of a packet type for the properties of a will."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Properties:
    """The properties of a packet or a will. None or empty means absent. Intervals are in seconds."""

    payload_format_indicator: int | None = None
    message_expiry_interval_s: int | None = None
    content_type: str | None = None
    response_topic: str | None = None
    correlation_data: bytes | None = None
    subscription_identifiers: tuple[int, ...] = ()
    session_expiry_interval_s: int | None = None
    assigned_client_identifier: str | None = None
    server_keep_alive_s: int | None = None
    authentication_method: str | None = None
    authentication_data: bytes | None = None
    request_problem_information: int | None = None
    will_delay_interval_s: int | None = None
    request_response_information: int | None = None
    response_information: str | None = None
    server_reference: str | None = None
    reason_string: str | None = None
    receive_maximum: int | None = None
    topic_alias_maximum: int | None = None
    topic_alias: int | None = None
    maximum_qos: int | None = None
    retain_available: int | None = None
    user_properties: tuple[tuple[str, str], ...] = ()
    maximum_packet_size: int | None = None
    wildcard_subscription_available: int | None = None
    subscription_identifier_available: int | None = None
    shared_subscription_available: int | None = None


NO_PROPERTIES: Final = Properties()

USER_PROPERTIES_MAX: Final = 100
"""The most user properties in a packet. One can take five bytes on the wire and 200 in memory. Real messages have far
fewer than this.
"""
_REPEATS_MAX: Final = {"user_properties": USER_PROPERTIES_MAX, "subscription_identifiers": 1_000}


class _Kind(Enum):
    FLAG = auto()
    """A byte that is 0 or 1."""
    U16 = auto()
    U32 = auto()
    VARINT = auto()
    STRING = auto()
    BINARY = auto()
    PAIR = auto()


class _Property(NamedTuple):
    identifier: int
    name: str
    kind: _Kind
    packets: frozenset[int]
    may_be_zero: bool = True
    may_repeat: bool = False


def _in(*packets: int) -> frozenset[int]:
    return frozenset(packets)


_T = PacketType
_MESSAGE = _in(_T.PUBLISH, WILL)
_EVERY_PACKET = _in(WILL, *(kind for kind in PacketType if kind not in (_T.PINGREQ, _T.PINGRESP)))
_ANSWERS = _in(_T.CONNACK, _T.PUBACK, _T.PUBREC, _T.PUBREL, _T.PUBCOMP, _T.SUBACK, _T.UNSUBACK, _T.DISCONNECT, _T.AUTH)

# MQTT 5, table 2-4.
_PROPERTIES: Final = (
    _Property(0x01, "payload_format_indicator", _Kind.FLAG, _MESSAGE),
    _Property(0x02, "message_expiry_interval_s", _Kind.U32, _MESSAGE),
    _Property(0x03, "content_type", _Kind.STRING, _MESSAGE),
    _Property(0x08, "response_topic", _Kind.STRING, _MESSAGE),
    _Property(0x09, "correlation_data", _Kind.BINARY, _MESSAGE),
    _Property(0x0B, "subscription_identifiers", _Kind.VARINT, _in(_T.PUBLISH, _T.SUBSCRIBE), False, True),
    _Property(0x11, "session_expiry_interval_s", _Kind.U32, _in(_T.CONNECT, _T.CONNACK, _T.DISCONNECT)),
    _Property(0x12, "assigned_client_identifier", _Kind.STRING, _in(_T.CONNACK)),
    _Property(0x13, "server_keep_alive_s", _Kind.U16, _in(_T.CONNACK)),
    _Property(0x15, "authentication_method", _Kind.STRING, _in(_T.CONNECT, _T.CONNACK, _T.AUTH)),
    _Property(0x16, "authentication_data", _Kind.BINARY, _in(_T.CONNECT, _T.CONNACK, _T.AUTH)),
    _Property(0x17, "request_problem_information", _Kind.FLAG, _in(_T.CONNECT)),
    _Property(0x18, "will_delay_interval_s", _Kind.U32, _in(WILL)),
    _Property(0x19, "request_response_information", _Kind.FLAG, _in(_T.CONNECT)),
    _Property(0x1A, "response_information", _Kind.STRING, _in(_T.CONNACK)),
    _Property(0x1C, "server_reference", _Kind.STRING, _in(_T.CONNACK, _T.DISCONNECT)),
    _Property(0x1F, "reason_string", _Kind.STRING, _ANSWERS),
    _Property(0x21, "receive_maximum", _Kind.U16, _in(_T.CONNECT, _T.CONNACK), False),
    _Property(0x22, "topic_alias_maximum", _Kind.U16, _in(_T.CONNECT, _T.CONNACK)),
    _Property(0x23, "topic_alias", _Kind.U16, _in(_T.PUBLISH), False),
    _Property(0x24, "maximum_qos", _Kind.FLAG, _in(_T.CONNACK)),
    _Property(0x25, "retain_available", _Kind.FLAG, _in(_T.CONNACK)),
    _Property(0x26, "user_properties", _Kind.PAIR, _EVERY_PACKET, True, True),
    _Property(0x27, "maximum_packet_size", _Kind.U32, _in(_T.CONNECT, _T.CONNACK), False),
    _Property(0x28, "wildcard_subscription_available", _Kind.FLAG, _in(_T.CONNACK)),
    _Property(0x29, "subscription_identifier_available", _Kind.FLAG, _in(_T.CONNACK)),
    _Property(0x2A, "shared_subscription_available", _Kind.FLAG, _in(_T.CONNACK)),
)
_ALLOWED: Final = {
    packet: {entry.identifier: entry for entry in _PROPERTIES if packet in entry.packets}
    for packet in (WILL, *PacketType)
}
_NUMBER_BYTES: Final = {_Kind.FLAG: 1, _Kind.U16: 2, _Kind.U32: 4}
_STRING, _BINARY, _PAIR = _Kind.STRING, _Kind.BINARY, _Kind.PAIR
_TRUNCATED: Final = "a property is longer than the property section"


def decode_properties(reader: Reader, packet: int) -> Properties:
    """Read a property section. `packet` is its PacketType, or WILL.

    Raises:
        MalformedPacketError: a property is unknown, is not allowed in `packet`, or is truncated.
        ProtocolViolationError: a property occurs twice, or has a value that the specification forbids.
    """
    section = reader.take(reader.varint())
    if not section:
        return NO_PROPERTIES
    fields = decode_property_fields(section, packet, reader.text)
    if packet == PacketType.SUBSCRIBE and len(fields.get("subscription_identifiers", ())) > 1:
        raise ProtocolViolationError("the property subscription_identifiers occurs twice")
    if "authentication_data" in fields and "authentication_method" not in fields:
        raise ProtocolViolationError("authentication_data without authentication_method")
    return Properties(**fields)


def decode_property_fields(section: bytes, packet: int, text: Callable[[bytes], str]) -> dict[str, Any]:
    """Decode a property section without its length. The keys are the field names of `Properties`.

    Raises:
        MqttError: as for `decode_properties`.
    """
    allowed, end, at = _ALLOWED[packet], len(section), 0
    fields: dict[str, Any] = {}
    value: Any
    try:
        while at < end:
            if (entry := allowed.get(section[at])) is None:
                raise MalformedPacketError(f"property 0x{section[at]:02x} is not allowed in this packet")
            _, name, kind, _, _, may_repeat = entry
            if kind is _STRING or kind is _PAIR or kind is _BINARY:
                start = at + 3
                at = start + section[at + 1] * 256 + section[at + 2]
                value = section[start:at] if kind is _BINARY else text(section[start:at])
                if kind is _PAIR:
                    start = at + 2
                    at = start + section[at] * 256 + section[at + 1]
                    value = value, text(section[start:at])
            else:
                value, at = _decode_number(section, at + 1, entry)
            if name not in fields:
                fields[name] = (value,) if may_repeat else value
            elif not may_repeat:
                raise ProtocolViolationError(f"the property {name} occurs twice")
            elif len(fields[name]) < _REPEATS_MAX[name]:
                fields[name] += (value,)
            else:
                excess = f"more than {_REPEATS_MAX[name]} {name.replace('_', ' ')}"
                raise OverLimitError(excess, ReasonCode.QUOTA_EXCEEDED)
    except IndexError:
        raise MalformedPacketError(_TRUNCATED) from None
    if at > end:
        raise MalformedPacketError(_TRUNCATED)
    return fields


def _decode_number(section: bytes, start: int, entry: _Property) -> tuple[int, int]:
    """Return the value of a numeric property, and the offset after it."""
    if entry.kind is _Kind.VARINT:
        reader = Reader(section, start, len(section))
        value, end = reader.varint(), reader.offset
    elif (end := start + _NUMBER_BYTES[entry.kind]) <= len(section):
        value = int.from_bytes(section[start:end])
    else:
        raise MalformedPacketError(_TRUNCATED)
    if entry.kind is _Kind.FLAG and value > 1:
        raise ProtocolViolationError(f"{entry.name} is {value}, not 0 or 1")
    if value == 0 and not entry.may_be_zero:
        reason = ReasonCode.TOPIC_ALIAS_INVALID if entry.name == "topic_alias" else ReasonCode.PROTOCOL_ERROR
        raise ProtocolViolationError(f"{entry.name} may not be 0", reason)
    return value, end


def encode_properties(properties: Properties, packet: int) -> bytes:
    """Encode a property section with its length. `packet` is its PacketType, or WILL.

    Raises:
        ValueError: `packet` may not carry one of them, or a value does not fit.
    """
    if properties is NO_PROPERTIES:
        return b"\0"
    out: list[bytes] = []
    for entry in _PROPERTIES:
        value = getattr(properties, entry.name)
        if value is None or value == ():
            continue
        if packet not in entry.packets:
            raise ValueError(f"{entry.name} is not allowed in packet {packet}")
        identifier = bytes((entry.identifier,))
        for single in value if entry.may_repeat else (value,):
            out += (identifier, _encode_value(entry, single))
    body = b"".join(out)
    return encode_varint(len(body)) + body


def _encode_value(entry: _Property, value: Any) -> bytes:
    if value == 0 and not entry.may_be_zero:
        raise ValueError(f"{entry.name} may not be 0")
    if entry.kind is _Kind.FLAG and value not in (0, 1):
        raise ValueError(f"{entry.name} is {value}, not 0 or 1")
    try:
        match entry.kind:
            case _Kind.STRING:
                return encode_string(value)
            case _Kind.BINARY:
                return encode_binary(value)
            case _Kind.PAIR:
                return encode_string(value[0]) + encode_string(value[1])
            case _Kind.U16:
                return int(value).to_bytes(2, "big")
            case _Kind.U32:
                return int(value).to_bytes(4, "big")
            case _Kind.VARINT:
                return encode_varint(value)
            case _Kind.FLAG:
                return int(value).to_bytes(1, "big")
    except OverflowError as error:
        raise ValueError(f"{entry.name}: {value} does not fit its field") from error
