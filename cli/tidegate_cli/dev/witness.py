"""A consumer that reads everything from now on, and the edge's own count beside it: both together are the proof."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

from tidegate.consumer import Consumer
from tidegate_cli.dev.data_dir import EDGE
from tidegate_cli.dev.edge_log import EdgeLog, Stored
from tidegate_cli.dev.sequence_check import SequenceCheck
from tidegate_cli.local.topology import STREAM

QUIET_START_S: Final = 3.0
"""The first event has to be read within this time after the start; where none comes, nothing is being published."""


class Witness:
    """Reads and counts what the edge stores from now on.

    Args:
        edge_log: the edge's event log.
        stored: what is in it now; the consumer has its place already, so that nothing newer escapes it.
    """

    def __init__(self, edge_log: EdgeLog, stored: Stored) -> None:
        self.check = SequenceCheck(stored.last_sequence + 1)
        self.stored = stored
        self.most_buffered = stored.buffered
        """The largest `stored.buffered` that was seen."""
        self.longest_pause_s = 0.0
        """Between two reads since `start_clock`."""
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
        self.stored = await asyncio.to_thread(self._edge_log.read)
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
                if event.edge == EDGE and event.sequence is not None:
                    take(event.device, event.sequence)


@asynccontextmanager
async def watching(core: str, path: Path) -> AsyncIterator[Witness]:
    """A witness that has seen events flow, if any do. `path`: the edge's event log.

    Raises:
        UnreachableError: the core does not answer.
        UnknownStreamError: there is no stream yet.
        IntegrityError: (at the end) a record batch is damaged, or the stream lost its end.
    """
    edge_log = EdgeLog(path)
    async with Consumer(STREAM, core=core, start="latest") as consumer:
        witness = Witness(edge_log, await asyncio.to_thread(edge_log.read))
        reading = asyncio.create_task(witness.read(consumer), name="witness")
        try:
            await _until_events_flow(witness, reading)
            yield witness
        finally:
            failed = reading.done()
            reading.cancel()
            await asyncio.gather(reading, return_exceptions=True)
        if failed:
            reading.result()


async def _until_events_flow(witness: Witness, reading: asyncio.Task[None]) -> None:
    flowing = asyncio.create_task(witness.flowing.wait())
    await asyncio.wait([flowing, reading], timeout=QUIET_START_S, return_when=asyncio.FIRST_COMPLETED)
    flowing.cancel()
    await witness.look()
