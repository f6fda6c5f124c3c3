"""Republishes Sparkplug births as retained messages under `$sparkplug/certificates/` (specification, chapter 10).

A host application that connects late learns the metrics of every node from them. They are kept in memory only: a node
publishes its births again whenever it reconnects.
"""

from collections.abc import Sequence
from typing import Final, Protocol

from tidegate_wire.mqtt.messages import Arrival, Burst
from tidegate_wire.sparkplug.topics import parse_topic

PREFIX: Final = "$sparkplug/certificates/"
RETAINED_BYTES_MAX: Final = 16 * 1024 * 1024
"""Beyond this, the oldest certificates are removed."""

_OVERHEAD_BYTES: Final = 1024
_TOPIC_BYTES_MAX: Final = 65_535


class Publisher(Protocol):
    """The part of the broker that this module uses."""

    def publish(self, topic: str, payload: bytes, *, qos: int = 0, retain: bool = False) -> None:
        """Deliver a message to subscribers, without storing it as an event."""


class SparkplugCertificates:
    """Retains the newest birth of each node and device."""

    def __init__(self, broker: Publisher, bytes_max: int = RETAINED_BYTES_MAX) -> None:
        self._broker = broker
        self._bytes_max = bytes_max
        self._sizes_bytes: dict[str, int] = {}
        self._size_bytes = 0

    def take(self, arrivals: Sequence[Arrival]) -> None:
        """Republish the births among these messages."""
        for one in arrivals:
            if not isinstance(one, Burst):
                if "BIRTH/" in one.topic:
                    self._retain(one.topic, one.payload)
            elif "BIRTH/" in "".join(one.topics):
                for topic, payload in zip(one.topics, one.payloads, strict=True):
                    self._retain(topic, payload)

    def _retain(self, birth_topic: str, payload: bytes) -> None:
        parsed, topic = parse_topic(birth_topic), PREFIX + birth_topic
        if parsed is None or not parsed.is_birth or len(topic.encode()) > _TOPIC_BYTES_MAX:
            return
        size_bytes = _OVERHEAD_BYTES + len(topic) + len(payload)
        self._size_bytes += size_bytes - self._sizes_bytes.pop(topic, 0)
        self._sizes_bytes[topic] = size_bytes
        self._broker.publish(topic, payload, retain=True)
        while self._size_bytes > self._bytes_max:
            oldest = next(iter(self._sizes_bytes))
            self._size_bytes -= self._sizes_bytes.pop(oldest)
            self._broker.publish(oldest, b"", retain=True)
