"""Runs a consumer's blocking `KafkaReader` on a thread of its own, together with the readers of births and mappings."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import TypeVar

from tidegate.event import Event, StreamPartition
from tidegate.kafka_settings import ReaderOptions
from tidegate.reading.kafka_reader import KafkaReader, Reading
from tidegate.reading.mapping_follower import MappingFollower, MappingUse
from tidegate_wire.kafka.offset_jumps import JUMPED_MIN, count_offsets

T = TypeVar("T")

NOT_OPEN = "the consumer is not open: use `async with Consumer(...) as consumer`"


class ReaderThread:
    """One opened consumer's side of the Kafka client."""

    def __init__(
        self, options: ReaderOptions, *, wait_for_streams: bool, sparkplug: bool, mappings: MappingUse
    ) -> None:
        self.reader = KafkaReader(options, wait_for_streams=wait_for_streams)
        self._annotate: Callable[[list[Event]], None] = lambda _events: None
        if sparkplug:
            from tidegate.reading.sparkplug_reader import SparkplugReader  # noqa: PLC0415 # protobuf is optional

            self._annotate = SparkplugReader(options, self.reader.stop).annotate
        self.follower: MappingFollower | None = None
        if mappings != "ignored":
            self.follower = MappingFollower(options, self.reader, is_required=mappings == "required")
        self.executor = ThreadPoolExecutor(1, thread_name_prefix="tidegate-consumer")
        self.suspicions: Callable[[], int] = lambda: 0
        """See `KafkaReader.check_positions`."""
        self._leaving: Future[None] | None = None

    async def open(self) -> None:
        """Open the reader, and read the mappings."""
        await self.call(self.reader.open)
        if self.follower is not None:
            await self.call(self.follower.refresh)

    def start_call(self, function: Callable[[], T]) -> asyncio.Future[T]:
        """Queue a blocking call."""
        if self._leaving is not None:
            raise RuntimeError(NOT_OPEN)
        return asyncio.get_running_loop().run_in_executor(self.executor, function)

    async def call(self, function: Callable[[], T]) -> T:
        """Run a blocking call. The call continues if this task is cancelled."""
        call = self.start_call(function)
        call.add_done_callback(_seen)  # if this task is cancelled, nobody else retrieves the exception
        return await asyncio.shield(call)

    def read(
        self, events_max: int, timeout_s: float, commits: Mapping[StreamPartition, int], *, is_idle: bool
    ) -> Reading:
        """See `KafkaReader.read`. The events get their mappings and their Sparkplug context. The call blocks."""
        if self.follower is not None:
            self.follower.refresh(is_idle=is_idle)
        self.reader.check_positions(self.suspicions())
        reading = self.reader.read(events_max, timeout_s, commits)
        self._annotate(reading.events)
        return reading

    async def lag(self, first_waiting: Callable[[], Mapping[StreamPartition, int]]) -> dict[StreamPartition, int]:
        """See `Consumer.lag`. `first_waiting` returns the offsets of the events that the application gets next."""
        reader, lag = self.reader, {}
        ends = await self.call(reader.ends)
        waiting = first_waiting()
        for partition, (position, end) in ends.items():
            start = waiting.get(partition, position)
            jumps = await self.call(partial(reader.jumps.between, partition, start, end)) if end >= JUMPED_MIN else ()
            lag[partition] = count_offsets(jumps, start, end)
        return lag

    def start_leaving(self, last_call: Callable[[], None]) -> Future[None]:
        """Queue `last_call`, and then leave the group and close the clients. A repeated call queues nothing."""

        def leave() -> None:
            try:
                last_call()
            finally:
                self.reader.close()
                if self.follower is not None:
                    self.follower.close()

        self.reader.stop.set()
        if self._leaving is None:
            self._leaving = self.executor.submit(leave)
        return self._leaving

    async def close(self, last_call: Callable[[], None]) -> None:
        """Leave as `start_leaving` does, and wait for it. This completes even if it is cancelled."""
        closing = asyncio.wrap_future(self.start_leaving(last_call))
        cancelled = False
        while not closing.done():
            try:
                await asyncio.wait([closing])
            except asyncio.CancelledError:
                cancelled = True
        self.executor.shutdown(wait=False)
        if cancelled:
            closing.exception()
            raise asyncio.CancelledError
        closing.result()


def _seen(call: asyncio.Future[T]) -> None:
    if not call.cancelled():
        call.exception()
