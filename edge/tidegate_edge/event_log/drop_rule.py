"""Decides how many of its oldest events a full log drops, and which events have expired. No I/O.

Each drop writes a loss record, which takes room too. If the log dropped only its excess, each new event would cause a
loss record, and those would fill the log. So the log drops a margin beyond the excess.

For example, a log with a limit of 6,400 events holds 6,405, and three loss records wait. The margin is 2 events and 10
for each loss record, so the log drops 5 + 32 events. With more loss records, the margin grows up to 6,400 / 64 = 100.

Facts that take a query are passed as functions or iterators, so that only those are fetched that a decision needs.
"""

import sys
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

from tidegate_edge.event_log.event import INDEX_BYTES
from tidegate_edge.event_log.state import LogLimits, LogStats

STEP_BYTES: Final = 2 * 1024 * 1024
"""The bytes of events that are dropped in one step."""
BIRTHS_BYTES_MAX: Final = 16 * 1024 * 1024
"""The most bytes of Sparkplug births that one stream keeps."""

_MARGIN_PART: Final = 64
_STREAM_MARGIN_PART_MAX: Final = 8
_MARGIN_BYTES_MIN: Final = 8 * 1024
_MARGIN_BYTES_MAX: Final = 1024 * 1024
_MARGIN_BYTES_PER_LOSS: Final = 1024
_MARGIN_EVENTS_PER_LOSS: Final = 10
"""The first drops are small. They grow with the loss records that wait, which could otherwise fill the log."""
_MARGIN_EVENTS_MAX: Final = 4_096
_MARGIN_EVENTS_SMALL_LOG: Final = 32
_RESERVED_PART: Final = 4
"""A quarter of a limit is left to the newest events, even beyond the limit: batches in flight and loss records can't be
dropped, and stay for as long as the uplink is down. Sparkplug births may take as much."""
_OVERDUE_MS: Final = 1_000
"""A full log drops expired events once the oldest is overdue by this much, so that it writes at most one loss record a
second.
"""


class Limit(NamedTuple):
    """A limit in bytes or in events. All its figures have that unit."""

    size: int
    is_bytes: bool
    margin: int
    """What is dropped beyond the excess."""
    share: int = 0
    """What the priority that is dropped from has for itself."""

    def for_rank(self, rank: int, share: int) -> Limit:
        """Return the limit for a priority that has `rank` lower ones."""
        return self._replace(size=self.size + rank * share, share=share)

    def to_drop(self, used: int, unsent: Callable[[], int], own: Callable[[], int]) -> int | None:
        """Return how much to drop, or None if the limit holds.

        `unsent` returns how much of the usage is events that are in no batch, not counting loss records. `own` returns
        the usage of the priority that is dropped from.
        """
        if used < self.size:
            return None
        excess = min(used - self.size, unsent() - self.size // _RESERVED_PART, own() - self.share)
        return None if excess < 0 else min(excess + self.margin, own() - self.share // 2)

    def take(self, amount: int, oldest: Iterable[Sequence[bytes]], *, is_last_resort: bool) -> bool:
        """Consume `oldest` up to that amount or one step, and return whether to drop the consumed events.

        `oldest` yields, for each event, the bodies that are dropped because of it.
        """
        freed = freed_bytes = 0
        for bodies in oldest:
            freed_bytes += _size_bytes(bodies)
            freed = freed_bytes if self.is_bytes else freed + len(bodies)
            if freed >= amount or freed_bytes >= STEP_BYTES:
                return True
        # A trickle at a full log would otherwise get one loss record for each of its events.
        return not is_last_resort or freed >= min(self.margin, self.size // _RESERVED_PART)


def bytes_limit(size_bytes: int, loss_records: int) -> Limit:
    """Return the log's limit in bytes, while this many loss records wait."""
    usual = min(max(size_bytes // _MARGIN_PART, _MARGIN_BYTES_MIN), _MARGIN_BYTES_MAX)
    grown = _MARGIN_BYTES_PER_LOSS * loss_records
    return Limit(size_bytes, True, min(max(usual, grown), size_bytes // _RESERVED_PART))


def stream_limit(size_bytes: int, loss_records: int) -> Limit:
    """Return a stream's own limit in bytes, while this many loss records wait."""
    limit = bytes_limit(size_bytes, loss_records)
    return limit._replace(margin=min(limit.margin, size_bytes // _STREAM_MARGIN_PART_MAX))


def events_limit(events: int, loss_records: int) -> Limit:
    """Return the log's limit in events, while this many loss records wait."""
    margin = min(max(events // _MARGIN_PART, _MARGIN_EVENTS_SMALL_LOG), _MARGIN_EVENTS_MAX, events // 2)
    return Limit(events, False, max(2, min(margin, 2 + _MARGIN_EVENTS_PER_LOSS * loss_records)))


def is_full(stats: LogStats, limits: LogLimits, used_bytes: Callable[[], int], bytes_max: int) -> bool:
    """Whether the backlog has reached a limit of the log. The bytes count only once no kept event is left."""
    if limits.backlog_events_max is not None and stats.new_events >= limits.backlog_events_max:
        return True
    # Without events the log is never full, or refused batches could block it for good.
    return used_bytes() >= bytes_max and stats.events > 0 and not stats.kept_events


def births_max(limits: LogLimits, stream: str) -> tuple[int, int]:
    """Return the bytes and the number of Sparkplug births that a stream keeps when it drops the events around them."""
    room_bytes = min(limits.backlog_bytes_max, limits.policy(stream).backlog_bytes_max or limits.backlog_bytes_max)
    count = limits.backlog_events_max // _RESERVED_PART if limits.backlog_events_max else sys.maxsize
    return min(BIRTHS_BYTES_MAX, room_bytes // _RESERVED_PART), count


def is_overdue(age_ms: int, age_ms_max: int) -> bool:
    """Whether a full log drops a stream's expired events, given the age of the oldest."""
    return age_ms > age_ms_max + _OVERDUE_MS


def take_expired[Event](
    oldest: Iterable[Event],
    age_ms: Callable[[Event], int],
    age_ms_max: int,
    take: Callable[[Event], Sequence[bytes]],
) -> bool:
    """Take one step of the events that are older than `age_ms_max`, and return whether that was all of them.

    `take` returns the bodies that are dropped because of an event. No event after an unexpired one is taken.
    """
    size_bytes = 0
    for event in oldest:
        if size_bytes >= STEP_BYTES or age_ms(event) <= age_ms_max:
            break
        size_bytes += _size_bytes(take(event))
    return size_bytes < STEP_BYTES


def _size_bytes(bodies: Sequence[bytes]) -> int:
    return sum(map(len, bodies)) + INDEX_BYTES * len(bodies)
