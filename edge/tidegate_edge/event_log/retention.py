"""Applies the limits of the event log and of its streams: decides whether events fit, and which old ones to drop.

A full log drops from the streams with the lowest priority, and among those the oldest events. It never drops for the
sake of a stream with a lower priority (see `room`). Only events that are in no batch can be dropped, because the core
may have the others. Every dropped range gets a loss record in the same transaction.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple

from tidegate_edge.event_log.changes import Change
from tidegate_edge.event_log.clock.backlog_clock import BacklogClock
from tidegate_edge.event_log.clock.corrected_times import Times
from tidegate_edge.event_log.event import INDEX_BYTES, NO_ROWS, RUN_BYTES, Damage, Incoming, Rows
from tidegate_edge.event_log.resend.kept_limits import give_way
from tidegate_edge.event_log.room import Room
from tidegate_edge.event_log.sparkplug import Births, birth_topic
from tidegate_edge.event_log.state import LossReason, StreamState
from tidegate_edge.event_log.storage import runs
from tidegate_edge.event_log.transaction import Transaction
from tidegate_wire.identifiers import EventSequence
from tidegate_wire.uplink.event import LOSS_STREAM

STEP_BYTES: Final = 2 * 1024 * 1024
"""The bytes of events that are dropped in one step."""
BIRTHS_BYTES_MAX: Final = 16 * 1024 * 1024
"""The most bytes of Sparkplug births that one stream keeps."""
STEPS_MAX: Final = 64
"""The most steps for one group.

