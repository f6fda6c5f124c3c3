"""Collects received messages into groups for the host to store, and holds their acknowledgements until then.

This is group commit. The next group fills while the host stores one, so a slower disk gets larger groups.
Either all messages of a group are acknowledged, or none.

One identity may fill half of the intake. When the intake is full, identities that hold very little are still read, up
to twice its capacity. So a client that floods the broker waits for the disk, and the others do not wait for it.
"""

from collections import deque
from collections.abc import Callable, Iterator, Sequence, Set
from operator import attrgetter
from typing import Final, Protocol
from weakref import WeakValueDictionary

from tidegate_broker.limits import EndpointLimits
from tidegate_broker.stats import EndpointStats
from tidegate_broker.storage.journal import Row
from tidegate_wire.mqtt.messages import ReceivedMessage

MESSAGE_OVERHEAD_BYTES: Final = 330
"""The memory of a waiting message and its acknowledgement, without topic, payload and properties."""
ANSWER_OVERHEAD_BYTES: Final = 50
"""The memory of a waiting acknowledgement whose message is not stored."""
_SMALL_DIVISOR: Final = 256
_client_id: Final = attrgetter("client_id")
_topic: Final = attrgetter("topic")


class Share:
    """What one identity holds in the intake. It outlives a connection for as long as its messages wait."""

    __slots__ = ("__weakref__", "held_bytes")

    def __init__(self) -> None:
        self.held_bytes = 0


class Acks:
    """The acknowledgements that one connection gets when a group is stored."""

    __slots__ = ("held_bytes", "packets", "position", "pubacks", "pubrecs")

    def __init__(self) -> None:
        self.packets: list[bytes] = []
        """PUBACK and PUBREC packets, in the order in which their messages arrived."""
        self.pubacks = 0
        self.pubrecs: list[int] = []
        """The packet ids of the QoS 2 messages."""
        self.position = 0
        """The position that these messages reach in the client's retransmission window."""
        self.held_bytes = 0
        """The memory that the connection's messages and acknowledgements take in this group."""


class Sender(Protocol):
    """What the intake needs of a publishing client. Senders are compared by identity."""

    client_id: str
    share: Share

    def receipt(self, acks: Acks) -> tuple[Row, Row] | None:
        """Return the change to store with the messages, by which their retransmissions are recognized."""

    def acknowledge(self, acks: Acks) -> None:
        """Send the acknowledgements: their messages are stored."""

    def abandon(self, acks: Acks, now_s: float) -> None:
        """Close the connection: the messages were not stored."""

    def resume(self, now_s: float) -> None:
        """Read from the client again: the intake may have room."""


class Group:
    """The messages of one call of `append`."""

    __slots__ = ("acks", "content_bytes", "messages", "receipts", "seen", "will_bytes")

    def __init__(self) -> None:
        self.messages: list[ReceivedMessage] = []
        self.acks: dict[Sender, Acks] = {}
        """Every connection with a message in this group, even if it is owed nothing (QoS 0)."""
        self.seen = 0
        """How many of the messages `new_topics` has covered."""
        self.content_bytes = 0
        self.will_bytes = 0
        """The memory of its wills, which belong to no connection."""
        self.receipts: list[tuple[Row, Row]] = []
        """The changes that record on disk that these messages are stored."""

    def __bool__(self) -> bool:
        return bool(self.messages or self.acks)

    @property
    def client_ids(self) -> Iterator[str]:
        """The clients that have a message in this group."""
        return map(_client_id, self.acks)


