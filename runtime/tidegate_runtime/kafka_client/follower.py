"""Follows an internal stream, and reads it from its beginning again when `position.py` finds a rollback."""

from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Protocol

from tidegate_runtime.kafka_client.fetch import Fetched
from tidegate_runtime.kafka_client.position import Position, RolledBackError
from tidegate_wire.identifiers import Offset
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.records import Record, read_records
from tidegate_wire.records.fetched import FetchedRecords


class Source(Protocol):
    """The way to a partition's leader. Each method raises `TidegateError` if the leader does not answer, or refuses."""

    async def reach_leader(self, stream: str, partition: int, /) -> object:
        """Connect if need be, and return the tenure in which the next Fetch is answered."""

    async def fetch(self, stream: str, partition: int, offset: Offset, /) -> Fetched:
        """Return records or OFFSET_OUT_OF_RANGE. Raise rather than return a new leader's outdated high watermark."""

    async def earliest_offset(self, stream: str, partition: int, /) -> Offset:
        """Return where the partition's log begins."""


class StreamFollower:
    """Owns the read positions in one stream."""

    def __init__(
        self, stream: str, on_restart: Callable[[], None] = lambda: None, *, is_permanent: bool = False
    ) -> None:
        """`on_restart` is called before the stream is read again, so that the caller can forget what it held.

        A stream that `is_permanent` is checked at every read, and records that have expired count as lost.
        """
        self.stream = stream
        self.positions: defaultdict[int, Position] = defaultdict(Position)
        self._on_restart, self._is_permanent = on_restart, is_permanent
        self._must_restart = False

    def is_trusted(self, tenure: Callable[[str, int], object]) -> bool:
        """Whether what was read can't have been rolled back since. It may lack the newest records."""
        return not self._must_restart and all(
            position.is_trusted(tenure(self.stream, partition)) for partition, position in self.positions.items()
        )

    def restart(self) -> None:
        """Make the next Fetch start from the beginning."""
        self._must_restart = True

    async def read_on(self, source: Source, partitions: Sequence[int] = (0,)) -> AsyncIterator[FetchedRecords]:
        """Yield what is new in each Fetch, up to the end of the partitions. Raises what `source` raises.

        The position advances when the caller asks for more. So a caller that fails gets the same records again.
        """
        if self._is_permanent:
            self.positions |= {partition: one._replace(tenure=None) for partition, one in self.positions.items()}
        unread = list(partitions)
        while unread or self._must_restart:
            if self._must_restart:
                self.positions, self._must_restart, unread = defaultdict(Position), False, list(partitions)
                self._on_restart()
                continue
            positions, partition = self.positions, unread[0]  # a concurrent read may replace `self.positions`
            try:
                read, position = await self._fetch(source, partition, positions[partition])
            except RolledBackError:
                self.restart()
                continue
            yield read
            positions[partition] = position
            if position.is_at_end:
                del unread[0]

    def pass_over(self, partition: int, batch: bytes, offset: Offset) -> list[Record]:
        """Save a Fetch: if a batch that the caller has just written is the next one, advance and return its records."""
        if offset != (position := self.positions[partition]).next_offset:
            return []
        records = list(read_records(offset.to_bytes(8) + batch[8:]))  # a batch begins with its offset
        self.positions[partition] = position._replace(next_offset=Offset(offset + len(records)), last=records[-1])
        return records

    async def _fetch(self, source: Source, partition: int, position: Position) -> tuple[FetchedRecords, Position]:
        tenure = await source.reach_leader(self.stream, partition)
        fetched = await source.fetch(self.stream, partition, position.fetch_offset(tenure))
        if fetched.error_code is not ErrorCode.offset_out_of_range:
            return position.after(fetched, tenure)
        earliest = await source.earliest_offset(self.stream, partition)
        return FetchedRecords(earliest), position.after_out_of_range(earliest, tenure, is_permanent=self._is_permanent)
