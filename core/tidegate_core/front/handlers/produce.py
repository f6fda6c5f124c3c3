"""Handles Produce: appends records in the order received, and responds once they are committed.

acks=1 is treated like acks=all, so an acknowledgement always means that the records are on disk. acks=0 gets no
response.
"""

import asyncio
from typing import Final

from tidegate_core.cluster.metadata.topic_settings import INTERNAL_TOPICS, check_not_internal
from tidegate_core.errors import InvalidRecord
from tidegate_core.front.access.rights import NEEDS, Rights
from tidegate_core.front.node import Node
from tidegate_core.partition.partition import Partition
from tidegate_core.partition.storage import AppendResult
from tidegate_core.protocol.error_codes import NO_TRANSACTIONS, KafkaError, refusal_of
from tidegate_core.protocol.produce import (
    ProduceRequest,
    ProduceResult,
    decode_produce,
    encode_produce,
    is_from_bridge,
)
from tidegate_core.protocol.versions import PRODUCE_SERVED_FROM, Api
from tidegate_wire.identifiers import LeaderEpoch, Offset
from tidegate_wire.kafka.acls import ResourceType
from tidegate_wire.kafka.messages import ErrorCode

_ACKS: Final = frozenset({-1, 0, 1})
_NEEDED: Final = NEEDS[Api.PRODUCE].topic


class ProduceInFlight:
    """A Produce request whose records are written and may not be committed yet."""

    __slots__ = ("_request", "_results", "_waits", "error_code", "received_s", "size_bytes")

    def __init__(self, request: ProduceRequest, size_bytes: int, received_s: float) -> None:
        self.size_bytes = size_bytes
        """The size of the request frame."""
        self.received_s = received_s
        """When it was received, on the event loop's clock."""
        self.error_code = 0
        """The last error of a partition; 0 while every partition took its records."""
        self._request = request
        self._results: list[ProduceResult] = []
        self._waits: list[tuple[int, Partition, Offset, LeaderEpoch]] = []
        """For each partition: its position in the results, the offset to commit, and the leader epoch of the append."""

    def written(self, partition: Partition, appended: AppendResult, result: ProduceResult) -> None:
        """Record that a partition appended its records."""
        self._waits.append((len(self._results), partition, appended.end_offset, appended.leader_epoch))
        self._results.append(result)

    def refused(self, topic: str, index: int, error: Exception) -> None:
        """Record that a partition refused its records."""
        code, message = refusal_of(error)
        self.error_code = code
        record_indexes = error.record_indexes if isinstance(error, InvalidRecord) else ()
        self._results.append(ProduceResult(topic, index, code, -1, -1, -1, message, record_indexes))

    @property
    def is_answered(self) -> bool:
        """Whether the client waits for an answer."""
        return self._request.acks != 0

    @property
    def is_committed(self) -> bool:
        """Whether there is nothing to wait for."""
        return all(partition.has_committed(end, epoch) for _, partition, end, epoch in self._waits)

    async def committed(self) -> None:
        """Wait until every partition has committed or failed, or until the request times out."""
        try:
            async with asyncio.timeout(max(self._request.timeout_ms, 1) / 1000):
                while self._waits:
                    position, partition, end_offset, epoch = self._waits[0]
                    try:
                        await partition.committed(end_offset, epoch)
                    except Exception as error:  # becomes this partition's answer
                        self._fail(position, error)
                    self._waits.pop(0)
        except TimeoutError:
            timed_out = KafkaError(
                ErrorCode.request_timed_out,
                f"not committed within {self._request.timeout_ms} ms; it may still be committed later",
            )
            for position, partition, end_offset, epoch in self._waits:
                if not partition.has_committed(end_offset, epoch):
                    self._fail(position, timed_out)

    def _fail(self, position: int, error: Exception) -> None:
        code, message = refusal_of(error)
        self.error_code = code
        result = self._results[position]
        self._results[position] = ProduceResult(result.topic, result.partition, code, -1, -1, -1, message)

    def encode(self) -> bytes:
        """The response, as a whole frame."""
        return encode_produce(self._request.correlation_id, self._request.version, self._results)


def begin_produce(node: Node, frame: memoryview, received_s: float, rights: Rights | None) -> ProduceInFlight:
    """Append the records of a request without waiting. Without `rights`, the client may do everything.

    Raises MessageError if the frame is not a Produce request.
    """
    request = decode_produce(frame)
    produce = ProduceInFlight(request, len(frame), received_s)
    refusal = _refusal_of_all(request)
    now_ms = node.clock_ms()
    may_resume = not is_from_bridge(frame)  # an edge must learn that its earlier batches are missing
    for topic, index, records in request.partitions:
        if refusal is not None:
            produce.refused(topic, index, refusal)
            continue
        try:
            if rights is not None:
                rights.check(_NEEDED, ResourceType.TOPIC, topic)
            if topic in INTERNAL_TOPICS:
                check_not_internal(topic)
            partition = node.partition(topic, index)
            result = partition.append_as_leader(records, now_ms, may_resume=may_resume)
        except Exception as error:  # becomes this partition's answer
            produce.refused(topic, index, error)
        else:
            offsets = result.base_offset, result.log_append_time_ms, result.log_start_offset
            produce.written(partition, result, ProduceResult(topic, index, 0, *offsets, None))
    return produce


def _refusal_of_all(request: ProduceRequest) -> KafkaError | None:
    if request.version < PRODUCE_SERVED_FROM:
        return KafkaError(
            ErrorCode.unsupported_for_message_format,
            "only record batches are supported; use a client for Kafka 0.11 or later (Produce version 3)",
        )
    if request.acks not in _ACKS:
        return KafkaError(ErrorCode.invalid_required_acks, f"acks must be -1, 0 or 1, not {request.acks}")
    if request.transactional_id is not None:
        return KafkaError(ErrorCode.transactional_id_authorization_failed, NO_TRANSACTIONS)
    return None