After a limit was lowered, the log shrinks over several commits and does not stall devices.
"""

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
_WEIGHED_EVENTS_MAX: Final = 2_048
_OVERDUE_MS: Final = 1_000
"""A full log drops expired events once the oldest is overdue by this much, so that it writes at most one loss record a
second.
"""

_FULL: Final = "backlog full: oldest events dropped"
_STREAM_FULL: Final = "backlog full: oldest events dropped at the stream's backlog_bytes_max"
_EXPIRED: Final = "expired: older than the stream's age_s_max"


class _Limit(NamedTuple):
    """A limit in bytes or in events. All its figures have that unit."""

    size: int
    is_bytes: bool
    margin: int
    """What is dropped beyond the excess. A loss record takes room too, so each event can't have its own."""
    used: Callable[[], int]
    unsent: Callable[[], int]
    """How much of the usage is events that are in no batch, not counting loss records."""
    reason: str = _FULL
    share: int = 0
    """What the priority that is dropped from has for itself."""
    own: Callable[[], int] = lambda: runs.UNLIMITED
    """The usage of that priority."""

    def excess(self) -> int:
        """How much has to be dropped; negative if nothing has."""
        over = self.used() - self.size
        return over if over < 0 else min(over, self.unsent() - self.size // _RESERVED_PART, self.own() - self.share)


class _Position(NamedTuple):
    """One event of a stream that is read from its oldest event on."""

    drop: _Drop
    rows: Rows
    at: int


class _Drop:
    """Collects the oldest events of one stream, and then removes them together."""

    def __init__(self, transaction: Transaction, name: str) -> None:
        limits = transaction.limits
        room_bytes = min(limits.backlog_bytes_max, limits.policy(name).backlog_bytes_max or runs.UNLIMITED)
        self.name = name
        self._transaction = transaction
        self._sequences: list[int] = []
        self._births = Births(
            bytes_max=min(BIRTHS_BYTES_MAX, room_bytes // _RESERVED_PART),
            count_max=(limits.backlog_events_max or runs.UNLIMITED) // _RESERVED_PART,
        )

    def positions(self) -> Iterator[_Position]:
        """The events that are in no batch, the oldest first."""
        stream = self._transaction.state.streams[self.name]
        first = int(stream.first_unbatched)
        while rows := self._transaction.read(stream, first, runs.UNLIMITED, bytes_max=RUN_BYTES):
            for at in range(len(rows)):
                yield _Position(self, rows, at)
            first = rows.sequences[-1] + 1
        if stream.unbatched and first == stream.first_unbatched:
            raise Damage(f"{stream.name} has none of its {stream.unbatched} unbatched events")

    def add(self, rows: Rows, at: int) -> Sequence[bytes]:
        """Take the next event. Returns the bodies that are dropped because of it."""
        sequence, body = rows.sequences[at], rows.bodies[at]
        self._sequences.append(sequence)
        stream = self._transaction.state.streams[self.name]
        if (topic := birth_topic(body)) and sequence > max(stream.format1_last, stream.delivered_last):
            return self._births.keep(topic, rows.pick([at]))
        return (body,)

    def finish(self, why: LossReason, reason: str) -> int:
        """Remove the events and write their loss record. Returns how many went.

        The births take the last sequences of the range. No reader has seen those, the order stays, and the loss record
        describes one range without holes.
        """
        sequences, count = self._sequences, len(self._sequences) - len(self._births)
        if not count:
            return 0
        transaction = self._transaction
        births = Rows.joined(self._births.events).renumbered(sequences[count:]) if self._births else NO_ROWS
        stream = transaction.stream(self.name)
        stream.events -= transaction.remove(stream, sequences[0], sequences[-1], but=births)
        stream.first_unbatched, stream.planned = EventSequence(sequences[count - 1] + 1), NO_ROWS
        transaction.add_loss(self.name, sequences[0], sequences[count - 1], count, why=why, reason=reason)
        return count


class Retention:
    """The limits, applied within one transaction."""

    def __init__(self, transaction: Transaction, clock: BacklogClock) -> None:
        self._transaction = transaction
        self._clock = clock
        self._now_ms = clock.now_ms()

    def make_room(self, events: Sequence[Incoming], room: Room) -> bool:
        """Drop what the policies allow for a group. Returns whether the group may be appended.

        Unless `room.is_uniform`, a stream that refuses does not hold the group back, because other streams share the
        group. The broker holds back that stream's events instead (`EventLog.refusing`).
        """
        transaction = self._transaction
        limits = transaction.limits
        for name, policy in limits.policies.items():
            size_bytes = policy.backlog_bytes_max
            if size_bytes is not None and limits.drops(name) and self._stream_bytes(name) >= size_bytes:
                self._drop_overdue([name])
                self._shrink(self._stream_limit(name, size_bytes), [name], is_last_resort=True)
        if transaction.state.kept_events and transaction.used_bytes() >= room.bytes_max():
            give_way(transaction, STEPS_MAX * STEP_BYTES)
        if not self._is_full(room):
            return True
        transaction.free(at_once=True)
        self._drop_overdue(limits.policies)
        classes = room.droppable(transaction.state, {event.stream for event in events})
        for limit in self._log_limits(room):
            for names in classes:
                if not self._shrink(self._limit_of(limit, room, names[0]), names, is_last_resort=names is classes[-1]):
                    break
        return not (room.is_uniform and self._is_full(room))

    def drop_expired(self, name: str) -> bool:
        """Drop one step of the events that are older than their stream allows. Returns whether that was all of them."""
        age_ms_max = self._transaction.limits.policy(name).age_ms_max
        assert age_ms_max is not None
        drop, size_bytes = _Drop(self._transaction, name), 0
        for position in drop.positions():
            if size_bytes >= STEP_BYTES or self._age_ms(position) <= age_ms_max:
                break
            size_bytes += _size_bytes(drop.add(position.rows, position.at))
        drop.finish("expired", _EXPIRED)
        return size_bytes < STEP_BYTES

    def _drop_overdue(self, names: Collection[str]) -> None:
        """Expired events make room before any others do."""
        for name in names:
            if (age_ms_max := self._transaction.limits.policy(name).age_ms_max) is not None:
                positions = _Drop(self._transaction, name).positions()
                oldest = next((one for one in positions if not birth_topic(one.rows.bodies[one.at])), None)
                if oldest is not None and self._age_ms(oldest) > age_ms_max + _OVERDUE_MS:
                    self.drop_expired(name)

    def _shrink(self, limit: _Limit, names: Sequence[str], *, is_last_resort: bool) -> bool:
        """Drop the oldest events of these streams until the limit holds. Returns False if that takes more steps."""
        for _ in range(STEPS_MAX):
            if (excess := limit.excess()) < 0:
                return True
            drops = [_Drop(self._transaction, name) for name in names]
            requested, freed, freed_bytes = min(excess + limit.margin, limit.own() - limit.share // 2), 0, 0
            for drop, rows, at in heapq.merge(*(one.positions() for one in drops), key=self._age_ms, reverse=True):
                bodies = drop.add(rows, at)
                freed_bytes += _size_bytes(bodies)
                freed = freed_bytes if limit.is_bytes else freed + len(bodies)
                if freed >= requested or freed_bytes >= STEP_BYTES:
                    break
            else:
                # A trickle at a full log would otherwise get one loss record for each of its events.
                if is_last_resort and freed < min(limit.margin, limit.size // _RESERVED_PART):
                    return True
            if not sum(drop.finish("backlog_full", limit.reason) for drop in drops):
                return True
        return False

    def _age_ms(self, position: _Position) -> int:
        drop, rows, at = position
        received_ms = Times(rows.bodies[at]).clock_ms
        return self._clock.age_ms(self._transaction.state, drop.name, rows.sequences[at], received_ms, self._now_ms)

    # Limits

    def _is_full(self, room: Room) -> bool:
        state, limits = self._transaction.state, self._transaction.limits
        if limits.backlog_events_max is not None and state.new_events >= limits.backlog_events_max:
            return True
        # Without events the log is never full, or refused batches could block it for good.
        return self._transaction.used_bytes() >= room.bytes_max() and state.events > 0 and not state.kept_events

    def _log_limits(self, room: Room) -> Iterator[_Limit]:
        state, limits = self._transaction.state, self._transaction.limits
        size_bytes = room.bytes_max()
        if not state.kept_events:
            yield _Limit(
                size_bytes, True, self._margin_bytes(size_bytes), self._transaction.used_bytes, self._all_unsent_bytes
            )
        if (events := limits.backlog_events_max) is not None:
            margin = min(max(events // _MARGIN_PART, _MARGIN_EVENTS_SMALL_LOG), _MARGIN_EVENTS_MAX, events // 2)
            margin = max(2, min(margin, 2 + _MARGIN_EVENTS_PER_LOSS * state.streams[LOSS_STREAM].events))
            yield _Limit(
                events, False, margin, lambda: state.new_events, lambda: sum(one.unbatched for one in self._unsent())
            )

    def _limit_of(self, limit: _Limit, room: Room, stream: str) -> _Limit:
        """Return a limit of the log as it applies to a stream's priority."""
        if not (rank := room.rank(stream)):
            return limit
        share = room.share_bytes() if limit.is_bytes else room.share_events()

        def own() -> int:
            peers = room.peers(self._transaction.state, stream)
            return sum(one.size_bytes if limit.is_bytes else one.new_events for one in peers)

        return limit._replace(size=limit.size + rank * share, share=share, own=own)

    def _stream_limit(self, name: str, size_bytes: int) -> _Limit:
        used, unsent = partial(self._stream_bytes, name), partial(self._stream_unsent_bytes, name)
        margin = min(self._margin_bytes(size_bytes), size_bytes // _STREAM_MARGIN_PART_MAX)
        return _Limit(size_bytes, True, margin, used, unsent, _STREAM_FULL)

    def _margin_bytes(self, limit_bytes: int) -> int:
        usual = min(max(limit_bytes // _MARGIN_PART, _MARGIN_BYTES_MIN), _MARGIN_BYTES_MAX)
        grown = _MARGIN_BYTES_PER_LOSS * self._transaction.state.streams[LOSS_STREAM].events
        return min(max(usual, grown), limit_bytes // _RESERVED_PART)

    def _unsent(self) -> list[StreamState]:
        return [one for one in self._transaction.state.streams.values() if one.unbatched and one.name != LOSS_STREAM]

    def _stream_bytes(self, name: str) -> int:
        return self._transaction.state.streams[name].size_bytes

    def _stream_unsent_bytes(self, name: str) -> int:
        stream = self._transaction.state.streams[name]
        return stream.size_bytes - runs.stored_bytes(
            self._transaction.connection, stream, stream.weighed_from, stream.first_unbatched - 1
        )

    def _all_unsent_bytes(self) -> int:
        streams, connection = self._unsent(), self._transaction.connection
        if sum(one.unbatched for one in streams) >= _WEIGHED_EVENTS_MAX:
            return runs.UNLIMITED
        return sum(
            runs.stored_bytes(connection, one, one.first_unbatched) + one.backlog_head.size_bytes for one in streams
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class DropExpired(Change[bool]):
    """See `Retention.drop_expired`."""

    stream: str
    clock: BacklogClock

    def apply(self, transaction: Transaction) -> bool:
        """Returns whether no expired event is left."""
        return Retention(transaction, self.clock).drop_expired(self.stream)


def _size_bytes(bodies: Sequence[bytes]) -> int:
    return sum(map(len, bodies)) + INDEX_BYTES * len(bodies)
