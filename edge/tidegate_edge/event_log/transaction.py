"""Implements one event log transaction: its changes to the tables and to the state in memory."""

import json
import sqlite3
from collections.abc import Sequence
from typing import Final

from crc32c import crc32c

from tidegate_edge.event_log.event import NO_ROWS, Damage, Event, EventBurst, EventEncoder, Incoming, Rows, count_events
from tidegate_edge.event_log.resend import kept
from tidegate_edge.event_log.state import LogLimits, LogState, LossReason, StreamState
from tidegate_edge.event_log.storage import runs
from tidegate_edge.event_log.storage.database import Statement
from tidegate_edge.event_log.storage.packing import BURST_EVENTS_MIN, Run, pack_burst, pack_records
from tidegate_edge.event_log.storage.schema import used_bytes
from tidegate_wire.identifiers import EventSequence
from tidegate_wire.records.varint import decode_varint, encode_varint
from tidegate_wire.uplink.event import LOSS_STREAM

LOSS_TOPIC: Final = "tidegate/losses"

SWEEP_EVENTS: Final = 1_024
"""While events arrive, acknowledged runs are deleted once they hold this many events, or when no other run is left."""

_PAGE_OVERHEAD_BYTES: Final = 40
_ROW_OVERHEAD_BYTES: Final = 20
"""What SQLite needs of the head's page for itself and the row of notes, and for each further row."""


class NeedsDatabase(Exception):  # noqa: N818  # says what it is
    """A draft can't go on without reading. It has changed nothing."""


