"""Represents a message that is queued for subscribers or in flight to them, and encodes it."""

from collections.abc import Callable
from enum import Enum, auto
from typing import Final, NamedTuple

from tidegate_wire.mqtt.encode import publish_parts
from tidegate_wire.mqtt.errors import ReasonCode
from tidegate_wire.mqtt.messages import ReceivedMessage
from tidegate_wire.mqtt.packets import ProtocolVersion
from tidegate_wire.mqtt.properties import NO_PROPERTIES, Properties

QUEUED_OVERHEAD_BYTES: Final = 300
"""The memory of a queued message without its topic and payload (measured: 290)."""

_V5: Final = ProtocolVersion.V5
_U32_MAX: Final = 0xFFFF_FFFF


class Scan(NamedTuple):
    """How far a new subscription has got through the retained messages."""

    start: str
    serial_max: int | None
    """Later messages reached the client when they were published. None if it may have missed some."""


class Unconfirmed(Enum):
    """How far a message of the host program had got when its connection ended, or when it expired."""

    QUEUED = auto()
    SENT = auto()
    """It may have reached the client."""


Receipt = Callable[[ReasonCode | Unconfirmed], None]
"""Gets the PUBACK's reason code, or PACKET_TOO_LARGE, or else how far the message has got."""


class Delivery:
    """A message on its way to subscribers. Those with the same subscription options share one, and its encoding."""

    __slots__ = ("_parts", "expires_at_s", "identifiers", "message", "page", "qos", "retain", "share", "size_bytes")

    def __init__(
        self, message: ReceivedMessage, qos: int, retain: bool, identifiers: tuple[int, ...], expires_at_s: float | None
    ) -> None:
        self.message = message
        self.qos = qos
        self.retain = retain
        self.identifiers = identifiers
        self.expires_at_s = expires_at_s
        self.size_bytes = message.content_bytes + QUEUED_OVERHEAD_BYTES
        """The size that counts against the limits of a queue."""
        self.share = ""
        """The filter of the shared subscription that it came through, if any."""
        self.page = 0
        """The page of the journal on which it was queued."""
        self._parts: tuple[ProtocolVersion, bytes, bytes] | None = None

    def parts(self, version: ProtocolVersion, now_s: float) -> tuple[ProtocolVersion, bytes, bytes]:
        """Return the version, and the PUBLISH in the two parts between which the packet id goes."""
        parts = self._parts
        if parts is not None and parts[0] is version and self.expires_at_s is None:
            return parts
        message, properties = self.message, NO_PROPERTIES
        if version is _V5 and (self.identifiers or self.expires_at_s is not None or message.has_properties):
            expiry_s = None if self.expires_at_s is None else max(1, round(self.expires_at_s - now_s))
            properties = Properties(
                payload_format_indicator=message.payload_format_indicator,
                message_expiry_interval_s=expiry_s and min(expiry_s, _U32_MAX),
                content_type=message.content_type,
                response_topic=message.response_topic,
                correlation_data=message.correlation_data,
                subscription_identifiers=self.identifiers,
                user_properties=message.user_properties,
            )
        first_byte = 0x30 | self.qos << 1 | self.retain
        head, tail = publish_parts(
            message.topic, message.payload, first_byte=first_byte, properties=properties, version=version
        )
        parts = self._parts = version, head, tail
        return parts
