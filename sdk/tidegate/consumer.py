"""Provides `Consumer`, which reads streams as an asynchronous iterator of events.

The blocking Kafka client (`kafka_reader`) runs on a thread (`reader_thread`). This module is the asyncio side: it
hands events to the application, and decides when they count as handled. `event_buffer` tracks the offsets.
"""

import asyncio
import logging
import threading
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from concurrent.futures import wait
from contextlib import suppress
from datetime import datetime
from functools import partial
from types import TracebackType
from typing import Final, Literal, Self, get_args

from tidegate import kafka_settings
from tidegate.errors import CommitRefusedError, ConfigError, TidegateError, UnreachableError
from tidegate.gap import Gap
from tidegate.hooks import AssignHook, Hooks, RevokeHook, RewindHook
from tidegate.kafka_settings import ConsumerLimits, Position, ReaderOptions, Start
from tidegate.reading import sigterm
from tidegate.reading.batching import BatchIterator, BatchLimits, BatchMeter
from tidegate.reading.deadline import GRACE_S, Deadline
from tidegate.reading.event_buffer import EventBuffer
from tidegate.reading.handler_watch import Activity, watch_handler
from tidegate.reading.kafka_reader import KafkaReader, Reading
from tidegate.reading.mapping_follower import MappingUse
from tidegate.reading.progress import lost_partition
from tidegate.reading.reader_thread import NOT_OPEN, ReaderThread
from tidegate.rollback.cluster_identity import ClusterIdentity
from tidegate.watermarks.report_feed import ReportFeed
from tidegate_runtime.daemon_threads import on_daemon_thread
from tidegate_runtime.kafka_client.login import Login
from tidegate_runtime.kafka_client.topic_settings import has_device_events
from tidegate_runtime.tls.identity import TlsIdentity
from tidegate_values.event import Event, StreamPartition, metadata_bytes, require_protobuf
lazy from tidegate.watermarks.completeness_thread import CompletenessThread
lazy from tidegate_values.mappings import TopicMappings

_log = logging.getLogger("tidegate.consumer")

_POLL_TIMEOUT_S: Final = 0.1
"""How long the thread waits for an event before it checks for other work, such as a commit."""

_POLL_INTERVAL_S: Final = 1.0
"""While the application works through a batch, the client is still polled this often, between two events."""

_AUTO_COMMIT_INTERVAL_S: Final = 1.0
"""After a crash, about the last second's events are delivered again."""


