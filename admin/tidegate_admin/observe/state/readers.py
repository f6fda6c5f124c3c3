"""Follows streams: Tidegate's internal streams for the snapshot, and any stream for Tail and Sensors."""

import asyncio
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import aclosing
from typing import Final

from tidegate import Consumer, Event
from tidegate.errors import TidegateError, UnknownStreamError
from tidegate.kafka_settings import ConsumerLimits, Start
from tidegate_admin.observe.state.cluster import StreamTracker
from tidegate_admin.observe.state.edges import EDGES_MAX
from tidegate_admin.observe.state.model import Source
from tidegate_admin.observe.state.tracker import FeedState
from tidegate_runtime.kafka_client.login import Login
from tidegate_values.event import StreamPartition

# Skipping outdated records while a compacted stream is read from its beginning.

KEPT_OF_A_KEY: Final = 3
"""The records kept for each key: two for a rate, and the last will after them."""

KEYS_MAX: Final = EDGES_MAX
"""Beyond this limit, every record is passed on as it is read. The tracker then keeps as many of each edge."""


class CatchUp:
    """Skips the outdated records of a compacted stream, up to the offset `end` at which reading began.

    Before compaction, a stream can hold an hour of status reports. Decoding them all would delay the monitor's start,
    and only the last few of each key matter.
    """

    def __init__(self, end: int) -> None:
        self._end = end
        self._kept: dict[str, tuple[Event, ...]] = {}
        self._done = end == 0

    def take(self, event: Event) -> list[Event]:
        """Return the records to pass on now that `event` was read, in offset order."""
        if self._done:
            return [event]
        self._kept[event.device] = (*self._kept.get(event.device, ()), event)[-KEPT_OF_A_KEY:]
        if event.offset + 1 < self._end and len(self._kept) <= KEYS_MAX:
            return []
        return self.finish()

    def finish(self) -> list[Event]:
        """Return the records that were held back, in offset order. Later ones are passed on as they are read."""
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
"""The consumer's limits, which hold a hundred reports of 200 devices."""

TAKEN_AT_ONCE_MAX: Final = 20
"""The most records that are handled before yielding to the event loop.

A report of 200 devices has about 20 kB, and takes a millisecond.
"""

RETRY_S: Final = 2.0
"""The pause between two attempts. The client itself waits for a core that is down, without retries here."""

LOOK_S: Final = 0.5
"""How often to check whether the stream exists by now."""


class InternalStreamReader:
    """Follows one internal stream. It passes each record to `take`, with whether the record is new."""

    def __init__(
        self, stream: str, source: Source, state: FeedState, take: Callable[[Event, bool], None], login: Login | None
    ) -> None:
        self.stream = stream
        self._source = source
        self._state = state
        self._take = take
        self._login = login
        self._consumer: Consumer | None = None

    async def run(self) -> None:
        """Read until cancelled."""
        while True:
            while self._state.streams.bounds(StreamPartition(self.stream, 0)) is None:  # noqa: ASYNC110 # a poll finds it
                await asyncio.sleep(LOOK_S)
            try:
                await self._read()
            except TidegateError as error:
                self._state.failed(self._source, str(error))
            finally:
                self._consumer = None
            await asyncio.sleep(RETRY_S)

    async def _read(self) -> None:
        core = self._state.link.core
        async with Consumer(self.stream, core=core, limits=LIMITS, login=self._login, on_rewind=self._end) as consumer:
            self._consumer = consumer
            ends = self._state.streams.beginnings(self.stream, latest=True)
            catch_ups = {partition: CatchUp(end) for partition, end in ends.items()}
            if self._source is Source.LOSSES:
                self._state.forget_losses()
            if self._source is Source.ALARMS:
                self._state.forget_alarms()
            if self._source not in (Source.EDGES, Source.BRIDGES):  # only status reports are skipped
                catch_ups.clear()
            taken = 0
            async for event in consumer:
                for record in catch_ups[event.partition].take(event) if event.partition in catch_ups else [event]:
                    self._take(record, record.offset >= ends.get(record.partition, 0))
                    taken += 1
                    if taken % TAKEN_AT_ONCE_MAX == 0:
                        await asyncio.sleep(0)

    def _end(self, _rewinds: object) -> None:
        """End this reading, so that the next one starts at the beginning and counts no record twice."""
        raise TidegateError(f"the core has lost records of {self.stream}, so the stream is read again")

    def note_skipped(self) -> None:
        """Record how many unreadable records the consumer has skipped, for an alert."""
        if self._consumer is not None and self._consumer.skipped_events:
            self._state.skipped_records[self.stream] = self._consumer.skipped_events

    @property
    def is_at_end(self) -> bool:
        """Whether everything is read that the last poll of the cluster saw."""
        if self._consumer is None:
            return False
        streams, read = self._state.streams, self._consumer.next_offsets  # compaction may have removed the last records
        begins = streams.beginnings(self.stream, latest=False)
        return all(
            max(read.get(StreamPartition(self.stream, partition), 0), begins[partition]) >= end
            for partition, end in streams.beginnings(self.stream, latest=True).items()
        )

    def position(self, partition: int) -> int | None:
        """The offset after the last record that was taken; None: nothing was, or it is not being read."""
        if self._consumer is None:
            return None
        return {
            stream_partition.partition: offset for stream_partition, offset in self._consumer.positions.items()
        }.get(partition, 0)


