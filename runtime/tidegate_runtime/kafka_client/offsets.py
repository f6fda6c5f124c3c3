"""Builds ListOffsets requests, without I/O."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from kio.schema.list_offsets.v5 import request as list_offsets
from kio.schema.types import BrokerId
from kio.static.primitive import i8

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
