"""Holds the application messages that the decoder takes out of PUBLISH packets."""

from __future__ import annotations

from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import compress
from typing import Final

from tidegate_wire.columns import distinct, has_zero

_USER_PROPERTY_OVERHEAD_BYTES: Final = 200
"""What a user property takes in memory beside its text (measured: 175; a tuple and two strings)."""


@dataclass(slots=True)
class ReceivedMessage:
    """One PUBLISH from a client. Not frozen because a frozen dataclass takes three times as long to make; nobody
    changes one.
    """

    client_id: str
    topic: str
    """A topic name: valid UTF-8, not empty, without wildcards or U+0000; a topic alias is already resolved."""
    payload: bytes
    qos: int = 0
    retain: bool = False
    dup: bool = False
    """The client says that it sent this before."""
    packet_id: int = 0
    """1 to 65535, chosen by the client; 0 for QoS 0."""
    user_properties: tuple[tuple[str, str], ...] = ()
    """MQTT 5, as all that follow; the default stands for absent."""
    content_type: str | None = None
    response_topic: str | None = None
    correlation_data: bytes | None = None
    payload_format_indicator: int | None = None
    """0: bytes, 1: the payload is UTF-8."""
    message_expiry_interval_s: int | None = None
    is_will: bool = False
    """The broker published it for a client whose connection was lost."""

    @property
    def has_properties(self) -> bool:
        """Whether MQTT 5 says anything of it but when it expires."""
        return (
            bool(self.user_properties)
            or self.content_type is not None
            or self.response_topic is not None
            or self.correlation_data is not None
            or self.payload_format_indicator is not None
        )

    @property
    def content_bytes(self) -> int:
        """What it counts against limits of bytes: topic, payload and properties."""
        size = len(self.topic) + len(self.payload) + len(self.correlation_data or b"")
        size += len(self.content_type or "") + len(self.response_topic or "")
        for name, value in self.user_properties:
            size += len(name) + len(value) + _USER_PROPERTY_OVERHEAD_BYTES
        return size


class Burst:
    """Plain messages that came from one client in one read: QoS 0 or 1, without DUP, retain or properties.

    They stay in columns all the way to the disk, so that no step has to make an object for each.
    """

    __slots__ = ("client_id", "packet_ids", "payloads", "topics")

    def __init__(self, client_id: str, topics: list[str], payloads: list[bytes], packet_ids: Iterable[int]) -> None:
        self.client_id = client_id
        self.topics = topics
        self.payloads = payloads
        self.packet_ids = array("H", packet_ids)
        """0 for QoS 0."""

    def __len__(self) -> int:
        return len(self.payloads)

    def __iter__(self) -> Iterator[ReceivedMessage]:
        for topic, payload, packet_id in zip(self.topics, self.payloads, self.packet_ids, strict=True):
            yield ReceivedMessage(self.client_id, topic, payload, 1 if packet_id else 0, False, False, packet_id)

    def where(self, is_taken: Sequence[object]) -> Burst:
        """Those in whose place stands something true."""
        topics, payloads = list(compress(self.topics, is_taken)), list(compress(self.payloads, is_taken))
        return Burst(self.client_id, topics, payloads, compress(self.packet_ids, is_taken))

    def of_qos_1(self) -> Burst:
        """Those that are acknowledged."""
        return self.where(self.packet_ids) if has_zero(self.packet_ids) else self

    def on_topics(self, is_wanted: Callable[[str], bool]) -> Burst | None:
        """Those whose topic is wanted; None if there is none."""
        verdicts = set(map(is_wanted, distinct(self.topics)))
        if len(verdicts) > 1:
            return self.where(list(map(is_wanted, self.topics)))
        return self if True in verdicts else None


Arrival = ReceivedMessage | Burst
"""What a group is made of."""


def count_messages(arrival: Arrival) -> int:
    """How many it stands for."""
    return len(arrival.payloads) if isinstance(arrival, Burst) else 1


def messages_of(arrivals: Iterable[Arrival]) -> list[ReceivedMessage]:
    """One by one, in their order."""
    return [message for one in arrivals for message in (one if isinstance(one, Burst) else (one,))]
