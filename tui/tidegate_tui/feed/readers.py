"""Reading streams as they grow: the gateway's own for the picture, and any one for a tail.

What is not compacted yet may be an hour of reports, of which all but the last two of each edge are of no use; reading
them into values would hold the monitor up. So they are passed on only once the end is reached.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Final

from tidegate import Consumer, Event
from tidegate.errors import TidegateError, UnknownStreamError
from tidegate.kafka_admin import Place
from tidegate.kafka_settings import ConsumerLimits, Start
from tidegate_runtime.kafka_client.login import Login
from tidegate_tui.feed.cluster import StreamBook
from tidegate_tui.feed.world import World
from tidegate_tui.model import Source, TailFrom

# Of a compacted stream that is read from its beginning, the records that still matter.

KEPT_OF_A_KEY: Final = 3
"""Two for a rate, and the last will after them."""

KEYS_MAX: Final = 2_000
"""Some 100 MB at worst; beyond it everything is passed on as it comes."""


class CatchUp:
    """Takes records up to `end`, the offset where the partition ended when reading began."""

    def __init__(self, end: int) -> None:
        self._end = end
        self._kept: dict[str, deque[Event]] = {}
        self._done = end == 0

    def take(self, event: Event) -> list[Event]:
        """What is to be passed on, now that `event` was read; in the order of the offsets."""
        if self._done:
            return [event]
        kept = self._kept.get(event.device)
        if kept is None:
            kept = self._kept[event.device] = deque(maxlen=KEPT_OF_A_KEY)
        kept.append(event)
        if event.offset + 1 < self._end and len(self._kept) <= KEYS_MAX:
            return []
        self._done = True
        found = sorted((event for kept in self._kept.values() for event in kept), key=lambda event: event.offset)
        self._kept = {}
        return found


# Reads one of the gateway's own streams from its beginning, and goes on as it grows.

LIMITS: Final = ConsumerLimits(
    batch_events_max=200,
    buffered_events_max=500,
    buffered_bytes_max=2 * 1024 * 1024,
    fetch_bytes_max=1024 * 1024,
)
"""A hundred reports of 200 devices, and there are more where they came from."""

TAKEN_AT_ONCE_MAX: Final = 20
"""Then the event loop has its turn: a report of 200 devices has some 20 kB, and takes a millisecond."""

RETRY_S: Final = 2.0
"""Between two tries; a core that is gone is waited for inside the client, without any."""

LOOK_S: Final = 0.5
"""How often it is looked whether the stream is there by now."""


class OwnStreamReader:
    """Of one stream. `take` gets its records in order, and whether each came while the monitor looked."""

    def __init__(
        self, stream: str, source: Source, world: World, take: Callable[[Event, bool], None], login: Login | None
    ) -> None:
        self.stream = stream
        self._source = source
        self._world = world
        self._take = take
        self._login = login
        self._consumer: Consumer | None = None

    async def run(self) -> None:
        """Read until cancelled."""
        while True:
            while self._world.streams.bounds(Place(self.stream, 0)) is None:  # noqa: ASYNC110 # a poll finds it
                await asyncio.sleep(LOOK_S)
            try:
                await self._read()
            except TidegateError as error:
                self._world.failed(self._source, str(error))
            finally:
                self._consumer = None
            await asyncio.sleep(RETRY_S)

    async def _read(self) -> None:
        async with Consumer(self.stream, core=self._world.link.core, limits=LIMITS, login=self._login) as consumer:
            self._consumer = consumer
            ends = self._world.streams.beginnings(self.stream, latest=True)
            catch_ups = {partition: CatchUp(end) for partition, end in ends.items()}
            if self._source is Source.LOSSES:
                self._world.forget_losses()
            if self._source in (Source.LOSSES, Source.COMMANDS):  # not compacted: every record counts
                catch_ups.clear()
            taken = 0
            async for event in consumer:
                for record in catch_ups[event.partition].take(event) if event.partition in catch_ups else [event]:
                    self._take(record, record.offset >= ends.get(record.partition, 0))
                    taken += 1
                    if taken % TAKEN_AT_ONCE_MAX == 0:
                        await asyncio.sleep(0)

    @property
    def is_at_end(self) -> bool:
        """Whether all is read that the last look at the cluster saw."""
        streams = self._world.streams
        begins = streams.beginnings(self.stream, latest=False)
        return self._consumer is not None and all(
            max(self.position(partition) or 0, begins[partition]) >= end
            for partition, end in streams.beginnings(self.stream, latest=True).items()
        )

    def position(self, partition: int) -> int | None:
        """The offset after the last record that was taken; None: nothing was, or it is not being read."""
        if self._consumer is None:
            return None
        return {place.partition: offset for place, offset in self._consumer.positions.items()}.get(partition, 0)


# A stream's events as they come, in lists, for a screen: bounded, and over whatever happens to the core.

TAIL_LIMITS: Final = ConsumerLimits(
    batch_events_max=500,
    buffered_events_max=5_000,
    buffered_bytes_max=8 * 1024 * 1024,
    fetch_bytes_max=2 * 1024 * 1024,
)
"""A second of a busy stream; the rest waits in the core until somebody looks."""

TAIL_RETRY_S: Final = 1.0


async def tail(
    core: str, stream: str, start: TailFrom, streams: StreamBook, *, login: Login | None = None
) -> AsyncIterator[Sequence[Event]]:
    """Events of a stream, each once, in lists; waits for whoever reads it, and for a core that is gone.

    Raises:
        UnknownStreamError: the core does not have the stream.
    """
    begin: Start = start.value
    while True:
        try:
            async with Consumer(stream, core=core, start=begin, limits=TAIL_LIMITS, login=login) as consumer:
                try:
                    async for events in consumer.batches():
                        yield events
                finally:
                    begin = _go_on(begin, consumer, stream, streams)
        except UnknownStreamError:
            raise
        except TidegateError:
            await asyncio.sleep(TAIL_RETRY_S)


def _go_on(begin: Start, consumer: Consumer, stream: str, streams: StreamBook) -> Start:
    """Where to begin again after a failure: behind what was read, and nowhere earlier than that."""
    read = {place.partition: offset for place, offset in consumer.positions.items()}
    if not read:
        return begin
    return dict(streams.beginnings(stream, latest=begin == "latest")) | read
