"""Holds the application messages that the decoder takes out of PUBLISH packets."""

from array import array
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import compress, groupby
from operator import attrgetter
from typing import Final

_USER_PROPERTY_OVERHEAD_BYTES: Final = 200
"""The memory of a user property without its text (measured: 175, for a tuple and two strings)."""


@dataclass(slots=True)
class ReceivedMessage:
    """One PUBLISH from a client. It is not frozen, because a frozen dataclass takes three times as long to create."""

    client_id: str
    topic: str
    """A topic name: valid UTF-8, not empty, without wildcards or U+0000; a topic alias is already resolved."""
    payload: bytes
    qos: int = 0
    retain: bool = False
    dup: bool = False
    """The client has marked the message as a retransmission."""
    packet_id: int = 0
    """1 to 65535, chosen by the client; 0 for QoS 0."""
    user_properties: tuple[tuple[str, str], ...] = ()
    """This and the following properties exist only in MQTT 5. The default means absent."""
    content_type: str | None = None
    response_topic: str | None = None
    correlation_data: bytes | None = None
    payload_format_indicator: int | None = None
    """0: bytes, 1: the payload is UTF-8."""
    message_expiry_interval_s: int | None = None
    is_will: bool = False
    """The broker published it for a client whose connection was lost."""
    topic_alias: int | None = field(default=None, compare=False)
    """The alias that the client sent with the topic, or in its place."""
    received_s: float = field(default=0.0, compare=False)
    """When the broker accepted the message for storing, by its monotonic clock."""
    is_resent: bool = field(default=False, compare=False)
    """It is a retained message that a bridged broker has sent again on connecting."""

    @property
    def has_properties(self) -> bool:
        """Whether the message has MQTT 5 properties other than its expiry and its topic alias."""
        return (
            bool(self.user_properties)
            or self.content_type is not None
            or self.response_topic is not None
            or self.correlation_data is not None
            or self.payload_format_indicator is not None
        )

    @property
    def content_bytes(self) -> int:
        """The size that counts against byte limits: topic, payload and properties."""
        size = len(self.topic) + len(self.payload)
        if self.content_type:
            size += len(self.content_type)
        if self.response_topic or self.correlation_data:
            size += len(self.response_topic or "") + len(self.correlation_data or b"")
        if self.user_properties:
            for name, value in self.user_properties:
                size += len(name) + len(value) + _USER_PROPERTY_OVERHEAD_BYTES
        return size


class Burst:
    """Messages of one client that arrived together without flags or properties. Its columns are stored compactly."""

    __slots__ = ("client_id", "packet_ids", "payloads", "received_s", "topics")

    def __init__(
        self,
        client_id: str,
        topics: list[str],
        payloads: list[bytes],
        packet_ids: Iterable[int],
        received_s: float = 0.0,
    ) -> None:
        self.received_s = received_s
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
        """Return the messages at the positions where `is_taken` is true."""
        topics, payloads = list(compress(self.topics, is_taken)), list(compress(self.payloads, is_taken))
        return Burst(self.client_id, topics, payloads, compress(self.packet_ids, is_taken), self.received_s)


Arrival = ReceivedMessage | Burst

BURST_MESSAGES_MIN: Final = 16
"""Fewer messages do not share enough to be stored as a burst."""

_client_id: Final = attrgetter("client_id")
_sender_and_extras: Final = attrgetter(
    "client_id",
    "received_s",
    "retain",
    "dup",
    "is_will",
    "user_properties",
    "content_type",
    "message_expiry_interval_s",
)


def find_bursts(messages: Sequence[ReceivedMessage]) -> Sequence[Arrival]:
    """Return the messages in their order, with each long run of plain messages from one client as a `Burst`."""
    if len(messages) - len(set(map(_client_id, messages))) < BURST_MESSAGES_MIN - 1:
        return messages
    arrivals: list[Arrival] = []
    for key, alike in groupby(messages, _sender_and_extras):
        run = list(alike)
        if len(run) >= BURST_MESSAGES_MIN and key[2:] == (False, False, False, (), None, None):
            topics, payloads = [one.topic for one in run], [one.payload for one in run]
            arrivals.append(Burst(key[0], topics, payloads, [one.packet_id for one in run], key[1]))
        else:
            arrivals += run
    return arrivals
