"""Searches a partition for a producer's batches. Consecutive searches share their work, so each batch is read once."""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from tidegate_bridge.errors import CoreUnreachable
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_wire.identifiers import Offset
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.records import BatchError, BatchHeader, iter_batches
from tidegate_wire.uplink.messages import PARTITION_BATCHES_MAX

READ_BYTES_MAX: Final = 64 * 1024 * 1024
"""How much a search reads from where it begins. If there is more, it skips to the end and reads as much there."""

SCAN_KEPT_S: Final = 60.0
SCANNED_PRODUCERS_MAX: Final = 200_000
"""The limit for all partitions together. At the limit, the searches start again."""


class StoredBatch(NamedTuple):
    """A batch in a partition."""

    base_sequence: int
    record_count: int
    offset: int


class Found(NamedTuple):
    """The result of a search."""

    batches: tuple[StoredBatch, ...]
    """The producer's last batches in each part that was read, oldest first."""
    is_complete: bool
    """False if part of the range was skipped, or was already deleted."""


@dataclass(slots=True)
class _Scan:
    """The last batches of each producer id and epoch between two offsets."""

    start: int
    end: int
    used_s: float = field(default_factory=time.monotonic)
    producers: dict[tuple[int, int], tuple[StoredBatch, ...]] = field(default_factory=dict)


class BatchSearch:
    """Reads partitions on behalf of all producers."""

    def __init__(self, client: KafkaClient) -> None:
        self._client = client
        self._scans: dict[tuple[str, int], _Scan] = {}
        self._locks: defaultdict[tuple[str, int], asyncio.Lock] = defaultdict(asyncio.Lock)

    async def find(self, stream: str, partition: int, producer: tuple[int, int], floor: int) -> Found:
        """Return the last batches of a producer id and epoch between the offset `floor` and the partition's end.

        Raises:
            CoreUnreachable: the partition's leader does not answer.
            CoreRefused: the bridge may not read the stream.
        """
        stream_partition = stream, partition
        async with self._locks[stream_partition]:
            end = await self._client.end_offset(*stream_partition)
            if floor == end:
                return Found((), is_complete=True)
            self._forget_unused()
            scan, head = self._scans.pop(stream_partition, None), None
            if floor > end or (scan is not None and scan.end > end):  # the partition was truncated
                floor, scan = 0, None
            if scan is None or floor < scan.start:
                first = max(floor, await self._client.earliest_offset(*stream_partition))
                if scan is None or first < scan.start:
                    head = _Scan(first, first)
                    await self._read(stream_partition, head, end)
                    if (tail := end - (head.end - first)) <= head.end:
                        scan, head = head, None
                    elif scan is None:
                        scan = _Scan(tail, tail)
            await self._read(stream_partition, scan, end)
            if scan.end >= end:
                scan.used_s, self._scans[stream_partition] = time.monotonic(), scan
        earlier = () if head is None else head.producers.get(producer, ())
        return Found(earlier + scan.producers.get(producer, ()), is_complete=scan.start <= floor and scan.end >= end)

    def _forget_unused(self) -> None:
        is_full = sum(len(scan.producers) for scan in self._scans.values()) > SCANNED_PRODUCERS_MAX
        since_s = time.monotonic() - SCAN_KEPT_S
        self._scans = {
            stream_partition: scan
            for stream_partition, scan in self._scans.items()
            if scan.used_s > since_s and not is_full
        }

    async def _read(self, stream_partition: tuple[str, int], scan: _Scan, end: int) -> None:
        """Extend a scan to `end`, or as far as the limit allows."""
        read_bytes = 0
        while scan.end < end and read_bytes < READ_BYTES_MAX:
            fetched, asked = await self._client.fetch(*stream_partition, Offset(scan.end)), scan.end
            if fetched.error_code is not ErrorCode.none:
                raise CoreUnreachable(
                    f"partition {stream_partition[1]} of {stream_partition[0]} was truncated during a search"
                )
            read_bytes += len(fetched.records)
            with suppress(BatchError):  # a response may end in the middle of a batch
                for header in map(BatchHeader.parse, iter_batches(fetched.records)):
                    producer = header.producer_id, header.producer_epoch
                    batch = StoredBatch(header.base_sequence, header.record_count, header.base_offset)
                    scan.producers[producer] = (*scan.producers.get(producer, ()), batch)[-PARTITION_BATCHES_MAX:]
                    scan.end = max(scan.end, header.last_offset + 1)
            if scan.end == asked:
                return
