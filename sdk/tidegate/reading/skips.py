"""Passes over the events that a reader can't get, because they have expired or can't be read, and counts them."""

import logging
from collections import deque
from typing import Final

from tidegate.errors import TidegateError
from tidegate.gap import Gap
from tidegate.reading.assignment import Assignment
from tidegate.reading.reader_connection import ReaderConnection
from tidegate.reading.unreadable import OWN_RECORD_BYTES_MAX, OWN_STREAMS, BatchInspector, Unreadable
from tidegate.rollback.jump_lookup import used_ranges
from tidegate_values.event import Event, StreamPartition

_GAPS_MAX: Final = 10_000

_log = logging.getLogger("tidegate.consumer")


class Skips:
    """Runs on the reader's thread. Any thread may read the counts, and take the gaps."""

    def __init__(self, connection: ReaderConnection, assignment: Assignment) -> None:
        self.expired_events = 0
        self.skipped_events = 0
        self.gaps: deque[Gap] = deque(maxlen=_GAPS_MAX)
        """The skipped ranges that nobody has taken yet."""
        self.missed: TidegateError | None = None
        """An error for the next `read` to raise."""
        self._connection = connection
        self._assignment = assignment
        self._inspector = BatchInspector(connection.options)

    def pass_unreadable(self, *, is_drained: bool) -> None:
        """Skip each batch that can't be read, or stay in front of it and raise the error at the next `read`."""
        failed, self._assignment.failed = self._assignment.failed, {}
        found = [self._inspector.measure(partition, *failure) for partition, failure in failed.items()]
        if is_drained and not found and not self._connection.is_down:
            stalled = self._inspector.find_stall(self._assignment.positions, self._connection.fetched_range)
            found = [stalled] if stalled is not None and self._assignment.is_delivering(stalled.partition) else []
        for one in found:
            if one.first_offset >= self._assignment.until(one.partition):
                self._assignment.reposition(
                    one.partition, one.first_offset
                )  # after the end, so this run does not need it
            elif self._connection.options.skip_unreadable or one.partition.stream.startswith(OWN_STREAMS):
                self._count_skipped(one)
                self._assignment.reposition(one.partition, one.last_offset + 1)
            else:
                self.missed = one.error()
                self._assignment.reposition(one.partition, one.first_offset)

    def without_oversized(self, events: list[Event]) -> list[Event]:
        """Skip the records in Tidegate's own streams that are too large to be its own."""
        if not any(stream.startswith(OWN_STREAMS) for stream in self._connection.options.streams):
            return events
        kept = []
        for event in events:
            if len(event.payload) > OWN_RECORD_BYTES_MAX and event.stream.startswith(OWN_STREAMS):
                partition, reason = StreamPartition(event.stream, event.partition), f"{len(event.payload):,} bytes"
                self._count_skipped(Unreadable(partition, event.offset, event.offset, f"the record has {reason}"))
            else:
                kept.append(event)
        return kept

    def _count_skipped(self, skipped: Unreadable) -> None:
        self.skipped_events += skipped.last_offset - skipped.first_offset + 1
        self.gaps.append(Gap(skipped.partition, skipped.first_offset, skipped.last_offset, "unreadable"))
        _log.warning("skipped %s, which can't be read: %s", skipped, skipped.reason)

    def count_expired(self, partition: StreamPartition, position: int, low: int) -> None:
        """Count and log the events from `position` up to the first offset, `low`."""
        for offsets in used_ranges(self._connection.jumps.between(partition, position, low), position, low):
            self.expired_events += len(offsets)
            self.gaps.append(Gap(partition, offsets[0], offsets[-1], "expired"))
            _log.warning(
                "retention deleted %d events of %s[%d] before they were read: offsets %d to %d",
                len(offsets),
                *partition,
                offsets[0],
                offsets[-1],
            )
