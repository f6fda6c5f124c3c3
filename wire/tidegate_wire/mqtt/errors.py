"""Defines the reason codes (MQTT 5, section 2.4), and the errors that a peer's packets can cause.

TidegateError
+-- MqttError
    +-- MalformedPacketError           0x81, the bytes are not a packet of this version
    +-- PacketTooLargeError            0x95, its length is above the limit
    +-- UnsupportedVersionError        0x84, CONNECT asks for a protocol that is not spoken here
    +-- ProtocolViolationError         0x82 or the code given: a packet that may not come here and now
        +-- OverLimitError             the code given: MQTT allows it, a limit of ours does not
"""

from enum import IntEnum

from tidegate_wire.errors import TidegateError


class ReasonCode(IntEnum):
    """An MQTT 5 reason code, with the specification's name. Codes from 0x80 on are errors.

    0x00 also means Normal disconnection and Granted QoS 0. 0x01 and 0x02 mean Granted QoS 1 and 2.
    """

    SUCCESS = 0x00
    GRANTED_QOS_1 = 0x01
    GRANTED_QOS_2 = 0x02
    DISCONNECT_WITH_WILL = 0x04
    NO_MATCHING_SUBSCRIBERS = 0x10
    NO_SUBSCRIPTION_EXISTED = 0x11
    CONTINUE_AUTHENTICATION = 0x18
    RE_AUTHENTICATE = 0x19
    UNSPECIFIED_ERROR = 0x80
    MALFORMED_PACKET = 0x81
    PROTOCOL_ERROR = 0x82
    IMPLEMENTATION_SPECIFIC_ERROR = 0x83
    UNSUPPORTED_PROTOCOL_VERSION = 0x84
    CLIENT_IDENTIFIER_NOT_VALID = 0x85
    BAD_USER_NAME_OR_PASSWORD = 0x86
    NOT_AUTHORIZED = 0x87
    SERVER_UNAVAILABLE = 0x88
    SERVER_BUSY = 0x89
    BANNED = 0x8A
    SERVER_SHUTTING_DOWN = 0x8B
    BAD_AUTHENTICATION_METHOD = 0x8C
    KEEP_ALIVE_TIMEOUT = 0x8D
    SESSION_TAKEN_OVER = 0x8E
    TOPIC_FILTER_INVALID = 0x8F
    TOPIC_NAME_INVALID = 0x90
    PACKET_IDENTIFIER_IN_USE = 0x91
    PACKET_IDENTIFIER_NOT_FOUND = 0x92
    RECEIVE_MAXIMUM_EXCEEDED = 0x93
    TOPIC_ALIAS_INVALID = 0x94
    PACKET_TOO_LARGE = 0x95
    MESSAGE_RATE_TOO_HIGH = 0x96
    QUOTA_EXCEEDED = 0x97
    ADMINISTRATIVE_ACTION = 0x98
    PAYLOAD_FORMAT_INVALID = 0x99
    RETAIN_NOT_SUPPORTED = 0x9A
    QOS_NOT_SUPPORTED = 0x9B
    USE_ANOTHER_SERVER = 0x9C
    SERVER_MOVED = 0x9D
    SHARED_SUBSCRIPTIONS_NOT_SUPPORTED = 0x9E
    CONNECTION_RATE_EXCEEDED = 0x9F
    MAXIMUM_CONNECT_TIME = 0xA0
    SUBSCRIPTION_IDENTIFIERS_NOT_SUPPORTED = 0xA1
    WILDCARD_SUBSCRIPTIONS_NOT_SUPPORTED = 0xA2

    @property
    def is_error(self) -> bool:
        """Whether the request failed."""
        return self >= 0x80


class ConnectReturnCode(IntEnum):
    """The answer in a 3.1.1 CONNACK."""

    ACCEPTED = 0
    UNACCEPTABLE_PROTOCOL_VERSION = 1
    IDENTIFIER_REJECTED = 2
    SERVER_UNAVAILABLE = 3
    BAD_USER_NAME_OR_PASSWORD = 4
    NOT_AUTHORIZED = 5

    @classmethod
    def for_reason(cls, reason: ReasonCode) -> ConnectReturnCode:
        """Return the MQTT 3.1.1 return code that is closest to an MQTT 5 reason code."""
        return _RETURN_CODES.get(reason, cls.SERVER_UNAVAILABLE)


_RETURN_CODES = {
    ReasonCode.SUCCESS: ConnectReturnCode.ACCEPTED,
    ReasonCode.UNSUPPORTED_PROTOCOL_VERSION: ConnectReturnCode.UNACCEPTABLE_PROTOCOL_VERSION,
    ReasonCode.CLIENT_IDENTIFIER_NOT_VALID: ConnectReturnCode.IDENTIFIER_REJECTED,
    ReasonCode.BAD_USER_NAME_OR_PASSWORD: ConnectReturnCode.BAD_USER_NAME_OR_PASSWORD,
    ReasonCode.NOT_AUTHORIZED: ConnectReturnCode.NOT_AUTHORIZED,
}


class MqttError(TidegateError):
    """A peer broke the protocol; the connection can't go on."""

    def __init__(self, message: str, reason_code: ReasonCode) -> None:
        super().__init__(message)
        self.reason_code = reason_code


class MalformedPacketError(MqttError):
    """The bytes are not a packet of this protocol version."""

    def __init__(self, message: str) -> None:
        super().__init__(message, ReasonCode.MALFORMED_PACKET)


class PacketTooLargeError(MqttError):
    """A packet's header announces more bytes than the limit. Its body was not buffered."""

    def __init__(self, message: str) -> None:
        super().__init__(message, ReasonCode.PACKET_TOO_LARGE)


class UnsupportedVersionError(MqttError):
    """CONNECT asks for a protocol level other than 3 (3.1), 4 (3.1.1) and 5."""

    def __init__(self, message: str, level: int) -> None:
        super().__init__(message, ReasonCode.UNSUPPORTED_PROTOCOL_VERSION)
        self.level = level


class ProtocolViolationError(MqttError):
    """A packet is well-formed, but is not allowed in this state or with these values."""

    def __init__(self, message: str, reason_code: ReasonCode = ReasonCode.PROTOCOL_ERROR) -> None:
        super().__init__(message, reason_code)


class OverLimitError(ProtocolViolationError):
    """A packet is valid MQTT, but exceeds one of Tidegate's limits."""
