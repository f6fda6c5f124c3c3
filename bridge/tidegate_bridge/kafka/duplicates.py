"""Recognises the retransmission of a batch whose producer the cluster may have forgotten.

Apache Kafka expires a producer by the timestamp of its last batch, which here is the event time, and after 24 days at
the latest. It would then store a retransmission again. So before the bridge sends a batch, it checks in this order:

1. Its own memory of each producer's last stored batch.
2. The producer's progress in `tidegate.producers`, which outlasts bridges and the stream's retention, but can lag.
3. If the batch is old, the partition itself, from the producer's last known position on.

Whenever the bridge is not sure, it sends the batch, and tells the edge that it may be a duplicate.

The built-in core refuses the batches of a producer that it has evicted, except for the first. Only that one is checked.
"""

from __future__ import annotations

import math
import time
from collections import OrderedDict
from typing import Final, NamedTuple

import structlog

from tidegate_bridge.errors import CoreRefused
from tidegate_bridge.kafka.batch_search import BatchSearch, Found
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.uplink.batch_checks import CheckedBatch
from tidegate_bridge.uplink.producers import Producers
from tidegate_runtime.kafka_client.produce import ProduceResult
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.records import SEQUENCE_MAX

PRODUCERS_MAX: Final = 100_000
"""The most pairs of producer and partition that are remembered, at about 400 bytes each. The oldest are forgotten."""

RECENT_S: Final = 60.0
"""For this long, the bridge's own memory of a producer is enough, and a missing permission is not tried again."""

Key = tuple[int, int, str, int]
"""Producer id, producer epoch, stream and partition."""

_log = structlog.get_logger()


class Finding(NamedTuple):
    """What a check has found out about a batch."""

    result: ProduceResult | None = None
    """The answer of a cluster that remembers the producer, or None if the batch is to be sent."""
    may_be_duplicate: bool = False


_OUT_OF_ORDER: Final = Finding(
    ProduceResult(ErrorCode.out_of_order_sequence_number, -1, "the producer has already used this sequence")
)


class _Last(NamedTuple):
    """A producer's last stored batch in a partition."""

    base_sequence: int
    record_count: int
    crc: int
    offset: int
    stored_s: float
    may_be_duplicate: bool

    def is_same(self, batch: CheckedBatch) -> bool:
        return self[:3] == (batch.header.base_sequence, batch.header.record_count, batch.header.crc)


class Duplicates:
    """Stands in for the producer state that a cluster has dropped."""

    def __init__(self, client: KafkaClient, producers: Producers, search: BatchSearch) -> None:
        self._client = client
        self._producers = producers
        self._search = search
        self._stored: OrderedDict[Key, _Last] = OrderedDict()
        self._refused_s: dict[str, float] = {}
        """When the bridge last found that it may not read a stream."""

    def forget(self) -> None:
        """Drop what the bridge remembers of stored batches, because the cluster may have lost them."""
        self._stored.clear()
        self._search.forget()

    def note_stored(self, batch: CheckedBatch, offset: int, *, may_be_duplicate: bool) -> None:
        """The cluster has stored a batch."""
        if self._client.limits.producer_expiration_ms is None:
            return
        key, header = _key(batch), batch.header
        last = self._stored.pop(key, None)
        if last is None or _is_after(header.base_sequence, last.base_sequence):
            identity = header.base_sequence, header.record_count, header.crc
            last = _Last(*identity, offset, time.monotonic(), may_be_duplicate)
        self._stored[key] = last
        if len(self._stored) > PRODUCERS_MAX:
            self._stored.popitem(last=False)

    def may_be_duplicate(self, batch: CheckedBatch) -> bool:
        """Whether a stored batch was sent although an earlier transmission could not be ruled out."""
        last = self._stored.get(_key(batch)) if self._stored else None
        return last is not None and last.may_be_duplicate and last.is_same(batch)

    def needs_check(self, batch: CheckedBatch) -> bool:
        """Whether `check` must be awaited before this batch is sent."""
        if self._client.limits.producer_expiration_ms is None:
            if batch.header.base_sequence != 0:
                return False
        elif self._is_old(batch):
            return True
        elif self._follows_recent(batch):
            return False
        return self._producers.is_last_recorded(batch)

    async def check(self, batch: CheckedBatch) -> Finding:
        """Find out whether the partition has, or had, a batch.

        Raises:
            CoreUnreachable, CoreRefused: the cluster does not answer, so the batch must wait.
        """
        header, last = batch.header, self._stored.get(_key(batch))
        floor, is_overtaken = 0, False
        if last is not None and _is_after(header.base_sequence, last.base_sequence):
            floor = last.offset + last.record_count
        elif last is not None and last.is_same(batch):
            return _stored_at(last.offset)
        if not self._follows_recent(batch):
            mark, first_offset = await self._producers.position(batch)
            floor = max(floor, first_offset)
            if mark is not None and mark.offset is not None:
                if mark.sequence == batch.last_sequence:
                    return _stored_at(mark.offset)
                is_overtaken = mark.sequence > batch.last_sequence
                floor = floor if is_overtaken else max(floor, mark.offset)
        if not self._is_old(batch):
            return Finding()
        found = await self._find(batch, floor)
        for one in found.batches:
            if one[:2] == (header.base_sequence, header.record_count):
                return _stored_at(one.offset)
        if is_overtaken or any(not _is_after(header.base_sequence, one.base_sequence) for one in found.batches):
            return _OUT_OF_ORDER
        return Finding(may_be_duplicate=not found.is_complete)

    async def _find(self, batch: CheckedBatch, floor: int) -> Found:
        stream, now_s = batch.stream, time.monotonic()
        if now_s - self._refused_s.get(stream, -math.inf) >= RECENT_S:
            try:
                return await self._search.find(stream, batch.partition, _key(batch)[:2], floor)
            except CoreRefused as error:
                if not self._refused_s:
                    _log.warning(
                        "core_limit",
                        limit=f"a batch of old events may be stored twice, because the bridge can't read {error}",
                        remedy=f"run `tidegate acl add BRIDGE --allow read --stream {stream}`",
                    )
                self._refused_s[stream] = now_s
        return Found((), is_complete=False)

    def _follows_recent(self, batch: CheckedBatch) -> bool:
        last = self._stored.get(_key(batch))
        if last is None or time.monotonic() - last.stored_s >= RECENT_S:
            return False
        return (last.base_sequence + last.record_count) & SEQUENCE_MAX == batch.header.base_sequence

    def _is_old(self, batch: CheckedBatch) -> bool:
        """Half of the expiration allows for a difference between this machine's clock and the cluster's."""
        expiration_ms = self._client.limits.producer_expiration_ms
        age_ms = time.time_ns() // 1_000_000 - batch.header.max_timestamp_ms
        return expiration_ms is not None and age_ms > expiration_ms // 2


def _key(batch: CheckedBatch) -> Key:
    return batch.header.producer_id, batch.header.producer_epoch, batch.stream, batch.partition


def _is_after(sequence: int, other: int) -> bool:
    """Sequences wrap around, so the shorter distance decides."""
    return 0 < (sequence - other) & SEQUENCE_MAX <= SEQUENCE_MAX // 2


def _stored_at(offset: int) -> Finding:
    return Finding(ProduceResult(ErrorCode.none, offset, ""))
