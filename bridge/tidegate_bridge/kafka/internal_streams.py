"""The gateway's own streams: written many keys at a time, and read on from where a bridge was."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from typing import Final

import structlog

from tidegate_bridge.errors import Backoff, Chance, CoreRefused, CoreUnreachable
from tidegate_bridge.kafka.api import TopicSpec
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_wire.errors import TidegateError
from tidegate_wire.identifiers import Offset
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.records import (
    BatchError,
    Record,
    RecordBatchBuilder,
    TornBatch,
    check_batch,
    iter_batches,
    read_records,
)
from tidegate_wire.uplink.event import partition_for

KEYS_MAX: Final = 10_000
"""Keys with a value that is not written yet; beyond it a newcomer's is passed over until its next one."""

BATCH_BYTES_MAX: Final = 512 * 1024
"""Half of what a Kafka topic takes in one batch by default."""

TOPIC: Final = TopicSpec(partitions=1, configs={"cleanup.policy": "compact"})
RETRY: Final = Backoff(first_ms=100, longest_ms=5_000)

_log = structlog.get_logger()


class CompactedWriter:
    """Writes what `put` was given last for each key; `run` does the writing."""

    def __init__(self, client: KafkaClient, stream: str, *, chance: Chance, spec: TopicSpec = TOPIC) -> None:
        self._spec = spec
        self._client = client
        self._stream = stream
        self._chance = chance
        self._unwritten: dict[str, bytes] = {}
        self._changed = asyncio.Event()

    def put(self, key: str, value: bytes) -> bool:
        """Take a key's newest value; False if too many wait to be written."""
        if key not in self._unwritten and len(self._unwritten) >= KEYS_MAX:
            return False
        self._unwritten[key] = value
        self._changed.set()
        return True

    async def run(self) -> None:
        """Write until cancelled."""
        failures = 0
        while True:
            await self._changed.wait()
            try:
                await self.flush()
                failures = 0
            except TidegateError as error:
                failures += 1
                if failures == 1:
                    _log.warning(
                        "status_not_written", stream=self._stream, keys=len(self._unwritten), reason=str(error)
                    )
                await asyncio.sleep(RETRY.delay_ms(failures, self._chance) / 1000)

    async def flush(self) -> None:
        """Write what waits; it waits on if the core does not take it, or if this is cancelled.

        Raises:
            TidegateError: the core did not take it.
        """
        self._changed.clear()
        taken, self._unwritten = self._unwritten, {}
        try:
            await self._write(taken)
        except (TidegateError, asyncio.CancelledError):
            self._unwritten = taken | self._unwritten  # a newer value of the same key wins
            self._changed.set()
            raise

    async def _write(self, values: dict[str, bytes]) -> None:
        found = (await self._client.ensure_topics({self._stream: self._spec}))[self._stream]
        if isinstance(found, CoreRefused):
            raise found
        now_ms = time.time_ns() // 1_000_000
        builders: dict[int, RecordBatchBuilder] = {}
        for key, value in values.items():
            partition = partition_for(key, found)
            builder = builders.setdefault(partition, RecordBatchBuilder())
            builder.append(now_ms, key.encode(), value)
            if builder.size_bytes > BATCH_BYTES_MAX:
                await self._client.produce(self._stream, partition, builders.pop(partition).build())
        for partition, builder in builders.items():
            await self._client.produce(self._stream, partition, builder.build())


class StreamReader:
    """Reads a stream from its beginning, and creates it where it is missing."""

    def __init__(self, client: KafkaClient, stream: str, spec: TopicSpec) -> None:
        self._client = client
        self._stream = stream
        self._spec = spec
        self._positions: dict[int, Offset] = {}

    async def partitions(self) -> int:
        """How many the stream has.

        Raises:
            CoreUnreachable, CoreRefused: the core does not say.
        """
        known = self._client.partition_count(self._stream)
        if known is not None:
            return known
        found = (await self._client.ensure_topics({self._stream: self._spec}))[self._stream]
        if isinstance(found, CoreRefused):
            raise found
        return found

    async def read_on(self) -> AsyncIterator[list[Record]]:
        """The records that were not read yet, up to the end, those of a Fetch at a time.

        Raises:
            CoreUnreachable, CoreRefused: the core does not give them.
        """
        for partition in range(await self.partitions()):
            offset = self._positions.get(partition, Offset(0))
            while True:
                fetched = await self._client.fetch(self._stream, partition, offset)
                if fetched.error_code is ErrorCode.offset_out_of_range:
                    self._positions[partition] = offset = await self._client.earliest_offset(self._stream, partition)
                    continue
                try:
                    records, after = fetched_records(fetched.records)
                except BatchError as error:
                    raise CoreUnreachable(f"{self._stream} can't be read: {error}") from error
                if after is None or after <= offset:
                    break
                self._positions[partition] = offset = after
                yield records
                if offset >= fetched.high_watermark:
                    break


def fetched_records(batches: bytes | memoryview) -> tuple[list[Record], Offset | None]:
    """The records of a Fetch, and the offset after its last whole batch; None if there was none.

    Raises:
        BatchError: the core sent something else than record batches.
    """
    records: list[Record] = []
    after: Offset | None = None
    try:
        for view in iter_batches(batches):
            header = check_batch(view)
            after = Offset(header.last_offset + 1)
            if not header.is_control:
                records += read_records(view)
    except TornBatch:
        pass  # a Fetch response may end inside a batch
    return records, after
