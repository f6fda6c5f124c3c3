"""Collects the evidence with which `duplicate_rule` recognises a retransmission that the cluster would store again."""

import math
import time
from collections import OrderedDict
from typing import Final

import structlog

from tidegate_bridge.errors import CoreRefused
from tidegate_bridge.kafka import duplicate_rule
from tidegate_bridge.kafka.batch_search import BatchSearch, Found
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.kafka.duplicate_rule import Clocks, Finding, LastBatch
from tidegate_bridge.uplink.batch_checks import CheckedBatch
from tidegate_bridge.uplink.producers import Producers
from tidegate_wire.fleet_size import SITES_MAX

PRODUCERS_MAX: Final = SITES_MAX
"""The most pairs of producer and partition that are remembered, at about 400 bytes each. The oldest are forgotten."""

REFUSED_S: Final = 60.0
"""For this long, a missing permission is not tried again."""

Key = tuple[int, int, str, int]
"""Producer id, producer epoch, stream and partition."""

_log = structlog.get_logger()


class Duplicates:
    """Stands in for the producer state that a cluster has dropped."""

    def __init__(self, client: KafkaClient, producers: Producers, search: BatchSearch) -> None:
        self._client = client
        self._producers = producers
        self._search = search
        self._stored: OrderedDict[Key, LastBatch] = OrderedDict()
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
        last = LastBatch(
            header.base_sequence, header.record_count, header.crc, offset, time.monotonic(), may_be_duplicate
        )
        self._stored[key] = duplicate_rule.later_of(self._stored.pop(key, None), last)
        if len(self._stored) > PRODUCERS_MAX:
            self._stored.popitem(last=False)

    def may_be_duplicate(self, batch: CheckedBatch) -> bool:
        """Whether a stored batch was sent although an earlier transmission could not be ruled out."""
        return duplicate_rule.is_doubted(batch.header, self._stored.get(_key(batch)))

    def needs_check(self, batch: CheckedBatch) -> bool:
        """Whether `check` must be awaited before this batch is sent."""
        last = self._stored.get(_key(batch))
        return duplicate_rule.needs_check(batch, last, self._clocks(), self._producers.is_last_recorded)

    async def check(self, batch: CheckedBatch) -> Finding:
        """Find out whether the partition has, or had, a batch.

        Raises:
            CoreUnreachable, CoreRefused: the cluster does not answer, so the batch must wait.
        """
        evidence = duplicate_rule.recall(batch.header, self._stored.get(_key(batch)), time.monotonic())
        if evidence.needs_progress:
            mark, first_offset = await self._producers.position(batch)
            evidence = duplicate_rule.with_progress(evidence, batch.last_sequence, mark, first_offset)
        if duplicate_rule.needs_search(evidence, batch.header, self._clocks()):
            return duplicate_rule.judge_search(evidence, batch.header, await self._find(batch, evidence.floor))
        return evidence.finding

    async def _find(self, batch: CheckedBatch, floor: int) -> Found:
        stream, now_s = batch.stream, time.monotonic()
        if now_s - self._refused_s.get(stream, -math.inf) >= REFUSED_S:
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

    def _clocks(self) -> Clocks:
        return Clocks(time.monotonic(), time.time_ns() // 1_000_000, self._client.limits.producer_expiration_ms)


def _key(batch: CheckedBatch) -> Key:
    return batch.header.producer_id, batch.header.producer_epoch, batch.stream, batch.partition
