"""Collects received messages into groups for the host to store, and holds their acknowledgements until then.

This is group commit. The next group fills while the host stores one, so a slower disk gets larger groups and no timer
is needed. Either all messages of a group are acknowledged, or none.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence, Set
from typing import Final, Protocol

from tidegate_broker.limits import EndpointLimits
from tidegate_broker.stats import EndpointStats
from tidegate_broker.storage.journal import Row
from tidegate_wire.mqtt.messages import Arrival, ReceivedMessage, count_messages, messages_of

MESSAGE_OVERHEAD_BYTES: Final = 250
"""What a held message takes in memory beside its packet's bytes (measured: 210 to 245)."""
ANSWER_OVERHEAD_BYTES: Final = 50
"""The same, of an acknowledgement that waits."""


class Acks:
    """The acknowledgements that one connection gets when a group is stored."""

    __slots__ = ("packets", "position", "pubacks", "pubrecs")

    def __init__(self) -> None:
        self.packets: list[bytes] = []
        """PUBACK and PUBREC, in the order in which their messages came."""
        self.pubacks = 0
        self.pubrecs: list[int] = []
        """Packet ids of the QoS 2 messages."""
        self.position = 0
        """How far they reach in the client's window of repeats."""


class Sender(Protocol):
    """What the intake needs of a publishing client. Senders are compared by identity."""

    client_id: str

    def acknowledge(self, acks: Acks) -> None:
        """Send the acknowledgements: their messages are stored."""

    def abandon(self, acks: Acks, now_s: float) -> None:
        """Close the connection: the messages were not stored."""

    def resume(self, now_s: float) -> None:
        """Read from the client again: the intake may have room."""


class Group:
    """The messages of one call of `append`."""

    __slots__ = ("acks", "arrivals", "count", "held_bytes", "packet_bytes", "receipts")

    def __init__(self) -> None:
        self.arrivals: list[Arrival] = []
        self.count = 0
        """Of messages."""
        self.acks: dict[Sender, Acks] = {}
        """Every connection with a message in this group, also if it is owed nothing (QoS 0)."""
        self.packet_bytes = 0
        self.held_bytes = 0
        self.receipts: list[tuple[Row, Row]] = []
        """What says on disk that these messages are stored."""

    def __bool__(self) -> bool:
        return bool(self.count or self.acks)

    @property
    def messages(self) -> list[ReceivedMessage]:
        """One by one."""
        return messages_of(self.arrivals)

    def acks_for(self, publisher: Sender) -> Acks:
        """What `publisher` is owed for this group."""
        acks = self.acks.get(publisher)
        if acks is None:
            acks = self.acks[publisher] = Acks()
        return acks

    def drop_clients(self, client_ids: Set[str]) -> tuple[int, int]:
        """Take out the messages of some clients; returns their number and how much less the group holds."""
        dropped = sum(count_messages(arrival) for arrival in self.arrivals if arrival.client_id in client_ids)
        held = self.held_bytes * dropped // max(1, self.count)
        self.arrivals = [arrival for arrival in self.arrivals if arrival.client_id not in client_ids]
        self.count -= dropped
        self.held_bytes -= held
        return dropped, held


