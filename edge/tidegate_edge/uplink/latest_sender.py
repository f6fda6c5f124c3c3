"""Sends copies of the latest values ahead of the backlog, for the streams with `latest = true`.

One batch of copies is in flight at a time, and copies take about a quarter of a slow link at most. They are outside
the exactly-once protocol: a copy may arrive twice, or not at all if the event itself has arrived.
"""

import asyncio
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import count
from typing import Final, NoReturn

import structlog

from tidegate_edge.event_log import EventLog
from tidegate_edge.event_log.batches import BatchSetPlan
from tidegate_edge.event_log.clock.clock_repair import corrected
from tidegate_edge.uplink.in_flight import COMPRESSION_MAX
from tidegate_edge.uplink.latest_values import CHUNK_EVENTS, Copy, LatestValues, newest_in, rows_of
from tidegate_edge.uplink.window import Window
from tidegate_wire.identifiers import BatchSequence, ProducerEpoch, ProducerId
from tidegate_wire.records import SEQUENCE_MAX
from tidegate_wire.uplink.latest import BATCH_BYTES_MAX, latest_stream
from tidegate_wire.uplink.messages import Ack, Batch

LOOK_INTERVAL_S: Final = 0.5
BEHIND_S: Final = 2.0
"""A stream is behind if more than one batch waits, or if an event has been due for this long."""
LINK_SHARE: Final = 0.25
ACK_TIMEOUT_S: Final = 30.0
REFUSED_PAUSE_S: Final = 60.0

_CHUNKS_A_LOOK: Final = 16
_CHUNK_BYTES: Final = 1024 * 1024
_INCOMPLETE: Final = "some events are too large to be copied, or the backlog has too many devices and topics"

log = structlog.get_logger()


@dataclass(slots=True)
class _Stream:
    name: str
    values: LatestValues
    due: tuple[int, float] = (0, 0.0)
    """A sequence, and since when it has been due."""
    compression: float = 1.0
    paused_until_s: float = 0.0


class LatestSender:
    """Call `run` for each connection to a bridge that takes latest values."""

    def __init__(self, event_log: EventLog, window: Window, streams: Sequence[str]) -> None:
        self._log = event_log
        self._window = window
        self._streams = [_Stream(name, LatestValues(1 / len(streams))) for name in streams]
        self._numbers = count()
        self._awaited: tuple[int, asyncio.Future[Ack]] | None = None
        self._warned: set[tuple[str, str]] = set()

    def acknowledged(self, ack: Ack) -> None:
        """Take the bridge's answer to a batch of copies."""
        if self._awaited is not None and self._awaited[0] == ack.base_sequence and not self._awaited[1].done():
            self._awaited[1].set_result(ack)

    async def run(self, publish: Callable[[bytes], None]) -> NoReturn:
        """Let the streams take turns until cancelled. `publish` sends a message on the topic of batches.

        Raises:
            EventLogFailed: the log can't be read.
        """
        while True:
            started_s = time.monotonic()
            for stream in self._streams:
                if self._is_behind(stream) and time.monotonic() >= stream.paused_until_s:
                    await self._search(stream)
                    await self._send(stream, publish)
            await asyncio.sleep(started_s + LOOK_INTERVAL_S - time.monotonic())

    def _is_behind(self, stream: _Stream) -> bool:
        state, now_s = self._log.stats.streams[stream.name], time.monotonic()
        if not state.unbatched:
            stream.values.backlog_is(state.next_sequence, state.next_sequence - 1)
        if not self._window.has_due_events(stream.name, 1000 * now_s):
            stream.due = (0, now_s)
            return False
        if state.first_unbatched > stream.due[0]:
            stream.due = (state.next_sequence - 1, now_s)
        waiting_bytes = state.unbatched * self._window.link_event_bytes[stream.name]
        return waiting_bytes > self._window.flow.batch_bytes or now_s - stream.due[1] >= BEHIND_S

    async def _search(self, stream: _Stream) -> None:
        state, values = self._log.stats.streams[stream.name], stream.values
        values.backlog_is(state.first_unbatched, state.next_sequence - 1)
        for number in range(_CHUNKS_A_LOOK):
            if (requested := values.next_range(may_be_old=number > 0)) is None:
                break
            found = await self._log.read(
                stream.name, *requested, newest_in, rows_max=CHUNK_EVENTS, bytes_max=_CHUNK_BYTES
            )
            copies, last = found or ([], requested[1])
            values.searched(requested[0], last, copies)
        if values.is_incomplete:
            self._warn("uplink.latest_incomplete", stream.name, _INCOMPLETE)

    async def _send(self, stream: _Stream, publish: Callable[[bytes], None]) -> None:
        flow, limit, sent_s = self._window.flow, self._window.limit, time.monotonic()
        assert limit is not None
        bytes_max = min(limit.size_bytes, flow.ceiling.size_bytes(1000 * sent_s), BATCH_BYTES_MAX)
        if stream.name in self._window.stuck:  # the copy of a large event would not get through either
            bytes_max = min(bytes_max, flow.batch_bytes)
        target_bytes = min(int(flow.batch_bytes * stream.compression), bytes_max // 2)  # a correction adds a header
        copies = stream.values.take(target_bytes)
        if not copies:
            return
        number = BatchSequence(next(self._numbers) & SEQUENCE_MAX)
        record_batch = self._encode(stream, copies, number)
        if len(record_batch) > bytes_max:
            self._warn("uplink.latest_incomplete", stream.name, _INCOMPLETE)
            return
        name, ack = latest_stream(stream.name), None
        self._awaited = number, asyncio.get_running_loop().create_future()
        flow.cap.spend(1000 * sent_s, len(record_batch), self._window.priority(stream.name))
        publish(Batch(stream=name, partition=0, record_batch=record_batch, sent_ms=time.time_ns() // 10**6).encode())
        try:
            with suppress(TimeoutError):
                link_s = len(record_batch) / (flow.slow_bytes_per_s or BATCH_BYTES_MAX)
                async with asyncio.timeout(ACK_TIMEOUT_S + link_s):
                    ack = await self._awaited[1]
        finally:
            if ack is None or ack.error is not None:
                stream.values.put_back(copies)
        if ack is not None and ack.error is not None and not ack.error.retriable:
            self._warn("uplink.latest_refused", stream.name, f"{ack.error.code}: {ack.error.reason}")
            stream.paused_until_s = time.monotonic() + REFUSED_PAUSE_S
        await asyncio.sleep(sent_s + link_s / LINK_SHARE - time.monotonic() if flow.slow_bytes_per_s else 0)

    def _encode(self, stream: _Stream, copies: list[Copy], number: BatchSequence) -> bytes:
        """Encode a batch of copies.

        Its producer id has no meaning, and its base sequence identifies the bridge's answer.
        """
        rows = corrected(self._log.stats.clock_spans, stream.name, rows_of(copies), doubt=self._log.doubt())
        record_batch = BatchSetPlan(ProducerId(0), ProducerEpoch(0), 0, 0, {0: number}).encode(0, rows).record_batch
        stream.compression = min(COMPRESSION_MAX, max(1.0, rows.size_bytes / len(record_batch)))
        return record_batch

    def _warn(self, event: str, stream: str, reason: str) -> None:
        if (event, stream) not in self._warned:
            self._warned.add((event, stream))
            log.warning(event, stream=stream, reason=reason, hint="the events themselves still arrive, in order")
