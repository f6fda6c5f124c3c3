"""Tracks how far a partition has been read, and decides whether it was rolled back since. No I/O.

Offsets can't show a rollback, because a restored or recreated partition may have grown or jumped past the position.
So after a new connection or leader, the next Fetch starts at the last record that was read, which must be unchanged.
A record that compaction has removed looks the same as a lost one. That only costs reading the stream again.
"""

from typing import NamedTuple

from tidegate_runtime.kafka_client.fetch import Fetched
from tidegate_wire.identifiers import Offset
from tidegate_wire.records import Record
from tidegate_wire.records.fetched import FetchedRecords, read_fetched_records


class RolledBackError(Exception):
    """A partition no longer has a record that was read from it."""


class Position(NamedTuple):
    """A read position. A tenure is any value that changes with the connection or the leader, or None if unknown."""

    next_offset: Offset = Offset(0)
    last: Record | None = None
    tenure: object = None
    """The tenure in which `last` was seen, or was found to have expired."""
    is_at_end: bool = False

    def is_trusted(self, tenure: object) -> bool:
        """Whether the records that were read can't have been rolled back."""
        return self.last is None or (tenure is not None and tenure == self.tenure)

    def fetch_offset(self, tenure: object) -> Offset:
        """Return where the next Fetch has to start."""
        return self.next_offset if self.last is None or self.is_trusted(tenure) else self.last.offset

    def after(self, fetched: Fetched, tenure: object) -> tuple[FetchedRecords, Position]:
        """Return what is new in the answer to that Fetch, and the position after it. Raises `RolledBackError`."""
        asked = self.fetch_offset(tenure)
        read = read_fetched_records(fetched.records, asked)
        if asked < self.next_offset:
            if read.records[:1] != [self.last]:
                raise RolledBackError
            read.records = [one for one in read.records if one.offset >= self.next_offset]
            read.skipped = [one for one in read.skipped if one.last_offset >= self.next_offset]
        next_offset = max(self.next_offset, read.next_offset)
        is_at_end = next_offset >= fetched.high_watermark or read.next_offset == asked
        return read, Position(next_offset, read.records[-1] if read.records else self.last, tenure, is_at_end)

    def after_out_of_range(self, earliest: Offset, tenure: object, *, is_permanent: bool) -> Position:
        """Return the position after the records that retention has removed.

        Raises:
            RolledBackError: the Fetch was beyond the end, or a partition that must keep all its records has lost some.
        """
        if earliest <= self.fetch_offset(tenure) or (is_permanent and self.next_offset > 0):
            raise RolledBackError
        return Position(max(self.next_offset, earliest), self.last, tenure)
