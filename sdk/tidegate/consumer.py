"""Provides `Consumer`, which reads streams as an asynchronous iterator of events.

The blocking Kafka client (`kafka_reader`) runs on a thread that the consumer owns. This module is the asyncio side: it
hands events to the application, and decides when they count as handled. `progress` tracks the offsets.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import threading
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Self, TypeVar, get_args

from tidegate import kafka_settings, sigterm
from tidegate.batching import BatchIterator, BatchLimits, BatchMeter
from tidegate.checkpoint import Checkpoint, Rewind, checkpoints_at
from tidegate.cluster_identity import ClusterIdentity
from tidegate.delivery_notes import DeliveryNotes
from tidegate.errors import CommitRefusedError, ConfigError, TidegateError, UnreachableError
from tidegate.event import Event, StreamPartition, metadata_bytes, require_protobuf
from tidegate.gap import Gap
from tidegate.handler_watch import Activity, watch_handler
from tidegate.kafka_reader import KafkaReader, Reading
from tidegate.kafka_settings import ConsumerLimits, Position, ReaderOptions, Start
from tidegate.mapping_follower import MappingFollower, MappingUse
from tidegate.progress import Progress, lost_partition
from tidegate_runtime.kafka_client.login import Login
from tidegate_runtime.kafka_client.topic_settings import has_device_events
from tidegate_runtime.tls.identity import TlsIdentity
from tidegate_wire.kafka.offset_jumps import JUMPED_MIN, count_offsets

if TYPE_CHECKING:
    from tidegate.mappings import TopicMappings

T = TypeVar("T")

Starts = Mapping[StreamPartition, Position] | None
AssignHook = Callable[[list[StreamPartition]], Awaitable[Starts] | Starts]
RevokeHook = Callable[[list[StreamPartition]], object]
RewindHook = Callable[[list[Rewind]], object]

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
        mappings: What to do if the gateway has mappings that can't be read. `"optional"`: deliver events without them,
            log a warning and set `mappings_problem`. `"required"`: raise the error. `"ignored"`: never read mappings.
        wait_for_streams: Treat a stream that does not exist yet as empty, and read it once it is created.
        handler_timeout_s: In a group, give up the partitions if the application spends this long on one event.
            With None, keep them however long it takes, and log the event every `max.poll.interval.ms`.
        timeout_s: How long the core may take to answer at the start, and to a commit. Later the consumer waits for a
            core that is down without a time limit.
        limits: Limits on what is buffered in memory.
        login: How to authenticate: TLS, SASL, or both. Without `login` and `tls`, the connection is plain text.
        tls: Short for `login=Login(identity=tls)`: your certificate, its key, and the CAs that you trust.
        client_options: Further librdkafka options, such as `client.rack`.

    Raises:
        ConfigError: the arguments contradict each other.
        UnreachableError: (on entry, from `commit` and `lag`) the core did not answer in time.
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
        self._sparkplug = sparkplug
        self._mapping_use = mappings if any(map(has_device_events, streams)) else "ignored"
        self._follower: MappingFollower | None = None
        self._annotate: Callable[[list[Event]], None] = lambda _events: None
        self._auto_commit = auto_commit
        self._wait_for_streams = wait_for_streams
        self._handler_timeout_s = handler_timeout_s
        self._on_assign = on_assign
        self._on_revoke = on_revoke
        self._on_rewind = on_rewind
        self._unannounced_rewinds: list[Rewind] = []
        self._evidence: Mapping[StreamPartition, Checkpoint] = {}
        self._notes = DeliveryNotes()
        self._identity = ClusterIdentity(self._options)
        self._progress = Progress()
        self._read_up_to: dict[StreamPartition, int] = {}  # `Reading.positions`, which lie after `_batch`
        self._unannounced_revoked: list[StreamPartition] = []
        self._stopping = False
        self._refill_at_s = 0.0
        self._reader: KafkaReader | None = None
        self._thread: ThreadPoolExecutor | None = None
        self._reading: asyncio.Future[Reading] | None = None
        self._leaving: Future[None] | None = None
        self._awaited = False
        self._finished = False
        self._batch: list[Event] = []
        self._yielded = 0  # how many events of the batch were handed to the application
        self._handled = 0  # how many of those it has handled, which it signals by asking for more
        self._recorded = 0  # how many of those are recorded in `_progress`
        self._polled_bytes = 0  # what `_stay_active` has added to the batch since it was last empty
        self._polled_s = 0.0
        self._committed_s = 0.0

    # --- opening and closing

    async def __aenter__(self) -> Self:
        assert self._thread is None, "a consumer can be opened only once; create a new one"
        self._reader = KafkaReader(self._options, wait_for_streams=self._wait_for_streams)
        if self._sparkplug:
            from tidegate.sparkplug_reader import SparkplugReader  # noqa: PLC0415 # protobuf is optional

            self._annotate = SparkplugReader(self._options, self._reader.stop).annotate
        if self._mapping_use != "ignored":
            self._follower = MappingFollower(self._options, self._reader, is_required=self._mapping_use == "required")
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="tidegate-consumer")
        self._committed_s = time.monotonic()
        try:
            await self._call(self._reader.open)
            if self._follower is not None:
                await self._call(self._follower.refresh)
        except BaseException:
            await self._close()
            raise
        self._polled_s = time.monotonic()
        if self._options.group is not None:
            sigterm.register(self._leave_at_sigterm)
            arguments = self._options, self._reader, self._thread, self._activity, self._handler_timeout_s
            threading.Thread(target=watch_handler, args=arguments, name="tidegate-consumer-watch", daemon=True).start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._close()

    async def _close(self) -> None:
        """Commit what was handled (with `auto_commit`) and leave the group. This completes even if it is cancelled."""
        if self._thread is None or self._reader is None:
            return
        thread, reader = self._thread, self._reader
        self._thread = None
        closing = asyncio.wrap_future(self._start_leaving(reader, thread))
        cancelled = False
        while not closing.done():
            try:
                await asyncio.wait([closing])
            except asyncio.CancelledError:
                cancelled = True
        thread.shutdown(wait=False)
        sigterm.unregister(self._leave_at_sigterm)
        self._identity.close()
        if self._reading is not None and not self._reading.cancelled():
            self._reading.exception()  # retrieve it, because nobody awaits it any more
        if cancelled:
            closing.exception()
            raise asyncio.CancelledError
        closing.result()

    def _start_leaving(self, reader: KafkaReader, thread: ThreadPoolExecutor) -> Future[None]:
        reader.stop.set()
        self._record(self._handled)
        positions = self._progress.uncommitted() if self._auto_commit else {}
        handled, notes = self._progress.last_events, self._notes.due(self.next_offsets, self._progress.positions)

        def leave() -> None:
            try:
                if positions:
                    reader.commit(positions, handled)
                if notes:
                    with suppress(TidegateError):  # at worst, the next start delivers some events again
                        reader.note_delivered(notes)
            finally:
                reader.close()
                if self._follower is not None:
                    self._follower.close()

        self._leaving = thread.submit(leave)
        return self._leaving

    def _leave_at_sigterm(self) -> None:
        if self._thread is not None:
            self._start_leaving(self._open_reader(), self._thread)
        if self._leaving is not None:
            self._leaving.exception()

    def stop(self) -> None:
        """End the loop when it next asks for an event. It is safe to call from a signal handler or another thread."""
        self._stopping = True
        self._refill_at_s = 0.0

    def _start_call(self, function: Callable[[], T]) -> asyncio.Future[T]:
        if self._thread is None:
            raise RuntimeError("the consumer is not open: use `async with Consumer(...) as consumer`")
        return asyncio.get_running_loop().run_in_executor(self._thread, function)

    async def _call(self, function: Callable[[], T]) -> T:
        """Run a blocking call on the reader's thread. The call continues if this task is cancelled."""
        call = self._start_call(function)
        call.add_done_callback(_seen)  # if this task is cancelled, nobody else retrieves the exception
        return await asyncio.shield(call)

    def _open_reader(self) -> KafkaReader:
        if self._reader is None:
            raise RuntimeError("the consumer is not open: use `async with Consumer(...) as consumer`")
        return self._reader

    # --- iterating

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Event:
        index = self._handled = self._yielded
        if index == len(self._batch) or time.monotonic() > self._refill_at_s:
            await self._refill()
            index = self._yielded
        self._yielded = index + 1
        return self._batch[index]

    def _next_buffered(self) -> Event | None:
        """Do the part of `__anext__` that needs no event loop, for `BlockingConsumer`.

        Return None if it would have to wait.
        """
        index = self._handled = self._yielded
        if index == len(self._batch) or time.monotonic() > self._refill_at_s:
            return None
        self._yielded = index + 1
        return self._batch[index]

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
        return BatchIterator(lambda: self._next_batch(limits))

    async def _next_batch(self, limits: BatchLimits) -> list[Event]:
        self._handled = self._yielded
        began_s, has_read, meter = time.monotonic(), False, BatchMeter(limits)
        first_event_s: float | None = None
        while not self._stopping:
            count, is_full = meter.fit(self._batch, self._yielded)
            now_s = time.monotonic()
            if count and first_event_s is None:
                first_event_s = now_s
            left_s = (first_event_s or began_s) + limits.wait_s - now_s
            is_ready = bool(count or limits.yield_empty) and has_read and (left_s <= 0 or self._finished)
            if is_ready or (count and self._finished) or (is_full and (has_read or now_s <= self._refill_at_s)):
                if await self._may_deliver():
                    self._yielded += count
                    return self._batch[self._yielded - count : self._yielded]
                meter = BatchMeter(limits)
                continue
            if self._finished:
                break
            if is_full:
                await self._stay_active()
            else:
                timeout_s = max(min(left_s, _POLL_TIMEOUT_S), 0.0) if count else _POLL_TIMEOUT_S
                await self._read(self._options.limits.batch_events_max, timeout_s)
            has_read = True
        raise StopAsyncIteration

    async def _refill(self) -> None:
        """Return with at least one event to deliver.

        Raises:
            StopAsyncIteration: the consumer was stopped, or has reached the end with `until_end`.
        """
        while not self._stopping:
            if self._yielded < len(self._batch):
                await self._stay_active()
            elif self._finished:
                break
            else:
                await self._read(self._options.limits.batch_events_max, _POLL_TIMEOUT_S)
            if self._yielded < len(self._batch) and await self._may_deliver() and not self._stopping:
                self._refill_at_s = self._polled_s + _POLL_INTERVAL_S
                return
        raise StopAsyncIteration

    async def _may_deliver(self) -> bool:
        """Note in the group how far a program with its own offsets gets. If that fails, poll, and return False."""
        if not self._notes:
            return True
        self._record(self._yielded)
        reader, due = self._open_reader(), self._notes.due(self._read_up_to, self._progress.positions)
        try:
            stored = await self._call(lambda: reader.note_delivered(due)) if due else {}
        except (CommitRefusedError, UnreachableError) as error:
            _log.debug("events are held back until the group has stored its position: %s", error)
            stored = {}
            await asyncio.sleep(_POLL_TIMEOUT_S)
        self._notes.stored(stored)
        if stored != due:
            await self._stay_active()
        return stored == due

    async def _stay_active(self) -> None:
        """Poll while events are still buffered, to stay in the group. A poll may add an event, within a limit."""
        has_room = self._polled_bytes < self._options.limits.buffered_bytes_max
        waiting = len(self._batch) - self._yielded
        await self._read(1 if has_room else 0, 0.0)
        if len(self._batch) > waiting:
            self._polled_bytes += len(self._batch[-1].payload) + metadata_bytes(self._batch[-1])

    async def _read(self, events_max: int, timeout_s: float) -> None:
        """Call the reader once, then the hooks. If this is cancelled, the next call picks up the result."""
        self._check_not_awaited()
        if self._auto_commit and time.monotonic() - self._committed_s > _AUTO_COMMIT_INTERVAL_S:
            try:
                await self.commit()
            except (CommitRefusedError, UnreachableError) as error:  # the next commit covers these events too
                _log.warning("an automatic commit failed, so events may be delivered again: %s", error)
                self._committed_s = time.monotonic()
        self._record(self._yielded)
        if self._reading is None:
            commits = self._progress.uncommitted() if self._auto_commit else {}
            is_idle = not self._batch
            self._reading = self._start_call(
                lambda: self._read_annotated(events_max, timeout_s, commits, is_idle=is_idle)
            )
        held = await self._finish_reading()
        if self._unannounced_revoked and self._on_revoke is not None:
            await _result(self._on_revoke(list(self._unannounced_revoked)))
        self._unannounced_revoked.clear()
        if self._unannounced_rewinds and self._on_rewind is not None:
            await _result(self._on_rewind(list(self._unannounced_rewinds)))
        self._unannounced_rewinds.clear()
        if held and self._on_assign is not None:
            starts: Starts = await _result(self._on_assign(list(held)))
            for position in (starts or {}).values():
                kafka_settings.check_position(position)
            if self._options.group is not None:
                self._notes.track(partition for partition in held if partition in (starts or {}))
            await self._call(lambda: self._open_reader().begin(held, starts or {}))

    def _read_annotated(
        self, events_max: int, timeout_s: float, commits: Mapping[StreamPartition, int], *, is_idle: bool
    ) -> Reading:
        if self._follower is not None:
            self._follower.refresh(is_idle=is_idle)
        reading = self._open_reader().read(events_max, timeout_s, commits)
        self._annotate(reading.events)
        return reading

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
        waiting = self._batch[self._yielded :]
        if reading.revoked:
            revoked = set(reading.revoked)
            waiting = [event for event in waiting if (event.stream, event.partition) not in revoked]
            self._progress.release(revoked)
            self._notes.release(revoked)
            self._unannounced_revoked += sorted(revoked)
        for rewind in reading.rewinds:
            waiting = [
                one
                for one in waiting
                if (one.stream, one.partition) != rewind.partition or one.offset < rewind.to_offset
            ]
            self._progress.release([rewind.partition])
            self._notes.rewind(rewind)
        self._unannounced_rewinds += reading.rewinds
        if not waiting:
            self._polled_bytes = 0
        self._yielded = self._handled = self._recorded = 0
        self._batch = waiting + reading.events
        self._read_up_to, self._evidence = reading.positions, reading.evidence
        self._finished = reading.finished
        self._polled_s = time.monotonic()
        is_due = self._notes or self._unannounced_rewinds  # then no event may bypass `_refill`
        self._refill_at_s = 0.0 if is_due else self._polled_s + _POLL_INTERVAL_S
        return reading.held

    async def seek(self, partition: StreamPartition, position: Position) -> None:
        """Continue one partition at a checkpoint, an offset, `"earliest"` or `"latest"`.

        The next commit stores the new position.

        Raises:
            ConfigError: the position is not valid, or the partition is not assigned to this consumer.
            UnreachableError: the core did not say in time where `"latest"` is.
        """
        kafka_settings.check_position(position)
        reader, partition = self._open_reader(), StreamPartition(*partition)
        await self._finish_reading()
        if not reader.owns(partition):
            raise ConfigError(
                f"seek: {partition.stream}[{partition.partition}] is not assigned to this consumer",
                hint="in a group, return the offset from the on_assign hook",
            )
        if position == "latest":  # asked first, so that nothing is dropped from the buffer if the core is down
            position = await self._call(lambda: reader.latest(partition))
        self._record(self._handled)
        in_hand, waiting = (
            [event for event in events if (event.stream, event.partition) != partition]
            for events in (self._batch[self._handled : self._yielded], self._batch[self._yielded :])
        )
        self._handled = self._recorded = 0
        self._batch, self._yielded, self._finished = in_hand + waiting, len(in_hand), False
        self._progress.release([partition])
        self._read_up_to[partition] = position if isinstance(position, int) else -1
        await self._call(lambda: reader.seek(partition, position))

    def _activity(self) -> Activity:
        return Activity(self._polled_s, self._awaited, self._batch[self._handled : self._yielded])

    # --- committing

    async def commit(self, event: Event | None = None) -> None:
        """Commit the group's offsets, and return when the core has stored them.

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
        reader = self._open_reader()
        self._record(self._yielded)
        positions = self._progress.uncommitted() if event is None else self._progress.uncommitted_up_to(event)
        if positions:
            handled = self._progress.last_events if event is None else [event]
            stored = await self._call(lambda: reader.commit(positions, handled))
            self._progress.commit_done(stored)
            if event is not None and not stored:
                raise lost_partition(StreamPartition(event.stream, event.partition))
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
        return await self._call(lambda: reader.annotate(metadata, starts))

    def _record(self, count: int) -> None:
        if count > self._recorded:
            self._progress.deliver(self._batch[self._recorded : count])
            self._recorded = count

    # --- positions and lag

    @property
    def positions(self) -> dict[StreamPartition, int]:
        """For each partition that has delivered events, the offset after the last one that the application received."""
        self._record(self._yielded)
        return self._progress.positions

    @property
    def next_offsets(self) -> dict[StreamPartition, int]:
        """For each assigned partition, the offset at which to resume after the events that the application got.

        Unlike `positions`, it includes idle partitions, and it advances past offsets that hold no event.
        """
        offsets = self._read_up_to | self._first_waiting()
        return {partition: offset for partition, offset in offsets.items() if offset >= 0}

    @property
    def checkpoints(self) -> dict[StreamPartition, str]:
        """`next_offsets` as texts that also identify the events before them. Store these to resume later.

        `on_assign`, `start` and `seek` take them. The consumer then notices if the core has other events there.
        """
        self._record(self._yielded)
        found = checkpoints_at(self.next_offsets, self._evidence, self._progress.last_events)
        return {partition: checkpoint.encode() for partition, checkpoint in found.items()}

    def _first_waiting(self) -> dict[StreamPartition, int]:
        offsets = {(event.stream, event.partition): event.offset for event in reversed(self._batch[self._yielded :])}
        return {StreamPartition(*partition): offset for partition, offset in offsets.items()}

    async def cluster_id(self) -> str:
        """The id of the cluster that answers now. Stored offsets are only valid on the cluster that they came from.

        Raises:
            UnreachableError: the core did not answer in time.
        """
        return await asyncio.to_thread(self._identity.cluster_id)

    async def stream_ids(self) -> dict[str, str]:
        """Kafka's topic id of each of the streams that exists. A recreated stream has a new id and reuses offsets.

        Raises:
            UnreachableError: the core did not answer in time.
        """
        return await asyncio.to_thread(self._identity.stream_ids)

    @property
    def mappings(self) -> TopicMappings | None:
        """The gateway's mappings, which the next events get. None if it has none, or they could not be read."""
        return None if self._follower is None else self._follower.mappings

    @property
    def mappings_problem(self) -> str | None:
        """Why some or all of the gateway's mappings are not applied now, with the next step. It does no I/O."""
        return None if self._follower is None else self._follower.problem

    @property
    def skipped_events(self) -> int:
        """How many offsets were skipped because their records can't be read. Each skip is logged as a warning."""
        return self._open_reader().skipped_events

    @property
    def expired_events(self) -> int:
        """How many events retention deleted before this consumer read them; each gap is logged as a warning."""
        return self._open_reader().expired_events

    def take_gaps(self) -> list[Gap]:
        """Return the offsets that `expired_events` and `skipped_events` have counted since the last call.

        A gap may lie after the events that the application has received. Only the last 10,000 are kept.
        """
        gaps = self._open_reader().gaps
        return [gaps.popleft() for _ in range(len(gaps))]

    async def lag(self) -> dict[StreamPartition, int]:
        """Return for each assigned partition the number of offsets between the application's position and the end.

        Raises:
            UnreachableError: the core did not answer in time.
        """
        reader, lag = self._open_reader(), {}
        ends = await self._call(reader.ends)
        waiting = self._first_waiting()
        for partition, (position, end) in ends.items():
            start = waiting.get(partition, position)
            jumps = await self._call(partial(reader.jumps.between, partition, start, end)) if end >= JUMPED_MIN else ()
            lag[partition] = count_offsets(jumps, start, end)
        return lag


async def _result(returned: Any) -> Any:
    """Return the result of a hook, awaiting it if the hook is async."""
    return await returned if inspect.isawaitable(returned) else returned


def _seen(call: asyncio.Future[Any]) -> None:
    if not call.cancelled():
        call.exception()
