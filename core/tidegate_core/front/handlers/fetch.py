"""Handles Fetch: reads records from partitions, and long-polls if there are too few."""

import asyncio
from collections.abc import Callable
from typing import Final, NamedTuple

lazy from kio.schema.fetch.v12.request import FetchRequest

from tidegate_core.front.access.rights import NEEDS, Rights
from tidegate_core.front.node import Node
from tidegate_core.partition.readers import read_for_client
from tidegate_core.partition.watermarks import ReadWait
from tidegate_core.protocol.error_codes import KafkaError, refusal_of
from tidegate_core.protocol.fetch import FetchedPartition, encode_fetch
from tidegate_core.protocol.translate import milliseconds
from tidegate_core.protocol.versions import Api
from tidegate_wire.identifiers import Offset
from tidegate_wire.kafka.acls import ResourceType
from tidegate_wire.kafka.messages import ErrorCode, RequestHeader
from tidegate_wire.records.expansion import leading_batches

_NEEDED: Final = NEEDS[Api.FETCH].topic

_WHOLE: Final = -1
"""The session epoch of a full fetch without a session (KIP-227)."""

_DECOMPRESSED_BYTES_MAX: Final = 16 * 1024 * 1024
"""A response ends when it takes this much memory in the client, or the client's `max_bytes` if that is more.

Clients decompress a whole response at once, and their own limits count compressed bytes. Any device can send payloads
that compress several thousandfold.
"""


class _Wanted(NamedTuple):
    topic: str
    partition: int
    offset: Offset
    bytes_max: int
    leader_epoch: int


class _Fetched(NamedTuple):
    topics: list[tuple[str, list[FetchedPartition]]]
    size_bytes: int
    is_final: bool
    """Whether a partition has an error, so that the response must not wait."""
    is_full: bool
    """Whether the decompressed size has reached its limit, so that waiting would add nothing."""


async def fetch(
    node: Node, header: RequestHeader, request: FetchRequest, rights: Rights | None, hurry: asyncio.Future[None] | None
) -> list[bytes]:
    """Answer a Fetch. `request` has the client's version, and fields that it lacks take their defaults.

    Without `rights`, the client may do everything. Otherwise they are checked at every read, also after a wait.
    When `hurry` is done, the wait ends as it does at its deadline.
    """
    if getattr(request, "session_epoch", _WHOLE) > 0:  # 0 and -1 ask for everything, whatever the session id
        return encode_fetch(
            header.correlation_id, header.api_version, [], error_code=ErrorCode.fetch_session_id_not_found
        )
    wanted = [
        _Wanted(
            topic.topic,
            part.partition,
            Offset(part.fetch_offset),
            part.partition_max_bytes,
            getattr(part, "current_leader_epoch", -1),
        )
        for topic in request.topics
        for part in topic.partitions
    ]
    bytes_max = min(request.max_bytes, node.settings.fetch_bytes_max)
    bytes_min = min(request.min_bytes, bytes_max)
    decompressed_bytes_max = max(request.max_bytes, _DECOMPRESSED_BYTES_MAX)
    fetched = _read(node, wanted, bytes_max, decompressed_bytes_max, rights)
    wait_ms = min(milliseconds(request.max_wait), node.settings.fetch_wait_ms_max)
    if wanted and wait_ms > 0:
        deadline = asyncio.get_running_loop().time() + wait_ms / 1000
        while fetched.size_bytes < bytes_min and not (fetched.is_final or fetched.is_full):
            is_over = not await _more(node, wanted, deadline, hurry or asyncio.Future())
            if is_over and (rights is None or not fetched.size_bytes):
                break
            fetched = _read(node, wanted, bytes_max, decompressed_bytes_max, rights)
            if is_over:
                break
    if fetched.is_final:
        code = next(part.error_code for _, parts in fetched.topics for part in parts if part.error_code)
        node.stats.errors[Api.FETCH, code] += 1
    return encode_fetch(header.correlation_id, header.api_version, fetched.topics)


def _read(node: Node, wanted: list[_Wanted], bytes_max: int, decompressed_room: int, rights: Rights | None) -> _Fetched:
    topics: list[tuple[str, list[FetchedPartition]]] = []
    room, is_final = bytes_max, False
    for topic, index, offset, partition_bytes_max, leader_epoch in wanted:
        try:
            if rights is not None:
                rights.check(_NEEDED, ResourceType.TOPIC, topic)
            partition = node.partition(topic, index, leader_epoch)
            if room > 0 and decompressed_room > 0:
                result = read_for_client(partition, offset, min(partition_bytes_max, room))
                buffers = []
                for buffer in result.buffers:
                    batches, decompressed_room = leading_batches(buffer, decompressed_room)
                    buffers.append(batches)
                size_bytes = sum(map(len, buffers))
                room -= size_bytes
                fetched = FetchedPartition(
                    index, 0, result.high_watermark, result.log_start_offset, tuple(buffers), size_bytes
                )
            else:  # the client asks again, with this partition before those that filled the answer
                start, end = partition.client_span
                fetched = FetchedPartition(index, 0, end, start, (), 0)
        except Exception as error:  # becomes this partition's answer
            is_final = True
            fetched = FetchedPartition(index, refusal_of(error).code, -1, -1, (), 0)
        if topics and topics[-1][0] == topic:
            topics[-1][1].append(fetched)
        else:
            topics.append((topic, [fetched]))
    return _Fetched(topics, bytes_max - room, is_final, decompressed_room <= 0)


async def _more(node: Node, wanted: list[_Wanted], deadline: float, hurry: asyncio.Future[None]) -> bool:
    """Whether a partition's high watermark moves before the deadline, and before `hurry` is done."""
    loop = asyncio.get_running_loop()
    happened: asyncio.Future[bool] = loop.create_future()
    on_over, on_more = _resolver(happened, outcome=False), _resolver(happened, outcome=True)
    timer = loop.call_at(deadline, on_over)
    hurry.add_done_callback(on_over)
    waits: list[ReadWait] = []
    try:
        for topic, index, *_ in wanted:
            partition = node.partition(topic, index)
            if partition.failure is None:  # a failed partition would call back at once
                waits.append(partition.when_readable(partition.high_watermark, on_more))
        return await happened
    except KafkaError:
        return True  # the partition was deleted, which the next read reports
    finally:
        timer.cancel()
        hurry.remove_done_callback(on_over)
        for wait in waits:
            wait.cancel()


def _resolver(future: asyncio.Future[bool], *, outcome: bool) -> Callable[..., None]:
    def resolve(*_: object) -> None:
        if not future.done():
            future.set_result(outcome)

    return resolve
