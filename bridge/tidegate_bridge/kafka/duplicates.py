"""Recognises the retransmission of a batch whose producer Apache Kafka may have forgotten.

Kafka expires a producer by the timestamp of its last batch, which here is the event time. It therefore forgets the
producer of an old backlog within minutes, or at a restart, and would store a retransmission again. So the bridge
remembers each producer's last stored batch. If it never received the answer to an old batch, it searches the end of the
partition before it sends that batch again. Whenever the bridge is not sure, it sends the batch.
"""

from __future__ import annotations

import asyncio
import time
from collections import OrderedDict
from contextlib import suppress
from typing import Final, NamedTuple

import structlog

from tidegate_bridge.errors import CoreRefused
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.uplink.batch_checks import CheckedBatch
from tidegate_wire.identifiers import Offset
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.records import BatchError, BatchHeader, iter_batches

PRODUCERS_MAX: Final = 100_000
"""The most pairs of producer and partition that are remembered, at about 400 bytes each. The oldest are forgotten."""

SEARCH_RECORDS_MAX: Final = 1_000_000
"""How far before the end of a partition a search begins, at most."""

Key = tuple[int, int, str, int]
"""Producer id, producer epoch, stream and partition."""

_log = structlog.get_logger()


class _Last(NamedTuple):
    """A producer's last batch in a partition."""

    base_sequence: int
    record_count: int
    crc: int
    time_ms: int
    offset: int
    """Where the batch is stored. If that is in doubt, it is the lowest offset at which the batch can be."""


class Duplicates:
    """Remembers the last batch of each producer, on a cluster that expires producers by event time."""

    def __init__(self, client: KafkaClient) -> None:
        self._client = client
        self._stored: OrderedDict[Key, _Last] = OrderedDict()
        self._in_doubt: OrderedDict[Key, _Last] = OrderedDict()
        self._offsets: dict[tuple[str, int], int] = {}
        self._searching = asyncio.Lock()
        self._has_warned = False

    def lowest_offset(self, key: Key) -> int:
        """Return an offset below which a batch that is sent now can't be stored."""
        return self._offsets.get(key[2:], 0)

    def note_stored(self, key: Key, batch: CheckedBatch, offset: int) -> None:
        """The cluster has stored a batch."""
        if self._client.limits.producer_expiration_ms is not None:
            self._offsets[key[2:]] = offset
            self._in_doubt.pop(key, None)
            _remember(self._stored, key, batch.header, offset)

    def note_failed(self, key: Key, batch: CheckedBatch, lowest_offset: int) -> None:
        """An attempt has failed, but the cluster may have stored the batch."""
        known = self._in_doubt.get(key)
        is_new = known is None or known.base_sequence != batch.header.base_sequence
        if is_new and self._client.limits.producer_expiration_ms is not None:
            _remember(self._in_doubt, key, batch.header, lowest_offset)

    def stored_at(self, key: Key, batch: CheckedBatch) -> int | None:
        """Return the offset of a batch that is stored and must not be sent again, because Kafka may not know it."""
        last, header = self._stored.get(key), batch.header
        if last is None or last[:3] != (header.base_sequence, header.record_count, header.crc):
            return None
        return last.offset if self._is_old(last) else None

    def needs_search(self, key: Key) -> bool:
        """Whether `search` must be awaited before this producer's next batch is sent."""
        last = self._in_doubt.get(key)
        return last is not None and self._is_old(last)

    async def search(self, key: Key) -> None:
        """Find out which of the old batches in doubt the partition has. One search serves all of its producers.

        Raises:
            CoreUnreachable: the partition's leader does not answer. The batches stay in doubt.
        """
        async with self._searching:
            if not self.needs_search(key):
                return
            sought = {one: last for one, last in self._in_doubt.items() if one[2:] == key[2:] and self._is_old(last)}
            try:
                await self._find(*key[2:], sought)
            except CoreRefused as error:
                if not self._has_warned:
                    self._has_warned = True
                    _log.warning(
                        "core_limit",
                        limit=f"a batch of old events may be stored twice, because the bridge can't read {error}",
                        remedy=f"run `tidegate acl add BRIDGE --allow read --stream {key[2]}`",
                    )
            for one in sought:
                self._in_doubt.pop(one, None)

    async def _find(self, stream: str, partition: int, sought: dict[Key, _Last]) -> None:
        start = await self._client.earliest_offset(stream, partition)
        offset = max(start, min(last.offset for last in sought.values()))
        end = None
        while end is None or offset < end:
            fetched = await self._client.fetch(stream, partition, Offset(offset))
            if fetched.error_code is not ErrorCode.none:
                return
            end, asked = end or fetched.high_watermark, offset
            offset = max(offset, end - SEARCH_RECORDS_MAX)
            with suppress(BatchError):  # a response may end in the middle of a batch
                for header in map(BatchHeader.parse, iter_batches(fetched.records)):
                    key = header.producer_id, header.producer_epoch, stream, partition
                    if key in sought and sought[key][:2] == (header.base_sequence, header.record_count):
                        self._stored[key] = sought[key]._replace(offset=header.base_offset)
                    offset = max(offset, header.last_offset + 1)
            if offset == asked:
                return

    def _is_old(self, last: _Last) -> bool:
        """Half of the expiration allows for a difference between this machine's clock and the cluster's."""
        expiration_ms = self._client.limits.producer_expiration_ms
        return expiration_ms is not None and time.time_ns() // 1_000_000 - last.time_ms > expiration_ms // 2


def _remember(batches: OrderedDict[Key, _Last], key: Key, header: BatchHeader, offset: int) -> None:
    batches[key] = _Last(header.base_sequence, header.record_count, header.crc, header.max_timestamp_ms, offset)
    batches.move_to_end(key)
    while len(batches) > PRODUCERS_MAX:
        batches.popitem(last=False)
