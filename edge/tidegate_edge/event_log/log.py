"""Provides the event log's interface: the agent appends to it, and the uplink reads from it."""

import asyncio
import sqlite3
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from itertools import pairwise
from pathlib import Path
from typing import Final

import structlog

from tidegate_edge.errors import EventLogFailed
from tidegate_edge.event_log.batches import RecordedBatch
from tidegate_edge.event_log.changes import Change
from tidegate_edge.event_log.clock.backlog_clock import JUMP_MS_MIN, EndSpan
from tidegate_edge.event_log.clock.clock_repair import CorrectTimes, Doubt, NoteTrueTime, TrueTime, span_of
from tidegate_edge.event_log.clock.corrected_times import Times
from tidegate_edge.event_log.committer import Committer, Group, failure
from tidegate_edge.event_log.event import Event, EventBurst, Incoming, Rows, count_events
from tidegate_edge.event_log.opening import FILE_NAME, DirectoryLock, check_log, open_log, prepare_directory, suspect
from tidegate_edge.event_log.resend import kept
from tidegate_edge.event_log.retention import DropExpired
from tidegate_edge.event_log.room import HINTS, Blocked
from tidegate_edge.event_log.state import CommitStats, LogLimits, LogStats
from tidegate_edge.event_log.storage import runs
from tidegate_edge.event_log.storage.database import Database
from tidegate_edge.event_log.storage.wear import Wear
from tidegate_edge.event_log.writer import HUNG_S, Writer
from tidegate_runtime.backoff import Backoff
from tidegate_runtime.private_files import create_private_file
from tidegate_wire.uplink.event import CLOCK_UNSET, LOSS_STREAM

EXPIRY_PAUSE_S_MAX: Final = 600.0
_BUDGET_WARNING_INTERVAL_S: Final = 3_600.0
_BUDGET_HINT: Final = "a device that waits for each PUBACK may fall behind; raise or remove disk_write_budget_gb_day"
_LOSS_HINT: Final = "the stream tidegate.losses has the details; see `tidegate manual operate/missing-events`"
_STREAM_FULL_HINT: Final = (
    "its events are not acknowledged until the uplink makes room; see the stream's backlog_bytes_max and when_full"
)


log = structlog.get_logger()


