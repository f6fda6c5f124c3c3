"""Defines every packet of MQTT 3.1.1 and 5 as a dataclass. `properties` is empty in 3.1.1."""

from dataclasses import dataclass
from enum import IntEnum
from typing import Final

from tidegate_wire.mqtt.errors import ConnectReturnCode, ReasonCode
from tidegate_wire.mqtt.properties import NO_PROPERTIES, Properties

PACKET_ID_MAX: Final = 65_535


class ProtocolVersion(IntEnum):
    """The protocol level in CONNECT."""

    V311 = 4
    V5 = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class Will:
    """The message that the broker publishes if a client leaves without DISCONNECT (MQTT 5, section 3.1.2.5)."""

    topic: str
    payload: bytes = b""
    qos: int = 0
    retain: bool = False
    properties: Properties = NO_PROPERTIES


@dataclass(frozen=True, slots=True, kw_only=True)
class Connect:
    """A client's first packet."""

    client_id: str
    version: ProtocolVersion = ProtocolVersion.V311
    clean_start: bool = True
    """Clean Session in 3.1.1."""
    keep_alive_s: int = 0
    will: Will | None = None
    username: str | None = None
    password: bytes | None = None
    properties: Properties = NO_PROPERTIES
    is_v31: bool = False
    """The client uses MQTT 3.1 (MQIsdp). Its other packets and its `version` are those of 3.1.1."""
    is_bridge: bool = False
    """The client is another broker. It sets the highest bit of the protocol level (mosquitto's `try_private`)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Connack:
    """The answer to CONNECT: a reason code in MQTT 5, a return code in 3.1.1."""

    session_present: bool = False
    reason_code: ReasonCode | ConnectReturnCode = ReasonCode.SUCCESS
    properties: Properties = NO_PROPERTIES


@dataclass(frozen=True, slots=True, kw_only=True)
class Publish:
    """A message, in either direction."""

    topic: str
    """May be empty in MQTT 5, where a topic alias names the topic."""
    payload: bytes = b""
    qos: int = 0
    retain: bool = False
    dup: bool = False
    packet_id: int = 0
    """0 for QoS 0."""
    properties: Properties = NO_PROPERTIES


@dataclass(frozen=True, slots=True)
class Oversized:
    """A PUBLISH that was skipped because it is above a limit."""

    head: Publish
    """The packet, possibly without its payload, its properties and the end of its topic."""
    size_bytes: int
    """The size of its payload."""
    reason: str
    reason_code: ReasonCode


@dataclass(frozen=True, slots=True, kw_only=True)
class Puback:
    """Answers a QoS 1 PUBLISH."""

    packet_id: int
    reason_code: ReasonCode = ReasonCode.SUCCESS
    properties: Properties = NO_PROPERTIES


@dataclass(frozen=True, slots=True, kw_only=True)
class Pubrec:
    """Answers a QoS 2 PUBLISH."""

    packet_id: int
    reason_code: ReasonCode = ReasonCode.SUCCESS
    properties: Properties = NO_PROPERTIES


@dataclass(frozen=True, slots=True, kw_only=True)
class Pubrel:
    """Answers PUBREC: the packet id will be free."""

    packet_id: int
    reason_code: ReasonCode = ReasonCode.SUCCESS
    properties: Properties = NO_PROPERTIES


@dataclass(frozen=True, slots=True, kw_only=True)
class Pubcomp:
    """Answers PUBREL: the packet id is free."""

    packet_id: int
    reason_code: ReasonCode = ReasonCode.SUCCESS
    properties: Properties = NO_PROPERTIES


@dataclass(frozen=True, slots=True, kw_only=True)
class Subscription:
    """One topic filter of a SUBSCRIBE, with its options (MQTT 5, section 3.8.3.1)."""

    topic_filter: str
    qos: int = 0
    no_local: bool = False
    retain_as_published: bool = False
    retain_handling: int = 0
    """Retained messages: 0 send, 1 send if the subscription is new, 2 don't send."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Subscribe:
    """A request for subscriptions."""

    packet_id: int
    subscriptions: tuple[Subscription, ...]
    properties: Properties = NO_PROPERTIES


@dataclass(frozen=True, slots=True, kw_only=True)
class Suback:
    """A reason code for each subscription of a SUBSCRIBE; 0x80 is the only error that 3.1.1 knows."""

    packet_id: int
    reason_codes: tuple[ReasonCode, ...]
    properties: Properties = NO_PROPERTIES


@dataclass(frozen=True, slots=True, kw_only=True)
class Unsubscribe:
    """A request to end subscriptions."""

    packet_id: int
    topic_filters: tuple[str, ...]
    properties: Properties = NO_PROPERTIES


@dataclass(frozen=True, slots=True, kw_only=True)
class Unsuback:
    """A reason code for each filter of an UNSUBSCRIBE; none in 3.1.1."""

    packet_id: int
    reason_codes: tuple[ReasonCode, ...] = ()
    properties: Properties = NO_PROPERTIES


@dataclass(frozen=True, slots=True)
class Pingreq:
    """A client's keep-alive request."""


@dataclass(frozen=True, slots=True)
class Pingresp:
    """The answer to PINGREQ."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Disconnect:
    """The last packet; from a server only in MQTT 5."""

    reason_code: ReasonCode = ReasonCode.SUCCESS
    properties: Properties = NO_PROPERTIES


@dataclass(frozen=True, slots=True, kw_only=True)
class Auth:
    """A step of an enhanced authentication, MQTT 5 only."""

    reason_code: ReasonCode = ReasonCode.SUCCESS
    properties: Properties = NO_PROPERTIES


Ack = Puback | Pubrec | Pubrel | Pubcomp
Packet = (
    Connect
    | Connack
    | Publish
    | Ack
    | Subscribe
    | Suback
    | Unsubscribe
    | Unsuback
    | Pingreq
    | Pingresp
    | Disconnect
    | Auth
)