class Transaction:
    """Works on a copy of the log's state, which replaces the original once COMMIT has succeeded.

    Statements are deferred until the transaction reads, or until `write`. Most transactions never read, so they can be
    drafted without a connection.
    """

    def __init__(
        self,
        connection: sqlite3.Connection | None,
        state: LogState,
        encoder: EventEncoder,
        limits: LogLimits,
        now_ms: int,
    ) -> None:
        self._connection = connection
        self.state = state.copy()
        self.limits = limits
        self.now_ms = now_ms
        self.spilled_bytes = 0
        """The bytes of events and notes that moved out of the head."""
        self._before = state
        self._encoder = encoder
        self._appended_bytes = 0
        self._folds_from_bytes: int | None = None
        self.statements: list[Statement] = []
        """The statements that are not executed yet."""
        self.has_swept = False

    @property
    def connection(self) -> sqlite3.Connection:
        """The connection, after all deferred statements have been executed on it.

        Raises:
            NeedsDatabase: it is a draft.
        """
        if self._connection is None:
            raise NeedsDatabase
        for sql, values in self.statements:
            self._connection.execute(sql, values)
        self.statements.clear()
        return self._connection

    def stream(self, name: str) -> StreamState:
        """The stream's state, to be changed."""
        stream = self.state.streams[name]
        if stream is self._before.streams[name]:
            stream = self.state.streams[name] = stream.copy()
            self.state.unwritten |= {name}
        return stream

    def append(self, events: Sequence[Incoming]) -> None:
        """Give the events their sequences, and pack them: bursts as runs of their own, the others into the head."""
        names = {event[0] for event in events}
        for name in names:
            own = events if len(names) == 1 else [event for event in events if event[0] == name]
            stream, start = self.stream(name), 0
            first, before_bytes = stream.next_sequence, self._appended_bytes
            packed: list[Run] = []
            for at, one in enumerate(own):
                if isinstance(one, EventBurst) and len(one.payloads) >= BURST_EVENTS_MIN:
                    if start < at or stream.head.bodies:
                        self._append_records(stream, own[start:at])
                        packed += _pack_head(stream, stream.head)
                        stream.head = NO_ROWS
                    packed += self._append_burst(stream, one)
                    start = at + 1
            if packed:
                self._store(stream, packed)
            rows = self._append_records(stream, own[start:]) if start < len(own) else NO_ROWS
            backlog_bytes = stream.events * stream.event_bytes + self._appended_bytes - before_bytes
            stream.events += stream.next_sequence - first
            stream.event_bytes = round(backlog_bytes / max(1, stream.events))
            if stream.plan is not None and stream.plan.is_open:
                rows = self._encoder.encode(range(first, stream.next_sequence), own) if packed else rows
                stream.plan = stream.plan.after_append(rows.size_bytes)
            stream.planned = stream.planned + rows if stream.may_imply_batch_set() else NO_ROWS

    def add_loss(
        self,
        stream: str,
        first: int,
        last: int,
        count: int,
        *,
        why: LossReason,
        reason: str,
        kept: int = 0,
        **facts: object,
    ) -> None:
        """Append a loss record which says that `count` events of a range are gone.

        `kept` of them can still be resent, and are not counted as lost yet.
        """
        edge, state = self._encoder.edge, self.state
        fields = {
            "edge": edge,
            "stream": stream,
            "first_sequence": first,
            "last_sequence": last,
            "count": count,
            "reason": reason,
            "time_ms": self.now_ms,
            **facts,
            **({"kept": kept} if kept else {}),
        }
        payload = json.dumps(fields, ensure_ascii=False).encode()
        self.append([Event(LOSS_STREAM, edge, LOSS_TOPIC, self.now_ms, self.now_ms, payload, 0, None)])
        count = max(0, count - kept)
        state.losses = {**state.losses, why: state.losses.get(why, 0) + count}
        state.lost_events += count
        if last > state.lost_through.get(stream, 0):
            state.lost_through = {**state.lost_through, stream: last}
        if not first or why == "core":
            state.unstored_events += count
        counts = (state.lost_events, state.unstored_events)
        self._add(("REPLACE INTO meta VALUES ('lost_events', ?), ('unstored_events', ?)", counts))

    def add_note(self, note: bytes) -> None:
        """Keep bytes for the log's host. A small note costs no page of its own."""
        self.state.notes += encode_varint(len(note)) + note

    def take_notes(self) -> list[bytes]:
        """Remove all notes from the log, and return them in order.

        What the change writes afterwards counts as the broker's.
        """
        data = read_notes(self.connection)
        if data:
            self.connection.execute("DELETE FROM notes")
        self._measure()
        self._folds_from_bytes = self.state.file_bytes
        data += self.state.notes
        self.state.notes = b""
        return _split_notes(data)

    def end_change(self) -> None:
        """A change has been applied."""
        if self._folds_from_bytes is not None:
            self._measure()
            if grown_bytes := self.state.file_bytes - self._folds_from_bytes:
                self.state.host_bytes = max(0, self.state.host_bytes + grown_bytes)
                self.connection.execute("REPLACE INTO meta VALUES ('host_bytes', ?)", (self.state.host_bytes,))
            self._folds_from_bytes = None

    def read(
        self,
        stream: StreamState,
        first: int,
        last: int,
        rows_max: int = runs.UNLIMITED,
        bytes_max: int = runs.UNLIMITED,
    ) -> Rows:
        """Events as of this transaction."""
        return runs.read(self.connection, stream, first, last, rows_max=rows_max, bytes_max=bytes_max)

    def remove(self, stream: StreamState, first: int, last: int, but: Rows = NO_ROWS) -> int:
        """Take events out of the middle of a stream; returns how many went."""
        if last >= stream.first_in_head:
            self._spill(stream)
        return runs.remove(self.connection, stream, first, last, but)

    def keeps(self, stream: StreamState) -> bool:
        """Whether the events that the core acknowledges now are kept."""
        return stream.kept_events > 0 or self.limits.policy(stream.name).keep_delivered_ms > 0

    def note_delivered(self, stream: StreamState, count: int, last: int) -> None:
        """Count events that the core has acknowledged, before `first_kept` moves. `last` is their highest sequence."""
        stream.delivered_last = max(stream.delivered_last, last)
        if self.keeps(stream):
            stream.kept_from = stream.first_delivered
            stream.kept_events += count

    def keep_removed(self, stream: StreamState, rows: Rows) -> None:
        """Keep acknowledged events that `remove` took out of the middle of the backlog, before `first_kept` moves."""
        if rows:
            self.note_delivered(stream, len(rows), rows.sequences[-1])
            if self.keeps(stream):
                kept.put_aside(self.connection, stream, rows, self.now_ms)

    def read_kept(
        self,
        stream: StreamState,
        first: int,
        last: int,
        rows_max: int = runs.UNLIMITED,
        bytes_max: int = runs.UNLIMITED,
    ) -> Rows:
        """Kept events as of this transaction; see `kept.read`."""
        return kept.read(self.connection, stream, first, last, rows_max=rows_max, bytes_max=bytes_max)

    def rewind(self, stream: StreamState, first: int) -> int:
        """Make the kept events from `first` on backlog again, and return how many they are.

        `stream` comes from `Transaction.stream`, and has no batches.
        Kept events that follow the backlog's first event always return.
        """
        assert not stream.batches, "the batches in flight must be settled first"
        self.free(at_once=True)
        count = kept.rewind(self.connection, stream, first, self.state.kept_bytes // max(1, self.state.kept_events))
        stream.plan, stream.planned, stream.is_batch_set_implied = None, NO_ROWS, False
        self.set_delivery_marks(stream, ())  # the keeping time starts again, because another restore may follow
        return count

    def set_delivery_marks(self, stream: StreamState, marks: Sequence[tuple[int, int]]) -> None:
        """Replace the stream's `delivery_marks`, without those that no kept event precedes."""
        stream.delivery_marks = tuple(mark for mark in marks if mark[1] > stream.first_delivered)
        # The mark with the sequence 0 holds the time of the confirmation.
        self.state.store_meta(kept.marks_key(stream), ((stream.confirmed_ms, 0), *stream.delivery_marks))

    def used_bytes(self) -> int:
        """What counts against `backlog_bytes_max`, with the events of this transaction."""
        self._measure()
        unmeasured_bytes = 0 if self.state.kept_events else max(0, self._appended_bytes - self.spilled_bytes)
        return self.state.used_bytes + unmeasured_bytes

    def free(self, *, at_once: bool) -> None:
        """Delete the runs whose events have left the backlog and are not kept.

        Unless `at_once` is set, a few may be left for a later deletion.
        """
        for known in list(self.state.streams.values()):
            for first, last in known.settled:
                stream = self.stream(known.name)
                stream.settled = ()
                if last >= stream.first_kept:
                    rows = self.read(stream, first, last) if stream.kept_events else NO_ROWS
                    self.remove(stream, first, last)
                    if rows:
                        kept.put_aside(self.connection, stream, rows, self.now_ms)
            stream = self.state.streams[known.name]
            if stream.aside_last >= stream.first_kept and not stream.events:  # so that those expire in time
                stream = self.stream(known.name)
                stream.first_unbatched = stream.next_sequence
            is_weighed = stream.stored_bytes is not None
            if is_weighed and stream.weighed_from < stream.first_kept:
                self._weigh(self.stream(known.name))
            first = stream.first_delivered
            gone = min(first - 1, stream.stored_last) - stream.swept
            if gone > 0 and (at_once or is_weighed or gone >= SWEEP_EVENTS or first > stream.stored_last):
                stream = self.stream(known.name)
                self._add(runs.sweeping(stream))
                stream.swept, self.has_swept = first - 1, True

    def _weigh(self, stream: StreamState) -> None:
        """Subtract the runs that have left the backlog from the stream's size."""
        if stream.stored_bytes is not None and stream.weighed_from <= stream.stored_last:
            stream.stored_bytes -= runs.stored_bytes(
                self.connection, stream, stream.weighed_from, stream.first_kept - 1
            )
        stream.weighed_from = stream.first_kept

    def finish(self, *, copies_states: bool = False) -> None:
        """Add the statements that store the state, as the last step before `write`.

        With `copies_states` the state also goes to `queues`, from which the loss of a damaged head can be worked out.
        """
        state = self.state
        self.free(at_once=not self._appended_bytes)
        for name in state.unwritten:
            stream = self.stream(name)
            stream.head = stream.head.between(stream.first_delivered, runs.UNLIMITED)
            stream.is_batch_set_implied = state.implies_batch_sets and stream.may_imply_batch_set()
            state.head = {**state.head, name: stream.row()}
        if state.unwritten_meta and state.unwritten:
            self._add(*[("REPLACE INTO meta VALUES (?, ?)", row) for row in state.unwritten_meta.items()])
            state.unwritten_meta = {}
        if copies_states:
            self._copy_states()
        if state.unwritten or state.notes != self._before.notes:
            self._fit_head()
            self._write_head()
        state.unwritten = frozenset()

    def write(self) -> None:
        """Execute the deferred statements and measure the resulting sizes, between the caller's BEGIN and COMMIT."""
        assert self._connection is not None, "a draft's statements are for `Procedures`"
        self._measure()

    def _add(self, *statements: Statement) -> None:
        self.statements += statements

    def _append_records(self, stream: StreamState, events: Sequence[Incoming]) -> Rows:
        following = EventSequence(stream.next_sequence + count_events(events))
        rows = self._encoder.encode(range(stream.next_sequence, following), events)
        self._appended_bytes += rows.size_bytes
        stream.head += rows
        stream.next_sequence = following
        return rows

    def _append_burst(self, stream: StreamState, burst: EventBurst) -> list[Run]:
        packed = pack_burst(self._encoder.edge, stream.next_sequence, burst)
        for run in packed:
            self._appended_bytes += len(run.data)
        stream.next_sequence = EventSequence(packed[-1].last_sequence + 1)
        return packed

    def _fit_head(self) -> None:
        """Move out of the head what its page has no room for: notes, events, states, whichever helps."""
        state = self.state
        room = state.page_bytes - _PAGE_OVERHEAD_BYTES
        states = sum(len(name) + len(text) + _ROW_OVERHEAD_BYTES for _, name, text, _ in state.head.values())
        events = sum(kept.head_bytes(state.streams[name]) for name in state.head)
        if states + events + len(state.notes) <= room:
            return
        if states + events > room:
            # A run of one page takes the place of the last one, and no page has to be allocated or freed.
            fullest = self.stream(max(state.head, key=lambda name: state.streams[name].head.size_bytes))
            count = fullest.head.fitting(room - len(fullest.name) - _ROW_OVERHEAD_BYTES) if events < 2 * room else 0
            events += fullest.head[count:].size_bytes - fullest.head.size_bytes if count else 0
            if states + events <= room and states <= room // 2:
                self._spill(fullest, count)
            else:
                events = 0
                for name in state.head:
                    self._spill(self.stream(name))
            if states > room // 2:
                self._copy_states()
                state.head, states = {}, 0
            if states + events + len(state.notes) <= room and len(state.notes) <= room // 2:
                return
        self._add(("INSERT INTO notes (crc, data) VALUES (?, ?)", (crc32c(state.notes), state.notes)))
        self.spilled_bytes += len(state.notes)
        state.notes = b""

    def _write_head(self) -> None:
        state = self.state
        values: list[object] = [crc32c(state.notes), state.notes]
        count = 0
        for name, row in state.head.items():
            for one in kept.head_rows(state.streams[name], row):
                values += one
                count += 1
        self._add(
            ("DELETE FROM head", ()),  # first, or the page would split for a moment
            (f"INSERT INTO head VALUES (0,NULL,NULL,?,?){',(?,?,?,?,?)' * count}", values),
        )

    def _copy_states(self) -> None:
        for queue, _, text, crc in self.state.head.values():
            self._add(("UPDATE queues SET state = ?, crc = ? WHERE id = ?", (text, crc, queue)))

    def _spill(self, stream: StreamState, count: int | None = None) -> None:
        """Move the head's events, or the oldest of them, to the stream's table."""
        rows, staying = (stream.head, NO_ROWS) if count is None else (stream.head[:count], stream.head[count:])
        if rows:
            self._store(stream, _pack_head(stream, rows))
            stream.head = staying
            if stream.stored_bytes is not None and stream.name in self.state.head:
                self.state.head = {**self.state.head, stream.name: stream.row()}

    def _store(self, stream: StreamState, packed: Sequence[Run]) -> None:
        if stream.swept >= stream.stored_last:
            stream.swept = packed[0].last_sequence - packed[0].events
        self._add(*runs.inserting(stream, packed, self.now_ms))
        for run in packed:
            self.spilled_bytes += len(run.data)
        stream.stored_last = packed[-1].last_sequence

    def _measure(self) -> None:
        """Measure the sizes. A draft keeps the sizes that it began with for as long as it has no statement."""
        if self._connection is not None or self.statements:
            self.state.file_bytes, self.state.free_bytes = used_bytes(self.connection, self.state.page_bytes)


def _pack_head(stream: StreamState, rows: Rows) -> list[Run]:
    """Pack events of the head. Where the stream's size counts, kept events share no run with the backlog."""
    if stream.stored_bytes is None:
        return pack_records(stream.name, rows)
    parts = rows.between(0, stream.first_kept - 1), rows.between(stream.first_kept, runs.UNLIMITED)
    return [run for part in parts for run in pack_records(stream.name, part)]


def read_notes(connection: sqlite3.Connection) -> bytes:
    """Return the notes that have left the head, each preceded by its length.

    Raises:
        Damage: the notes are corrupted.
    """
    index, data = connection.execute(
        "SELECT json_group_array(json_array(CAST(crc AS INTEGER), length(data))), CAST(group_concat(data, '') AS BLOB)"
        " FROM (SELECT * FROM notes ORDER BY number)"
    ).fetchone()
    start = 0
    for crc, size in json.loads(index):
        if not size or crc != crc32c(data[start : start + size]):
            raise Damage("the checksum of a note is wrong")
        start += size
    return data or b""


def committed_notes(connection: sqlite3.Connection) -> list[bytes]:
    """What `Transaction.take_notes` would give, for a reader."""
    newest = connection.execute("SELECT data FROM head WHERE queue = 0").fetchone()
    return _split_notes(read_notes(connection) + (newest[0] if newest else b""))


def _split_notes(data: bytes) -> list[bytes]:
    notes, end = [], 0
    while end < len(data):
        size, start = decode_varint(data, end)
        end = start + size
        notes.append(data[start:end])
    return notes
