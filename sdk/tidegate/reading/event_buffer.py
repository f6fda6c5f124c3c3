"""Holds the events that a consumer has read, and knows which of them the application has. It does no I/O."""

from collections.abc import Mapping

from tidegate.checkpoint import Checkpoint, checkpoints_at
from tidegate.reading.kafka_reader import Reading
from tidegate.reading.next_offsets import NextOffsets
from tidegate.reading.progress import ConsumerPositions
from tidegate.rollback.delivery_notes import DeliveryNotes
from tidegate_values.event import Event, StreamPartition


class EventBuffer:
    """The consumer advances `yielded` and `handled` itself, because a call for each event would be slow."""

    def __init__(self, streams: tuple[str, ...] = (), group: str | None = None) -> None:
        self._streams, self._group = streams, group
        self.events: list[Event] = []
        self.yielded = 0
        """How many of the events were handed to the application."""
        self.handled = 0
        """How many of those it has handled, which it signals by asking for more."""
        self.read_up_to: dict[StreamPartition, int] = {}
        """`Reading.positions`, which lie after `events`."""
        self.checked: int | None = None
        """See `Reading.checked`."""
        self.progress = ConsumerPositions()
        self.notes = DeliveryNotes()
        self._recorded = 0  # how many of the events are recorded in `progress`
        self._evidence: Mapping[StreamPartition, Checkpoint] = {}

    @property
    def waiting(self) -> int:
        """How many events the application has not received yet."""
        return len(self.events) - self.yielded

    def record(self, count: int) -> None:
        """Record the first `count` events in `progress`."""
        if count > self._recorded:
            self.progress.deliver(self.events[self._recorded : count])
            self._recorded = count

    def received(self) -> ConsumerPositions:
        """Return the positions after all events that the application has received.

        The events that it has yet to handle stay out of `progress`, or closing after an error would commit them.
        """
        received = ConsumerPositions()
        self.record(self.handled)
        received.deliver([*self.progress.last_events, *self.events[self._recorded : self.yielded]])
        return received

    def take(self, reading: Reading) -> None:
        """Add a reading's events. Drop the waiting ones that belong to another member, or to a lost history."""
        waiting = self.events[self.yielded :]
        ends: dict[tuple[str, int], int] = {rewind.partition: rewind.to_offset for rewind in reading.rewinds}
        ends |= dict.fromkeys(reading.revoked, 0)
        if ends:
            waiting = [one for one in waiting if one.offset < ends.get((one.stream, one.partition), one.offset + 1)]
            self.progress.release(StreamPartition(*partition) for partition in ends)
            self.notes.release(reading.revoked)
        for rewind in reading.rewinds:
            self.notes.rewind(rewind)
        self.yielded = self.handled = self._recorded = 0
        self.events = waiting
        self.extend(reading)

    def extend(self, reading: Reading) -> None:
        """Add the events of a reading that has lost no partition. The application may still work on earlier ones."""
        self.events += reading.events
        self.read_up_to, self._evidence, self.checked = reading.positions, reading.evidence, reading.checked

    def move(self, partition: StreamPartition, offset: int) -> None:
        """Drop a partition's events, because reading continues at `offset`. That is negative if it is unknown."""
        self.record(self.handled)
        in_hand, waiting = (
            [event for event in events if (event.stream, event.partition) != partition]
            for events in (self.events[self.handled : self.yielded], self.events[self.yielded :])
        )
        self.handled = self._recorded = 0
        self.events, self.yielded = in_hand + waiting, len(in_hand)
        self.progress.release([partition])
        self.read_up_to[partition], self.checked = offset, None

    def first_waiting(self) -> dict[StreamPartition, int]:
        """Return the offset of each partition's first event that the application has not received."""
        offsets = {(event.stream, event.partition): event.offset for event in reversed(self.events[self.yielded :])}
        return {StreamPartition(*partition): offset for partition, offset in offsets.items()}

    def next_offsets(self) -> NextOffsets:
        """See `Consumer.next_offsets`."""
        offsets = self.read_up_to | self.first_waiting()
        known = NextOffsets({partition: offset for partition, offset in offsets.items() if offset >= 0})
        known.streams, known.group, known.assigned = self._streams, self._group, frozenset(offsets)
        return known

    def checkpoints(self) -> dict[StreamPartition, str]:
        """See `Consumer.checkpoints`."""
        found = checkpoints_at(self.next_offsets(), self._evidence, self.received().last_events)
        return {partition: checkpoint.encode() for partition, checkpoint in found.items()}
