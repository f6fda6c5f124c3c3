"""Accounts for the memory that clients make the broker hold, and gives each identity a bounded share of it.

An identity is a client id, or a user name if `user_share` is below 1. All capacities derive from `EndpointLimits`.
Queues and the intake change with every message, so they count their bytes in `EndpointStats` directly.
`memory_plan` lists the most that each part can take (ADR 0036).
"""

import sys
from collections import Counter
from typing import Final, Protocol

from tidegate_broker.access import Client
from tidegate_broker.limits import EndpointLimits

ENTRY_BYTES: Final = 400
"""The memory of a retained message or a subscription, without its text."""
TREE_LEVEL_BYTES: Final = 300
"""The memory of one node in the tree of wildcard filters."""
SESSION_BYTES: Final = 2_000
"""The memory of an empty session."""
READ_BYTES: Final = 65_536
"""The size of one read from a socket."""
FREE_BUFFER_BYTES: Final = 8_192
"""A client that has logged in may always have this much buffered in each direction. More is charged to `Buffers`."""
TOPIC_CACHE_BYTES: Final = 12_288
"""The memory for caching the permitted topics of a client with access rules.

It holds about 100, and most devices have a few.
"""
WINDOW_ENTRIES_MAX: Final = 1 << 20
"""The entries of all retransmission windows. They are divided among the devices."""
OFFLINE_WINDOWS_MAX: Final = 16_384
"""The retransmission windows of offline devices. The one that left longest ago is forgotten first."""
NOT_LOGGED_IN: Final = ""
"""The identity of all connections that have not logged in yet."""

_RESERVE_DIVISOR: Final = 8
_SMALL_DIVISOR: Final = 256
_LOGIN_BYTES_MAX: Final = 8 * 1024 * 1024
_USUAL_WILL_BYTES: Final = 4_096
_CONNECTION_BYTES: Final = 12_288
"""The objects of one connection."""
_OPENSSL_BYTES: Final = 36_864
"""OpenSSL's state for one connection, with a half-received record."""
_WINDOW_BYTES: Final = 700
_WINDOW_ENTRY_BYTES: Final = 20
"""An entry takes 8 bytes and its part of an index up to 8, and a window may be a fifth longer than its share."""
_QOS2_BYTES: Final = 150


def with_reserve(capacity: int) -> int:
    """A capacity plus the reserve above it, which only clients that hold little may use."""
    return capacity + capacity // _RESERVE_DIVISOR


def connected_queue_bytes_max(limits: EndpointLimits) -> int:
    """How far connected sessions with short queues may fill all queues, so that stalled ones can't starve them."""
    total_max = limits.queued_bytes_total_max
    return max(with_reserve(total_max), total_max + 8 * limits.outbound_bytes_max)


