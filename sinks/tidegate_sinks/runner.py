"""Reads batches from the core and writes them to a target, and waits whenever either side is down."""

import asyncio
import math
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache, partial
from typing import Final, Literal

import structlog

from tidegate import Consumer, ConsumerLimits, Event, Rewind, StreamPartition
from tidegate.errors import (
    CommitRefusedError,
    RefusedError,
    TidegateError,
    UnknownStreamError,
    UnreachableError,
)
from tidegate.gap import Gap
from tidegate.kafka_admin import KafkaAdmin
from tidegate.reading.batching import BatchIterator
from tidegate.reading.mapping_follower import MappingUse
from tidegate.sink_report import CLIENT_ID, MAPPINGS_UNREAD, SinkGaps, SinkNotice, SinkReport
from tidegate_admin.cluster.stream_selection import StreamSelection
from tidegate_runtime import gc_pacing
from tidegate_runtime.backoff import Backoff
from tidegate_runtime.observability.metric import Histogram, Readiness, Reading
from tidegate_runtime.observability.serving import observable
from tidegate_runtime.readiness import announce_ready
from tidegate_runtime.tasks import spawn, spawn_awaited
from tidegate_sinks import metrics
from tidegate_sinks.disk_watch import DiskWatch
from tidegate_sinks.holding import Holding
from tidegate_sinks.new_gaps import NewGaps, ReloadedOffset
from tidegate_sinks.registration import last_usage, register
from tidegate_sinks.settings import SinkSettings
from tidegate_sinks.status import UNAVAILABLE_S, SinkStatus
from tidegate_sinks.target import (
    Batch,
    NothingAcceptedError,
    OffsetsRewoundError,
    Source,
    StartOffset,
    Target,
    TargetUnavailableError,
)
lazy from tidegate_values.payloads import why_withheld

RETRY_DELAY_S: Final = Backoff(first=0.2, longest=5.0)
STOP_TIMEOUT_S: Final = 10.0
"""How long a stopping sink may take to write the events that it has read. The next start reads the rest again.

Closing the consumer can take another 10 s, and both must end well before the service's `STOP_DEADLINE_S`.
"""

REREAD_INTERVAL_S: Final = 15.0
"""How long the sink repeats a batch of which the destination accepts nothing, before it reads a longer one."""

FIRST_REREAD_S: Final = 3.0
"""The same before the first longer batch, and always with `until_end`. So a denied event hardly delays others."""

UNTIL_END_REREADS_MAX: Final = 2
"""With `until_end`, the sink reads a longer batch only this often."""

STREAMS_CHECK_INTERVAL_S: Final = 3.0
SOURCES_CHECK_INTERVAL_S: Final = 5.0
REPORT_CHECK_INTERVAL_S: Final = 2.0
LAG_TIMEOUT_S: Final = 3.0
CONSUMER_LIMITS: Final = ConsumerLimits(batch_events_max=10_000, partition_fetch_bytes_max=1024 * 1024)
"""A sink works in large batches, so it reads in larger steps than the SDK's default."""


_log = structlog.get_logger()


class _SourceChangedError(Exception):
    """A stream was recreated, or another cluster now answers at the core's address."""


class _BatchTooShortError(Exception):
    """Only later events can show whether the destination refuses one event or all."""


