"""What the partitions of a node share, and how whoever owns them learns what happened to them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Generic, NamedTuple, TypeVar

from tidegate_core.log.files import OpenFiles
from tidegate_core.log.flusher import Flusher
from tidegate_wire.identifiers import NodeId

P = TypeVar("P")
"""A partition; nothing here looks into one."""


class News(NamedTuple, Generic[P]):
    """Partitions, each once, in the order in which it happened to them."""

    appended: dict[P, None]
    """This node, as the leader, wrote records."""
    synced: dict[P, None]
    """`synced_offset` moved."""
    failed: dict[P, None]
    """`failure` is set, or a log that other nodes have can't be read."""


class Mailbox(Generic[P]):
    """Partitions leave their news here, and one reader takes it."""

    def __init__(self) -> None:
        self._news: News[P] = News({}, {}, {})
        self._arrived: asyncio.Future[None] | None = None

    def appended(self, partition: P) -> None:
        """See `News.appended`."""
        self._post(self._news.appended, partition)

    def synced(self, partition: P) -> None:
        """See `News.synced`."""
        self._post(self._news.synced, partition)

    def failed(self, partition: P) -> None:
        """See `News.failed`."""
        self._post(self._news.failed, partition)

    def _post(self, kind: dict[P, None], partition: P) -> None:
        kind[partition] = None
        if self._arrived is not None and not self._arrived.done():
            self._arrived.set_result(None)

    async def take(self) -> News[P]:
        """All that happened since the last time; waits until there is something."""
        if not any(self._news):
            self._arrived = asyncio.get_running_loop().create_future()
            await self._arrived
        news, self._news = self._news, News({}, {}, {})
        return news


@dataclass(frozen=True, slots=True, kw_only=True)
class Storage(Generic[P]):
    """One for a node."""

    node_id: NodeId
    files: OpenFiles
    flusher: Flusher
    discard: Callable[[Path], None]
    """Removes a file in the background."""
    running_ms: Callable[[], int]
    """The time by which segments and producers age: it does not jump when the date is set."""
    news: Mailbox[P] = field(default_factory=Mailbox)
    needs_mending: asyncio.Event = field(default_factory=asyncio.Event)
    """Damage was found in a partition that no other node has."""
