"""Checks that a consumer reads every event that the first site's edge acknowledges, once and in order."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

from tidegate.consumer import Consumer
from tidegate_admin.observe.state.sequences import SequenceSet
from tidegate_devtools.dev.data_dir import EDGE, EdgeLog, Stored
from tidegate_devtools.local.core_access import CoreAccess


class SequenceCheck:
    """Checks the sequence numbers of one edge and stream from `begin` on.

    Partitions are read in parallel, so the numbers arrive mixed. Only those of one device must rise.
    """

    def __init__(self, begin: int) -> None:
        self.begin = begin
        self.through = begin - 1
        """Every number from `begin` to here was read."""
        self.doubled = 0
        self.out_of_order = 0
        self._seen = SequenceSet()
        self._last_of: dict[str, int] = {}

    @property
    def read(self) -> int:
        """How many different events were read."""
        return len(self._seen)

    def take(self, device: str, sequence: int) -> None:
        """A consumer read the event with this number."""
        if sequence < self.begin:
            return
        if not self._seen.add(sequence):
            self.doubled += 1
            return
        if sequence < self._last_of.get(device, 0):
            self.out_of_order += 1
        self._last_of[device] = sequence
        while self.through + 1 in self._seen:
            self.through += 1

    def faults(self, end: int) -> list[str]:
        """Describe what is wrong with the acknowledged numbers from `begin` to `end`.

        The result is empty if nothing is.
        """
        lost = sum(number not in self._seen for number in range(self.through + 1, end + 1))
        found = [(lost, "lost"), (self.doubled, "duplicated"), (self.out_of_order, "read out of order")]
        return [f"{count:,} {what}" for count, what in found if count > 0]


QUIET_START_S: Final = 3.0
"""The first event has to be read within this time after the start; where none comes, nothing is being published."""


class VerifyingConsumer:
    """Reads the events that the edge stores from now on, and compares them with the edge's counters.

    Args:
        edge_log: The edge's event log.
        stored: Its counters, read after the consumer has fixed its start position.
        edge: The edge's id.
    """

    def __init__(self, edge_log: EdgeLog, stored: Stored, edge: str = EDGE) -> None:
        self.edge = edge
        self.check = SequenceCheck(stored.last_sequence + 1)
        self.stored = stored
        self.read_before_stored = 0
        """How many events had been read just before `stored` was measured, so that the two describe one moment."""
        self.most_buffered = stored.buffered
        """The largest `stored.buffered` that was seen."""
        self.longest_pause_s = 0.0
        """The longest time between two reads since `start_clock`."""
        self.flowing = asyncio.Event()
        """Set once something was read."""
        self._edge_log = edge_log
        self._read_at_s: float | None = None

    @property
    def acknowledged(self) -> int:
        """Events that the edge acknowledged."""
        return max(0, self.stored.last_sequence - self.check.begin + 1)

    async def look(self) -> None:
        """Bring `stored` up to date."""
        read = self.check.read
        self.stored = await asyncio.to_thread(self._edge_log.read)
        self.read_before_stored = read
        self.most_buffered = max(self.most_buffered, self.stored.buffered)

    def start_clock(self) -> None:
        """Measure pauses from now on."""
        self.longest_pause_s = 0.0

    async def read(self, consumer: Consumer) -> None:
        """Read until cancelled."""
        take = self.check.take
        async for events in consumer.batches():
            now_s = time.monotonic()
            if self._read_at_s is not None:
                self.longest_pause_s = max(self.longest_pause_s, now_s - self._read_at_s)
            self._read_at_s = now_s
            self.flowing.set()
            for event in events:
                if event.edge == self.edge and event.sequence is not None:
                    take(event.device, event.sequence)


@asynccontextmanager
async def watching(core: CoreAccess, path: Path, *, stream: str, edge: str) -> AsyncIterator[VerifyingConsumer]:
    """Yield a verifier once it has seen events arrive, if any are published. `path` is the edge's event log.

    Raises:
        UnreachableError: the core does not answer.
        UnknownStreamError: there is no stream yet.
        IntegrityError: (at the end) a record batch is damaged, or the stream lost its end.
    """
    edge_log = EdgeLog(path, stream)
    async with Consumer(stream, core=core.addresses, login=core.login(), start="latest") as consumer:
        verifier = VerifyingConsumer(edge_log, await asyncio.to_thread(edge_log.read), edge)
        reading = asyncio.create_task(verifier.read(consumer), name="verifying consumer")
        try:
            await _until_events_flow(verifier, reading)
            yield verifier
        finally:
            failed = reading.done()
            reading.cancel()
            await asyncio.gather(reading, return_exceptions=True)
        if failed:
            reading.result()


async def _until_events_flow(verifier: VerifyingConsumer, reading: asyncio.Task[None]) -> None:
    flowing = asyncio.create_task(verifier.flowing.wait())
    await asyncio.wait([flowing, reading], timeout=QUIET_START_S, return_when=asyncio.FIRST_COMPLETED)
    flowing.cancel()
    await verifier.look()
