"""What passes between partitions and their owner: what they share, what they answer, what news they leave."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Generic, NamedTuple, TypeVar

from tidegate_core.log.files import OpenFiles
from tidegate_core.log.flusher import Flusher
from tidegate_core.log.log import Log
from tidegate_core.log.producers import WrittenBatch
from tidegate_wire.identifiers import LeaderEpoch, NodeId, Offset


class AppendResult(NamedTuple):
    """Where a batch stands in the log. It is safe once `Partition.committed(end_offset, leader_epoch)` returned."""

    base_offset: Offset
    """The first record's, as clients know it; so is `log_start_offset`."""
    end_offset: Offset
    """One after the last record's, in the log: what to pass to `Partition.committed`."""
    leader_epoch: LeaderEpoch
    """In which it is there: a later leader may have cut it."""
    log_append_time_ms: int
    """The time given to the records, or -1 where they keep their own."""
    log_start_offset: Offset
    is_duplicate: bool
    """The batch was there already; these are the offsets it has. Answer as for the first one."""


@dataclass(frozen=True, slots=True)
class ReadResult:
    """Whole record batches below the high watermark, back to back; the first may begin before the offset asked for."""

    buffers: tuple[bytes, ...]
    size_bytes: int
    high_watermark: Offset
    log_start_offset: Offset


def duplicate_of(written: WrittenBatch, leader_epoch: LeaderEpoch, log: Log) -> AppendResult:
    """The answer to a batch that `log` has already: that of the first time."""
    return AppendResult(
        log.client_offsets.from_log(written.base_offset),
        Offset(written.last_offset + 1),
        leader_epoch,
        written.max_timestamp_ms if log.config.message_timestamp_type == "LogAppendTime" else -1,
        log.client_offsets.from_log(log.log_start_offset),
        True,
    )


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
    damage_read: Counter[str] = field(default_factory=Counter)
    """How often a read found damage that was not known, by topic."""
