"""Encodes and decodes the packets of MQTT 3.1, 3.1.1 and 5, and matches topic filters. It does no I/O.

A client calls `encode` for what it sends and feeds what it receives to a `Decoder`. The server is `tidegate_broker`.
"""

from tidegate_wire.mqtt.decode import Decoder
from tidegate_wire.mqtt.encode import encode
from tidegate_wire.mqtt.errors import MqttError
from tidegate_wire.mqtt.messages import ReceivedMessage
from tidegate_wire.mqtt.packets import ProtocolVersion

__all__ = ["Decoder", "MqttError", "ProtocolVersion", "ReceivedMessage", "encode"]
