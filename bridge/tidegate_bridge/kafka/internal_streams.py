"""Reads and writes Tidegate's internal streams. Writes are batched, and reads resume from the last position."""

import asyncio
import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Final

import structlog

from tidegate_bridge.errors import Chance, CoreUnreachable, refused
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_runtime.backoff import Backoff
from tidegate_runtime.kafka_client.follower import StreamFollower
from tidegate_wire.errors import TidegateError
from tidegate_wire.fleet_size import SITES_MAX
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.records import Record, RecordBatchBuilder, Skipped
from tidegate_wire.uplink.event import partition_for

KEYS_MAX: Final = SITES_MAX
"""The most keys with an unwritten value. Values for further keys are dropped."""

BATCH_BYTES_MAX: Final = 512 * 1024
"""Half of what a Kafka topic takes in one batch by default."""

RETRY_MS: Final = Backoff(first=100, longest=5_000)

SKIPS_LOGGED_MAX: Final = 20
SKIPS_INTERVAL_S: Final = 60.0
"""A reader logs at most so many skips in each interval. The next line that it logs gives the total."""

_log = structlog.get_logger()


class CompactedWriter:
    """Writes the latest value of each key to a compacted stream. `put` queues a value, and `run` writes."""

    def __init__(
        self,
        client: KafkaClient,
        stream: str,
        *,
        chance: Chance,
        headers: Callable[[str, bytes | None], Sequence[tuple[bytes, bytes]]] = lambda _key, _value: (),
    ) -> None:
        self._headers = headers
        self._client = client
        self._stream = stream
        self._chance = chance
        self._unwritten: dict[str, bytes | None] = {}
        self._taken: dict[str, bytes | None] = {}
        """The values that `flush` is writing."""
        self._changed = asyncio.Event()
        self.before_flush: Callable[[], Awaitable[None]] | None = None
        """Awaited before queued values are written. It may `amend` or `discard` them."""

    @property
    def has_unwritten(self) -> bool:
        """Whether the core has yet to take a value."""
        return bool(self._unwritten or self._taken)

    def amend(self, change: Callable[[str, bytes], bytes]) -> None:
        """Replace each value that is not written yet with `change(key, value)`."""
        for values in (self._unwritten, self._taken):
            values.update({key: change(key, value) for key, value in values.items() if value is not None})

    def discard(self) -> None:
        """Drop the values that are not written yet."""
        self._unwritten, self._taken = {}, {}

    def put(self, key: str, value: bytes | None) -> bool:
        """Take a key's newest value, or None to delete the key. Return False if too many wait to be written."""
        if key not in self._unwritten and len(self._unwritten) >= KEYS_MAX:
            return False
        self._unwritten[key] = value
        self._changed.set()
        return True

    def pending_deletions(self) -> set[bytes]:
        """Return the keys whose tombstones are not written yet."""
        return {key.encode() for key, value in (self._taken | self._unwritten).items() if value is None}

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
                await asyncio.sleep(RETRY_MS.jittered(failures, self._chance) / 1000)

    async def flush(self) -> None:
        """Write the queued values. They stay queued if the core does not accept them, or if this is cancelled.

        Raises:
            TidegateError: the core did not take it.
        """
        if self.before_flush is not None and self._unwritten:
            await self.before_flush()
        self._changed.clear()
        self._taken, self._unwritten = self._unwritten, {}
        try:
            await self.write(self._taken)
        except TidegateError, asyncio.CancelledError:
            self._unwritten = self._taken | self._unwritten  # a newer value of the same key wins
            self._changed.set()
            raise
        finally:
            self._taken = {}

    async def write(self, values: Mapping[str, bytes | None], *, partition: int | None = None) -> None:
        """Write these values now, without queueing or retrying. By default, each key chooses its partition.

        Raises:
            TidegateError: the core did not take them all.
        """
        partitions = await self._client.ensure_internal(self._stream)
        now_ms = time.time_ns() // 1_000_000
        builders: dict[int, RecordBatchBuilder] = {}
        bytes_max = min(BATCH_BYTES_MAX, self._client.limits.batch_bytes_max // 2)
        for key, value in values.items():
            chosen = partition_for(key, partitions) if partition is None else partition
            builder = builders.setdefault(chosen, RecordBatchBuilder())
            builder.append(now_ms, key.encode(), value, self._headers(key, value))
            if builder.size_bytes > bytes_max:
                await self._client.produce(self._stream, chosen, builders.pop(chosen).build())
        for chosen, builder in builders.items():
            await self._client.produce(self._stream, chosen, builder.build())


class SkipLog:
    """Logs what the reader of one stream skips because it can't read it."""

    def __init__(self, stream: str) -> None:
        self._stream = stream
        self._total = 0
        self._lines = 0
        self._since_s = -math.inf

    def batches(self, skipped: Iterable[Skipped]) -> None:
        """Report batches whose records can't be read."""
        for one in skipped:
            self.report(*one)

    def record(self, record: Record, reason: str, event: str = "records_skipped") -> None:
        """Report a record whose key or value can't be read."""
        self.report(record.offset, record.offset, reason, event)

    def report(self, first_offset: int, last_offset: int, reason: str, event: str = "records_skipped") -> None:
        """Report a range of offsets."""
        self._total += last_offset - first_offset + 1
        if (now_s := time.monotonic()) - self._since_s >= SKIPS_INTERVAL_S:
            self._lines, self._since_s = 0, now_s
        if self._lines < SKIPS_LOGGED_MAX:
            self._lines += 1
            offsets = {"offset": first_offset, "last_offset": last_offset}
            _log.warning(event, stream=self._stream, **offsets, reason=reason[:500], skipped_total=self._total)


class StreamReader:
    """Follows all partitions of a stream, and creates it where it is missing. It skips and logs unreadable batches."""

    def __init__(self, client: KafkaClient, stream: str, on_restart: Callable[[], None] = lambda: None) -> None:
        self._client = client
        self.follower = StreamFollower(stream, on_restart)
        self.skips = SkipLog(stream)

    async def read_on(self) -> AsyncIterator[list[Record]]:
        """Yield the unread records up to the end of the stream, one Fetch at a time.

        Raises:
            CoreUnreachable, CoreRefused: the core does not give them.
        """
        client, stream = self._client, self.follower.stream
        partitions = client.partition_count(stream) or await client.ensure_internal(stream)
        async for read in self.follower.read_on(client, range(partitions)):
            self.skips.batches(read.skipped)
            if read.records:
                yield read.records


async def read_whole(client: KafkaClient, stream: str) -> list[Record]:
    """Read a small stream from its beginning. A missing stream has no records, and is not created.

    Raises:
        CoreUnreachable, CoreRefused: the core does not give them.
    """
    code = (await client.refresh([stream])).error_of(stream)
    if code is ErrorCode.unknown_topic_or_partition:
        return []
    if not client.partition_count(stream):
        raise CoreUnreachable(f"topic {stream}: {code.name}") if code.retriable else refused(f"topic {stream}", code)
    return [record async for records in StreamReader(client, stream).read_on() for record in records]