class Consumer:
    """Reads one or more streams. Use it with `async with` and `async for`.

    ```python
    async with Consumer("telemetry", core="127.0.0.1:9092", group="dashboards", start="earliest") as consumer:
        async for event in consumer:
            print(event.edge, event.device, event.payload)
            await consumer.commit()
    ```

    With a `group`, its members share the partitions, and each partition resumes at the group's committed offset.
    Without one, the consumer reads all partitions, and stores no offsets. A partition's events arrive in order and
    once each. The exception is events that a member received but did not commit: the next owner gets them again.

    If the core loses events that were read, as in a restore, the consumer goes back to where the old and the new
    history agree. It skips no event, but it may deliver some again, with the same `id`.

    Args:
        streams: The streams' names.
        core: Addresses of the core, `HOST:PORT[,HOST:PORT...]`; it can be any Kafka cluster.
        group: The consumer group, or None to read without one.
        start: Where to begin a partition: `"earliest"`, `"latest"`, a time (an aware datetime), or
            `{partition: checkpoint or offset}` (partitions that are not named begin at their first event). In a group
            this applies to streams that the group has never read; the position is then committed at once, so that
            "latest" skips nothing later. Partitions and streams that appear later begin at their first event.
        auto_commit: Commit automatically, about every second and at the end. An event counts as handled once the loop
            asks for the next one.
        until_end: Stop after the events that existed when the consumer started.
        on_assign: Called with newly assigned partitions before any of their events is delivered. It may be async. It
            may return where each starts, for example at the `checkpoints` that you keep in your own database.
        on_revoke: Called with partitions that the group has taken away. It may be async.
        on_rewind: Called with a list of `Rewind` when the consumer goes back, before any event is delivered again. It
            may be async.
        skip_unreadable: Skip a record batch that can't be read, log it and count it in `skipped_events`. Tidegate's
            own streams are always read this way.
        sparkplug: Follow the births of Sparkplug B nodes, so that `Event.sparkplug()` resolves aliases.
        mappings: What to do if the gateway has mappings that can't be read. `"optional"`: deliver the events, give
            them no values, log a warning and set `mappings_problem`. `"required"`: raise the error, and deliver no
            event. `"ignored"`: never read mappings, so that `values_of` uses only the built-in rules.
        wait_for_streams: Treat a stream that does not exist yet as empty, and read it once it is created.
        completeness: Follow the sites' status reports for `complete_up_to`, and ask unmetered sites for fresh ones.
            With `"bridge_clock"`, its times are limits for `receive_time_ms` minus `clock_offset_ms`.
        handler_timeout_s: In a group, give up the partitions if the application spends this long on one event.
            With None, keep them however long it takes, and log the event every `max.poll.interval.ms`.
        timeout_s: How long a call may wait for the core: opening, closing, `commit`, `seek`, `lag` and the others. The
            call ends at most a second later. Only the loop over the events waits for the core without a time limit.
        limits: Limits on what is buffered in memory.
        login: How to authenticate: TLS, SASL, or both. Without `login` and `tls`, the connection is plain text.
        tls: Short for `login=Login(identity=tls)`: your certificate, its key, and the CAs that you trust.
        client_options: Further librdkafka options, such as `client.rack`.

    Raises:
        ConfigError: the arguments contradict each other.
        UnreachableError: (from any call but the loop) the core did not answer in time.
        UnknownStreamError: (on entry, or when a stream is deleted) the core has no such stream.
        RefusedError: the core does not let this consumer read.
        IntegrityError: (while iterating) a record batch is damaged, or a bare offset is beyond a partition's end.
    """

    def __init__(
        self,
        *streams: str,
        core: str,
        group: str | None = None,
        start: Start = "earliest",
        auto_commit: bool = False,
        until_end: bool = False,
        on_assign: AssignHook | None = None,
        on_revoke: RevokeHook | None = None,
        on_rewind: RewindHook | None = None,
        skip_unreadable: bool = False,
        sparkplug: bool = False,
        mappings: MappingUse = "optional",
        wait_for_streams: bool = False,
        completeness: bool | Literal["bridge_clock"] | ReportFeed = False,
        handler_timeout_s: float | None = None,
        timeout_s: float = 10.0,
        limits: ConsumerLimits | None = None,
        login: Login | None = None,
        tls: TlsIdentity | None = None,
        client_options: Mapping[str, str | int | float | bool] | None = None,
    ) -> None:
        self._options = ReaderOptions(
            streams=streams,
            core=core,
            group=group,
            start=start,
            until_end=until_end,
            timeout_s=timeout_s,
            limits=limits or ConsumerLimits(),
            tls=tls,
            login=login,
            client_options=client_options or {},
            skip_unreadable=skip_unreadable,
            holds_assigned=on_assign is not None,
        )
        kafka_settings.check(self._options, auto_commit=auto_commit)
        if handler_timeout_s is not None and not (group and handler_timeout_s > 0):
            raise ConfigError("handler_timeout_s: must be more than 0, and needs a group")
        if mappings not in get_args(MappingUse):
            raise ConfigError(f"mappings: {mappings!r} is not 'optional', 'required' or 'ignored'")
        if sparkplug:
            require_protobuf()
        self._new_thread = partial(
            ReaderThread,
            self._options,
            wait_for_streams=wait_for_streams,
            sparkplug=sparkplug,
            mappings=mappings if any(map(has_device_events, streams)) else "ignored",
        )
        self._auto_commit = auto_commit
        self._handler_timeout_s = handler_timeout_s
        self._hooks = Hooks(on_assign, on_revoke, on_rewind)
        self._identity = ClusterIdentity(self._options)
        self._buffer = EventBuffer(streams, group)
        self._wants_completeness = completeness
        self._completeness: CompletenessThread | None = None
        self._stopping = self._is_closed = False
        self._refill_at_s = 0.0
        self._thread: ReaderThread | None = None
        self._reading: asyncio.Future[Reading] | None = None
        self._awaited = False
        self._finished = False
        self._polled_bytes = 0  # what `_stay_active` has added to the batch since it was last empty
        self._polled_s = 0.0
        self._committed_s = 0.0

    # --- opening and closing

    async def __aenter__(self) -> Self:
        deadline = self._deadline()
        await kafka_settings.prepare_login(self._options)
        assert self._thread is None, "a consumer can be opened only once; create a new one"
        thread = self._thread = self._new_thread()
        thread.after_leaving = self._identity.close
        self._committed_s = time.monotonic()
        try:
            await thread.open(deadline)
            if wanted := self._wants_completeness:
                feed = None if isinstance(wanted, int | str) else wanted
                by_bridge_clock = feed is not None or wanted == "bridge_clock"
                self._completeness = CompletenessThread(self._options, by_bridge_clock=by_bridge_clock, feed=feed)
                thread.suspicions = self._completeness.suspicions
                await self._completeness.open()
        except BaseException:
            await self._close(min(deadline.left_s, GRACE_S))
            raise
        self._polled_s = time.monotonic()
        if self._options.group is not None:
            sigterm.register(self._leave_at_sigterm)
            arguments = self._options, thread.reader, thread.executor, self._activity, self._handler_timeout_s
            threading.Thread(target=watch_handler, args=arguments, name="tidegate-consumer-watch", daemon=True).start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._close(self._deadline().left_s if self._options.group else GRACE_S)

    async def _close(self, wait_s: float) -> None:
        """Commit what was handled (with `auto_commit`) and leave the group. Cancelling does not shorten the wait."""
        if self._thread is None or self._is_closed:
            return
        self._is_closed = True
        try:
            is_finished = await self._thread.close(self._last_commit(), wait_s)
            if not is_finished and self._auto_commit and self._buffer.progress.uncommitted():
                raise self._commit_deadline().error()
        finally:
            sigterm.unregister(self._leave_at_sigterm)
            if self._completeness is not None:
                await self._completeness.close()

    def _last_commit(self) -> Callable[[], None]:
        reader, buffer = self._open_reader(), self._buffer
        buffer.record(buffer.handled)
        positions = buffer.progress.uncommitted() if self._auto_commit else {}
        handled, notes = buffer.progress.last_events, buffer.notes.due(buffer.next_offsets(), buffer.progress.positions)
        unconfirmed = list(filter(buffer.progress.is_unconfirmed, positions))

        def commit() -> None:
            if positions:
                _check_stored(unconfirmed, reader.commit(positions, handled))
            if notes:
                with suppress(TidegateError):  # at worst, the next start delivers some events again
                    reader.note_delivered(notes, are_kept=buffer.notes.are_offsets_kept)

        return commit

    def _leave_at_sigterm(self) -> None:
        wait(self._open_thread().start_leaving(self._last_commit()))

    def stop(self) -> None:
        """End the loop when it next asks for an event. It is safe to call from a signal handler or another thread."""
        self._stopping = True
        self._refill_at_s = 0.0
        if self._thread is not None:
            self._thread.reader.limit_commits()

    def _open_thread(self) -> ReaderThread:
        if self._thread is None:
            raise RuntimeError(NOT_OPEN)
        return self._thread

    def _open_reader(self) -> KafkaReader:
        return self._open_thread().reader

    async def _call[T](self, function: Callable[[], T], deadline: Deadline | None = None) -> T:
        return await self._open_thread().call(function, deadline)

    def _deadline(self) -> Deadline:
        return Deadline(self._options.core, self._options.timeout_s)

    def _commit_deadline(self) -> Deadline:
        doubt = f"the offsets of the group {self._options.group!r} may or may not have been stored"
        hint = "commit again, or the events may be delivered again; `tidegate status` shows the core's state"
        return Deadline(self._options.core, self._options.timeout_s, doubt, hint)

    # --- iterating

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Event:
        buffer = self._buffer
        index = buffer.handled = buffer.yielded
        if index == len(buffer.events) or time.monotonic() > self._refill_at_s:
            await self._refill()
            index = buffer.yielded
        buffer.yielded = index + 1
        return buffer.events[index]

    def _next_buffered(self) -> Event | None:
        """Do the part of `__anext__` that needs no event loop, for `BlockingConsumer`.

        Return None if it would have to wait.
        """
        buffer = self._buffer
        index = buffer.handled = buffer.yielded
        if index == len(buffer.events) or time.monotonic() > self._refill_at_s:
            return None
        buffer.yielded = index + 1
        return buffer.events[index]

    def batches(
        self,
        events_max: int | None = None,
        *,
        bytes_max: int | None = None,
        wait_s: float = 0.0,
        yield_empty: bool = False,
    ) -> BatchIterator:
        """Iterate over lists of events. With `auto_commit`, a list counts as handled once the loop asks for the next.

        Args:
            events_max: The most events in a list. The default is `limits.batch_events_max`.
            bytes_max: The most payload bytes in a list. A single larger event comes in a list of its own. With keys
                and headers, a list takes at most `limits.buffered_bytes_max` more than this.
            wait_s: How long a list that is not full waits for more events, counted from its first event.
            yield_empty: Yield an empty list when no event has come for `wait_s`, so that the loop can do timed work.

        Raises:
            ConfigError: a limit is zero or negative.
        """
        events_max = self._options.limits.batch_events_max if events_max is None else events_max
        limits = BatchLimits(events_max, bytes_max, wait_s, yield_empty, self._options.limits.buffered_bytes_max)
        meter = BatchMeter(limits)
        return BatchIterator(partial(self._next_batch, limits, meter), partial(self._read_ahead, meter))

    async def _read_ahead(self, meter: BatchMeter) -> list[Event]:
        """A reading with an error or with work for a hook stays pending, so that the next `_read` picks it up."""
        buffer = self._buffer
        while True:
            count, is_full = meter.fit(buffer.events, buffer.yielded)
            if is_full:
                return buffer.events[buffer.yielded : buffer.yielded + count]
            if self._finished or self._stopping or await self._open_thread().is_held_up(0.0):
                return []
            await asyncio.wait([pending := self._start_reading(self._options.limits.batch_events_max, _POLL_TIMEOUT_S)])
            if pending.exception() or (reading := pending.result()).revoked or reading.rewinds or reading.held:
                return []
            buffer.extend(reading)
            self._reading, self._finished, self._polled_bytes = None, reading.finished, 0
            self._refill_at_s = 0.0  # the next list begins with a `_read`, which commits and frees the current one

    async def _next_batch(self, limits: BatchLimits, meter: BatchMeter) -> tuple[list[Event], bool]:
        buffer = self._buffer
        buffer.handled = buffer.yielded
        began_s, has_read = time.monotonic(), False
        first_event_s: float | None = None
        while not self._stopping:
            count, is_full = meter.fit(buffer.events, buffer.yielded)
            now_s = time.monotonic()
            if count and first_event_s is None:
                first_event_s = now_s
            left_s = (first_event_s or began_s) + limits.wait_s - now_s
            is_ready = bool(count or limits.yield_empty) and has_read and (left_s <= 0 or self._finished)
            if is_ready or (count and self._finished) or (is_full and (has_read or now_s <= self._refill_at_s)):
                if await self._may_deliver():
                    buffer.yielded += count
                    return buffer.events[buffer.yielded - count : buffer.yielded], is_full
                continue
            if self._finished:
                break
            if is_full:
                await self._stay_active()
            else:
                timeout_s = max(min(left_s, _POLL_TIMEOUT_S), 0.0) if count else _POLL_TIMEOUT_S
                await self._wait_for_events(timeout_s)
            has_read = True
        raise StopAsyncIteration

    async def _refill(self) -> None:
        """Return with at least one event to deliver.

        Raises:
            StopAsyncIteration: the consumer was stopped, or has reached the end with `until_end`.
        """
        while not self._stopping:
            if self._buffer.waiting:
                await self._stay_active()
            elif self._finished:
                break
            else:
                await self._wait_for_events(_POLL_TIMEOUT_S)
            if self._buffer.waiting and await self._may_deliver() and not self._stopping:
                self._refill_at_s = self._polled_s + _POLL_INTERVAL_S
                return
        raise StopAsyncIteration

    async def _wait_for_events(self, timeout_s: float) -> None:
        await self._read(self._options.limits.batch_events_max, timeout_s)
        if not self._buffer.waiting and self._buffer.notes.can_rise(self._buffer.progress.positions):
            await self._may_deliver()  # otherwise the group would show a lag until the next event

    async def _may_deliver(self) -> bool:
        """Note in the group how far a program with its own offsets gets. If that fails, poll, and return False."""
        buffer = self._buffer
        if not buffer.notes:
            return True
        buffer.record(buffer.yielded)
        reader, due = self._open_reader(), buffer.notes.due(buffer.read_up_to, buffer.progress.positions)
        are_kept = buffer.notes.are_offsets_kept
        try:
            note = partial(reader.note_delivered, due, are_kept=are_kept)
            stored = await self._call(note, self._commit_deadline()) if due else {}
        except (CommitRefusedError, UnreachableError) as error:
            _log.debug("events are held back until the group has stored its position: %s", error)
            stored = {}
            await asyncio.sleep(_POLL_TIMEOUT_S)
        buffer.notes.stored(stored)
        if stored != due:
            await self._stay_active()
        return stored == due

    async def _stay_active(self) -> None:
        """Poll while events are still buffered, to stay in the group. A poll may add an event, within a limit."""
        has_room = self._polled_bytes < self._options.limits.buffered_bytes_max
        waiting = self._buffer.waiting
        await self._read(1 if has_room else 0, 0.0)
        if len(self._buffer.events) > waiting:
            self._polled_bytes += len(self._buffer.events[-1].payload) + metadata_bytes(self._buffer.events[-1])

    async def _read(self, events_max: int, timeout_s: float) -> None:
        """Call the reader once, then the hooks. If this is cancelled, the next call picks up the result."""
        self._check_not_awaited()
        self._buffer.record(self._buffer.yielded)
        thread, held = self._open_thread(), []
        if not (was_pending := self._reading is not None):
            await self._commit_if_due()
        if self._reading is not None or not await thread.is_held_up(timeout_s):
            self._start_reading(events_max, timeout_s)
            held = await self._finish_reading()
        starts = await self._hooks.call(held)
        if held:
            if self._options.group is not None:
                self._buffer.notes.track(partition for partition in held if partition in starts)
            await self._call(lambda: self._open_reader().begin(held, starts))
        if was_pending:  # only now is it known whether that reading has lost partitions, or has gone back
            await self._commit_if_due()

    def _start_reading(self, events_max: int, timeout_s: float) -> asyncio.Future[Reading]:
        if self._reading is None:
            thread, commits = self._open_thread(), self._buffer.progress.uncommitted() if self._auto_commit else {}
            self._reading = thread.start_call(lambda: thread.read(events_max, timeout_s, commits))
        return self._reading

    async def _commit_if_due(self) -> None:
        if not self._auto_commit or time.monotonic() - self._committed_s <= _AUTO_COMMIT_INTERVAL_S:
            return
        thread, deadline = self._open_thread(), self._commit_deadline()
        try:
            is_due = self._buffer.progress.uncommitted() and not await thread.is_held_up(0.0)
            if is_due and await thread.call(thread.reader.group_answers, deadline):
                await self._commit(None, deadline)
        except (CommitRefusedError, UnreachableError) as error:  # the next commit covers these events too
            _log.warning("an automatic commit failed, so events may be delivered again: %s", error)
        self._committed_s = time.monotonic()

    def _check_not_awaited(self) -> None:
        if self._awaited:
            raise RuntimeError("another task is waiting for this consumer's next event")

    async def _finish_reading(self) -> list[StreamPartition]:
        """Buffer the events of the reader's pending call. Returns the partitions that wait for `on_assign`."""
        self._check_not_awaited()
        if self._reading is None:
            return []
        self._awaited = True
        try:
            await asyncio.wait([self._reading])
        finally:
            self._awaited = False
        done, self._reading = self._reading, None
        reading = done.result()
        self._buffer.take(reading)
        self._hooks.revoked += sorted(set(reading.revoked))
        self._hooks.rewinds += reading.rewinds
        if len(self._buffer.events) == len(reading.events):
            self._polled_bytes = 0
        self._finished = reading.finished
        self._polled_s = time.monotonic()
        is_due = self._buffer.notes or self._hooks.rewinds  # then no event may bypass `_refill`
        self._refill_at_s = 0.0 if is_due else self._polled_s + _POLL_INTERVAL_S
        return reading.held

    async def seek(self, partition: StreamPartition, position: Position) -> None:
        """Continue one partition at a checkpoint, an offset, `"earliest"` or `"latest"`.

        The next commit stores the new position.

        Raises:
            ConfigError: the position is not valid, or the partition is not assigned to this consumer.
            UnreachableError: the core did not answer in time. The position has not changed.
        """
        kafka_settings.check_position(position)
        reader, partition = self._open_reader(), StreamPartition(*partition)
        deadline = self._deadline()
        async with deadline.enforced():
            await self._finish_reading()
        if not reader.owns(partition):
            raise ConfigError(
                f"seek: {partition.stream}[{partition.partition}] is not assigned to this consumer",
                hint="in a group, return the offset from the on_assign hook",
            )
        if position == "latest":  # asked first, so that nothing is dropped from the buffer if the core is down
            position = await self._call(lambda: reader.latest(partition), deadline)
        self._buffer.move(partition, position if isinstance(position, int) else -1)
        self._finished = False
        seeking = self._open_thread().start_call(lambda: reader.seek(partition, position))
        await asyncio.wait([seeking], timeout=deadline.left_s)
        if seeking.done():  # otherwise it is queued after a commit that hangs, and still before the next read
            seeking.result()

    def _activity(self) -> Activity:
        return Activity(self._polled_s, self._awaited, self._buffer.events[self._buffer.handled : self._buffer.yielded])

    # --- committing

    async def commit(self, event: Event | None = None) -> None:
        """Commit the group's offsets, and return when the core has stored them.

        After a timeout the consumer stays usable, and the commit may still be stored when the core is back. If it hangs
        for 30 s more although the core works, the consumer joins its group again.

        Args:
            event: Commit this event's partition up to and including this event. None commits every event that the
                application has received, in all partitions that this consumer still owns. An offset never moves back.

        Raises:
            ConfigError: the consumer has no group.
            CommitRefusedError: the partitions went to another member, which gets the events again.
            UnreachableError: the core did not answer in time; the commit may or may not have been stored.
            ValueError: the event was not delivered by this consumer.
        """
        if self._options.group is None:
            raise ConfigError("commit needs a group: Consumer(..., group=NAME)")
        await self._commit(event, self._commit_deadline())

    async def _commit(self, event: Event | None, deadline: Deadline) -> None:
        reader = self._open_reader()
        self._buffer.record(self._buffer.yielded)
        progress = self._buffer.progress
        if due := progress.uncommitted() if event is None else progress.uncommitted_up_to(event):
            needed = [partition for partition in due if event is not None or progress.is_unconfirmed(partition)]
            positions, handled = progress.begin_commit(due, progress.last_events if event is None else [event])
            stored = await self._call(lambda: reader.commit(positions, handled), deadline)
            progress.commit_done(stored)
            _check_stored(needed, stored)
        self._committed_s = time.monotonic()

    async def annotate(self, metadata: str, unhandled: Sequence[Event] = ()) -> bool:
        """Store a text as the metadata of this member's committed offsets, now and with each later commit.

        No offset moves. A partition without an offset gets that of its first event in `unhandled`. Return whether
        there was an offset to store the text with.

        Raises:
            CommitRefusedError, UnreachableError: as for `commit`.
        """
        reader = self._open_reader()
        starts = {StreamPartition(event.stream, event.partition): event.offset for event in reversed(unhandled)}
        return await self._call(lambda: reader.annotate(metadata, starts), self._commit_deadline())

    # --- positions and lag

    @property
    def positions(self) -> dict[StreamPartition, int]:
        """For each partition that has delivered events, the offset after the last one that the application received."""
        self._buffer.notes.hand_out_offsets()
        return self._buffer.received().positions

    @property
    def next_offsets(self) -> dict[StreamPartition, int]:
        """For each assigned partition, the offset at which to resume after the events that the application got.

        Unlike `positions`, it includes idle partitions, and it advances past offsets that hold no event.
        """
        self._buffer.notes.hand_out_offsets()
        return self._buffer.next_offsets()

    @property
    def checkpoints(self) -> dict[StreamPartition, str]:
        """`next_offsets` as texts that also identify the events before them. Store these to resume later.

        `on_assign`, `start` and `seek` take them. The consumer then notices if the core has other events there.
        """
        return self._buffer.checkpoints()

    async def complete_up_to(self) -> dict[str, datetime | None]:
        """For each site, a receive time before which the application has every event of this consumer's partitions.

        A time is None while nothing is certain, and stands still while the site or the core is offline. It can go back
        when the consumer gets further partitions, seeks or rewinds. See `tidegate manual data/completeness`.
        """
        if not self._wants_completeness:
            raise ConfigError("complete_up_to needs Consumer(..., completeness=True)")
        if self._completeness is None or self._is_closed:
            raise RuntimeError(NOT_OPEN)
        return await self._completeness.at(self._buffer, is_last=self._finished and not self._buffer.waiting)

    async def cluster_id(self) -> str:
        """The id of the cluster that answers now. Stored offsets are only valid on the cluster that they came from.

        Raises:
            UnreachableError: the core did not answer in time.
        """
        return await self._look_up(self._identity.cluster_id)

    async def stream_ids(self) -> dict[str, str]:
        """Kafka's topic id of each of the streams that exists. A recreated stream has a new id and reuses offsets.

        Raises:
            UnreachableError: the core did not answer in time.
        """
        return await self._look_up(self._identity.stream_ids)

    async def _look_up[T](self, ask: Callable[[], T]) -> T:
        async with self._deadline().enforced():
            return await on_daemon_thread(ask, "tidegate-cluster-identity")

    @property
    def mappings(self) -> TopicMappings | None:
        """The gateway's mappings, which the next events get. None if it has none."""
        return self._thread.follower.mappings if self._thread and self._thread.follower else None

    @property
    def mappings_problem(self) -> str | None:
        """Why some or all of the gateway's mappings are not applied now, with the next step. It does no I/O."""
        return self._thread.follower.problem if self._thread and self._thread.follower else None

    @property
    def skipped_events(self) -> int:
        """How many offsets were skipped because their records can't be read. Each skip is logged as a warning."""
        return self._open_reader().skips.skipped_events

    @property
    def expired_events(self) -> int:
        """How many events retention deleted before this consumer read them; each gap is logged as a warning."""
        return self._open_reader().skips.expired_events

    def take_gaps(self) -> list[Gap]:
        """Return the offsets that `expired_events` and `skipped_events` have counted since the last call.

        A gap may lie after the events that the application has received. Only the last 10,000 are kept.
        """
        gaps = self._open_reader().skips.gaps
        return [gaps.popleft() for _ in range(len(gaps))]

    async def lag(self) -> dict[StreamPartition, int]:
        """Return for each assigned partition the number of offsets between the application's position and the end.

        Raises:
            UnreachableError: the core did not answer in time.
        """
        return await self._open_thread().lag(self._buffer.first_waiting, self._deadline())


async def batches_in_time(consumer: Consumer) -> AsyncIterator[list[Event]]:
    """Yield the batches of an open consumer with `until_end`, for a call that must not wait an outage out.

    Raises:
        UnreachableError: neither an event nor the end has come for `timeout_s`.
    """
    batches = consumer.batches()
    while True:
        async with consumer._deadline().enforced():
            events = await anext(batches, None)
        if events is None:
            return
        yield events


def _check_stored(needed: Sequence[StreamPartition], stored: Mapping[StreamPartition, int]) -> None:
    """A commit leaves out lost partitions. It must say so if it names one, or repeats a commit that has failed."""
    for partition in needed:
        if partition not in stored:
            raise lost_partition(partition)
