"""Writes batch traces (timings) to `tidegate.batches`, and the bridge's totals to `tidegate.bridges`."""

import asyncio
import time
from dataclasses import dataclass
from importlib.metadata import version
from typing import Final

import structlog

from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.uplink.batch_checks import CheckedBatch
from tidegate_runtime.observability.metric import Distribution
from tidegate_wire.errors import TidegateError
from tidegate_wire.records import RecordBatchBuilder
from tidegate_wire.uplink.bridge_report import INTERVAL_MS
from tidegate_wire.uplink.event import BATCHES_STREAM
from tidegate_wire.uplink.json_fields import to_json

INTERVAL_S: Final = 1.0
"""How often traces are written, which is one Produce request a second at any load."""

JOURNEYS_MAX: Final = 100
"""The most traces in an interval. A busy bridge records only the first ones, and marks them as `sampled`."""

_log = structlog.get_logger()


@dataclass(kw_only=True)  # a frozen one takes several times as long to make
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
            traces, self._unwritten = self._unwritten, []
            sampled, self._passed_over = self._passed_over > 0, 0
            try:
                await self._write(traces, sampled=sampled)
                failed = False
            except TidegateError as error:
                if not failed:
                    _log.warning("journeys_not_written", stream=BATCHES_STREAM, reason=str(error))
                failed = True

    async def _write(self, traces: list[BatchTrace], *, sampled: bool) -> None:
        await self._client.ensure_internal(BATCHES_STREAM)
        now_ms = time.time_ns() // 1_000_000
        builder = RecordBatchBuilder()
        for trace in traces:
            value = to_json(vars(trace) | {"sampled": sampled})  # asdict would hold up all batches for milliseconds
            builder.append(now_ms, trace.edge.encode(), value)
        await self._client.produce(BATCHES_STREAM, 0, builder.build())


REPORT_INTERVAL_S: Final = INTERVAL_MS / 1000

SOFTWARE: Final = f"tidegate-bridge {version('tidegate')}"


def quantile_ms(before: Distribution, now: Distribution, share: float) -> float | None:
    """Estimate a quantile of the values observed since `before`, assuming an even spread within each bucket."""
    counts = [new - old for old, new in zip(before.counts, now.counts, strict=True)]
    requested = share * sum(counts)
    if not requested:
        return None
    below, low = 0, 0.0
    for bound, count in zip(now.bounds, counts, strict=False):
        if count and below + count >= requested:
            return round(1000 * (low + (bound - low) * (requested - below) / count), 3)
        below, low = below + count, bound
    return 1000 * now.bounds[-1]
