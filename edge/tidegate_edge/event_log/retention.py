"""Applies the limits of the event log and of its streams, and drops old events. `drop_rule` decides how many.

A full log drops from the streams with the lowest priority, and among those the oldest events. It never drops for the
sake of a stream with a lower priority (see `room`). Only events that are in no batch can be dropped, because the core
may have the others. Every dropped range gets a loss record in the same transaction.
"""

import heapq
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple

from tidegate_edge.event_log import drop_rule
from tidegate_edge.event_log.changes import Change
from tidegate_edge.event_log.clock.backlog_clock import BacklogClock
from tidegate_edge.event_log.clock.corrected_times import Times
from tidegate_edge.event_log.drop_rule import STEP_BYTES, Limit
from tidegate_edge.event_log.event import NO_ROWS, RUN_BYTES, Damage, Incoming, Rows
from tidegate_edge.event_log.resend.kept_limits import give_way
from tidegate_edge.event_log.room import Room
from tidegate_edge.event_log.sparkplug import Births, birth_topic
from tidegate_edge.event_log.state import LossReason, StreamState
from tidegate_edge.event_log.storage import runs
from tidegate_edge.event_log.transaction import Transaction
from tidegate_wire.identifiers import EventSequence
from tidegate_wire.uplink.event import LOSS_STREAM

STEPS_MAX: Final = 64
"""The most steps for one group.

After a limit was lowered, the log shrinks over several commits and does not stall devices.
"""

_WEIGHED_EVENTS_MAX: Final = 2_048

_FULL: Final = "backlog full: oldest events dropped"
_STREAM_FULL: Final = "backlog full: oldest events dropped at the stream's backlog_bytes_max"
_EXPIRED: Final = "expired: older than the stream's age_s_max"


class _Usage(NamedTuple):
    """Measures what counts against a limit, for `Limit.to_drop`."""

    used: Callable[[], int]
    unsent: Callable[[], int]
    own: Callable[[], int] = lambda: runs.UNLIMITED
    reason: str = _FULL
    """The reason in the loss record."""


class _Position(NamedTuple):
    """One event of a stream that is read from its oldest event on."""

    drop: _Drop
    rows: Rows
    at: int

    def take(self) -> Sequence[bytes]:
        return self.drop.add(self.rows, self.at)


class _Drop:
    """Collects the oldest events of one stream, and then removes them together."""

    def __init__(self, transaction: Transaction, name: str) -> None:
        bytes_max, count_max = drop_rule.births_max(transaction.limits, name)
        self.name = name
        self._transaction = transaction
        self._sequences: list[int] = []
        self._births = Births(bytes_max=bytes_max, count_max=count_max)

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
        if (topic := birth_topic(body)) and sequence > stream.delivered_last:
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
                self._shrink(*self._stream_limit(name, size_bytes), [name], is_last_resort=True)
        if transaction.state.kept_events and transaction.used_bytes() >= room.bytes_max():
            give_way(transaction, STEPS_MAX * STEP_BYTES)
        if not self._is_full(room):
            return True
        transaction.free(at_once=True)
        self._drop_overdue(limits.policies)
        classes = room.droppable(transaction.state, {event.stream for event in events})
        for limit, usage in self._log_limits(room):
            for names in classes:
                ranked = self._limit_of(limit, usage, room, names[0])
                if not self._shrink(*ranked, names, is_last_resort=names is classes[-1]):
                    break
        return not (room.is_uniform and self._is_full(room))

    def drop_expired(self, name: str) -> bool:
        """Drop one step of the events that are older than their stream allows. Returns whether that was all of them."""
        age_ms_max = self._transaction.limits.policy(name).age_ms_max
        assert age_ms_max is not None
        drop = _Drop(self._transaction, name)
        is_done = drop_rule.take_expired(drop.positions(), self._age_ms, age_ms_max, _Position.take)
        drop.finish("expired", _EXPIRED)
        return is_done

    def _drop_overdue(self, names: Collection[str]) -> None:
        """Expired events make room before any others do."""
        for name in names:
            if (age_ms_max := self._transaction.limits.policy(name).age_ms_max) is not None:
                positions = _Drop(self._transaction, name).positions()
                oldest = next((one for one in positions if not birth_topic(one.rows.bodies[one.at])), None)
                if oldest is not None and drop_rule.is_overdue(self._age_ms(oldest), age_ms_max):
                    self.drop_expired(name)

    def _shrink(self, limit: Limit, usage: _Usage, names: Sequence[str], *, is_last_resort: bool) -> bool:
        """Drop the oldest events of these streams until the limit holds. Returns False if that takes more steps."""
        for _ in range(STEPS_MAX):
            if (amount := limit.to_drop(usage.used(), usage.unsent, usage.own)) is None:
                return True
            drops = [_Drop(self._transaction, name) for name in names]
            oldest = heapq.merge(*(drop.positions() for drop in drops), key=self._age_ms, reverse=True)
            if not limit.take(amount, map(_Position.take, oldest), is_last_resort=is_last_resort):
                return True
            if not sum(drop.finish("backlog_full", usage.reason) for drop in drops):
                return True
        return False

    def _age_ms(self, position: _Position) -> int:
        drop, rows, at = position
        received_ms = Times(rows.bodies[at]).clock_ms
        return self._clock.age_ms(self._transaction.state, drop.name, rows.sequences[at], received_ms, self._now_ms)

    # Limits

    def _is_full(self, room: Room) -> bool:
        transaction = self._transaction
        return drop_rule.is_full(transaction.state, transaction.limits, transaction.used_bytes, room.bytes_max())

    def _log_limits(self, room: Room) -> Iterator[tuple[Limit, _Usage]]:
        state, limits = self._transaction.state, self._transaction.limits
        if not state.kept_events:
            usage = _Usage(self._transaction.used_bytes, self._all_unsent_bytes)
            yield drop_rule.bytes_limit(room.bytes_max(), self._loss_records()), usage
        if (events := limits.backlog_events_max) is not None:
            usage = _Usage(lambda: state.new_events, lambda: sum(stream.unbatched for stream in self._unsent()))
            yield drop_rule.events_limit(events, self._loss_records()), usage

    def _limit_of(self, limit: Limit, usage: _Usage, room: Room, stream: str) -> tuple[Limit, _Usage]:
        """Return a limit of the log as it applies to a stream's priority."""
        if not (rank := room.rank(stream)):
            return limit, usage
        share = room.share_bytes() if limit.is_bytes else room.share_events()

        def own() -> int:
            peers = room.peers(self._transaction.state, stream)
            return sum(one.size_bytes if limit.is_bytes else one.new_events for one in peers)

        return limit.for_rank(rank, share), usage._replace(own=own)

    def _stream_limit(self, name: str, size_bytes: int) -> tuple[Limit, _Usage]:
        used, unsent = partial(self._stream_bytes, name), partial(self._stream_unsent_bytes, name)
        return drop_rule.stream_limit(size_bytes, self._loss_records()), _Usage(used, unsent, reason=_STREAM_FULL)

    def _loss_records(self) -> int:
        return self._transaction.state.streams[LOSS_STREAM].events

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
