"""Runs the record checks in short turns, so that one edge's large batches do not delay the other edges."""

import asyncio
from collections import OrderedDict, deque
from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import Final

from tidegate_bridge.uplink.batch_checks import CheckedBatch
from tidegate_bridge.uplink.record_checks import check_records
from tidegate_bridge.uplink.site_keys import NO_SITE_KEYS, SiteKeys
from tidegate_wire.records import Compression
from tidegate_wire.uplink.messages import AckError

TURN_S: Final = 0.002
"""After this long the checks let the event loop serve its sockets, but first every waiting edge gets one step.

So the batches of connected edges don't pile up while a storm of new connections fills the rest of each round.
"""

HELD_BYTES_MAX: Final = 64 * 1024 * 1024
"""While unfinished checks hold this many decompressed bytes, no further large batch is decompressed."""

SMALL_BYTES: Final = 128 * 1024
"""A batch of up to this size never waits for memory."""

Verified = Callable[[CheckedBatch | AckError], None]


@dataclass(slots=True)
class _Check:
    batch: CheckedBatch
    verified: Verified
    steps: Generator[None, None, CheckedBatch | AckError] | None = None


class Verifier:
    """Checks each edge's batches in their order. The edges take turns, one step at a time."""

    def __init__(
        self, site_keys: SiteKeys = NO_SITE_KEYS, codec_of: Callable[[str], Compression | None] = lambda _stream: None
    ) -> None:
        self._codec_of = codec_of
        self.site_keys = site_keys
        self._loop = asyncio.get_running_loop()
        self._queues: OrderedDict[str, deque[_Check]] = OrderedDict()
        self._held_bytes = 0
        self._next_turn: asyncio.Handle | None = None

    def verify(self, batch: CheckedBatch, verified: Verified) -> None:
        """Call `verified` later with the batch that may be produced, or with the reason to refuse it."""
        self._queues.setdefault(batch.edge, deque()).append(_Check(batch, verified))
        self._next_turn = self._next_turn or self._loop.call_soon(self._turn)

    def close(self) -> None:
        """Drop the batches that wait. Their edges send them again."""
        self._queues.clear()

    def _turn(self) -> None:
        end_s = self._loop.time() + TURN_S
        try:
            for _ in range(len(self._queues)):
                self._step(next(iter(self._queues)))
            while self._queues and self._loop.time() < end_s:
                self._step(next(iter(self._queues)))
        finally:
            self._next_turn = self._loop.call_soon(self._turn) if self._queues else None

    def _step(self, edge: str) -> None:
        self._queues.move_to_end(edge)
        queue = self._queues[edge]
        check = queue[0]
        if check.steps is None:
            if self._held_bytes >= HELD_BYTES_MAX and check.batch.records_bytes > SMALL_BYTES:
                return
            self._held_bytes += check.batch.records_bytes
            to_gzip = self._codec_of(check.batch.stream) is Compression.GZIP
            check.steps = check_records(check.batch, self.site_keys, to_gzip=to_gzip)
        try:
            next(check.steps)
        except StopIteration as finished:
            self._held_bytes -= queue.popleft().batch.records_bytes
            if not queue:
                del self._queues[edge]
            check.verified(finished.value)
