"""Tells an MQTT client why its certificate was rejected. TLS has alerts for that, but Python's ssl can't send them."""

import re
from typing import Final

from tidegate_wire.mqtt.encode import encode
from tidegate_wire.mqtt.errors import ReasonCode
from tidegate_wire.mqtt.packets import Connack, ProtocolVersion
from tidegate_wire.mqtt.properties import Properties

_CONNECT_V5: Final = re.compile(rb"\x10[\x80-\xff]{0,3}[\x00-\x7f]\x00\x04MQTT\x05")


def explain_refusal(first_bytes: bytes, reason: str) -> bytes:
    """Return a CONNACK with the reason if the client began an MQTT 5 CONNECT. MQTT 3.1.1 has no reason strings."""
    if _CONNECT_V5.match(first_bytes) is None:
        return b""
    connack = Connack(reason_code=ReasonCode.NOT_AUTHORIZED, properties=Properties(reason_string=reason))
    return encode(connack, ProtocolVersion.V5)
