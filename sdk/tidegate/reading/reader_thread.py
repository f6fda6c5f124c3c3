"""Runs a consumer's blocking `KafkaReader` on a thread of its own, together with the readers of births and mappings."""

import asyncio
import logging
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from functools import partial
from typing import Any

from tidegate.errors import UnreachableError
from tidegate.kafka_settings import ReaderOptions
from tidegate.reading.call_queue import CallQueue
from tidegate.reading.deadline import GRACE_S, Deadline
from tidegate.reading.kafka_reader import KafkaReader, Reading
from tidegate.reading.mapping_follower import MappingFollower, MappingUse
from tidegate_values.event import Event, StreamPartition
from tidegate_wire.kafka.offset_jumps import JUMPED_MIN, count_offsets
lazy from tidegate.reading.sparkplug_reader import SparkplugReader

NOT_OPEN = "the consumer is not open: use `async with Consumer(...) as consumer`"

_log = logging.getLogger("tidegate.consumer")


class ReaderThread:
    """One opened consumer's side of the Kafka client.

    A call into librdkafka can't be interrupted. So at its deadline the caller only stops waiting. The call goes on, and
    later calls queue after it, which keeps commits in order.
    """

    def __init__(
        self, options: ReaderOptions, *, wait_for_streams: bool, sparkplug: bool, mappings: MappingUse
    ) -> None:
        self.reader = KafkaReader(options, wait_for_streams=wait_for_streams)
        self._annotate: Callable[[list[Event]], None] = lambda _events: None
        if sparkplug:
            self._annotate = SparkplugReader(options, self.reader.stop).annotate
        self.follower: MappingFollower | None = None
        if mappings != "ignored":
            self.follower = MappingFollower(options, self.reader, is_required=mappings == "required")
        self.executor = CallQueue("tidegate-consumer")
        self.suspicions: Callable[[], int] = lambda: 0
        """See `KafkaReader.check_positions`."""
        self.after_leaving: Callable[[], None] = lambda: None
        """Closes a further client on this thread, because a client that closes waits for its name lookups."""
        self._options = options
        self._needs_mappings = mappings == "required"
        self._overdue: asyncio.Future[Any] | None = None
        self._leaving: tuple[Future[None], Future[None]] | None = None

    async def open(self, deadline: Deadline) -> None:
        """Open the reader, and read the mappings. If optional ones are late, the first read waits for them."""
        await self.call(partial(self.reader.open, max(deadline.left_s - GRACE_S, 0.0)), deadline)
        if self.follower is not None:
            try:
                await self.call(self.follower.refresh, deadline)
            except UnreachableError:
                if self._needs_mappings:
                    raise

    def _submit[T](self, function: Callable[[], T]) -> Future[T]:
        if self._leaving is not None:
            raise RuntimeError(NOT_OPEN)
        return self.executor.submit(function)

    def start_call[T](self, function: Callable[[], T]) -> asyncio.Future[T]:
        """Queue a blocking call."""
        return _awaitable(self._submit(function))

    async def call[T](self, function: Callable[[], T], deadline: Deadline | None = None) -> T:
        """Run a blocking call. The call continues if this task is cancelled.

        Raises:
            UnreachableError: the deadline has passed. A call that has not begun by then is dropped.
        """
        call = self._submit(function)
        await asyncio.wait([waiting := _awaitable(call)], timeout=deadline.left_s if deadline else None)
        if deadline is not None and not call.done():
            if not call.cancel():
                self._overdue = waiting
            raise deadline.error()
        return call.result()

    async def is_held_up(self, wait_s: float) -> bool:
        """Whether a call that has missed its deadline still occupies the thread after a wait of `wait_s`."""
        if self._overdue is None or self._overdue.done():
            self._overdue = None
            return False
        _, running = await asyncio.wait([self._overdue], timeout=wait_s)
        return bool(running)

    def read(self, events_max: int, timeout_s: float, commits: Mapping[StreamPartition, int]) -> Reading:
        """See `KafkaReader.read`. The events get their mappings and their Sparkplug context. The call blocks."""
        if self.follower is not None:
            self.follower.refresh()
        self.reader.check_positions(self.suspicions())
        reading = self.reader.read(events_max, timeout_s, commits)
        self._annotate(reading.events)
        return reading

    async def lag(
        self, first_waiting: Callable[[], Mapping[StreamPartition, int]], deadline: Deadline
    ) -> dict[StreamPartition, int]:
        """See `Consumer.lag`. `first_waiting` returns the offsets of the events that the application gets next."""
        reader, lag = self.reader, {}
        ends = await self.call(reader.ends, deadline)
        waiting = first_waiting()
        for partition, (position, end) in ends.items():
            start = waiting.get(partition, position)
            find_jumps = partial(reader.jumps.between, partition, start, end)
            jumps = await self.call(find_jumps, deadline) if end >= JUMPED_MIN else ()
            lag[partition] = count_offsets(jumps, start, end)
        return lag

    def start_leaving(self, last_call: Callable[[], None]) -> tuple[Future[None], Future[None]]:
        """Queue `last_call`, and then a call that leaves the group and closes the clients. A repeat queues nothing."""

        def leave() -> None:
            self.reader.close()
            if self.follower is not None:
                self.follower.close()
            self.after_leaving()

        self.reader.stop.set()
        if self._leaving is None:
            self._leaving = self.executor.submit(last_call), self.executor.submit(leave)
            self.executor.close()
        return self._leaving

    async def close(self, last_call: Callable[[], None] = lambda: None, wait_s: float = GRACE_S) -> bool:
        """Leave as `start_leaving` does, and return whether `last_call` has finished.

        This waits for at most `wait_s`, even if it is cancelled. After that the clients close in the background.
        """
        last, leaving = self.start_leaving(last_call)
        closing, clock_s = _awaitable(leaving), asyncio.get_running_loop().time
        end_s, cancelled = clock_s() + wait_s, False
        while not closing.done() and clock_s() < end_s:
            try:
                await asyncio.wait([closing], timeout=end_s - clock_s())
            except asyncio.CancelledError:
                cancelled = True
        is_finished = not last.cancel() and last.done()
        if not leaving.done() and self.reader.has_joined:
            _log.warning("the core at %s has not confirmed that this consumer has left its group", self._options.core)
        if cancelled:
            raise asyncio.CancelledError
        if is_finished:
            last.result()
        if leaving.done():
            leaving.result()
        return is_finished


def _awaitable[T](call: Future[T]) -> asyncio.Future[T]:
    waiting = asyncio.wrap_future(call)
    waiting.add_done_callback(_seen)  # the caller may stop waiting, and then nobody else retrieves the exception
    return waiting


def _seen[T](call: asyncio.Future[T]) -> None:
    if not call.cancelled():
        call.exception()
