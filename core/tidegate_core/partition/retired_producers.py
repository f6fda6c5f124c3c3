"""Drops the state of the producer ids that bridges have retired, which are the tombstones in `tidegate.producers`.

An edge takes a new producer id at each start (ADR 0003). Without this, the ids that a large fleet has finished with
would push the ids of its offline edges out of a partition's table. A node that has no replica of the stream relies on
the table's limit and on expiry.
"""

import asyncio
from collections.abc import Mapping
from typing import Final

from tidegate_core.partition.partition import Partition
from tidegate_wire.identifiers import Offset, ProducerId
from tidegate_wire.records import read_fetched_records
from tidegate_wire.uplink.event import PRODUCERS_STREAM

_READ_BYTES: Final = 64 * 1024
_ID_DIGITS_MAX: Final = 19


class RetiredProducers:
    """Follows this node's replica of the stream. After a restart it reads the stream from its start again."""

    def __init__(self) -> None:
        self._source: Partition | None = None
        self._position = Offset(0)

    async def forget(self, partitions: Mapping[tuple[str, int], Partition]) -> None:
        """Apply the committed tombstones that are new since the last call to all partitions.

        Raises:
            PartitionError: the stream can't be read; the next call continues from the same place.
        """
        source = partitions.get((PRODUCERS_STREAM, 0))
        if source is None or source.failure is not None:
            return
        position = self._position if source is self._source else Offset(0)
        retired: set[ProducerId] = set()
        end = source.high_watermark
        while (position := max(position, source.log.log_start_offset)) < end:
            fetched = read_fetched_records(b"".join(source.read(position, _READ_BYTES).buffers), position)
            if fetched.next_offset <= position:
                break
            position = fetched.next_offset
            for record in fetched.records:
                if record.value is None and record.key and record.key.isdigit() and len(record.key) <= _ID_DIGITS_MAX:
                    retired.add(ProducerId(int(record.key)))
            await asyncio.sleep(0)
        self._source, self._position = source, position
        for partition in partitions.values() if retired else ():
            partition.producers.forget(retired)
