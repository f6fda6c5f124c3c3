"""Merges the copies of latest values, which edges send ahead of a backlog, with a stream's own events. No I/O."""

from dataclasses import replace
from typing import Final, NamedTuple

from tidegate_values.event import Event
from tidegate_wire.uplink.latest import LATEST_PREFIX, device_of

_NO_POSITION: Final = -1
_TIME_TOLERANCE_MS: Final = 10_000
"""Two estimates of a clock's offset may differ by this much."""

_RESEND_AGE_MS_MAX: Final = 90 * 86_400_000


class Arrival(NamedTuple):
    """The data that decides which of two events of one device is newer."""

    edge: str
    sequence: int
    time_ms: int
    is_copy: bool

    @classmethod
    def of(cls, event: Event) -> Arrival:
        """The time is when the edge received the event, corrected by the known offset of the edge's clock."""
        received_ms = event.receive_time_ms
        time_ms = event.event_time_ms if received_ms is None else received_ms - (event.clock_offset_ms or 0)
        return cls(event.edge, event.sequence or 0, time_ms, is_copy(event))

    def replaces(self, known: Arrival) -> bool:
        """Whether this event, which was read later, is the one to keep. A stream is in order, except for resends."""
        if known.is_copy:
            return not known.is_ahead_of(self)
        return self.is_ahead_of(known) if self.is_copy else not self.is_resent_after(known)

    def is_resent_after(self, known: Arrival) -> bool:
        """Whether the edge received this event before `known`, and has sent it again because the core had lost it.

        An edge with a new disk also has lower sequences, but its times are later, or long ago if its clock is unset.
        """
        is_recent = 0 <= known.time_ms - self.time_ms <= _RESEND_AGE_MS_MAX
        return self.edge == known.edge and 0 < self.sequence < known.sequence and is_recent

    def is_ahead_of(self, other: Arrival) -> bool:
        """Whether this event is newer by both sequence and time.

        Both must agree, because a new disk can restart the sequences, and a clock can be set back.
        """
        if self.edge != other.edge:
            return self.time_ms > other.time_ms
        return self.sequence > other.sequence and self.time_ms >= other.time_ms - _TIME_TOLERANCE_MS


def original_of(record: Event) -> Event:
    """Turn a record of a side stream into the event that it is a copy of. Its position in the stream is unknown."""
    stream, device = record.stream.removeprefix(LATEST_PREFIX), device_of(record.device)
    return replace(record, stream=stream, device=device, partition=_NO_POSITION, offset=_NO_POSITION)


def is_copy(event: Event) -> bool:
    """Whether the event comes from `original_of`."""
    return event.offset == _NO_POSITION


def replaces(event: Event, known: Event) -> bool:
    """See `Arrival.replaces`."""
    return Arrival.of(event).replaces(Arrival.of(known))
