"""Defines the interface between the broker and its host, the program that stores its messages and its state."""

from __future__ import annotations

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
"""Takes a group of messages and returns when every one is safe, in the order given; only then they are acknowledged.

While it waits, nothing is acknowledged. If it raises `PublishRefused`, the clients that it names are closed without
acknowledgement; if it raises anything else, all clients of the group.
"""


class Host(Protocol):
    """The program that runs the broker. It stores data in the order of the calls, but a page may overtake a group."""

    is_durable: bool
    """Whether it keeps pages and receipts. If not, nothing outlives a restart, no repeat is left out, and a client that
    publishes more than is taken is closed."""
    own_topics: tuple[str, ...]
    """Beginnings of topics that are no events, and whose messages are for `take_own`."""

    @property
    def has_room(self) -> bool:
        """False while `append` waits for what may take weeks."""

    @property
    def refuses_some(self) -> bool:
        """Whether `refuses` may be true of any topic."""

    def refuses(self, topic: str, /) -> bool:
        """Whether there is no room for the events of this topic, while there may be for others."""

    @property
    def can_keep(self) -> bool:
        """False while even `keep` waits for room: clients are then served from memory."""

    @property
    def event_bytes_max(self) -> int:
        """The most `event_bytes` that fit through all that follows."""

    def event_bytes(self, message: ReceivedMessage) -> int:
        """A message's size on its further way: without properties, topic and payload above that of an empty one."""

    def is_event(self, topic: str, /) -> bool:
        """Whether a topic's messages are appended. The others stay local. The answer for a topic never changes."""

    def take_own(self, message: ReceivedMessage, /) -> None:
        """It is acknowledged once the next page is kept, whatever room there is for events."""

    def gather_s(self) -> float:
        """How long a group or a page is to fill, to spare the disk."""

    async def append(self, messages: Sequence[ReceivedMessage], receipts: Sequence[tuple[Row, Row]]) -> None:
        """As `Append`. Receipts are changes, as on a page, that are to be kept if and only if the messages are."""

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

    def __init__(self, append: Append) -> None:
        self._append = append

    def event_bytes(self, message: ReceivedMessage) -> int:
        """See `Host`."""
        return message.content_bytes

    def is_event(self, _topic: str, /) -> bool:
        """All are."""
        return True

    def refuses(self, _topic: str, /) -> bool:
        """It has room for all topics or for none."""
        return False

    def take_own(self, _message: ReceivedMessage, /) -> None:
        """It has no topics of its own."""

    def gather_s(self) -> float:
        """There is no disk to spare."""
        return 0.0

    async def append(self, messages: Sequence[ReceivedMessage], receipts: Sequence[tuple[Row, Row]]) -> None:
        """See `Host`."""
        assert not receipts
        await self._append(messages)

    async def keep(self, page: Page) -> None:
        """See `Host`."""
        assert not page.changes
