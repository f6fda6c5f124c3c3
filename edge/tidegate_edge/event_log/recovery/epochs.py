"""Lets a restored event log catch up with the core, using each stream's epochs (`uplink.resumption`, ADR 0030).

First the events that the core already has are removed. Then the rest are renumbered to follow the core's last sequence.
Both steps handle a few runs at a time, so devices are served meanwhile and no extra space is needed. A crash may
interrupt either step at any point.
"""

import hashlib
import secrets
import sqlite3
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from tidegate_edge.event_log.changes import Change
from tidegate_edge.event_log.event import NO_ROWS, Rows
from tidegate_edge.event_log.state import LogState, StreamState, stored_meta
from tidegate_edge.event_log.storage import runs
from tidegate_edge.event_log.transaction import Transaction
from tidegate_wire.identifiers import EventSequence
from tidegate_wire.uplink.resumption import EPOCHS_MAX, OPEN_END, Behind, Delivered, Epoch

STEP_EVENTS_MAX: Final = 4_096
STEP_RUNS_MAX: Final = 16
"""The most runs that one transaction handles."""

_SALT: Final = "SELECT CAST(value AS BLOB) FROM meta WHERE key = 'epoch_salt' AND value NOT NULL"
_NAME_BYTES: Final = 8


def begin_epochs(connection: sqlite3.Connection, state: LogState) -> LogState:
    """Begin an epoch in each stream of a log that was just loaded. The disk learns of it with the first change."""
    for stream in state.streams.values():
        last = stream.next_sequence - 1
        # Damaged epochs are ignored: without epochs an event may be duplicated, but wrong ones could lose it.
        epochs = [Epoch(*values) for values in stored_meta(connection, f"epochs {stream.name}")]
        # Written by a version without epochs; the name is chosen so that copies of the log agree.
        if not epochs and stream.events:
            newest = b"".join(runs.read(connection, stream, last, last).bodies) or secrets.token_bytes()
            newest += b"".join(salt for (salt,) in connection.execute(_SALT))
            epochs = [Epoch(hashlib.sha256(newest).digest()[:_NAME_BYTES].hex(), stream.first_kept, last)]
        _begin(state, stream, [epoch for epoch in epochs if epoch.last >= stream.first_delivered], last + 1)
    return state


def disown_epochs(connection: sqlite3.Connection) -> None:
    """Make a closed log's events unknown to every bridge, so that all of them are sent."""
    connection.execute("DELETE FROM meta WHERE key GLOB 'epochs *'")
    connection.execute("REPLACE INTO meta VALUES ('epoch_salt', ?)", (secrets.token_hex(_NAME_BYTES),))


@dataclass(frozen=True, slots=True, kw_only=True)
class DropDelivered(Change[tuple[int, int | None]]):
    """Removes some of the events that the core already has, from a stream with no batches in flight."""

    stream: str
    delivered: tuple[Delivered, ...]
    first: int
    keeps: bool = False
    """Whether the removed events are kept. A restored edge has no receipts that would tell when to resend them."""

    def apply(self, transaction: Transaction) -> tuple[int, int | None]:
        """Return how many events were removed, and where the next step begins if one is needed."""
        stream = transaction.stream(self.stream)
        first = max(self.first, stream.first_kept)
        end = max((one.last for one in self.delivered), default=0)
        last = min(end, _run_end(transaction, stream, ">= ? ORDER BY 1", first) or end)
        rows = transaction.read(stream, first, last, STEP_EVENTS_MAX)
        if not rows:
            return 0, None
        if gone := covered(rows, self.delivered):
            staying = rows.among(set(rows.sequences) - gone)
            stream.events -= transaction.remove(stream, rows.sequences[0], rows.sequences[-1], but=staying)
            if self.keeps:
                transaction.keep_removed(stream, rows.among(gone))
        stream.plan, stream.delivered_last = None, max([stream.delivered_last, *gone])
        return len(gone), rows.sequences[-1] + 1


def covered(rows: Rows, ranges: Sequence[Delivered]) -> set[int]:
    """Return the sequences of the rows that lie in one of the ranges."""
    found: set[int] = set()
    dealt = {count: rows.by_partition(count) for count in {one.device_partitions for one in ranges} - {0}}
    for one in ranges:
        own = dealt[one.device_partitions].get(one.partition, NO_ROWS) if one.device_partitions else rows
        found.update(own.between(one.first, one.last).sequences)
    return found


@dataclass(frozen=True, slots=True, kw_only=True)
class Renumber(Change[int]):
    """Renumbers some events to follow the core's last sequence, in a stream with no batches in flight.

    The newest events move first, so that the order is correct after each step. The remaining work is stored in `meta`.
    """

    stream: str
    behind: Behind

    def apply(self, transaction: Transaction) -> int:
        """Return how many events moved. 0 means that renumbering is complete."""
        stream, key = transaction.stream(self.stream), f"renumbering {self.stream}"
        transaction.remove(stream, stream.next_sequence, stream.next_sequence)  # empties the head: it can have no gap
        stream.plan = None
        first, last, shift = stored_meta(transaction.connection, key) or (1, 0, 0)
        if not transaction.read(stream, first, last, 1):
            unchanged = max(self.behind.shared, stream.delivered_last)
            first, last = _oldest(transaction, stream, unchanged + 1), stream.next_sequence - 1
            shift = max(0, self.behind.reached + 1 - first)
            stream.next_sequence = EventSequence(stream.next_sequence + shift)
        rows = NO_ROWS
        while shift and first <= last and not rows:
            below = max(first - 1, last - STEP_EVENTS_MAX, _run_end(transaction, stream, "<= ? ORDER BY 1 DESC", last))
            rows, last = transaction.read(stream, below + 1, last), below
        if rows:
            transaction.remove(stream, rows.sequences[0], rows.sequences[-1])
            moved = rows.renumbered([sequence + shift for sequence in rows.sequences])
            runs.put_back(transaction.connection, stream, moved, transaction.now_ms)
            stream.stored_last = max(stream.stored_last, rows.sequences[-1] + shift)
        else:  # last, so that a restart before this point detects the old log and resumes renumbering
            stream.first_unbatched = EventSequence(_oldest(transaction, stream, 0))
        if shift:
            _begin(transaction.state, stream, list(transaction.state.epochs[self.stream]), first)
        transaction.state.store_meta(key, [first, last, shift] if rows else [])
        return len(rows)


def _begin(state: LogState, stream: StreamState, before: list[Epoch], first: int) -> None:
    ended = [epoch._replace(last=min(epoch.last, first - 1)) for epoch in before if epoch.first < first]
    epochs = (*ended, Epoch(secrets.token_hex(_NAME_BYTES), first, OPEN_END))
    epochs = epochs[-max(1, EPOCHS_MAX // len(state.streams)) :]
    state.epochs = {**state.epochs, stream.name: epochs}
    state.store_meta(f"epochs {stream.name}", epochs)


def _oldest(transaction: Transaction, stream: StreamState, first: int) -> int:
    """The lowest sequence from `first` on that an event has, or will have."""
    rows = transaction.read(stream, first, runs.UNLIMITED, 1)
    return rows.sequences[0] if rows else stream.next_sequence


def _run_end(transaction: Transaction, stream: StreamState, direction: str, sequence: int) -> int:
    """Return the last sequence of the run at which one step ends, or 0 if there are not that many runs."""
    row = transaction.connection.execute(
        f"SELECT last_sequence FROM runs_{stream.queue} WHERE last_sequence {direction} LIMIT 1 OFFSET ?",
        (sequence, STEP_RUNS_MAX),
    ).fetchone()
    return int(row[0]) if row else 0
