"""Reads and writes one cluster of a move. It retries while leaders change, and its errors name the cluster."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from datetime import timedelta
from typing import Any, Concatenate, Final, ParamSpec, TypeVar

from kio.schema.produce.v8 import request as produce

from tidegate.kafka_admin import KafkaAdmin, Place, requests
from tidegate.kafka_admin.client import leader_of
from tidegate.kafka_admin.errors import CoreUnreachable, RequestRefused
from tidegate.kafka_admin.streams import alter_settings, read_bounds
from tidegate.kafka_admin.values import TopicInfo
from tidegate_runtime.kafka_client.login import Login
from tidegate_runtime.kafka_client.rights import Right, grant_hint
from tidegate_wire.errors import TidegateError
from tidegate_wire.identifiers import Offset
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.moves import MOVES_STREAM, MoveRecord
from tidegate_wire.records import Compression, Record, RecordBatchBuilder, read_fetched_records

REQUEST_TIMEOUT_MS: Final = 30_000
RETRY_S: Final = 30.0
"""How long a cluster that has answered before may be unavailable, as during an election."""

_PAUSE_S: Final = 0.25
_FETCH_BYTES: Final = 1024 * 1024
_BATCH_BYTES: Final = 128 * 1024
_NO_PARTITION: Final = 2**31 - 1

P = ParamSpec("P")
T = TypeVar("T")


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

    async def call(
        self, ask: Callable[Concatenate[KafkaAdmin, P], Awaitable[T]], *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Call a function of the admin client, which must be safe to repeat."""
        give_up_s = time.monotonic() + (RETRY_S if self.id else 0)
        is_retry = False
        while True:
            try:
                if is_retry:
                    await self._admin.describe_cluster()
                return await ask(self._admin, *args, **kwargs)
            except TidegateError as error:
                is_retry = (
                    error.code.retriable if isinstance(error, RequestRefused) else isinstance(error, CoreUnreachable)
                )
                if not is_retry or time.monotonic() >= give_up_s:
                    error.args = (f"{self.name}: {error}",)
                    if isinstance(error, RequestRefused) and error.missing is not None:
                        error.hint = self.grant_hint(error.missing)
                    raise
            await asyncio.sleep(_PAUSE_S)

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
            place = Place(stream.name, partition)
            start, end = await self.call(_bounds, place)
            positions[partition] = max(start, positions.get(partition, 0))
            while positions[partition] < end:
                offset, batches = await self.call(_fetch, place, positions[partition])
                fetched = read_fetched_records(batches, Offset(offset))
                if offset < end and fetched.next_offset <= offset:
                    raise CoreUnreachable(f"{self.name}: {stream.name} returned no records at offset {offset}")
                self.unreadable[stream.name] += sum(one.last_offset - one.first_offset + 1 for one in fetched.skipped)
                positions[partition] = fetched.next_offset
                yield partition, fetched.records

    async def write(self, stream: str, records: Iterable[tuple[int, Record]]) -> None:
        """Append records to their partitions, in order and with their own timestamps."""
        builder, place = None, Place(stream, 0)
        for partition, record in records:
            size_bytes = len(record.value or b"")
            if builder is not None and (partition != place.partition or builder.size_bytes + size_bytes > _BATCH_BYTES):
                await self.call(_produce, place, builder.build())
                builder = None
            if builder is None:
                builder, place = RecordBatchBuilder(compression=Compression.ZSTD), Place(stream, partition)
            builder.append(record.timestamp_ms, record.key, record.value, record.headers)
        if builder is not None:
            await self.call(_produce, place, builder.build())

    async def last_move(self) -> MoveRecord | None:
        """Return the last record of `tidegate.moves`."""
        if (stream := (await self.streams()).get(MOVES_STREAM)) is None:
            return None
        return MoveRecord.last_of([one.value async for _, records in self.read(stream, {}) for one in records])

    async def record_move(self, move: MoveRecord) -> None:
        """Append to `tidegate.moves`, which must exist."""
        record = Record(Offset(0), time.time_ns() // 1_000_000, move.gateway.encode(), move.encode(), ())
        await self.write(MOVES_STREAM, [(0, record)])


async def _bounds(admin: KafkaAdmin, place: Place) -> tuple[int, int]:
    starts, ends = await read_bounds(admin, [place])
    if place not in starts or place not in ends:
        raise CoreUnreachable(f"{place.topic}[{place.partition}] has no leader", hint="run `tidegate cluster health`")
    return starts[place], ends[place]


async def _fetch(admin: KafkaAdmin, place: Place, offset: int) -> tuple[int, bytes | memoryview]:
    """Return an offset and the batches from there on. The offset is a later one if retention has just deleted some."""
    try:
        return offset, await admin.fetch_batches(place, offset, _FETCH_BYTES)
    except RequestRefused as error:
        if error.code is not ErrorCode.offset_out_of_range or (start := (await _bounds(admin, place))[0]) <= offset:
            raise
        return start, await admin.fetch_batches(place, start, _FETCH_BYTES)


async def _produce(admin: KafkaAdmin, place: Place, batch: bytes) -> None:
    if (leader := leader_of(await admin.known_cluster(), place)) is None:
        raise CoreUnreachable(f"{place.topic}[{place.partition}] has no leader", hint="run `tidegate cluster health`")
    _check_produced(await admin.call_node(leader, _produce_request(place, batch)), place)


def _produce_request(place: Place, batch: bytes) -> Any:
    schema: Any = produce  # kio has a distinct type for every number
    data = schema.PartitionProduceData(index=place.partition, records=bytes(batch))
    return schema.ProduceRequest(
        acks=-1,
        timeout=timedelta(milliseconds=REQUEST_TIMEOUT_MS // 2),
        topic_data=(schema.TopicProduceData(name=place.topic, partition_data=(data,)),),
    )


def _check_produced(response: Any, place: Place) -> None:
    result = response.responses[0].partition_responses[0]
    what, needs = f"{place.topic} can't be written", Right("write", (place.topic,))
    requests.check(result.error_code, what, result.error_message, needs=needs)


async def _is_authorized(admin: KafkaAdmin, operation: str, stream: str) -> bool:
    """Send a request that can have no effect. A cluster checks the ACLs before it looks for the topic or partition."""
    nowhere = Place(stream, _NO_PARTITION)
    try:
        if operation == "read":
            requests.read_fetched(await admin.call_any(requests.fetch_request(nowhere, 0, 1)))
        elif operation == "write":
            builder = RecordBatchBuilder()
            builder.append(0, None, None)
            _check_produced(await admin.call_any(_produce_request(nowhere, builder.build())), nowhere)
        else:
            await alter_settings(admin, stream, {}, only_check=True)
    except RequestRefused as error:
        return error.missing is None
    return True