class Runner:
    """One sink process. It is also what the metrics endpoint observes."""

    part = "sink"

    def __init__(
        self,
        kind: str,
        settings: SinkSettings,
        target: Target,
        *,
        start: Literal["earliest", "latest"] = "earliest",
        reads_values: bool = False,
        waits_for_mappings: bool = False,
        reads_ahead: bool = False,
        defaults_to_all: Callable[[], Awaitable[bool]] | None = None,
        disk: DiskWatch | None = None,
        reloaded_offset: ReloadedOffset | None = None,
    ) -> None:
        """`defaults_to_all` asks the opened destination whether a sink without the setting `stream` copies all.

        `waits_for_mappings` is for a destination that can't add an event's values later.
        With `reads_ahead` the target uses `Batch.upcoming`, so two batches share the setting `batch_bytes_max`.
        """
        self.selection = StreamSelection(settings)
        self.sources: dict[str, Source] = {}
        """The streams that are being read, by name."""
        self._group = settings.group_for(kind, target.identity)
        self._holding = Holding(settings, self._group, self._report)
        self._next_streams: tuple[str, ...] = ()  # found while the consumer still reads the earlier ones
        self._settings = settings
        self._login = settings.login()
        self._target = target
        self._disk = disk or DiskWatch()
        self._start = start
        self._defaults_to_all = defaults_to_all
        self._mapping_use: MappingUse = "optional" if reads_values else "ignored"
        self._waits_for_mappings = waits_for_mappings
        self._batch_bytes_max = settings.batch_bytes_max // (2 if reads_ahead else 1)
        self._batches: BatchIterator | None = None
        self._has_other_streams = False
        self._rereads = 0  # since a batch was last written
        self._consumer: Consumer | None = None
        self._sources_checked_s = 0.0
        self._stopping = False
        self._announce: Callable[[], None] | None = None
        self._target_problem: str | None = "the sink is connecting"
        self._unwritten: Sequence[Event] = ()
        self._later_gaps: list[Gap] = []  # they lie after events that the consumer still holds
        self._gaps = NewGaps(reloaded_offset)
        self._stored_gaps: SinkGaps | None = None
        self._batch_began_s: float | None = None
        self._status = SinkStatus(kind, until_end=settings.until_end, service_name=settings.service_name or "")
        self._assignments = self._filtered = 0
        self._lag_request: asyncio.Task[dict[str, float] | None] | None = None
        self._write_seconds = Histogram()
        self._earlier_unreadable = self._earlier_expired = 0  # counted by consumers that are closed

    async def run(self, before_reading: Callable[[], Awaitable[object]] | None = None) -> None:
        """Copy events until cancelled, or with `until_end` until the streams are copied.

        `before_reading` is called whenever the streams are selected, before a consumer starts.

        Raises:
            TidegateError: the core or the destination refuses the sink, or a setting is wrong.
        """
        async with observable(self, self._settings.metrics_listen) as metrics_at:
            self._announce = partial(
                announce_ready, self._settings.ready_file, listen=None, group=self._group, metrics=metrics_at
            )
            copying = spawn_awaited(self._copy(before_reading))
            try:
                await asyncio.shield(copying)
            finally:
                await self._stop(copying)
                await self._target.close()
                await self.selection.aclose()
                counts = self._target.counts
                _log.info(
                    "sink_stopped",
                    written=counts.written,
                    duplicates=counts.duplicates,
                    rejected=counts.rejected,
                    looped=counts.looped,
                )

    async def _stop(self, copying: asyncio.Task[None]) -> None:
        """Let the task write what it has read, unless it is waiting for the destination."""
        self._stopping = True
        if self._consumer is not None and self._target_problem is None and not self._disk.paused_since_ms:
            self._consumer.stop()
            await asyncio.wait([copying], timeout=STOP_TIMEOUT_S)
        copying.cancel()
        await asyncio.gather(copying, return_exceptions=True)

    async def _open(self) -> None:
        registering = spawn(self._register())
        try:
            await self._patiently(self._target.open)
            await self._patiently(self._disk.open)
            if not self._settings.stream and self._defaults_to_all is not None:
                self.selection.is_all = await self._patiently(self._defaults_to_all)
        finally:
            registering.cancel()

    async def _copy(self, before_reading: Callable[[], Awaitable[object]] | None) -> None:
        await self._open()
        logged = None  # each reason is logged once in an outage
        while not self._stopping:
            try:
                await self._select_streams(before_reading)
                await self._consume(self._new_consumer())
            except (OffsetsRewoundError, _SourceChangedError, _BatchTooShortError, CommitRefusedError) as error:
                _log.warning("sink_resumes", reason=str(error))
            except (UnreachableError, UnknownStreamError) as error:
                if isinstance(error, UnknownStreamError) and self._assignments:
                    self._start = "earliest"  # if the stream comes back, all of its events are new
                if not self._stopping:
                    if logged != (str(error), self._assignments):
                        logged = str(error), self._assignments
                        _log.warning("sink_waits_for_core", reason=str(error))
                    await asyncio.sleep(1.0)
            else:
                if not self._has_other_streams:
                    return

    async def _select_streams(self, before_reading: Callable[[], Awaitable[object]] | None) -> None:
        selection, before = self.selection, self.selection.names
        if before and selection.is_all and self._start == "latest" and await selection.has_offsets(self._group):
            self._start = "earliest"  # a stream that was created meanwhile has only new events
        await selection.update()
        self._has_other_streams, self._next_streams = False, ()
        with suppress(RefusedError):  # the consumer reports a missing right
            await self._holding.begin()
        if before and selection.names != before:
            _log.info("sink_streams_changed", streams=selection.names)
        if before_reading is not None:
            await before_reading()

    async def _watch_streams(self, consumer: Consumer) -> None:
        """Stop the consumer when a stream is created or deleted. The next one reads the events that it still holds."""
        while self.selection.is_all and not self._settings.until_end:
            await asyncio.sleep(STREAMS_CHECK_INTERVAL_S)
            with suppress(TidegateError):  # the consumer meets the same failure
                self._next_streams = await self.selection.find()
                if self._next_streams != self.selection.names and not self._has_other_streams:
                    self._has_other_streams = True
                    consumer.stop()

    def _new_consumer(self) -> Consumer:
        settings = self._settings
        return Consumer(
            *self.selection.names,
            core=",".join(settings.core),
            login=self._login,
            group=self._group,
            start=self._start,
            auto_commit=True,
            until_end=settings.until_end,
            wait_for_streams=True,
            skip_unreadable=settings.skip_unreadable,
            limits=CONSUMER_LIMITS,
            sparkplug=True,
            mappings=self._mapping_use,
            on_assign=self._on_assign,
            on_rewind=self._on_rewind,
            client_options={
                "client.id": CLIENT_ID,
                "session.timeout.ms": settings.session_timeout_ms,
                "heartbeat.interval.ms": min(1000, settings.session_timeout_ms // 3),
            },
        )

    async def _consume(self, consumer: Consumer) -> None:
        """Run one consumer. Only a batch that is written counts as handled, so only such a batch is committed."""
        settings = self._settings
        self.sources, self._later_gaps = {}, []
        async with consumer:
            await self._recall_usage()
            with suppress(TidegateError, TimeoutError):  # before this process replaces the group's report
                async with asyncio.timeout(LAG_TIMEOUT_S):
                    await self._find_gaps([])
            self._consumer = consumer
            measuring = spawn(self._disk.keep_measuring())
            holding = spawn(self._holding.complete())
            reporting, watching = spawn(self._keep_reporting(consumer)), spawn(self._watch_streams(consumer))
            try:
                if self._announce is not None:
                    self._announce()
                    self._announce = None
                    _log.info("sink_started", streams=self.selection.names, to=self._target.name, group=self._group)
                self._batches = consumer.batches(
                    settings.batch_events_max,
                    bytes_max=self._batch_bytes_max,
                    wait_s=settings.batch_wait_s,
                    yield_empty=True,
                )
                async for events in self._batches:
                    await self._write(consumer, events)
                    del events  # frees this batch while the next one is collected
                if settings.until_end:
                    await self._store_last_report(consumer)
            finally:
                measuring.cancel()
                holding.cancel()
                reporting.cancel()
                watching.cancel()
                self._consumer, self._batches, self._unwritten, self._batch_began_s = None, None, (), None
                self._earlier_unreadable += consumer.skipped_events
                self._earlier_expired += consumer.expired_events

    async def _on_assign(self, partitions: list[StreamPartition]) -> Mapping[StreamPartition, str]:
        assert self._consumer is not None, "hooks run while the consumer is iterated"
        await self._check_sources(self._consumer)
        if missing := {partition.stream for partition in partitions} - self.sources.keys():
            raise _SourceChangedError(f"the stream {min(missing)} is not available")
        offsets = await self._patiently(partial(self._target.start_offsets, partitions, self.sources))
        starts = {partition: await self._checkpoint(partition, offset) for partition, offset in offsets.items()}
        await self._patiently(
            partial(self._find_gaps, [one for one, offset in offsets.items() if offset == "earliest"])
        )
        self._assignments += 1
        _log.info("sink_assigned", partitions=[f"{stream}[{number}]" for stream, number in sorted(partitions)])
        return starts

    async def _checkpoint(self, partition: StreamPartition, offset: StartOffset) -> str:
        if isinstance(offset, str):
            return offset
        source = self.sources[partition.stream]
        return (await self._patiently(partial(self._target.checkpoint, partition, source, offset))).encode()

    async def _on_rewind(self, rewinds: list[Rewind]) -> None:
        assert self._consumer is not None, "hooks run while the consumer is iterated"
        await self._check_sources(self._consumer)  # the offsets of another source stay as they are
        offsets = {one.partition: one.to_offset for one in rewinds}
        await self._patiently(partial(self._target.rewind, offsets, self.sources))
        moves = ["{}[{}]: {} to {}".format(*one.partition, one.from_offset, one.to_offset) for one in rewinds]
        _log.warning("sink_rewound", reason=rewinds[0].reason, offsets=moves)

    async def _check_sources(self, consumer: Consumer) -> None:
        self._sources_checked_s = time.monotonic()
        cluster_id = await consumer.cluster_id()
        for stream, stream_id in (await consumer.stream_ids()).items():
            source = Source(stream, cluster_id, stream_id)
            if self.sources.setdefault(stream, source) != source:
                self._start = "earliest"  # all of its events are new
                raise _SourceChangedError(f"the stream {stream} was recreated, or is now on another cluster")

    async def _write(self, consumer: Consumer, events: Sequence[Event]) -> None:
        self._unwritten = events
        if events:
            await self._disk.wait_for_room(len(events), gives_up=self._settings.until_end)
        selected, filtered = self._split_by_topic(events)
        if self._waits_for_mappings and any(map(why_withheld, selected)):
            self._batch_began_s = time.monotonic()
            selected = await self._patiently(partial(self._with_mappings, consumer, selected))
        offsets, gaps = consumer.next_offsets, [*self._later_gaps, *consumer.take_gaps()]
        self._later_gaps = [gap for gap in gaps if gap.last_offset >= offsets.get(gap.partition, math.inf)]
        passed = [gap for gap in gaps if gap.last_offset < offsets.get(gap.partition, 0)]
        batch = Batch(
            events=selected,
            filtered=filtered,
            gaps=passed,
            sources=self.sources,
            next_offsets=offsets,
            checkpoints=consumer.checkpoints if events else {},
            upcoming=self._upcoming,
        )
        if time.monotonic() - self._sources_checked_s > SOURCES_CHECK_INTERVAL_S and not self._stopping:
            with suppress(UnreachableError):
                await self._check_sources(consumer)
        self._batch_began_s = began_s = time.monotonic()
        await self._report_gaps(consumer, gaps)
        await self._patiently(partial(self._write_once, batch, began_s))
        self._unwritten, self._batch_began_s = (), None
        self._filtered += len(filtered)
        self._disk.read_events += len(events)
        if selected:
            self._rereads = 0
            self._write_seconds.observe(time.monotonic() - began_s)

    async def _upcoming(self) -> Sequence[Event]:
        return self._split_by_topic(await self._batches.upcoming())[0] if self._batches else ()

    def is_draining(self) -> bool:
        """Whether the sink is writing a backlog now. It is not while it waits for its destination or for room."""
        is_waiting = self._target_problem or self._disk.paused_since_ms
        return self._batches is not None and self._batches.was_full and not is_waiting

    async def _with_mappings(self, consumer: Consumer, events: Sequence[Event]) -> list[Event]:
        """Return the events with the consumer's present mappings, if those give all of them their values."""
        mapped, mappings = [], consumer.mappings
        for event in events:
            mapped.append(replace(event, mappings=mappings))
            if why := why_withheld(mapped[-1]):
                kind = RefusedError if self._settings.until_end else TargetUnavailableError
                raise kind(f"the events wait in the core, because {why}")
        return mapped

    def _split_by_topic(self, events: Sequence[Event]) -> tuple[Sequence[Event], Sequence[Event]]:
        """Return the events that match a topic filter, and the others."""
        if not self._settings.topic:
            return events, ()
        selects = cache(self._settings.selects)
        selected: list[Event] = []
        filtered: list[Event] = []
        for event in events:
            (selected if selects(event.topic) else filtered).append(event)
        return selected, filtered

    async def _write_once(self, batch: Batch, began_s: float) -> None:
        try:
            await self._target.write(batch)
        except NothingAcceptedError as error:
            until_end = self._settings.until_end
            is_soon = until_end or not self._rereads
            if time.monotonic() - began_s <= (FIRST_REREAD_S if is_soon else REREAD_INTERVAL_S):
                raise
            may_reread = not until_end or self._rereads < UNTIL_END_REREADS_MAX
            if may_reread and sum((await self._lag() or {}).values()) > len(self._unwritten):
                self._rereads += 1
                raise _BatchTooShortError("the destination accepts nothing of a batch, and more events wait") from error
            if until_end:
                hint = "correct the destination, and run the sink again; the events wait in the core"
                raise RefusedError(str(error), hint=hint) from error
            raise

    async def _patiently[T](self, call: Callable[[], Awaitable[T]]) -> T:
        """Repeat a call to the target until the destination is available. Each new reason is logged once."""
        delay_s = RETRY_DELAY_S.first
        while True:
            try:
                result = await call()
            except TargetUnavailableError as error:
                if self._target_problem != str(error):
                    self._target_problem = str(error)
                    _log.warning("sink_waits_for_target", to=self._target.name, reason=str(error))
                if self._stopping:
                    raise
            else:
                if delay_s > RETRY_DELAY_S.first:
                    _log.info("sink_target_available", to=self._target.name)
                self._target_problem = None
                return result
            gc_pacing.collect()  # the failed attempt's traceback has cycles, which hold all that it encoded
            await asyncio.sleep(delay_s)
            delay_s = RETRY_DELAY_S.after(delay_s)

    # --- for `tidegate status` and the monitor

    async def _register(self) -> None:
        """Hold the streams and report for a service whose destination is unavailable from the start."""
        settings = self._settings
        core, stored = ",".join(settings.core), None
        while not settings.until_end:
            await asyncio.sleep(UNAVAILABLE_S)
            if self._report() == stored:
                continue
            with suppress(TidegateError):  # the consumer reports the same failure later
                await self.selection.update()
                report, streams = self._report(), self.selection.names
                is_known = await register(report, streams, self._start, core=core, login=self._login, group=self._group)
                await self._holding.complete()
                await self._holding.report_waiting(report)
                stored = report if is_known else None

    async def _recall_usage(self) -> None:
        """Keep the disk's forecast over a restart. If that fails, the sink measures again from its next events."""
        if (usage := self._disk.usage()) and not usage.stores:
            with suppress(TidegateError, TimeoutError):
                async with asyncio.timeout(LAG_TIMEOUT_S):
                    earlier = await last_usage(core=",".join(self._settings.core), login=self._login, group=self._group)
                if earlier:
                    self._disk.continue_from(earlier)

    async def _keep_reporting(self, consumer: Consumer) -> None:
        """Store the sink's report with its offsets whenever the report or the assignment changes."""
        stored = None
        while True:
            report = self._report(consumer)
            if (due := (report, self._assignments)) != stored:
                with suppress(TidegateError):  # the copying meets the same failure, and handles it
                    stored = due if await consumer.annotate(report.encode(), self._unwritten) else None
            await asyncio.sleep(REPORT_CHECK_INTERVAL_S)

    async def _find_gaps(self, empty: Sequence[StreamPartition]) -> None:
        async with KafkaAdmin(",".join(self._settings.core), login=self._login) as admin:
            await self._gaps.compare_with_group(admin, self._group, empty, self.sources)

    async def _report_gaps(self, consumer: Consumer, gaps: Sequence[Gap]) -> None:
        """Store new gaps before the destination's offsets pass them, so that a crash does not hide them."""
        if gaps:
            await self._patiently(partial(self._gaps.add, gaps, self.sources))
        if self._stored_gaps != self._gaps.found:
            self._stored_gaps = self._gaps.found
            with suppress(TidegateError):  # `_keep_reporting` tries again
                await consumer.annotate(self._report(consumer).encode(), self._unwritten)

    async def _store_last_report(self, consumer: Consumer) -> None:
        """A run with `until_end` may be shorter than the interval between two reports."""
        with suppress(TidegateError):
            await self._report_gaps(consumer, consumer.take_gaps())
            await consumer.commit()
            await consumer.annotate(self._report(consumer).encode())

    def _report(self, consumer: Consumer | None = None) -> SinkReport:
        service = self._holding.inherited
        return self._status.update(
            batch_age_s=self._batch_age_s(),
            problem=self._target_problem or (self._disk.problem if self._disk.paused_since_ms else None),
            set_aside=self._target.counts.rejected
            + self._earlier_unreadable
            + (consumer.skipped_events if consumer else 0),
            all_streams=service.all_streams if service else self.selection.is_all,
            streams=service.streams if service else self._next_streams or self.selection.names,
            readable=service.readable if service else self.selection.readable,
            holds=service is not None or not self._settings.until_end,
            notices=self._notices(),
            usage=self._disk.usage(),
            gaps=self._gaps.found,
        )

    def _notices(self) -> list[SinkNotice]:
        problem = self._consumer and self._consumer.mappings_problem
        own = [SinkNotice(MAPPINGS_UNREAD, "", "", problem)] if problem else []
        return [*own, *self._target.notices()]

    def _batch_age_s(self) -> float:
        return 0.0 if self._batch_began_s is None else time.monotonic() - self._batch_began_s

    # --- for the metrics endpoint

    async def read(self) -> Sequence[Reading]:
        """The current metrics."""
        lag = await self._lag()
        counts, consumer = self._target.counts, self._consumer
        return [
            metrics.WRITTEN.of(counts.written),
            metrics.DUPLICATES.of(counts.duplicates),
            metrics.REJECTED.of(counts.rejected),
            metrics.FILTERED.of(self._filtered),
            metrics.OUTDATED.of(counts.outdated),
            metrics.LOOPED.of(counts.looped),
            metrics.UNREADABLE.of(self._earlier_unreadable + (consumer.skipped_events if consumer else 0)),
            metrics.EXPIRED.of(self._earlier_expired + (consumer.expired_events if consumer else 0)),
            metrics.WRITE_SECONDS.of(self._write_seconds.distribution()),
            metrics.TARGET_UP.of(int(self._target_problem is None)),
            metrics.PAUSED.by({self._group: int(self._disk.paused_since_ms > 0)}),
            metrics.BATCH_AGE.by({self._group: self._batch_age_s()}),
            metrics.NOTICES.of(len(self._notices())),
            metrics.LAG.by(lag or {}),
        ]

    async def readiness(self) -> Readiness:
        """A sink is ready when the core answers and the last call to the destination succeeded."""
        if self._target_problem is not None:
            return Readiness(missing=(f"{self._target.name}: {self._target_problem}",))
        if await self._lag() is None:
            return Readiness(missing=("the core does not answer",))
        return Readiness(details={"group": self._group})

    async def _lag(self) -> dict[str, float] | None:
        """The lag by stream, or None if the core does not answer. Only one request is outstanding at a time."""
        if self._lag_request is None or self._lag_request.done():
            self._lag_request = spawn_awaited(self._request_lag())
        request = self._lag_request
        await asyncio.wait([request], timeout=LAG_TIMEOUT_S)
        return request.result() if request.done() else None

    async def _request_lag(self) -> dict[str, float] | None:
        if self._consumer is None:
            return None
        try:
            by_partition = await self._consumer.lag()
        except TidegateError:
            return None
        lag = Counter(event.stream for event in self._unwritten)
        for partition, count in by_partition.items():
            lag[partition.stream] += count
        return {stream: lag[stream] for stream in self.selection.names}