class EventLog:
    """Keeps events on disk from their acknowledgement to the device until the core has them.

    One connection writes, and another reads for the uplink. Always close the log, or its threads keep the process
    alive.
    """

    def __init__(
        self,
        directory: Path,
        lock: DirectoryLock | None,
        database: Database,
        committer: Committer,
        *,
        reader: Database,
    ) -> None:
        self.is_readable = True
        self.halted: set[str] = set()
        """The streams that can't be forwarded from a failed disk (see `read_only`)."""
        self.stats: LogStats = committer.state
        """The statistics as of the last commit or change."""
        self.clock: Callable[[], str] = str
        """Returns the value of the header `edge-clock` for appended events, or an empty value for no header."""
        self.true_time: Callable[[], TrueTime | None] | None = None
        """Returns what is known of the true time. Without it, no times are corrected."""
        self.oldest_late_ms: Callable[[str], int | None] = lambda _stream: None
        """Returns the earliest receive time of a stream's undelivered events that are appended late, if it has any."""
        self._corrected: dict[str, tuple[int, bool]] = {}
        """By stream, the last result of `CorrectTimes`."""
        self._doubted_before: dict[str, int] = {}
        """While there is `doubt`, each stream's next sequence when it arose. Later events are marked as they arrive."""
        self._backlog_clock = committer.backlog_clock
        self._held_span = committer.backlog_clock.saved_span
        """The clock span in which the events arrived that the caller has not appended yet."""
        self._appending_ms: list[int] = []  # receive times of the groups that are not committed yet
        self.refusing: frozenset[str] = frozenset()
        """The streams that have no room and do not drop. The caller has to hold their events back."""
        self.kept_limits = committer.kept_limits
        self._room = committer.room
        self._refused: dict[str, Blocked] = {}
        """Those of them that are refused because the whole log or the disk is full."""
        self._limits = limits = committer.limits
        self._refuses_at = {
            name: policy.backlog_bytes_max
            for name, policy in limits.policies.items()
            if policy.backlog_bytes_max is not None and not limits.drops(name)
        }
        self._warned: set[str] = set()
        self._budget_warning_due_s = 0.0
        self._note_refusing()
        self._directory = directory
        self._lock = lock
        self._database = database
        self._reader = reader
        self._listeners: list[Callable[[LogStats], None]] = []
        self._failed: asyncio.Future[EventLogFailed] = asyncio.get_running_loop().create_future()
        self._writer = Writer(database, committer, on_commit=self._committed, on_failure=self._fail)

    @classmethod
    async def open(
        cls, directory: Path, *, edge: str, streams: Sequence[str], limits: LogLimits | None = None
    ) -> EventLog:
        """Open the log in `directory`, or make a new one. `streams` are those that may be appended to.

        Raises:
            EventLogInUse, EventLogTooNew, WrongEdge, EventLogDamaged: see `errors`.
            EventLogFailed: the file can't be read or written.
            OSError: the directory can't be made.
        """
        limits = limits or LogLimits()
        await asyncio.to_thread(prepare_directory, directory)
        path = directory / FILE_NAME
        lock = DirectoryLock(directory)
        database = reader = None
        try:
            lost_events = await asyncio.to_thread(check_log, path, edge, limits)
            await asyncio.to_thread(create_private_file, path)  # SQLite gives its other files the same mode
            database = await Database.open(path, "mode=rwc")
            names = (*streams, LOSS_STREAM) if LOSS_STREAM not in streams else tuple(streams)
            committer = await database.run(lambda connection: open_log(connection, path, edge, names, limits))
            committer.state.losses = {**committer.state.losses, "damaged": lost_events}
            reader = await Database.open(path, "mode=ro")
            await reader.run(_configure_reader)
        except BaseException as error:
            for opened in filter(None, (database, reader)):
                await opened.close()
            lock.release()
            if isinstance(error, sqlite3.Error):
                suspect(directory)
                raise failure(error, directory) from error
            raise
        return cls(directory, lock, database, committer, reader=reader)

    @property
    def batches(self) -> tuple[RecordedBatch, ...]:
        """The batches that may be in flight, in the order in which they were built."""
        batches = (batch for stream in self.stats.streams.values() for batch in stream.batches)
        return tuple(sorted(batches, key=lambda batch: batch.number))

    async def append(self, events: Sequence[Incoming], note: bytes = b"") -> None:
        """Wait until the events are on disk in the given order, together with the note (`Transaction.add_note`).

        Waits while the log or the disk is full. If the caller is cancelled they may be stored all the same.

        Raises:
            EventLogFailed: the log can't be written.
            EventLogClosed: it is closed, or was closed before there was room.
        """
        if clock := self.clock():
            events = list(self._marked(events, clock))
        received_ms = [one.receive_time_ms for one in events[:1]]
        self._appending_ms += received_ms
        try:
            await self._writer.append(Group(events, note, count_events(events)))
        finally:
            for time_ms in received_ms:
                self._appending_ms.remove(time_ms)

    def _marked(self, events: Sequence[Incoming], clock: str) -> Iterator[Event]:
        """Add the header `edge-clock`, except to held events from an earlier span whose clock was right."""
        *earlier, newest = self.stats.clock_spans
        sequences = {name: int(stream.next_sequence) for name, stream in self.stats.streams.items()}
        for one in events:
            for event in one.one_by_one() if isinstance(one, EventBurst) else [one]:
                stream, sequence = event.stream, sequences[event.stream]
                sequences[stream] += 1
                is_held = sequence < newest.first_sequences.get(stream, 0)
                index = span_of(earlier, stream, sequence, event.receive_time_ms) if is_held else None
                yield event if index is not None and earlier[index].correction_ms == 0 else event.with_clock(clock)

    @property
    def has_clock_changed(self) -> bool:
        """Whether the wall clock has jumped, or the machine has rebooted, since `end_clock_span` or the last run."""
        return not self._held_span.is_same(self.stats.clock_spans[-1]) or self._backlog_clock.has_jumped(self.stats)

    async def end_clock_span(self, held_events: Mapping[str, int]) -> None:
        """Declare that the next events of these streams, this many of each, arrived before the clock changed.

        They then get the age and the correction of the clock that timed them.

        Raises:
            EventLogFailed: the log can't be written.
            EventLogClosed: it is closed.
        """
        await self.change(EndSpan(self._backlog_clock, self._held_span, held_events))
        self._held_span = self.stats.clock_spans[-1]

    async def complete_times_ms(self) -> tuple[int, dict[str, int]]:
        """Return a time before which every received event is stored, and the receive time of each stream's oldest
        event.

        Raises:
            EventLogFailed: the log can't be read.
        """
        now_ms = time.time_ns() // 1_000_000
        stored_ms = min([now_ms, *self._appending_ms])
        oldest = await self._oldest_arrivals()
        times_ms = {name: self._earliest_time_ms(name, *one, now_ms) for name, one in oldest.items()}
        for name in self.stats.streams:
            if (late_ms := self.oldest_late_ms(name)) is not None:
                late_ms -= self._set_back_ms(name)
                times_ms[name] = min(late_ms, times_ms.get(name, late_ms))
        return stored_ms, times_ms

    def _set_back_ms(self, stream: str) -> int:
        """The most that a correction may take off the receive time of an event that is held or waits in the log."""
        state, spans = self.stats.streams[stream], self.stats.clock_spans
        first, ahead_ms = state.next_sequence - state.events, self._backlog_clock.wall_ahead_ms()
        waiting = [span for span, following in pairwise(spans) if following.first_sequences.get(stream, 0) > first]
        back_ms = max(
            max(span.wall_ahead_ms - ahead_ms, -(span.correction_ms or 0))
            for span in (*waiting, spans[-1], self._held_span)
        )
        return back_ms if back_ms >= JUMP_MS_MIN else 0

    def _earliest_time_ms(self, stream: str, sequence: int, clock_ms: int, now_ms: int) -> int:
        """The steady clock, or a correction, gives an earlier time if the wall clock was ahead when the event came."""
        spans = self.stats.clock_spans
        index = span_of(spans, stream, sequence, clock_ms)
        correction_ms = 0 if index is None else spans[index].correction_ms or 0
        return min(clock_ms, clock_ms + correction_ms, now_ms - self._age_ms(stream, sequence, clock_ms))

    def earliest_true_time_s(self) -> float:
        """Return a Unix time that has passed: the steady clock has run on from a wall clock that was found right."""
        clock = self._backlog_clock
        right = (span for span in (clock.saved_span, *self.stats.clock_spans) if span.correction_ms == 0)
        return max((clock.now_ms() + span.wall_ahead_ms for span in right), default=0) / 1000

    async def note_true_time(self) -> None:
        """Store the corrections that follow from `true_time`, if they have changed.

        Raises:
            EventLogFailed: the log can't be written.
            EventLogClosed: it is closed.
        """
        clock, spans = self._backlog_clock, self.stats.clock_spans
        is_settled = all(span.correction_ms == 0 or span.boot_id != clock.boot_id for span in spans)
        if is_settled or self.true_time is None or self.out_of_space:
            return
        wall_ahead_ms, known = clock.wall_ahead_ms(), self.true_time()
        if known is None or abs(clock.wall_ahead_ms() - wall_ahead_ms) >= JUMP_MS_MIN:
            return
        true_ahead_ms = wall_ahead_ms + known.ahead_ms
        change = NoteTrueTime(boot_id=clock.boot_id, true_ahead_ms=true_ahead_ms, is_confirmed=known.is_confirmed)
        if (noted := change.spans(spans)) != spans:
            await self.change(change)
            if corrections_ms := [new.correction_ms for new in noted if new.correction_ms and new not in spans]:
                self._corrected.clear()
                log.info("event_log.clock_repaired", corrections_ms=corrections_ms)

    def doubt(self) -> Doubt | None:
        """Return the bridge's clock while it disagrees with the edge's, and the true time is unknown."""
        header, clock = self.clock(), self._backlog_clock
        if not header and self.true_time is None:  # without repair, nothing else marks events from before a step
            doubt = Doubt(clock.boot_id, clock.wall_ahead_ms())
            return doubt if any(map(doubt.offset_ms, self.stats.clock_spans)) else None
        if header in {"", CLOCK_UNSET} or (self.true_time is not None and self.true_time() is not None):
            return None
        return Doubt(clock.boot_id, clock.wall_ahead_ms() - int(header))

    async def correct_times(self, stream: str, size_bytes: int, batch_bytes_max: int) -> int | None:
        """Correct the times of about `size_bytes` of events. Call it before building each batch of the stream.

        Returns the last sequence that the batch may contain, or None if no event needs a correction.

        Raises:
            EventLogFailed: the log can't be written.
            EventLogClosed: it is closed.
        """
        await self.note_true_time()
        if bool(doubt := self.doubt()) != bool(self._doubted_before):
            self._doubted_before = {name: one.next_sequence for name, one in self.stats.streams.items() if doubt}
            self._corrected.clear()
        if not doubt and (self.true_time is None or not any(span.correction_ms for span in self.stats.clock_spans)):
            return None
        last, has_more = self._corrected.get(stream, (0, True))
        has_more = has_more and any(span.correction_ms for span in self.stats.clock_spans)
        is_doubted = self.stats.streams[stream].first_unbatched < self._doubted_before.get(stream, 0)
        if not (has_more or is_doubted) or self.out_of_space:
            return None
        if not await self.read(stream, self.stats.streams[stream].first_unbatched, last, len, rows_max=1, bytes_max=1):
            change = CorrectTimes(stream, size_bytes, batch_bytes_max, lambda: not self.out_of_space, doubt)
            last, _ = self._corrected[stream] = await self.change(change)
        return last

    async def query[T](self, read: Callable[[sqlite3.Connection], T]) -> T:
        """Read tables that changes have made, as of the last commit.

        Raises:
            EventLogFailed: the log can't be read.
        """
        return await self._read(read)

    def gather_s(self, *, is_awaited: bool) -> float:
        """How long to batch a group that begins now before it is appended, to stay within the write budget."""
        if not self._limits.write_bytes_per_day:
            return 0.0
        now_s = time.monotonic()
        delay_s = self._writer.budget.gather_s(now_s, is_awaited=is_awaited)
        if delay_s and is_awaited and now_s >= self._budget_warning_due_s:
            self._budget_warning_due_s = now_s + _BUDGET_WARNING_INTERVAL_S
            log.warning(
                "event_log.budget_delays_devices",
                budget_gb_day=self._limits.write_bytes_per_day / 1e9,
                delay_ms_max=self._limits.commit_interval_ms_max,
                hint=_BUDGET_HINT,
            )
        return delay_s

    @property
    def wear(self) -> Wear:
        """The wear that the log causes on the SD card."""
        now_s = time.monotonic()
        self._writer.count_wear(now_s)
        return self._writer.budget.wear(now_s)

    async def change[T](self, change: Change[T]) -> T:
        """Apply a change (see `changes`); it is on disk when this returns, unless it `can_wait`.

        Raises:
            BatchSetConflict: as the change says.
            EventLogFailed: the log can't be written.
            EventLogClosed: it is closed.
        """
        return await self._writer.change(change)

    def cutting(self, stream: str) -> AbstractAsyncContextManager[None]:
        """Read the rows of a batch set inside this context, and submit the change right after it.

        While there are few unbatched rows, it waits for the running commit and delays the next one. The batch set is
        then the one that the stored plan implies, and needs no commit of its own, however quickly events arrive.
        """
        return self._writer.turn if self.stats.streams[stream].is_batch_set_implied else nullcontext()

    async def read[T](
        self, stream: str, first: int, last: int, convert: Callable[[Rows], T], *, rows_max: int, bytes_max: int
    ) -> T | None:
        """Read a stream's oldest rows from `first` to `last` and convert them; None if there is none.

        Both happen on the reader's thread, unless the rows are the few newest, which are in memory.

        Raises:
            EventLogFailed: the log can't be read.
        """
        state = self.stats.streams[stream]
        first = max(first, state.first_kept)
        if first >= state.first_in_head and (newest := state.head.between(first, last)):
            return convert(newest[:rows_max])
        planned = state.planned.between(first, last)
        if state.is_batch_set_implied and len(planned) == state.unbatched == state.next_sequence - first:
            return convert(planned[:rows_max])

        def work(connection: sqlite3.Connection) -> T | None:
            rows = runs.read(connection, state, first, last, rows_max=rows_max, bytes_max=bytes_max)
            return convert(rows) if rows else None

        return await self._read(work)

    async def read_kept[T](
        self, stream: str, first: int, last: int, convert: Callable[[Rows], T], *, rows_max: int, bytes_max: int
    ) -> T | None:
        """Like `read`, for the delivered events that are kept. The oldest of them may be deleted at any time.

        Raises:
            EventLogFailed: the log can't be read.
        """
        state = self.stats.streams[stream]

        def work(connection: sqlite3.Connection) -> T | None:
            rows = kept.read(connection, state, first, last, rows_max=rows_max, bytes_max=bytes_max)
            return convert(rows) if rows else None

        return await self._read(work) if state.kept_events else None

    async def backlog_age_ms(self) -> int | None:
        """How long the oldest event has waited in the log; None if the log is empty. No wall clock affects it.

        Raises:
            EventLogFailed: the log can't be read.
        """
        oldest = await self._oldest_arrivals()
        if not self.stats.events:  # the backlog may have drained during the read
            return None
        return max((self._age_ms(name, *one) for name, one in oldest.items()), default=None)

    async def _oldest_arrivals(self) -> dict[str, tuple[int, int]]:
        """The sequence and receive time of the oldest event of each stream that has one."""
        oldest = {
            name: await self.read(name, 0, runs.UNLIMITED, _first_arrival, rows_max=1, bytes_max=1)
            for name, stream in self.stats.streams.items()
            if stream.events and name not in self.halted
        }
        return {name: one for name, one in oldest.items() if one}

    async def has_expired(self, stream: str) -> bool:
        """Whether the oldest event that is in no batch is older than the stream allows.

        Raises:
            EventLogFailed: the log can't be read.
        """
        age_ms_max, state = self._limits.policy(stream).age_ms_max, self.stats.streams[stream]
        if age_ms_max is None or not state.unbatched:
            return False
        oldest = await self.read(stream, state.first_unbatched, runs.UNLIMITED, _first_arrival, rows_max=1, bytes_max=1)
        return oldest is not None and self._age_ms(stream, *oldest) > age_ms_max

    async def drop_expired(self, stream: str) -> bool:
        """Drop some megabytes of the stream's expired events, with a loss record. Returns whether none is left.

        Raises:
            EventLogFailed: the log can't be read or written.
            EventLogClosed: it is closed.
        """
        if not await self.has_expired(stream):
            return True
        return await self.change(DropExpired(stream=stream, clock=self._backlog_clock))

    async def keep_dropping_expired(self, stream: str, age_ms_max: int) -> None:
        """Drop expired events in the background, until cancelled.

        The pauses grow during an outage, so that it leaves few loss records.

        Raises:
            EventLogFailed: the log can't be read or written.
        """
        shortest_s = pause_s = min(max(1.0, age_ms_max / 1000 / 16), EXPIRY_PAUSE_S_MAX / 10)
        backoff_s = Backoff(first=shortest_s, longest=EXPIRY_PAUSE_S_MAX)
        while True:
            await asyncio.sleep(shortest_s if stream in self.refusing else pause_s)
            lost = self.stats.losses["expired"]
            while not await self.drop_expired(stream):
                pass
            pause_s = backoff_s.after(pause_s) if self.stats.losses["expired"] > lost else shortest_s

    @property
    def commits(self) -> CommitStats:
        """How long transactions took, and how many events were stored together."""
        return self._writer.commits

    @property
    def blocked(self) -> Blocked:
        """Why appends are waiting, or an empty string if they are not."""
        return "disk_failed" if self._has_failed_disk else self._writer.blocked

    @property
    def full(self) -> Blocked:
        """Why appends wait or the lower priorities are refused, or an empty string."""
        return self.blocked or max(self._refused.values(), default="")

    @property
    def out_of_space(self) -> bool:
        """Whether changes must wait too, because the disk has failed, or is full and the reserve is used up."""
        return self._writer.out_of_space or self._has_failed_disk

    @property
    def _has_failed_disk(self) -> bool:
        return self._writer.is_hung or self._failed.done()

    @property
    def disk_trouble(self) -> str:
        """How the disk has failed and which events that holds up, or an empty string."""
        if self.failure is None:
            return f"a write has not finished for more than {HUNG_S:.0f} s" if self._writer.is_hung else ""
        if not self.is_readable:
            return f"{self.failure}; the log can't be read either, so its backlog is unknown"
        if events := sum(self.stats.streams[name].events for name in self.halted):
            return f"{self.failure}; {events:,} stored events can't be forwarded"
        return str(self.failure)

    @property
    def failure(self) -> EventLogFailed | None:
        """Why the log can't be used any more, if it can't."""
        return self._failed.result() if self._failed.done() else None

    def on_commit(self, listener: Callable[[LogStats], None]) -> None:
        """Call `listener` whenever `stats` is new."""
        self._listeners.append(listener)

    async def failed(self) -> EventLogFailed:
        """Wait until the log fails, and return the error."""
        return await asyncio.shield(self._failed)

    async def close(self) -> None:
        """Commit what waits, as far as there is room, and end both connections."""
        await self._writer.close()
        if self._failed.done():
            await asyncio.to_thread(suspect, self._directory)
            # Close the writer first. The last connection to close would checkpoint, but the reader can't write. No
            # checkpoint may follow a failed fsync: the next start reads the write-ahead log again, and checks it.
            await self._database.close()
            await self._reader.close()
        else:
            await self._reader.close()
            await self._database.close()
        if self._lock is not None:
            self._lock.release()
            self._lock = None

    def _age_ms(self, stream: str, sequence: int, received_ms: int) -> int:
        return self._backlog_clock.age_ms(self.stats, stream, sequence, received_ms, self._backlog_clock.now_ms())

    def _note_refusing(self) -> None:
        streams = self.stats.streams
        refusing = frozenset(
            name for name, size in self._refuses_at.items() if streams[name].events and streams[name].size_bytes >= size
        )
        for name in refusing - self._warned:
            log.error("event_log.stream_full", stream=name, hint=_STREAM_FULL_HINT)
        self._warned = {name for name in self._warned | refusing if streams[name].events}
        before, self._refused = self._refused, self._room.refused(self.stats)
        if self._refused.keys() - before.keys():
            cause = max(self._refused.values())
            log.error("event_log.appends_wait", cause=cause, streams=sorted(self._refused), hint=HINTS[cause])
        elif before and not self._refused:
            log.info("event_log.appends_resume")
        self.refusing = refusing.union(self._refused)

    def _warn_of_losses(self, stats: LogStats) -> None:
        """Log the first loss for each reason, and again whenever its count has doubled."""
        for reason, count in stats.losses.items():
            if count.bit_length() > self.stats.losses[reason].bit_length():
                log.warning("event_log.events_lost", reason=reason, events_since_start=count, hint=_LOSS_HINT)

    def _committed(self, stats: LogStats) -> None:
        if stats.losses != self.stats.losses:
            self._warn_of_losses(stats)
        self.stats = stats
        if self._refuses_at or not self._room.is_uniform:
            self._note_refusing()
        for listener in self._listeners:
            listener(stats)

    async def _read[T](self, work: Callable[[sqlite3.Connection], T]) -> T:
        try:
            return await self._reader.run(work)
        except sqlite3.Error as error:
            failed = failure(error, self._directory)
            self._fail(failed)
            raise failed from error

    def _fail(self, error: EventLogFailed) -> None:
        if not self._failed.done():
            self._failed.set_result(error)


def _first_arrival(rows: Rows) -> tuple[int, int]:
    return rows.sequences[0], Times(rows.bodies[0]).clock_ms


def _configure_reader(connection: sqlite3.Connection) -> None:
    connection.execute("PRAGMA cache_size = -512")
