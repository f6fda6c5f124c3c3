"""Searches a partition for a producer's batches. Consecutive searches share their work, so each batch is read once."""

import asyncio
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from tidegate_bridge.errors import CoreUnreachable
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_wire.fleet_size import SITES_MAX
from tidegate_wire.identifiers import Offset
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.records import BatchError, BatchHeader, iter_batches
from tidegate_wire.uplink.messages import PARTITION_BATCHES_MAX

READ_BYTES_MAX: Final = 64 * 1024 * 1024
"""How much a search reads from where it begins. If there is more, it skips to the end and reads as much there."""

SCAN_KEPT_S: Final = 60.0
SCANNED_PRODUCERS_MAX: Final = 2 * SITES_MAX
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


@dataclass(slots=True, eq=False)
class _Scan:
    """The last batches of each producer id and epoch between two offsets."""

    start: int
    end: int
    used_s: float = field(default_factory=time.monotonic)
    producers: dict[tuple[int, int], tuple[StoredBatch, ...]] = field(default_factory=dict)

    def join(self, later: _Scan) -> None:
        """Add a scan that begins inside this one, or at its end."""
        for producer, batches in later.producers.items():
            both = sorted({*self.producers.get(producer, ()), *batches}, key=lambda batch: batch.offset)
            self.producers[producer] = tuple(both[-PARTITION_BATCHES_MAX:])
        self.end = max(self.end, later.end)


class BatchSearch:
    """Reads partitions on behalf of all producers."""

    def __init__(self, client: KafkaClient) -> None:
        self._client = client
        self._scans: dict[tuple[str, int], list[_Scan]] = {}
        """The ranges of each partition that were read, in order. They neither overlap nor touch."""
        self._locks: defaultdict[tuple[str, int], asyncio.Lock] = defaultdict(asyncio.Lock)

    def forget(self) -> None:
        """Drop what was read, because the cluster may have been rolled back."""
        self._scans = {}

    async def find(
        self,
        stream: str,
        partition: int,
        producer: tuple[int, int],
        floor: int,
        *,
        ceiling: int | None = None,
        on_read: Callable[[int], None] = lambda _size_bytes: None,
    ) -> Found:
        """Return the last batches of a producer id and epoch from the offset `floor` to `ceiling` or the end.

        The result can include batches outside that range.

        Raises:
            CoreUnreachable: the partition's leader does not answer.
            CoreRefused: the bridge may not read the stream.
        """
        key = stream, partition
        async with self._locks[key]:
            end: int = await self._client.end_offset(*key)
            if floor == end:
                return Found((), is_complete=True)
            self._forget_unused(key)
            scans = self._scans.setdefault(key, [])
            if floor > end or (scans and scans[-1].end > end):  # the partition was truncated
                floor, scans[:] = 0, []
            end = end if ceiling is None else min(end, ceiling)
            first = floor
            if not any(scan.start <= floor <= scan.end for scan in scans):
                first = max(floor, await self._client.earliest_offset(*key))
            head = await self._cover(key, scans, first, end, on_read)
            if head.end < end:
                await self._cover(key, scans, max(head.end, end - (head.end - first)), end, on_read)
        read = [scan for scan in scans if scan.end >= first and scan.start <= end]
        for scan in read:
            scan.used_s = time.monotonic()
        batches = tuple(batch for scan in read for batch in scan.producers.get(producer, ()))
        return Found(batches, is_complete=any(scan.start <= floor and scan.end >= end for scan in read))

    def _forget_unused(self, searched: tuple[str, int]) -> None:
        is_full = sum(1 + len(one.producers) for scans in self._scans.values() for one in scans) > SCANNED_PRODUCERS_MAX
        since_s = time.monotonic() - SCAN_KEPT_S
        for key, scans in self._scans.items():
            if key == searched or not self._locks[key].locked():
                scans[:] = [scan for scan in scans if scan.used_s > since_s and not is_full]

    async def _cover(
        self, key: tuple[str, int], scans: list[_Scan], first: int, end: int, on_read: Callable[[int], None]
    ) -> _Scan:
        """Read what is missing from `first` to `end`, as far as the limit allows. Return the scan that has `first`."""
        scan = next((one for one in scans if one.start <= first <= one.end), None)
        if scan is None:
            scans.append(scan := _Scan(first, first))
            scans.sort(key=lambda one: one.start)
        read_bytes = 0
        while scan.end < end and read_bytes < READ_BYTES_MAX:
            asked, scan.used_s = scan.end, time.monotonic()
            size_bytes = await self._read(key, scan)
            on_read(size_bytes)
            read_bytes += size_bytes
            for later in [one for one in scans if scan.start < one.start <= scan.end]:
                scans.remove(later)
                scan.join(later)
            if scan.end == asked:
                break
        return scan

    async def _read(self, key: tuple[str, int], scan: _Scan) -> int:
        """Extend a scan by one Fetch, and return its size."""
        fetched = await self._client.fetch(*key, Offset(scan.end))
        if fetched.error_code is not ErrorCode.none:
            self._scans.pop(key, None)
            raise CoreUnreachable(f"partition {key[1]} of {key[0]} was truncated during a search")
        with suppress(BatchError):  # a response may end in the middle of a batch
            for header in map(BatchHeader.parse, iter_batches(fetched.records)):
                producer = header.producer_id, header.producer_epoch
                batch = StoredBatch(header.base_sequence, header.record_count, header.base_offset)
                scan.producers[producer] = (*scan.producers.get(producer, ()), batch)[-PARTITION_BATCHES_MAX:]
                scan.end = max(scan.end, header.last_offset + 1)
        return len(fetched.records)