class Intake:
    """The groups that wait to be stored. Publishers are paused when they reach `held_bytes_max` (backpressure)."""

    def __init__(self, limits: EndpointLimits, stats: EndpointStats) -> None:
        self._limits = limits
        self._stats = stats
        self._full: deque[Group] = deque()
        self._filling = Group()
        self._appending: list[Group] = []
        """Taken, and neither appended nor failed yet."""
        self._paused: dict[Sender, None] = {}
        self._refused: dict[Sender, str] = {}
        """Publishers that wait until the host has room for a topic."""

    @property
    def is_full(self) -> bool:
        """Whether publishers must pause."""
        return self._stats.held_bytes >= self._limits.held_bytes_max

    @property
    def is_overfull(self) -> bool:
        """Whether even those must pause who have little in it, and are read on while the host has no room."""
        return self._stats.held_bytes >= 2 * self._limits.held_bytes_max

    @property
    def is_empty(self) -> bool:
        """Whether nothing waits for `append`."""
        return not self._filling and not self._full

    @property
    def has_full_group(self) -> bool:
        """Whether a group waits that will not grow any more."""
        return bool(self._full) or self.is_full

    @property
    def messages(self) -> list[ReceivedMessage]:
        """All that are not appended yet."""
        return [message for group in (*self._appending, *self._full, self._filling) for message in group.messages]

    def open_group(self) -> Group:
        """The group that fills, with room for one message at least."""
        group = self._filling
        limits = self._limits
        if group.count >= limits.group_messages_max or group.packet_bytes >= limits.group_bytes_max:
            self._full.append(group)
            group = self._filling = Group()
        return group

    def add(self, group: Group, arrival: Arrival, packet_bytes: int) -> None:
        """Add messages to the group that fills."""
        count = count_messages(arrival)
        held = packet_bytes + count * MESSAGE_OVERHEAD_BYTES
        group.arrivals.append(arrival)
        group.count += count
        group.packet_bytes += packet_bytes
        group.held_bytes += held
        self._stats.held_bytes += held

    def hold(self, group: Group, answer_bytes: int) -> None:
        """Account for acknowledgements that wait for `group`."""
        group.held_bytes += answer_bytes + ANSWER_OVERHEAD_BYTES
        self._stats.held_bytes += answer_bytes + ANSWER_OVERHEAD_BYTES

    def pause(self, publisher: Sender, refused_topic: str = "") -> None:
        """`publisher` stops until the host takes `refused_topic`, or else until an append has made room."""
        if refused_topic:
            self._refused[publisher] = refused_topic
        else:
            self._paused[publisher] = None

    def resume_refused(self, refuses: Callable[[str], bool], now_s: float) -> None:
        """Resume the publishers whose topics the host takes again."""
        for publisher, topic in list(self._refused.items()):
            if not refuses(topic) and self._refused.pop(publisher, None):
                publisher.resume(now_s)

    def forget(self, publisher: Sender) -> None:
        """`publisher` is gone; what it sent before stays."""
        self._paused.pop(publisher, None)
        self._refused.pop(publisher, None)

    def take(self) -> Group | None:
        """The next group for `append`, or None where nothing waits."""
        if self._full:
            group = self._full.popleft()
        elif self._filling:
            group = self._filling
            self._filling = Group()
        else:
            return None
        self._appending.append(group)
        return group

    def appended(self, group: Group) -> None:
        """`group` is safe: acknowledge it."""
        stats = self._stats
        self._appending.remove(group)
        stats.groups_appended += 1
        stats.messages_appended += group.count
        stats.held_bytes -= group.held_bytes
        for publisher, acks in group.acks.items():
            publisher.acknowledge(acks)

    def failed(self, group: Group, now_s: float) -> None:
        """`group` is not safe: drop it, and what its clients sent after it, so that they send all in order again."""
        stats = self._stats
        self._appending.remove(group)
        stats.append_failures += 1
        stats.held_bytes -= group.held_bytes
        stats.messages_unappended += group.count
        client_ids = {publisher.client_id for publisher in group.acks}
        abandoned = list(group.acks.items())
        for later in self._appending:  # it may be about to answer a repeat of what was not stored
            theirs = [publisher for publisher in later.acks if publisher.client_id in client_ids]
            abandoned += [(publisher, Acks()) for publisher in theirs]
        self._abandon(client_ids, (*self._full, self._filling), abandoned, now_s)

    def refused(self, group: Group, client_ids: Set[str], now_s: float) -> None:
        """Take out of `group`, and of what waits, all that some clients sent, and close them."""
        self._abandon(client_ids, (group, *self._full, self._filling), [], now_s)

    def _abandon(
        self, client_ids: Set[str], groups: Sequence[Group], abandoned: list[tuple[Sender, Acks]], now_s: float
    ) -> None:
        """Drop what some clients sent in some groups, and close them and whoever was `abandoned` before."""
        stats = self._stats
        for group in groups:
            dropped, held = group.drop_clients(client_ids)
            if dropped:
                group.receipts.clear()  # in doubt a message is stored twice
            stats.messages_unappended += dropped
            stats.held_bytes -= held
            theirs = [publisher for publisher in group.acks if publisher.client_id in client_ids]
            abandoned += [(publisher, group.acks.pop(publisher)) for publisher in theirs]
        for publisher, acks in abandoned:
            publisher.abandon(acks, now_s)

    def resume_paused(self, now_s: float, *, is_stalled: bool = False) -> None:
        """Let paused publishers go on, the one that waits longest first, while there is room or none will come."""
        for publisher in list(self._paused):
            if self.is_full and not is_stalled:
                return
            if publisher in self._paused:
                del self._paused[publisher]
                publisher.resume(now_s)
