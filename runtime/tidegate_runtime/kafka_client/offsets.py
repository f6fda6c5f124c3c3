"""Builds ListOffsets requests, and reads the response for one partition, without I/O."""

from collections.abc import Mapping
from typing import Any, Final

from kio.schema.list_offsets.v5 import request as list_offsets
from kio.schema.list_offsets.v5.response import ListOffsetsResponse
from kio.schema.types import BrokerId
from kio.static.primitive import i8

from tidegate_wire.identifiers import Offset
from tidegate_wire.kafka.messages import ErrorCode, only_result

EARLIEST: Final = -2
"""The timestamp that asks for the log's start."""
LATEST: Final = -1
"""The timestamp that asks for the high watermark."""


def offsets_request(asked: Mapping[str, Mapping[int, int]]) -> list_offsets.ListOffsetsRequest:
    """Ask for offsets, given `EARLIEST`, `LATEST` or a time (ms since the Unix epoch) for each topic and partition."""
    schema: Any = list_offsets  # kio has a distinct type for every number
    topics = [
        schema.ListOffsetsTopic(
            name=name,
            partitions=tuple(
                [schema.ListOffsetsPartition(partition_index=index, timestamp=which) for index, which in some.items()]
            ),
        )
        for name, some in asked.items()
    ]
    return list_offsets.ListOffsetsRequest(replica_id=BrokerId(-1), isolation_level=i8(0), topics=tuple(topics))


def read_offset(response: ListOffsetsResponse) -> tuple[ErrorCode, Offset]:
    """Return the error code and offset of the one requested partition."""
    answer = only_result(only_result(response.topics).partitions)
    return answer.error_code, Offset(answer.offset)
