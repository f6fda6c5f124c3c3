"""Reads and writes one cluster of a move. It retries while leaders change, and its errors name the cluster."""

import itertools
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from typing import Concatenate, Final

from tidegate.kafka_admin import KafkaAdmin, requests
from tidegate.kafka_admin.errors import CoreUnreachable, RequestRefused
from tidegate.kafka_admin.jumps import read_bounds
from tidegate.kafka_admin.streams import alter_settings
from tidegate_runtime.kafka_client.fetch import fetch_request, read_fetched
from tidegate_runtime.kafka_client.login import Login
from tidegate_runtime.kafka_client.metadata import TopicInfo
from tidegate_runtime.kafka_client.retries import RETRIABLE, retrying
from tidegate_runtime.kafka_client.rights import Right, grant_hint
from tidegate_values.event import StreamPartition
from tidegate_wire.errors import TidegateError
from tidegate_wire.identifiers import Offset
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.moves import MOVES_STREAM, MoveRecord
from tidegate_wire.records import Compression, Record, RecordBatchBuilder, read_fetched_records
from tidegate_wire.records.recompression import for_any_client

REQUEST_TIMEOUT_MS: Final = 30_000
RETRY_S: Final = 30.0
"""How long a cluster that has answered before may be unavailable, as during an election."""

_FETCH_BYTES: Final = 1024 * 1024
_BATCH_BYTES: Final = 128 * 1024
_NO_PARTITION: Final = 2**31 - 1


class Cluster:
    """The old or the new cluster. Call `connect` first, and `aclose` last. Methods raise `TidegateError`."""

    def __init__(self, name: str, address: str, login: Login) -> None:
        self.name = name
        self.address = address
        self.id = ""
        self.unreadable: Counter[str] = Counter()
        """By stream, how many offsets were skipped because their batch is damaged."""
        self._login = login
        self._admin = KafkaAdmin(address, request_timeout_ms=REQUEST_TIMEOUT_MS, login=login)

    async def connect(self) -> None:
        """Log in, and learn the cluster's id."""
        self.id = (await self.call(KafkaAdmin.describe_cluster)).cluster_id

    async def aclose(self) -> None:
        """Close the connections."""
        await self._admin.__aexit__(None, None, None)

    async def call[**P, T](
        self, ask: Callable[Concatenate[KafkaAdmin, P], Awaitable[T]], *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Call a function of the admin client, which must be safe to repeat."""
        attempts = itertools.count()

        async def attempt() -> T:
            if next(attempts):
                await self._admin.describe_cluster()
            return await ask(self._admin, *args, **kwargs)

        try:
            return await retrying(attempt, RETRIABLE, for_s=RETRY_S if self.id else 0)
        except TidegateError as error:
            error.args = (f"{self.name}: {error}",)
            if isinstance(error, RequestRefused) and error.missing is not None:
                error.hint = self.grant_hint(error.missing)
            raise

    def grant_hint(self, right: Right) -> str:
        """Say how to give this login a right."""
        return grant_hint(self._login, self.address, right.options())

    async def streams(self) -> Mapping[str, TopicInfo]:
        """Return the streams that exist now."""
        return (await self.call(KafkaAdmin.describe_cluster)).topics

    async def may(self, operation: str, stream: str) -> bool:
        """Whether this login may `read`, `write` or `alter-configs` a stream, which need not exist yet."""
        return await self.call(_is_authorized, operation, stream)

    async def read(self, stream: TopicInfo, positions: dict[int, int]) -> AsyncIterator[tuple[int, list[Record]]]:
        """Yield partitions and their records up to the present end. It starts at `positions`, and advances them."""
        for partition in range(len(stream.partitions)):
            stream_partition = StreamPartition(stream.name, partition)
            start, end = await self.call(_bounds, stream_partition)
            positions[partition] = max(start, positions.get(partition, 0))
            while positions[partition] < end:
                offset, batches = await self.call(_fetch, stream_partition, positions[partition])
                fetched = read_fetched_records(batches, Offset(offset))
                if offset < end and fetched.next_offset <= offset:
                    raise CoreUnreachable(f"{self.name}: {stream.name} returned no records at offset {offset}")
                self.unreadable[stream.name] += sum(one.last_offset - one.first_offset + 1 for one in fetched.skipped)
                positions[partition] = fetched.next_offset
                yield partition, fetched.records

    async def write(self, stream: str, records: Iterable[tuple[int, Record]]) -> None:
        """Append records to their partitions, in order and with their own timestamps."""
        builder, stream_partition = None, StreamPartition(stream, 0)
        for partition, record in records:
            size_bytes = len(record.value or b"")
            if builder is not None and (
                partition != stream_partition.partition or builder.size_bytes + size_bytes > _BATCH_BYTES
            ):
                await self.call(_produce, stream_partition, for_any_client(builder.build()))
                builder = None
            if builder is None:
                builder, stream_partition = (
                    RecordBatchBuilder(compression=Compression.ZSTD),
                    StreamPartition(stream, partition),
                )
            builder.append(record.timestamp_ms, record.key, record.value, record.headers)
        if builder is not None:
            await self.call(_produce, stream_partition, for_any_client(builder.build()))

    async def last_move(self) -> MoveRecord | None:
        """Return the last record of `tidegate.moves`."""
        if (stream := (await self.streams()).get(MOVES_STREAM)) is None:
            return None
        return MoveRecord.last_of([one.value async for _, records in self.read(stream, {}) for one in records])

    async def record_move(self, move: MoveRecord) -> None:
        """Append to `tidegate.moves`, which must exist."""
        record = Record(Offset(0), time.time_ns() // 1_000_000, move.gateway.encode(), move.encode(), ())
        await self.write(MOVES_STREAM, [(0, record)])


async def _bounds(admin: KafkaAdmin, partition: StreamPartition) -> tuple[int, int]:
    starts, ends = await read_bounds(admin, [partition])
    if partition not in starts or partition not in ends:
        raise CoreUnreachable(
            f"{partition.stream}[{partition.partition}] has no leader", hint="run `tidegate cluster health`"
        )
    return starts[partition], ends[partition]


async def _fetch(admin: KafkaAdmin, partition: StreamPartition, offset: int) -> tuple[int, bytes | memoryview]:
    """Return an offset and the batches from there on. The offset is a later one if retention has just deleted some."""
    try:
        return offset, await admin.fetch_batches(partition, offset, _FETCH_BYTES)
    except RequestRefused as error:
        if error.code is not ErrorCode.offset_out_of_range or (start := (await _bounds(admin, partition))[0]) <= offset:
            raise
        return start, await admin.fetch_batches(partition, start, _FETCH_BYTES)


async def _produce(admin: KafkaAdmin, partition: StreamPartition, batch: bytes, node: int | None = None) -> None:
    await admin.produce_batch(partition, batch, timeout_ms=REQUEST_TIMEOUT_MS // 2, node=node)


async def _is_authorized(admin: KafkaAdmin, operation: str, stream: str) -> bool:
    """Send a request that can have no effect. A cluster checks the ACLs before it looks for the topic or partition."""
    nowhere = StreamPartition(stream, _NO_PARTITION)
    try:
        if operation == "read":
            code = read_fetched(await admin.call_any(fetch_request(*nowhere, 0, 1))).error_code
            requests.check(code, stream, needs=Right("read", (stream,)))
        elif operation == "write":
            builder = RecordBatchBuilder()
            builder.append(0, None, None)
            await _produce(admin, nowhere, builder.build(), node=await admin.controller())
        else:
            await alter_settings(admin, stream, {}, only_check=True)
    except RequestRefused as error:
        return error.missing is None
    return True
