"""Holds the events of streams that have no room, so that their clients can go on with everything else. No I/O.

Local subscribers have these events, but they are not acknowledged. Each stream has a queue. While that queue is not
empty, the stream's further events join it, so nothing overtakes within a stream. When the stream has room again, its
events move to the intake a few at a time, so that they exceed its limit only a little.
"""

from collections import Counter, OrderedDict
from dataclasses import dataclass
from typing import Final, Protocol

from tidegate_broker.connections.intake import MESSAGE_OVERHEAD_BYTES, Intake
from tidegate_broker.connections.retransmissions import fingerprint
from tidegate_broker.limits import EndpointLimits
from tidegate_broker.storage.host import Host
from tidegate_wire.mqtt.messages import ReceivedMessage

RELEASE_BYTES_FIRST: Final = 16 * 1024
"""How much of a queue moves to the intake at first. The amount doubles for as long as the stream has room."""

_OVERHEAD_BYTES: Final = MESSAGE_OVERHEAD_BYTES + 350
"""The memory of a waiting event, with its places in the queue and in the index."""


class Owner(Protocol):
    """The publisher that is owed an event's acknowledgement."""

    def store_waiting(self, message: ReceivedMessage, now_s: float) -> None:
        """Add the event to the intake."""


@dataclass(slots=True, eq=False)
class _Event:
    message: ReceivedMessage
    owner: Owner | None
    """None for a will."""
    identity: str
    stream: str
    size_bytes: int


class WaitingEvents:
    """The events that wait for room in their streams."""

    def __init__(self, limits: EndpointLimits, host: Host, intake: Intake) -> None:
        self.queues: dict[str, OrderedDict[_Event, None]] = {}
        """The queues by stream. None of them is empty."""
        self._limits, self._host, self._intake = limits, host, intake
        self._index: dict[tuple[str, int], _Event] = {}
        """The events of QoS 1 and 2, by client id and fingerprint."""
        self._identity_bytes: Counter[str] = Counter()
        self._release_bytes: dict[str, int] = {}

    def holds_back(self, topic: str) -> bool:
        """Whether an event of this topic has to wait."""
        host = self._host
        return host.refuses(topic) or (host.is_event(topic) and host.stream_of(topic) in self.queues)

    def has_memory(self, identity: str, qos: int) -> bool:
        """Whether one more event of an identity may wait.

        QoS 0 gets only half of the memory, because its events can be dropped without pausing the client. The last
        quarter is for identities that hold very little.
        """
        intake, own_bytes = self._intake, self._identity_bytes[identity]
        total_max = self._limits.held_bytes_max
        if own_bytes > intake.small_bytes_max:
            total_max -= total_max // 4
        factor = 1 if qos else 2
        return factor * own_bytes < intake.share_bytes_max and factor * intake.waiting_bytes < total_max

    def add(self, message: ReceivedMessage, owner: Owner | None, identity: str) -> None:
        """Append an event to its stream's queue."""
        stream = self._host.stream_of(message.topic)
        event = _Event(message, owner, identity, stream, message.content_bytes + _OVERHEAD_BYTES)
        self.queues.setdefault(stream, OrderedDict())[event] = None
        self._identity_bytes[identity] += event.size_bytes
        self._intake.waiting_bytes += event.size_bytes
        if owner is not None and message.qos:
            self._index[message.client_id, fingerprint(message)] = event

    def takes_retransmission(self, message: ReceivedMessage, owner: Owner) -> bool:
        """Whether the message is a retransmission of a waiting event. Its acknowledgement then goes to `owner`."""
        event = self._index.get((message.client_id, fingerprint(message)))
        if event is not None and event.owner is not owner:
            event.owner = owner
            self.queues[event.stream].move_to_end(event)  # the client may have resent earlier ones that had left
        return event is not None

    def drop_unacknowledged(self, owner: Owner) -> None:
        """Drop a publisher's events of QoS 1 and 2, which its client will send again."""
        for event in [event for event in self._index.values() if event.owner is owner]:
            self._remove(event)

    def release(self, now_s: float) -> bool:
        """Move some events of each stream that has room to the intake. Call it at most once for each commit.

        Returns whether more events follow after the next commit.
        """
        for stream, queue in list(self.queues.items()):
            if not self._host.has_room or self._host.refuses(next(iter(queue)).message.topic):
                self._release_bytes.pop(stream, None)
                continue
            left_bytes = self._release_bytes.get(stream, RELEASE_BYTES_FIRST)
            self._release_bytes[stream] = min(2 * left_bytes, self._limits.group_bytes_max)
            while queue and left_bytes > 0:
                event = next(iter(queue))
                left_bytes -= event.size_bytes
                self._remove(event)
                if event.owner is None:
                    self._intake.add_will(event.message, now_s)
                else:
                    event.owner.store_waiting(event.message, now_s)
        return bool(self._release_bytes)

    def close(self) -> list[ReceivedMessage]:
        """Remove all events, and return them."""
        events = [event for queue in self.queues.values() for event in queue]
        for event in events:
            self._remove(event)
        return [event.message for event in events]

    def _remove(self, event: _Event) -> None:
        queue = self.queues[event.stream]
        del queue[event]
        if not queue:
            del self.queues[event.stream]
            self._release_bytes.pop(event.stream, None)
        self._intake.waiting_bytes -= event.size_bytes
        self._identity_bytes[event.identity] -= event.size_bytes
        if not self._identity_bytes[event.identity]:
            del self._identity_bytes[event.identity]
        if self._index.get(key := (event.message.client_id, fingerprint(event.message))) is event:
            del self._index[key]
