"""Finds record batches that librdkafka can't read, and where they end.

librdkafka reports a batch that it can't decompress, but not its length. It takes a batch with malformed records for a
partial response, and fetches it again for ever without an error. In both cases this module looks at the batch itself.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Final, NamedTuple

from tidegate.errors import IntegrityError, TidegateError
from tidegate.kafka_settings import ReaderOptions, login_of
from tidegate_values.event import StreamPartition
from tidegate_wire.records.errors import BatchError, MalformedRecords, RecordsTooLarge
from tidegate_wire.records.header import check_batch, iter_batches
from tidegate_wire.records.reader import read_records
lazy from tidegate.kafka_admin import KafkaAdmin

OWN_STREAMS: Final = "tidegate."
OWN_RECORD_BYTES_MAX: Final = 4 * 1024 * 1024
"""Far more than Tidegate writes into a record of its own streams."""

STALL_S: Final = 2.0
_FETCH_BYTES: Final = 64 * 1024
_FETCH_TIMEOUT_MS: Final = 3000


class Unreadable(NamedTuple):
    """A range of offsets that can't be read."""

    partition: StreamPartition
    first_offset: int
    last_offset: int
    reason: str

    def __str__(self) -> str:
        stream, number = self.partition
        return f"offsets {self.first_offset} to {self.last_offset} of {stream}[{number}]"

    def error(self) -> IntegrityError:
        """The error for a reader that does not skip."""
        return IntegrityError(
            f"the record batch at {self} is damaged or can't be read: {self.reason}",
            hint="check the core's log and the producer; to read past the batch, use "
            "Consumer(..., skip_unreadable=True) or tidegate tail --skip-unreadable",
        )


class BatchInspector:
    """Inspects record batches for one reader, with blocking calls on the reader's thread."""

    def __init__(self, options: ReaderOptions) -> None:
        self._options = options
        self._checked_s = time.monotonic()
        self._earlier: dict[StreamPartition, int] = {}
        self._readable: dict[StreamPartition, int] = {}

    def measure(self, partition: StreamPartition, offset: int, reason: str) -> Unreadable:
        """Return the offsets from `offset` to the end of the batch that librdkafka reported as unreadable.

        If the batch's end is not known, the range has only one offset.
        """
        last_offset = offset
        with suppress(TidegateError, BatchError):
            last_offset, _ = self._inspect(partition, offset)
        return Unreadable(partition, offset, last_offset, reason)

    def find_stall(
        self, positions: Mapping[StreamPartition, int], fetched_range: Callable[[StreamPartition], tuple[int, int]]
    ) -> Unreadable | None:
        """Call when librdkafka's queue is empty. Inspects one partition that has more records and does not advance."""
        if time.monotonic() - self._checked_s < STALL_S:
            return None
        earlier, self._earlier, self._checked_s = self._earlier, dict(positions), time.monotonic()
        for partition, position in positions.items():
            if earlier.get(partition) != position or self._readable.get(partition) == position:
                continue
            low, high = fetched_range(partition)
            offset = max(position, low, 0)
            if offset < high:
                with suppress(TidegateError, BatchError):
                    last_offset, problem = self._inspect(partition, offset)
                    if problem:
                        return Unreadable(partition, offset, last_offset, problem)
                    self._readable[partition] = position
                break
        return None

    def _inspect(self, partition: StreamPartition, offset: int) -> tuple[int, str]:
        """The last offset of the first data batch from `offset` on, and what is malformed in it, if anything."""
        for batch in iter_batches(asyncio.run(self._fetch(partition, offset))):
            header = check_batch(batch)
            if header.last_offset < offset or header.is_control:
                continue
            try:
                deque(read_records(batch), maxlen=0)
            except BatchError as error:
                # librdkafka has other limits and codecs than this code, so only malformed records prove that it can't
                # read the batch.
                is_malformed = isinstance(error, MalformedRecords) and not isinstance(error, RecordsTooLarge)
                return header.last_offset, str(error) if is_malformed else ""
            return header.last_offset, ""
        return offset, ""

    async def _fetch(self, partition: StreamPartition, offset: int) -> bytes | memoryview:
        options = self._options
        async with KafkaAdmin(options.core, login=login_of(options), request_timeout_ms=_FETCH_TIMEOUT_MS) as admin:
            return await admin.fetch_batches(partition, offset, _FETCH_BYTES)
