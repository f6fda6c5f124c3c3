"""Builds the Fetch request for one partition, and reads its response, without I/O."""

from dataclasses import dataclass
from typing import Any, Final

from kio.schema.fetch.v11 import request as fetch
from kio.schema.types import TopicName
from kio.static.primitive import i32, i64

from tidegate_wire.identifiers import Offset
from tidegate_wire.kafka.messages import ErrorCode, milliseconds, only_result

_UNKNOWN: Final = Offset(-1)


@dataclass(frozen=True, slots=True, kw_only=True)
class Fetched:
    """A Fetch response for one partition."""

    error_code: ErrorCode
    high_watermark: Offset = _UNKNOWN
    log_start_offset: Offset = _UNKNOWN
    records: bytes | memoryview = b""
    """Consecutive batches. The last one may be truncated."""


def fetch_request(topic: str, partition: int, offset: int, bytes_max: int, *, wait_ms: int = 0) -> fetch.FetchRequest:
    """Ask for the records from `offset` on. The first batch is returned whatever its size."""
    asked = fetch.FetchPartition(partition=i32(partition), fetch_offset=i64(offset), partition_max_bytes=i32(bytes_max))
    return fetch.FetchRequest(
        max_wait=milliseconds(wait_ms),
        min_bytes=i32(1),
        max_bytes=i32(bytes_max),
        topics=(fetch.FetchTopic(topic=TopicName(topic), partitions=(asked,)),),
        forgotten_topics_data=(),
    )


def read_fetched(response: Any) -> Fetched:
    """Return the result for the one requested partition."""
    if response.error_code is not ErrorCode.none:
        return Fetched(error_code=response.error_code)
    if not response.responses:  # Apache Kafka's answer to a client that is over its quota
        return Fetched(error_code=ErrorCode.throttling_quota_exceeded)
    answer = only_result(only_result(response.responses).partitions)
    return Fetched(
        error_code=answer.error_code,
        high_watermark=Offset(answer.high_watermark),
        log_start_offset=Offset(answer.log_start_offset),
        records=answer.records or b"",
    )
