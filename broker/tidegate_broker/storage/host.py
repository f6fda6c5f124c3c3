"""Defines the interface between the broker and its host, the program that stores its messages and its state."""

import sys
from collections.abc import Awaitable, Callable, Sequence, Set
from typing import Protocol

from tidegate_broker.storage.journal import Page, Row
from tidegate_wire.mqtt.messages import ReceivedMessage


class PublishRefused(Exception):  # noqa: N818  # says what it is
    """Raised by `append` when it stored a group except for the messages of some clients.

    Only these clients are disconnected without an acknowledgement.
    """

    def __init__(self, client_ids: Set[str], reason: str) -> None:
        super().__init__(reason)
        self.client_ids = client_ids


Append = Callable[[Sequence[ReceivedMessage]], Awaitable[None]]
"""Stores a group of messages in order, and returns when all are on disk. Only then are they acknowledged.

If it raises `PublishRefused`, the clients that the error names are closed without an acknowledgement. If it raises
anything else, all clients of the group are closed.
"""


class Host(Protocol):
    """The program that runs the broker. It stores data in the order of the calls, but a page may overtake a group."""

    is_durable: bool
    """Whether the host stores pages and receipts. If not, no state survives a restart, duplicates are not recognized,
    and a client that publishes an oversized message is closed.
    """
    own_topics: tuple[str, ...]
    """The prefixes of topics whose messages are not events and go to `take_own`."""

    @property
    def has_room(self) -> bool:
        """False while `append` waits for a disk that is full or has failed, which may take weeks."""

    @property
    def refuses_some(self) -> bool:
        """Whether `refuses` may be true of any topic."""

    def refuses(self, topic: str, /) -> bool:
        """Whether there is no room for the events of this topic, while there may be for others."""

    def stream_of(self, topic: str, /) -> str:
        """Return the stream of an event's topic. The events of one stream are refused together, and stay in order."""

    @property
    def can_keep(self) -> bool:
        """False while even `keep` waits for the disk in that way. Clients are then served from memory."""

    @property
    def event_bytes_max(self) -> int:
        """The largest `event_bytes` that the host can forward."""

    def event_bytes(self, message: ReceivedMessage) -> int:
        """Return the size that a message has when the host forwards it."""

    def is_event(self, topic: str, /) -> bool:
        """Whether a topic's messages are appended. The others stay local. The answer for a topic never changes."""

    def note_local(self, topic: str, /) -> None:
        """Take note of each message that is not an event."""

    def take_own(self, message: ReceivedMessage, /) -> None:
        """Handle a message on one of `own_topics`. It is acknowledged with the next page, even in a full backlog."""

    def gather_s(self, *, is_awaited: bool) -> float:
        """Return how long to delay a commit, such as for a write budget. A client waits for one that `is_awaited`."""

    async def append(self, messages: Sequence[ReceivedMessage], receipts: Sequence[tuple[Row, Row]]) -> None:
        """See `Append`. Receipts are changes of state that must be stored if and only if the messages are."""

    async def keep(self, page: Page) -> None:
        """Return when the page is on disk."""


class MemoryHost:
    """The `Host` of a program that stores messages, but none of the broker's state."""

    is_durable = False
    own_topics: tuple[str, ...] = ()
    has_room = True
    refuses_some = False
    can_keep = True
    event_bytes_max = sys.maxsize

    def __init__(self, append: Append, gather_s: Callable[[], float] = lambda: 0.0) -> None:
        self._append = append
        self._gather_s = gather_s

    def event_bytes(self, message: ReceivedMessage) -> int:
        """See `Host`."""
        return message.content_bytes

    def is_event(self, _topic: str, /) -> bool:
        """Every message is an event."""
        return True

    def refuses(self, _topic: str, /) -> bool:
        """It has room for all topics or for none."""
        return False

    def stream_of(self, topic: str, /) -> str:
        """Each topic is a stream of its own."""
        return topic

    def note_local(self, _topic: str, /) -> None:
        """See `Host`."""

    def take_own(self, _message: ReceivedMessage, /) -> None:
        """It has no topics of its own."""

    def gather_s(self, *, is_awaited: bool) -> float:  # noqa: ARG002 - the signature of `Host`
        """See `Host`."""
        return self._gather_s()

    async def append(self, messages: Sequence[ReceivedMessage], receipts: Sequence[tuple[Row, Row]]) -> None:
        """See `Host`."""
        assert not receipts
        await self._append(messages)

    async def keep(self, page: Page) -> None:
        """See `Host`."""
        assert not page.changes
