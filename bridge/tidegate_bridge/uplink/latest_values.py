"""Writes the copies of latest values that edges send into compacted side streams (see `tidegate_wire.uplink.latest`).

Copies are written once, without a producer id. If that fails, the edge sends whatever is newest by then.
"""

import asyncio
from typing import Final

from tidegate_bridge.errors import CoreRefused
from tidegate_bridge.kafka.api import INTERNAL_SPEC
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.kafka.send_queue import Settled
from tidegate_bridge.uplink.batch_checks import INTERNAL_ERROR, STREAM_NOT_ALLOWED, TOO_LARGE, CheckedBatch, refuse
from tidegate_bridge.uplink.reader_mappings import ReaderMappings
from tidegate_bridge.uplink.stream_finder import StreamFinder
from tidegate_runtime.tasks import cancel_and_wait, spawn_for_client
from tidegate_wire.errors import TidegateError
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.records import Compression, RecordBatchBuilder, read_records
from tidegate_wire.records.recompression import for_any_client
from tidegate_wire.uplink.event import HEADER_TOPIC, partition_for
from tidegate_wire.uplink.latest import BATCH_BYTES_MAX, LATEST_PREFIX, STREAM_LENGTH_MAX, latest_key
from tidegate_wire.uplink.messages import AckError

_RECORDS_A_STEP: Final = 128


class LatestValues:
    """Takes batches of copies whose records are checked, so that each of them names the edge that sent it."""

    def __init__(self, client: KafkaClient, streams: StreamFinder, mappings: ReaderMappings) -> None:
        self._mappings = mappings
        self._client = client
        self._streams = streams
        self._tasks: set[asyncio.Task[None]] = set()

    def write(self, batch: CheckedBatch, settled: Settled) -> None:
        """Write the copies, and then call `settled`. The bridge's in-flight window limits how many batches wait."""
        task = spawn_for_client(self._settle(batch, settled), on_failure=lambda: settled(None, INTERNAL_ERROR))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def close(self) -> None:
        """Stop writing."""
        await cancel_and_wait(self._tasks)

    async def _settle(self, batch: CheckedBatch, settled: Settled) -> None:
        try:
            error = await self._write(batch)
        except CoreRefused as refusal:
            error = refuse(refusal.code.name, str(refusal))
        except TidegateError as failure:
            error = AckError(code=ErrorCode.network_exception.name, reason=str(failure), retriable=True)
        settled(None, error)

    async def _write(self, batch: CheckedBatch) -> AckError | None:
        if batch.records_bytes > BATCH_BYTES_MAX:
            return refuse(TOO_LARGE, f"the copies have {batch.records_bytes} bytes; the limit is {BATCH_BYTES_MAX}")
        if (refusal := await self._refusal(batch.edge, batch.stream.removeprefix(LATEST_PREFIX))) is not None:
            return refuse(STREAM_NOT_ALLOWED, refusal)
        found = self._client.partition_count(batch.stream) or await self._client.ensure_internal(batch.stream)
        await self._mappings.keep(batch)
        builder = RecordBatchBuilder(compression=Compression.ZSTD)
        for number, record in enumerate(read_records(batch.record_batch), start=1):
            topic = next(value for name, value in record.headers if name == HEADER_TOPIC.encode())
            key = latest_key(batch.edge, record.key or b"", topic or b"")
            builder.append(record.timestamp_ms, key, record.value, record.headers)
            if number % _RECORDS_A_STEP == 0:
                await asyncio.sleep(0)
        try:
            await self._client.produce(batch.stream, partition_for(batch.edge, found), for_any_client(builder.build()))
        except TidegateError:
            await self._client.ensure_topics({batch.stream: INTERNAL_SPEC})  # in case it was deleted
            raise
        return None

    async def _refusal(self, edge: str, stream: str) -> str | None:
        """Only a stream that this edge may write can have a side stream."""
        if len(stream) > STREAM_LENGTH_MAX or stream.startswith("tidegate."):
            return f"the stream {stream[:STREAM_LENGTH_MAX]} can't have latest values"
        is_allowed = self._streams.policy.refusal(stream) is None and self._streams.ownership.may_write(stream)
        if is_allowed and self._client.partition_count(stream):
            return None
        found = (await self._streams.find(edge, [stream]))[stream]
        return None if isinstance(found, int) else str(found)
