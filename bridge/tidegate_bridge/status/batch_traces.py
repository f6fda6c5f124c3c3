"""Writes batch traces (timings) to `tidegate.batches`, and the bridge's totals to `tidegate.bridges`."""

from __future__ import annotations

import asyncio
import time
from dataclasses import asdict, dataclass
from importlib.metadata import version
from typing import Final

import structlog

from tidegate_bridge.errors import CoreRefused
from tidegate_bridge.kafka.api import TopicSpec
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.uplink.batch_checks import CheckedBatch
from tidegate_runtime.observability.metric import Distribution
from tidegate_wire.errors import TidegateError
from tidegate_wire.records import RecordBatchBuilder
from tidegate_wire.uplink.event import BATCHES_STREAM
from tidegate_wire.uplink.json_fields import to_json

INTERVAL_S: Final = 1.0
"""How often traces are written, which is one Produce request a second at any load."""

JOURNEYS_MAX: Final = 100
"""The most traces in an interval. A busy bridge records only the first ones, and marks them as `sampled`."""

_MIB: Final = 1024 * 1024

TOPIC: Final = TopicSpec(
    partitions=1,
    configs={
        "retention.ms": "3600000",
        "segment.bytes": str(16 * _MIB),
        "retention.bytes": str(64 * _MIB),
    },
)
"""The settings of the traces' stream. It keeps an hour, and at most 64 MiB at any rate."""

_log = structlog.get_logger()


@dataclass(frozen=True, kw_only=True)
class BatchTrace:
    """The timings of one batch, in Unix time. `sent_ms` is from the edge's clock, the others from the bridge's."""

    edge: str
    stream: str
    partition: int
    base_offset: int
    """The offset of the batch's first event in the partition."""
    count: int
    """Events in the batch."""
    sent_ms: int
    """When the edge passed the batch to its connection, by the edge's clock."""
    received_ms: int
    """When the bridge had received the whole batch."""
    produced_ms: int
    """When the Produce request that succeeded was sent."""
    acked_ms: int
    """When the core acknowledged the batch."""
    bridge: str
    sampled: bool = False
    """Whether the bridge received more batches in that second than it traced."""


class BatchTraces:
    """Collects a trace for each stored batch. `run` writes the traces."""

    def __init__(self, client: KafkaClient, bridge: str) -> None:
        self._client = client
        self._bridge = bridge
        self._unwritten: list[BatchTrace] = []
        self._passed_over = 0

    def note(self, batch: CheckedBatch, offset: int, *, received_ms: int, produced_ms: int, acked_ms: int) -> None:
        """Record that the core has stored `batch` at `offset`. The times are this host's Unix time."""
        if len(self._unwritten) >= JOURNEYS_MAX:
            self._passed_over += 1
            return
        self._unwritten.append(
            BatchTrace(
                edge=batch.edge,
                stream=batch.stream,
                partition=batch.partition,
                base_offset=offset,
                count=batch.header.record_count,
                sent_ms=batch.sent_ms,
                received_ms=received_ms,
                produced_ms=produced_ms,
                acked_ms=acked_ms,
                bridge=self._bridge,
            )
        )

    async def run(self) -> None:
        """Write traces until cancelled. Traces are best effort, so those that the core does not accept are dropped."""
        failed = False
        while True:
            await asyncio.sleep(INTERVAL_S)
            if not self._unwritten:
                continue
            journeys, self._unwritten = self._unwritten, []
            sampled, self._passed_over = self._passed_over > 0, 0
            try:
                await self._write(journeys, sampled=sampled)
                failed = False
            except TidegateError as error:
                if not failed:
                    _log.warning("journeys_not_written", stream=BATCHES_STREAM, reason=str(error))
                failed = True

    async def _write(self, journeys: list[BatchTrace], *, sampled: bool) -> None:
        found = (await self._client.ensure_topics({BATCHES_STREAM: TOPIC}))[BATCHES_STREAM]
        if isinstance(found, CoreRefused):
            raise found
        now_ms = time.time_ns() // 1_000_000
        builder = RecordBatchBuilder()
        for journey in journeys:
            value = to_json(vars(journey) | {"sampled": sampled})  # asdict would hold up all batches for milliseconds
            builder.append(now_ms, journey.edge.encode(), value)
        await self._client.produce(BATCHES_STREAM, 0, builder.build())


REPORT_INTERVAL_S: Final = 5.0
"""How often the bridge reports.

That is enough for a rate that a person watches, and costs about 300 bytes each time.
"""

SOFTWARE: Final = f"tidegate-bridge {version('tidegate')}"


@dataclass(frozen=True, slots=True, kw_only=True)
class BridgeReport:
    """A bridge's status report. Its counts start when the bridge starts."""

    bridge: str
    online: bool
    time_ms: int
    """When the bridge wrote this (Unix time)."""
    started_ms: int
    software: str
    interval_ms: int
    edges_online: int
    batches: int
    """The batches that the core has stored."""
    events: int
    size_bytes: int
    """The bytes of those batches, as the edges sent them."""
    refused_batches: int
    """The batches that were answered with an error, including retriable errors."""
    batches_in_flight: int
    produce_p50_ms: float | None
    """The median duration of the Produce requests since the last report, or None if there were none.

    Its precision is that of a histogram bucket.
    """
    produce_p99_ms: float | None
    uplink_address: str = ""
    """The setting `advertise`, or empty if it is unset."""
    join_address: str = ""
    """The host of `advertise` with the port of `join_listen`, or empty unless both are set."""
    warnings: tuple[str, ...] = ()
    """Problems that an operator must act on, each with its remedy."""

    def encode(self) -> bytes:
        """The JSON value of the record."""
        return to_json(asdict(self))


def quantile_ms(before: Distribution, now: Distribution, share: float) -> float | None:
    """Estimate a quantile of the values observed since `before`, assuming an even spread within each bucket."""
    counts = [new - old for old, new in zip(before.counts, now.counts, strict=True)]
    wanted = share * sum(counts)
    if not wanted:
        return None
    below, low = 0, 0.0
    for bound, count in zip(now.bounds, counts, strict=False):
        if count and below + count >= wanted:
            return round(1000 * (low + (bound - low) * (wanted - below) / count), 3)
        below, low = below + count, bound
    return 1000 * now.bounds[-1]