# A stream's live events for a screen, in bounded lists that continue through failures of the core.

TAIL_LIMITS: Final = ConsumerLimits(
    batch_events_max=500,
    buffered_bytes_max=8 * 1024 * 1024,
    fetch_bytes_max=64 * 1024,
)
"""Responses are small, because Apache Kafka does not limit what they decompress to. The rest waits in the core."""

TAIL_RETRY_S: Final = 1.0


RECENT_EVENTS: Final = 100_000
"""How far back the list of sensors starts: ten readings of each of 10,000 sensors, read in a few seconds."""


async def tail(
    core: str, stream: str, start: Start, streams: StreamTracker, *, login: Login | None = None
) -> AsyncGenerator[Sequence[Event]]:
    """Yield each event of a stream once, in batches. Wait for a slow reader, and for a core that is unreachable.

    Raises:
        UnknownStreamError: The core does not have the stream.
    """
    while True:
        try:
            async with Consumer(
                stream, core=core, start=start, limits=TAIL_LIMITS, login=login, sparkplug=True
            ) as consumer:
                try:
                    async for events in consumer.batches():
                        yield events
                finally:
                    start = _resume_at(start, consumer, stream, streams)
        except UnknownStreamError:
            raise
        except TidegateError:
            await asyncio.sleep(TAIL_RETRY_S)


def _resume_at(start: Start, consumer: Consumer, stream: str, streams: StreamTracker) -> Start:
    """Return where to continue after a failure, so that no event is yielded twice."""
    read = {partition.partition: offset for partition, offset in consumer.positions.items()}
    if not read:
        return start
    unread = start if isinstance(start, Mapping) else streams.beginnings(stream, latest=start == "latest")
    return dict(unread) | read


async def recent(
    core: str, stream: str, streams: StreamTracker, *, login: Login | None = None
) -> AsyncGenerator[Sequence[Event]]:
    """Yield the last `RECENT_EVENTS` events of a stream and follow it, skipping ahead when far behind.

    Raises:
        UnknownStreamError: The core does not have the stream.
    """
    positions: dict[int, int] = {}
    while True:
        positions = recent_offsets(stream, streams, positions)
        async with aclosing(tail(core, stream, dict(positions) or "earliest", streams, login=login)) as batches:
            async for events in batches:
                yield events
                positions.update({event.partition: event.offset + 1 for event in events})
                ends = streams.beginnings(stream, latest=True)
                unread = (
                    streams.events_between(StreamPartition(stream, part), positions.get(part, end), end)
                    for part, end in ends.items()
                )
                if sum(unread) > 2 * RECENT_EVENTS:
                    break


def recent_offsets(stream: str, streams: StreamTracker, positions: Mapping[int, int]) -> dict[int, int]:
    """Return the offsets from which at most `RECENT_EVENTS` events are left, never before `positions`.

    A partition that holds less than its share leaves the rest to the others.
    """
    starts, ends = streams.beginnings(stream, latest=False), streams.beginnings(stream, latest=True)
    unread = {
        part: streams.events_between(StreamPartition(stream, part), max(starts[part], positions.get(part, 0)), end)
        for part, end in ends.items()
    }
    offsets, left = {}, RECENT_EVENTS
    for done, partition in enumerate(sorted(unread, key=unread.__getitem__)):
        taken = min(unread[partition], left // (len(unread) - done))
        offsets[partition] = max(
            streams.last_events(StreamPartition(stream, partition), taken), positions.get(partition, 0)
        )
        left -= taken
    return offsets