def handshakes_max(limits: EndpointLimits, connections: int) -> int:
    """The TLS handshakes that a listener may have under way. They use the memory of the connections that are absent."""
    return max(limits.connections_max // 4, limits.connections_max + limits.spare_sockets_max - connections)


def memory_plan(limits: EndpointLimits) -> dict[str, int]:
    """The most bytes that each part of a broker with one TLS listener can take, reserves included."""
    budget, sockets = Budget(limits), limits.connections_max + limits.spare_sockets_max
    tls_bytes = _OPENSSL_BYTES + 2 * limits.tls_buffer_bytes * 4 // 3  # OpenSSL grows a buffer by a third
    client_bytes = 2 * FREE_BUFFER_BYTES + TOPIC_CACHE_BYTES
    return {
        "retained messages and subscriptions": with_reserve(budget.topic_memory.capacity),
        "queues": connected_queue_bytes_max(limits),
        "sessions and wills": with_reserve(budget.session_memory.capacity),
        "messages that wait for the disk": 2 * limits.held_bytes_max + limits.packet_bytes_max,
        "large buffers": budget.buffers.capacity,
        "connections": sockets * _CONNECTION_BYTES + limits.connections_max * client_bytes,
        "TLS": (sockets + handshakes_max(limits, sockets)) * tls_bytes,
        "retransmission windows": WINDOW_ENTRIES_MAX * _WINDOW_ENTRY_BYTES + OFFLINE_WINDOWS_MAX * _WINDOW_BYTES,
        "QoS 2 exchanges": with_reserve(limits.qos2_total_max) * _QOS2_BYTES,
    }


def retained_index_bytes(topic: str) -> int:
    """The memory that a retained message takes in addition to its `content_bytes`."""
    return ENTRY_BYTES + _extra_bytes(topic)


def filter_memory_bytes(topic_filter: str) -> int:
    """The memory that a subscription takes at most. Only filters with wildcards or a share name have tree nodes."""
    size = ENTRY_BYTES + len(topic_filter) + _extra_bytes(topic_filter)
    if "+" in topic_filter or "#" in topic_filter or topic_filter.startswith("$share/"):
        return 2 * size + TREE_LEVEL_BYTES * topic_filter.count("/")
    return size


def session_memory_bytes(client: Client, will_bytes: int) -> int:
    """The memory that a session takes without its subscriptions and its queue."""
    return SESSION_BYTES + sys.getsizeof(client.username) + will_bytes


def _extra_bytes(text: str) -> int:
    """Python stores up to four bytes for each character of a string that is not ASCII."""
    return 0 if text.isascii() else sys.getsizeof(text) - len(text)


class Pool:
    """One resource that all clients share.

    No identity gets more than `share` of the capacity. When the pool is full, identities that hold very little can
    still draw on a reserve, so a greedy client does not lock the others out.
    """

    def __init__(self, name: str, capacity: int, share: float) -> None:
        self.name = name
        self.capacity = capacity
        self.used = 0
        self.share_capacity = int(capacity * share)
        self._share = share
        self._held: dict[str, int] = {}

    def refusal(self, identity: str, amount: int) -> str | None:
        """Name the limit that keeps an identity from taking `amount` more, or return None if there is room."""
        held, capacity = self._held.get(identity, 0) + amount, self.capacity
        if self.used + amount > (with_reserve(capacity) if held <= capacity // _SMALL_DIVISOR else capacity):
            return f"{self.name} is {capacity}"
        if self.exceeds_share(identity, amount):
            return f"{self.name} is {capacity}, and one user may hold {self._share:.0%} of that"
        return None

    def exceeds_share(self, identity: str, amount: int) -> bool:
        """Whether `amount` more would take an identity beyond its share."""
        return self._share < 1 and self._held.get(identity, 0) + amount > self.share_capacity

    def charge(self, identity: str, amount: int) -> None:
        """Add to what an identity holds. A negative amount gives it back."""
        self.used += amount
        if held := self._held.pop(identity, 0) + amount:
            self._held[identity] = held


class BufferHolder(Protocol):
    """A connection that has bytes in its buffers."""

    identity: str


class Buffers:
    """The bytes of half-received packets, and the bytes that sockets have not taken yet."""

    def __init__(self, capacity: int, login_capacity: int) -> None:
        self.capacity = capacity
        self.used = 0
        self.gathered = 0
        """Bytes of QoS 0 messages that were copied for subscribers in this turn."""
        self._login_capacity = login_capacity
        self._by_identity: Counter[str] = Counter()
        self._held: dict[BufferHolder, tuple[str, int]] = {}

    def hold(self, holder: BufferHolder, size_bytes: int) -> None:
        """Record how much a connection holds now."""
        identity, before = self._held.pop(holder, (NOT_LOGGED_IN, 0))
        self.used += size_bytes - before
        self._by_identity[identity] -= before
        if not self._by_identity[identity]:
            del self._by_identity[identity]
        if size_bytes:
            self._held[holder] = (holder.identity, size_bytes)
            self._by_identity[holder.identity] += size_bytes

    def victim(self) -> BufferHolder | None:
        """If the buffers are over their limit, return the largest connection of the identity that holds the most."""
        if self._by_identity[NOT_LOGGED_IN] > self._login_capacity:
            identity = NOT_LOGGED_IN
        elif self.used > self.capacity:
            identity = self._by_identity.most_common(1)[0][0]
        else:
            return None
        sizes = {holder: size for holder, (owner, size) in self._held.items() if owner == identity}
        return max(sizes, key=sizes.__getitem__)


class Budget:
    """All pools of one broker."""

    def __init__(self, limits: EndpointLimits) -> None:
        self._is_by_user = limits.user_share < 1
        share, entries = limits.user_share, limits.retained_messages_max + limits.subscriptions_max
        self.retained_messages = Pool("retained_messages_max", limits.retained_messages_max, share)
        self.retained_bytes = Pool("retained_bytes_max", limits.retained_bytes_max, share)
        self.subscriptions = Pool("the limit of subscriptions", limits.subscriptions_max, share)
        self.topic_memory = Pool(
            "the memory for retained messages and subscriptions",
            limits.retained_bytes_max + ENTRY_BYTES * entries,
            share,
        )
        self.session_memory = Pool(
            "the memory for sessions and wills",
            (SESSION_BYTES + 100) * limits.sessions_max
            + _USUAL_WILL_BYTES * limits.connections_max
            + limits.will_bytes_max,
            1.0,
        )
        self.buffers = Buffers(max(limits.buffered_bytes_max, 8 * limits.packet_bytes_max), _LOGIN_BYTES_MAX)

    def identity(self, client: Client) -> str:
        """The name under which a client is charged. No client id can look like a user, because none contains NUL."""
        return "\0" + client.username if self._is_by_user and client.username else client.client_id
