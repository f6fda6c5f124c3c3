"""Tracks the application's position in each partition that it owns, and so what may be committed. It does no I/O.

A commit never passes an event that was not delivered to the application, and nothing is committed for a partition that
has been reassigned.
"""

from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise

from tidegate.errors import CommitRefusedError
from tidegate_values.event import Event, StreamPartition


class ConsumerPositions:
    """Delivered and committed positions by partition; a position is the offset of the next event."""

    def __init__(self) -> None:
        self._delivered: dict[tuple[str, int], Event] = {}  # the last one
        self._committed: dict[tuple[str, int], int] = {}
        self._unconfirmed: dict[tuple[str, int], Event] = {}  # the last event of a commit that the core may yet store

    @property
    def positions(self) -> dict[StreamPartition, int]:
        """For each owned partition that delivered something, the offset after the last delivered event."""
        return {StreamPartition(*partition): last.offset + 1 for partition, last in self._delivered.items()}

    @property
    def last_events(self) -> list[Event]:
        """The last delivered event of each owned partition."""
        return list(self._delivered.values())

    def deliver(self, events: Sequence[Event]) -> None:
        """Record that the application has received these events."""
        for before, after in pairwise(events):  # comparing costs less than storing every event's position
            if before.partition != after.partition or before.stream != after.stream:
                self._delivered[before.stream, before.partition] = before
        for last in events[-1:]:
            self._delivered[last.stream, last.partition] = last

    def release(self, partitions: Iterable[StreamPartition]) -> None:
        """Forget partitions that this consumer no longer owns."""
        for partition in partitions:
            self._delivered.pop(partition, None)
            self._committed.pop(partition, None)
            self._unconfirmed.pop(partition, None)

    def uncommitted(self) -> dict[StreamPartition, int]:
        """The positions to commit so that everything delivered is committed."""
        return {
            partition: position
            for partition, position in self.positions.items()
            if position > self._committed.get(partition, -1)
        }

    def uncommitted_up_to(self, event: Event) -> dict[StreamPartition, int]:
        """The position to commit so that the event's partition is committed up to and including it.

        Raises:
            CommitRefusedError: the partition is not assigned to this consumer, or no longer.
            ValueError: the event was never delivered.
        """
        partition = StreamPartition(event.stream, event.partition)
        delivered = self._delivered.get(partition)
        if delivered is None:
            raise lost_partition(partition)
        if event.offset > delivered.offset:
            raise ValueError(f"offset {event.offset} of {event.stream}[{event.partition}] was not delivered yet")
        return {partition: event.offset + 1} if event.offset >= self._committed.get(partition, -1) else {}

    def is_unconfirmed(self, partition: StreamPartition) -> bool:
        """Whether a commit of the partition has begun, and is not known to be stored."""
        return partition in self._unconfirmed

    def begin_commit(
        self, positions: Mapping[StreamPartition, int], handled: Sequence[Event]
    ) -> tuple[dict[StreamPartition, int], list[Event]]:
        """Return the positions to send, and the events before them.

        A commit that timed out may be stored at any time. So the next one goes at least as far, or it would move the
        offset back.
        """
        for event in handled:
            partition = StreamPartition(event.stream, event.partition)
            if partition in positions and event.offset >= self._unconfirmed.get(partition, event).offset:
                self._unconfirmed[partition] = event
        last = {partition: self._unconfirmed[partition] for partition in positions}
        return {partition: event.offset + 1 for partition, event in last.items()}, list(last.values())

    def commit_done(self, positions: Mapping[StreamPartition, int]) -> None:
        """Record that the core has stored these positions."""
        for partition, position in positions.items():
            if partition in self._delivered:
                self._committed[partition] = max(position, self._committed.get(partition, -1))
            if partition in self._unconfirmed and self._unconfirmed[partition].offset < position:
                del self._unconfirmed[partition]


def lost_partition(partition: StreamPartition) -> CommitRefusedError:
    """The error for a commit of a partition that the group has taken away."""
    return CommitRefusedError(
        f"{partition.stream}[{partition.partition}] belongs to another member of the group by now",
        hint="handle events idempotently: the new owner receives the uncommitted ones again",
    )
