"""Asks where the built-in core has skipped offsets after a restore, for a reader that has met such a leap."""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final

from tidegate.errors import TidegateError
from tidegate.kafka_settings import ReaderOptions, login_of
from tidegate_values.event import StreamPartition
from tidegate_wire.kafka.offset_jumps import OffsetJump, count_offsets
lazy from tidegate.kafka_admin import KafkaAdmin
lazy from tidegate.kafka_admin.jumps import read_jumps

LEAP_MIN: Final = 10**6
"""A jump skips about one offset for each microsecond since the last one. A shorter distance needs no request."""


class JumpLookup:
    """Makes blocking calls on the reader's thread. If the core does not answer, the last known jumps are used."""

    def __init__(self, options: ReaderOptions) -> None:
        self._options = options
        self._known: dict[StreamPartition, tuple[OffsetJump, ...]] = {}

    def fetch(self, partition: StreamPartition) -> Sequence[OffsetJump]:
        """Ask for the partition's jumps. Apache Kafka has none."""
        with suppress(TidegateError):
            self._known |= asyncio.run(self._read(partition))
        return self._known.get(partition, ())

    def between(self, partition: StreamPartition, start: int, end: int) -> Sequence[OffsetJump]:
        """Return jumps that include those between two offsets. It asks only if the distance is unexplained."""
        known = self._known.get(partition, ())
        return known if count_offsets(known, start, end) < LEAP_MIN else self.fetch(partition)

    async def _read(self, partition: StreamPartition) -> dict[StreamPartition, tuple[OffsetJump, ...]]:
        async with KafkaAdmin(self._options.core, login=login_of(self._options)) as admin:
            return await read_jumps(admin, [partition])


def used_ranges(jumps: Sequence[OffsetJump], start: int, end: int) -> Iterator[range]:
    """Yield the offsets from `start` to `end` that no jump has skipped."""
    for jump in jumps:
        if start < min(jump.from_offset, end):
            yield range(start, min(jump.from_offset, end))
        start = max(start, jump.to_offset)
    if start < end:
        yield range(start, end)