class Intake:
    """The groups that wait to be stored. Publishers are paused when they reach `held_bytes_max` (backpressure)."""

    def __init__(self, limits: EndpointLimits, stats: EndpointStats) -> None:
        self._limits = limits
        self._stats = stats
        self.share_bytes_max = limits.held_bytes_max // 2
        self.small_bytes_max = limits.held_bytes_max // _SMALL_DIVISOR
        self.waiting_bytes = 0
        """The memory of the events that wait for room in their streams. It comes out of the reserve."""
        self._shares: WeakValueDictionary[str, Share] = WeakValueDictionary()
        self._full: deque[Group] = deque()
        self._filling = Group()
        self._appending: list[Group] = []
        """The groups that the host is storing."""
        self._paused: dict[Sender, None] = {}
        self._refused: dict[Sender, str] = {}
        """Publishers that wait until the host has room for a topic."""

    @property
    def is_full(self) -> bool:
        """Whether all publishers must pause, except those that hold very little."""
        return self._stats.held_bytes >= self._limits.held_bytes_max

    @property
    def is_overfull(self) -> bool:
        """Whether the reserve for publishers that hold very little is used up too."""
        return self._stats.held_bytes + self.waiting_bytes >= 2 * self._limits.held_bytes_max

    @property
    def is_empty(self) -> bool:
        """Whether no group waits for `append`."""
        return not (self._filling.acks or self._filling.messages or self._full)

    @property
    def is_idle(self) -> bool:
        """Whether no group waits or is being stored."""
        return self.is_empty and not self._appending

    @property
    def has_full_group(self) -> bool:
        """Whether a group waits that can't grow any more, or that holds up a publisher."""
        return bool(self._full or self._paused) or self.is_full

    @property
    def oldest_s(self) -> float | None:
        """When the oldest message arrived that is not stored yet."""
        groups = (*self._appending, *self._full, self._filling)
        return next((group.messages[0].received_s for group in groups if group.messages), None)

    @property
    def messages(self) -> list[ReceivedMessage]:
        """All messages that are not stored yet."""
        return [message for group in (*self._appending, *self._full, self._filling) for message in group.messages]

    def new_topics(self) -> set[str]:
        """Return the topics of the messages that have joined the open group since the last call."""
        group = self._filling
        seen, group.seen = group.seen, len(group.messages)
        return set(map(_topic, group.messages[seen:]))

    def share_of(self, identity: str) -> Share:
        """Return the share that all connections of an identity are charged to."""
        return self._shares.setdefault(identity, Share())

    def has_room_for(self, share: Share) -> bool:
        """Whether an identity may add another message."""
        if not self.is_full:
            return share.held_bytes < self.share_bytes_max
        return share.held_bytes <= self.small_bytes_max and not self.is_overfull

    def add(self, sender: Sender, message: ReceivedMessage, content_bytes: int, now_s: float) -> Acks:
        """Add a message to the open group, and return what its sender is owed for that group."""
        group, limits = self._filling, self._limits
        if len(group.messages) >= limits.group_messages_max or group.content_bytes >= limits.group_bytes_max:
            group = self._open_next()
        message.received_s = now_s
        group.messages.append(message)
        group.content_bytes += content_bytes
        return self.hold(sender, content_bytes + MESSAGE_OVERHEAD_BYTES)

    def hold(self, sender: Sender, size_bytes: int = ANSWER_OVERHEAD_BYTES) -> Acks:
        """Charge memory to a sender until the open group is stored, and return what it is owed for that group."""
        acks = self._filling.acks.get(sender)
        if acks is None:
            acks = self._filling.acks[sender] = Acks()
        acks.held_bytes += size_bytes
        sender.share.held_bytes += size_bytes
        self._stats.held_bytes += size_bytes
        return acks

    def add_will(self, message: ReceivedMessage, now_s: float) -> None:
        """Add a will to the open group."""
        size_bytes, message.received_s = message.content_bytes, now_s
        self._filling.messages.append(message)
        self._filling.content_bytes += size_bytes
        self._filling.will_bytes += size_bytes + MESSAGE_OVERHEAD_BYTES
        self._stats.held_bytes += size_bytes + MESSAGE_OVERHEAD_BYTES

    def add_receipt(self, receipt: tuple[Row, Row]) -> None:
        """Store a change in the same transaction as the open group."""
        self._filling.receipts.append(receipt)

    def _open_next(self) -> Group:
        self._full.append(self._filling)
        self._filling = Group()
        return self._filling

    def pause(self, publisher: Sender, refused_topic: str = "") -> None:
        """`publisher` stops until the host takes `refused_topic`, or else until an append has made room."""
        if refused_topic:
            self._refused[publisher] = refused_topic
        else:
            self._paused[publisher] = None

    def resume_refused(self, refuses: Callable[[str], bool], now_s: float) -> None:
        """Resume the publishers whose topics the host takes again."""
        for publisher, topic in list(self._refused.items()):
            if publisher in self._refused and not refuses(topic):
                del self._refused[publisher]
                publisher.resume(now_s)

    def forget(self, publisher: Sender) -> None:
        """Forget a publisher whose connection has closed. Its messages stay."""
        self._paused.pop(publisher, None)
        self._refused.pop(publisher, None)

    def take(self) -> Group | None:
        """Return the next group for `append`, complete with its receipts, or None if nothing waits."""
        if not self._full and self._filling:
            self._open_next()
        if not self._full:
            return None
        group = self._full.popleft()
        group.receipts += filter(None, [sender.receipt(acks) for sender, acks in group.acks.items()])
        self._appending.append(group)
        return group

    def appended(self, group: Group) -> None:
        """Acknowledge a group that is stored."""
        self._stats.messages_appended += len(group.messages)
        self._release(group)
        for sender, acks in group.acks.items():
            sender.acknowledge(acks)

    def failed(self, group: Group, now_s: float) -> None:
        """Drop a group that was not stored, and what its clients sent after it, so that they resend all in order."""
        self._stats.append_failures += 1
        self._stats.messages_unappended += len(group.messages)
        self._release(group)
        client_ids = set(group.client_ids)
        abandoned = list(group.acks.items())
        for later in self._appending:  # it may be about to acknowledge a duplicate of what was not stored
            abandoned += [(sender, Acks()) for sender in later.acks if sender.client_id in client_ids]
        self._abandon(client_ids, (*self._full, self._filling), abandoned, now_s)

    def refused(self, group: Group, client_ids: Set[str], now_s: float) -> None:
        """Remove the messages of some clients from `group` and from all waiting groups, and close these clients."""
        self._abandon(client_ids, (group, *self._full, self._filling), [], now_s)

    def _release(self, group: Group) -> None:
        self._appending.remove(group)
        held_bytes = group.will_bytes
        for sender, acks in group.acks.items():
            sender.share.held_bytes -= acks.held_bytes
            held_bytes += acks.held_bytes
        self._stats.held_bytes -= held_bytes

    def _abandon(
        self, client_ids: Set[str], groups: Sequence[Group], abandoned: list[tuple[Sender, Acks]], now_s: float
    ) -> None:
        """Drop what some clients sent in some groups. Then close them, and the senders in `abandoned`."""
        for group in groups:
            kept = [message for message in group.messages if message.client_id not in client_ids]
            if len(kept) < len(group.messages):
                group.receipts.clear()  # in doubt, a message is stored twice
            self._stats.messages_unappended += len(group.messages) - len(kept)
            group.messages, group.seen = kept, 0
            for sender in [sender for sender in group.acks if sender.client_id in client_ids]:
                acks = group.acks.pop(sender)
                sender.share.held_bytes -= acks.held_bytes
                self._stats.held_bytes -= acks.held_bytes
                abandoned.append((sender, acks))
        for sender, acks in abandoned:
            sender.abandon(acks, now_s)

    def resume_paused(self, now_s: float, *, is_stalled: bool = False) -> None:
        """Resume the paused publishers that have room, longest waiting first. If the host is stalled, resume all."""
        for sender in list(self._paused):
            if sender in self._paused and (is_stalled or self.has_room_for(sender.share)):
                del self._paused[sender]
                sender.resume(now_s)
