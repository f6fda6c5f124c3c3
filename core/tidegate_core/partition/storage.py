"""Defines what partitions share with their owner: common resources, result types and the event mailbox."""

import asyncio
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from tidegate_core.log.files import OpenFiles
from tidegate_core.log.flusher import Flusher
from tidegate_core.log.log import Log
from tidegate_core.log.producers import WrittenBatch
from tidegate_wire.identifiers import LeaderEpoch, NodeId, Offset


class AppendResult(NamedTuple):
    """The result of an append. The batch is durable once `Partition.committed(end_offset, leader_epoch)` returns."""

    base_offset: Offset
    """The first record's client offset. `log_start_offset` is a client offset too."""
    end_offset: Offset
    """The log offset after the last record, to pass to `Partition.committed`."""
    leader_epoch: LeaderEpoch
    """The epoch in which the batch is in the log. A later leader may truncate it."""
    log_append_time_ms: int
    """The time given to the records, or -1 where they keep their own."""
    log_start_offset: Offset
    is_duplicate: bool
    """Whether the batch was stored before. The offsets are then those of the original."""


@dataclass(frozen=True, slots=True)
class ReadResult:
    """Whole record batches below the high watermark, back to back; the first may begin before the offset asked for."""

    buffers: tuple[bytes, ...]
    size_bytes: int
    high_watermark: Offset
    log_start_offset: Offset


def duplicate_of(written: WrittenBatch, leader_epoch: LeaderEpoch, log: Log) -> AppendResult:
    """Return the original result for a batch that `log` already has."""
    return AppendResult(
        log.client_offsets.from_log(written.base_offset),
        Offset(written.last_offset + 1),
        leader_epoch,
        written.max_timestamp_ms if log.config.message_timestamp_type == "LogAppendTime" else -1,
        log.client_offsets.from_log(log.log_start_offset),
        True,
    )


"""The partition type, which this module treats as opaque."""


class PartitionEvents[P](NamedTuple):
    """The partitions that have had each kind of event, in order and without duplicates."""

    appended: dict[P, None]
    """This node, as the leader, wrote records or raised the log start."""
    synced: dict[P, None]
    """`synced_offset` moved."""
    failed: dict[P, None]
    """`failure` is set, or a log that other nodes have can't be read."""


class Mailbox[P]:
    """Collects the events of partitions for a single reader."""

    def __init__(self) -> None:
        self._news: PartitionEvents[P] = PartitionEvents({}, {}, {})
        self._arrived: asyncio.Future[None] | None = None

    def appended(self, partition: P) -> None:
        """See `PartitionEvents.appended`."""
        self._post(self._news.appended, partition)

    def synced(self, partition: P) -> None:
        """See `PartitionEvents.synced`."""
        self._post(self._news.synced, partition)

    def failed(self, partition: P) -> None:
        """See `PartitionEvents.failed`."""
        self._post(self._news.failed, partition)

    def _post(self, kind: dict[P, None], partition: P) -> None:
        kind[partition] = None
        if self._arrived is not None and not self._arrived.done():
            self._arrived.set_result(None)

    async def take(self) -> PartitionEvents[P]:
        """Wait for at least one event, and return all since the last call."""
        if not any(self._news):
            self._arrived = asyncio.get_running_loop().create_future()
            await self._arrived
        news, self._news = self._news, PartitionEvents({}, {}, {})
        return news


@dataclass(frozen=True, slots=True, kw_only=True)
class Storage[P]:
    """The resources that all partitions of a node share."""

    node_id: NodeId
    files: OpenFiles
    flusher: Flusher
    discard: Callable[[Path], None]
    """Removes a file in the background."""
    running_ms: Callable[[], int]
    """The time by which segments and producers age: it does not jump when the date is set."""
    check_room: Callable[[str], None] = lambda _: None
    """Raises DiskFull if the disk is too full for new records of a topic."""
    check_margin: Callable[[str], None] = lambda _: None
    """Raises DiskFull if a follower's copy of a topic's records would take the room that a sink needs."""
    news: Mailbox[P] = field(default_factory=Mailbox)
    needs_repair: asyncio.Event = field(default_factory=asyncio.Event)
    """Set when damage is found in an unreplicated partition."""
    damage_read: Counter[str] = field(default_factory=Counter)
    """How often a read has found new damage, by topic."""
