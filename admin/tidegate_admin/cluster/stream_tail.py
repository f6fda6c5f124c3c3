"""Reads one of Tidegate's own streams with the admin client, and continues where the last read has ended."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Final

from tidegate.event import StreamPartition
from tidegate.kafka_admin import KafkaAdmin, streams
from tidegate.kafka_admin.errors import CoreUnreachable
from tidegate_wire.identifiers import Offset
from tidegate_wire.records import Record, read_fetched_records

_FETCH_BYTES_MAX: Final = 1024 * 1024


class StreamTail:
    """A read position in each partition of a stream."""

    def __init__(self, admin: KafkaAdmin, stream: str) -> None:
        self._admin, self._stream = admin, stream
        self._offsets: dict[StreamPartition, int] = {}

    async def read_on(self) -> AsyncIterator[Record]:
        """Yield the unread records. There are none if this client does not see the stream.

        Raises:
            CoreUnreachable, RequestRefused: the stream has no leader, or this client may not read it.
        """
        admin, stream = self._admin, self._stream
        topic = (await admin.describe_cluster()).topics.get(stream)
        partitions = [StreamPartition(stream, one.partition) for one in topic.partitions] if topic else []
        starts, ends = await streams.read_bounds(admin, partitions) if partitions else ({}, {})
        for partition in partitions:
            if partition not in starts or partition not in ends:
                raise CoreUnreachable(f"{stream} has no leader")
            known = self._offsets.get(partition, 0)
            offset = Offset(known if starts[partition] <= known <= ends[partition] else starts[partition])
            while offset < ends[partition]:
                read = read_fetched_records(await admin.fetch_batches(partition, offset, _FETCH_BYTES_MAX), offset)
                if read.next_offset <= offset:
                    raise CoreUnreachable(f"{stream} has a new leader")
                for record in read.records:
                    yield record
                self._offsets[partition] = offset = read.next_offset
