"""Builds, publishes and settles the uplink's batches, and estimates when the backlog will have drained."""

import time
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final

from tidegate_edge.event_log import EventLog, LogStats, Refusal
from tidegate_edge.uplink.backlog import Backlog
from tidegate_edge.uplink.broker_client import BrokerClient
from tidegate_edge.uplink.checks import Checks
from tidegate_edge.uplink.connector import Connector
from tidegate_edge.uplink.drain import DrainEstimate, backlog_bytes
from tidegate_edge.uplink.failover import Failover
from tidegate_edge.uplink.health import Condition
from tidegate_edge.uplink.inbox import Inbox, monotonic_ms
from tidegate_edge.uplink.link import MIN_MS
from tidegate_edge.uplink.outputs import BuildBatchSet, SendBatch, Settle, TakeProducer
from tidegate_edge.uplink.oversized import SizeLimit
from tidegate_edge.uplink.window import Window
from tidegate_wire.mqtt.errors import ReasonCode
from tidegate_wire.uplink.messages import Batch
from tidegate_wire.uplink.topics import UplinkKind, topic

PACKET_OVERHEAD_BYTES: Final = 32
"""The bytes of a PUBLISH around a record batch, without the names of its topic and stream."""
BROKER_LIMIT: Final = "the broker's maximum packet size (mosquitto: max_packet_size, message_size_limit)"


class Forwarder:
    """Carries out the window's actions on batches, and puts their results into the inbox."""

    def __init__(
        self,
        event_log: EventLog,
        backlog: Backlog,
        window: Window,
        inbox: Inbox,
        *,
        edge: str,
        streams: Sequence[str],
        checks: Checks,
        condition: Condition,
        connector: Connector,
        failover: Failover,
    ) -> None:
        self._log = event_log
        self._backlog = backlog
        self._window = window
        self._inbox = inbox
        self._streams = streams
        self._checks = checks
        self._condition = condition
        self._connector = connector
        self._failover = failover
        self._topic = topic(edge, UplinkKind.BATCH)
        self._drain = DrainEstimate()
        self._unbatched: dict[str, int] = {}
        """For each stream, the number of unbatched events that the window knows of."""

    @property
    def batch_bytes_max(self) -> int | None:
        """The largest record batch that bridge and broker have said they take; None before the first welcome."""
        return None if self._window.limit is None else self._window.limit.size_bytes

    @property
    def in_flight(self) -> tuple[int, int]:
        """The number and bytes of the batches that are built and have no final answer yet."""
        return len(self._backlog.batches), sum(batch.size_bytes for batch in self._backlog.batches.values())

    @property
    def round_trip_ms(self) -> float | None:
        """From a batch's PUBACK to the core's acknowledgement, smoothed; None before the first."""
        return self._window.timeout.smoothed_ms

    @property
    def drain_s(self) -> float | None:
        """How long the backlog will take to drain while the uplink is up. Infinite if it grows; None if unknown."""
        size_bytes = backlog_bytes(self._backlog_events(), self._window.link_event_bytes)
        if not size_bytes or (not self._condition.trouble and size_bytes <= self._window.flow.batch_bytes):
            return 0.0
        return self._drain.seconds(size_bytes)

    def sample_drain(self) -> None:
        """Measure the backlog for `drain_s`."""
        events, event_bytes = self._backlog_events(), self._window.link_event_bytes
        is_behind = bool(self._backlog.batches) and backlog_bytes(events, event_bytes) > self._window.flow.batch_bytes
        self._drain.sample(time.monotonic(), events, event_bytes, is_busy=not self._condition.trouble and is_behind)

    def broker_limit(self, client: BrokerClient) -> SizeLimit | None:
        """Return the largest record batch that fits into the broker's packets, if the broker has a limit."""
        packet_bytes = client.mqtt.granted.maximum_packet_size
        if packet_bytes is None:
            return None
        names = len(self._topic) + max(map(len, self._log.stats.streams))
        return SizeLimit(packet_bytes - names - PACKET_OVERHEAD_BYTES, BROKER_LIMIT)

    def committed(self, stats: LogStats) -> None:
        """Ask for a step if a commit has changed what can be sent."""
        for name, state in stats.streams.items():
            if self._unbatched.get(name) != state.unbatched or state.repair.is_released:
                self._inbox.wake.set()

    def read_counts(self, now_ms: float) -> None:
        """Report the log's unbatched events to the window, and its released repairs to the checks."""
        for name, state in self._log.stats.streams.items():
            if self._unbatched.get(name) != state.unbatched:
                self._unbatched[name] = state.unbatched
                if name in self._streams:
                    self._window.rows_available(now_ms, name, state.unbatched)
            if state.repair.is_released and not self._log.failure:
                self._checks.release(now_ms, name)

    async def send(self, client: BrokerClient | None, send: SendBatch) -> None:
        """Publish a batch or its probe, unless the connection or the batch is gone."""
        limit, batch = self._window.limit, self._backlog.batches.get(send.number)
        if client is None or limit is None or batch is None:
            return
        record_batch = await (self._backlog.probe(batch) if send.is_probe else self._backlog.record_batch(batch))
        if len(record_batch) > limit.size_bytes:
            self._inbox.put(lambda now_ms: self._window.too_large(now_ms, send, limit.exceeded_by(len(record_batch))))
            return
        sent_ms = time.time_ns() // 1_000_000
        message = Batch(stream=batch.stream, partition=batch.partition, record_batch=record_batch, sent_ms=sent_ms)
        client.publish(self._topic, message.encode(), partial(self._confirmed, send))

    async def build(self, wanted: BuildBatchSet) -> None:
        """Build a batch set, and record it in the log."""
        assert self._window.limit is not None
        if self._log.failure:
            self._condition.duplicates.note_unrecorded_batch()
        if (made := await self._backlog.cut(wanted, self._window.limit)) is None:
            self._inbox.put(lambda now_ms: self._window.build_failed(now_ms, wanted.stream))
        else:
            self._inbox.put(lambda now_ms: self._window.batches_built(now_ms, wanted.stream, *made))

    async def settle(self, settle: Settle, refused: Mapping[int, Refusal]) -> None:
        """Record the final answers to a batch set in the log."""
        await self._backlog.settle(settle, refused, self._checks.place(self._backlog.batches[settle.cut].stream))
        self._connector.settled_batch()
        self._failover.delivered()
        self._inbox.put(lambda now_ms: self._window.settled(now_ms, settle.cut))

    async def take_producer(self, take: TakeProducer) -> None:
        """Record a new producer id in the log."""
        await self._backlog.take_producer(take)
        self._inbox.put(self._window.producer_taken)

    def _confirmed(self, send: SendBatch, code: ReasonCode) -> None:
        if code is ReasonCode.PACKET_TOO_LARGE:
            self._inbox.put(lambda now_ms: self._window.too_large(now_ms, send, f"it is above {BROKER_LIMIT}"))
            return
        self._condition.published(self._topic, code)  # if refused, it is sent again
        self._window.confirmed(monotonic_ms(), send.number)
        if len(self._backlog.batches) > 1 or any(self._unbatched.values()):
            self._inbox.wake.set()
        else:  # nothing waits for room and the ack follows soon, so save a step
            self._inbox.wake_by(monotonic_ms() + MIN_MS)

    def _backlog_events(self) -> dict[str, int]:
        return {name: self._log.stats.streams[name].events for name in self._streams}
