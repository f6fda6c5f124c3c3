"""Sends batches from the per-partition send queues to the partition leaders, and passes the responses back."""

import asyncio
import time
from typing import Any, Final

import structlog

from tidegate_bridge.errors import Chance, CoreRefused, CoreUnreachable
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.kafka.duplicate_rule import Finding
from tidegate_bridge.kafka.duplicates import Duplicates
from tidegate_bridge.kafka.ownership import StreamOwnership
from tidegate_bridge.kafka.producer_connection import ProducerConnection
from tidegate_bridge.kafka.send_queue import (
    Answer,
    BatchAction,
    QueuedBatch,
    SendQueue,
    Settled,
    is_refused_after_retries,
    tells_of_another_leader,
    verdict_of,
)
from tidegate_bridge.status.batch_traces import BatchTraces
from tidegate_bridge.status.stored_counter import StoredCounter
from tidegate_bridge.uplink.acknowledgements import MUST_CHECK
from tidegate_bridge.uplink.batch_checks import CheckedBatch
from tidegate_bridge.uplink.rollback_fence import RollbackFence
from tidegate_runtime.kafka_client.produce import ProduceResult
from tidegate_runtime.observability.metric import Histogram
from tidegate_runtime.tasks import cancel_and_wait, spawn
from tidegate_wire.errors import TidegateError
from tidegate_wire.kafka.messages import ErrorCode, MessageError
from tidegate_wire.uplink.messages import AckError

_TOPIC_GONE: Final = AckError(
    code=ErrorCode.unknown_topic_or_partition.name, reason="the topic is gone, or is not the gateway's", retriable=True
)
"""When the edge sends the batch again, the stream is created again or refused."""

_NO_FINDING: Final = Finding()

_log = structlog.get_logger()

LaneKey = tuple[int, int, str, int]
"""Producer id, producer epoch, stream, partition."""


class _QueueState:
    """A send queue, and the timer or connection that it waits for."""

    __slots__ = ("checked", "key", "lane", "search", "timer")

    def __init__(self, key: LaneKey, lane: SendQueue) -> None:
        self.key = key
        self.lane = lane
        self.search: asyncio.Task[None] | None = None
        """The task that finds the leader, looks for a batch that the leader may have already, or confirms the topic."""
        self.checked: tuple[QueuedBatch, Finding] | None = None
        """The batch that the task has looked for, until it is sent."""
        self.timer: asyncio.TimerHandle | None = None


class Dispatcher:
    """Produces batches, each producer's in order."""

    def __init__(
        self,
        client: KafkaClient,
        traces: BatchTraces,
        duplicates: Duplicates,
        fence: RollbackFence,
        *,
        ownership: StreamOwnership,
        counter: StoredCounter,
        produce_timeout_ms: int,
        retry_ms: int,
        chance: Chance,
    ) -> None:
        self.produce_seconds = Histogram()
        """The time from each request to its response or failure."""
        self._client = client
        self._duplicates = duplicates
        self._fence = fence
        self._ownership = ownership
        self._traces = traces
        self._counter = counter
        self._produce_timeout_ms = produce_timeout_ms
        self._retry_ms = retry_ms
        self._chance = chance
        self._loop = asyncio.get_running_loop()
        self._ways: dict[LaneKey, _QueueState] = {}
        self._unconfirmed: dict[str, list[_QueueState]] = {}
        """The queues that wait for the check of a stream's topic id. They share one task."""
        self._closed = False

    def submit(self, batch: CheckedBatch, settled: Settled) -> None:
        """Queue a batch for sending. `settled` is called once, and never from within this call."""
        header = batch.header
        key = (header.producer_id, header.producer_epoch, batch.stream, batch.partition)
        way = self._ways.get(key)
        if way is None:
            way = self._ways[key] = _QueueState(key, SendQueue(retry_ms=self._retry_ms, chance=self._chance))
        way.lane.add(batch, settled, self._now_ms())
        self._pump(way)

    async def close(self) -> None:
        """Stop sending. Batches without an answer will not get one."""
        self._closed = True
        searches = [way.search for way in self._ways.values() if way.search is not None]
        for way in self._ways.values():
            if way.timer is not None:
                way.timer.cancel()
        await cancel_and_wait(searches)

    def _now_ms(self) -> int:
        return int(self._loop.time() * 1000)

    def _pump(self, way: _QueueState) -> None:
        """Send batches until the queue has none ready or there is no connection."""
        if self._closed or way.search is not None:
            return
        producer_id, _, stream, partition = way.key
        channel = self._client.batch_channel(producer_id, partition)
        while (entry := way.lane.peek(now_ms := self._now_ms())) is not None:
            if (is_fenced := self._fence.refuses(entry.batch)) or not self._ownership.may_write(stream):
                way.lane.take(now_ms)
                self._loop.call_soon(self._refuse, way, entry, MUST_CHECK if is_fenced else _TOPIC_GONE)
                continue
            connection = self._client.ready_leader(stream, partition, channel)
            finding = way.checked[1] if way.checked is not None and way.checked[0] is entry else None
            is_verified = self._fence.batches.is_verified(stream, partition)
            if connection is None or not is_verified or (finding is None and self._duplicates.needs_check(entry.batch)):
                way.search = spawn(self._prepare(way, entry))
                return
            if not self._ownership.is_confirmed(stream):
                waiting = self._unconfirmed.setdefault(stream, [])
                way.search = waiting[0].search if waiting else spawn(self._confirm(stream))
                waiting.append(way)
                return
            way.checked = None
            way.lane.take(now_ms)
            self._send(way, entry, connection, finding or _NO_FINDING)
        self._rest(way)

    def _refuse(self, way: _QueueState, entry: QueuedBatch, error: AckError) -> None:
        if not self._closed:
            way.lane.settle(entry, Answer(verdict=BatchAction.REFUSED, error=error), self._now_ms())
            self._pump(way)

    def _send(self, way: _QueueState, entry: QueuedBatch, connection: ProducerConnection, finding: Finding) -> None:
        _, _, stream, partition = way.key
        future: asyncio.Future[ProduceResult]
        entry.may_be_duplicate |= finding.may_be_duplicate
        if finding.result is None:
            batch = entry.batch.record_batch
            if entry.may_be_rewritten:
                batch = self._client.limits.to_store(stream, entry.batch.converted or batch)
                entry.may_be_rewritten = batch is not entry.batch.record_batch
            future = connection.produce(stream, partition, batch, self._produce_timeout_ms)
        else:
            future = self._loop.create_future()
            future.set_result(finding.result)
        sent_s = self._loop.time()

        def answered(future: asyncio.Future[ProduceResult]) -> None:
            self.produce_seconds.observe(self._loop.time() - sent_s)
            self._answered(way, entry, future, sent_s)

        future.add_done_callback(answered)

    def _rest(self, way: _QueueState) -> None:
        """Set a timer for the end of the queue's backoff, or drop the queue if it is empty."""
        if way.lane.is_empty:
            self._ways.pop(way.key, None)
            return
        until_ms = way.lane.hold_until_ms
        if until_ms is not None and way.timer is None:
            way.timer = self._loop.call_at(until_ms / 1000, self._timer_fired, way)

    def _timer_fired(self, way: _QueueState) -> None:
        way.timer = None
        self._pump(way)

    async def _prepare(self, way: _QueueState, entry: QueuedBatch) -> None:
        producer_id, _, stream, partition = way.key
        try:
            await self._client.leader(stream, partition, self._client.batch_channel(producer_id, partition))
            await self._fence.verify(stream, partition)
            is_checked = way.checked is not None and way.checked[0] is entry
            if not is_checked and not self._fence.refuses(entry.batch) and self._duplicates.needs_check(entry.batch):
                way.checked = entry, await self._duplicates.check(entry.batch)
        except (TidegateError, MessageError) as error:
            self._resume(way, error)
        else:
            self._resume(way, None)

    async def _confirm(self, stream: str) -> None:
        """Check a topic's id for all queues that wait for it.

        Under load, most batches arrive after the last check has expired. A task for each would slow the bridge down.
        """
        failure = None
        try:
            if topic_id := await self._ownership.confirm(stream):  # another bridge may have created the topic again
                self._fence.note_topic_ids({stream: topic_id})
        except (TidegateError, MessageError) as error:
            failure = error
        for way in self._unconfirmed.pop(stream):
            self._resume(way, failure)

    def _resume(self, way: _QueueState, error: TidegateError | MessageError | None) -> None:
        """Continue with a queue whose task has ended."""
        if error is not None:
            code = error.code.name if isinstance(error, CoreRefused) else ErrorCode.network_exception.name
            refusal = AckError(code=code, reason=str(error), retriable=True)
            way.lane.unreachable(Answer(verdict=BatchAction.RETRY, error=refusal), self._now_ms())
        way.search = None
        self._pump(way)

    def _answered(
        self, way: _QueueState, entry: QueuedBatch, future: asyncio.Future[ProduceResult], sent_s: float
    ) -> None:
        if self._closed:
            if not future.cancelled():
                future.exception()  # retrieve it, because nobody else will
            return
        _, _, stream, partition = way.key
        error = future.exception()
        if error is None:
            answer = self._read(way, entry, future.result())
            if answer.offset is not None and self._counter.count(entry.batch):
                self._note_trace(entry, answer.offset, sent_s)
        else:
            assert isinstance(error, CoreUnreachable), error
            self._client.forget_leader(stream, partition)
            refusal = AckError(code=ErrorCode.network_exception.name, reason=str(error), retriable=True)
            answer = Answer(verdict=BatchAction.RETRY, error=refusal)
        if answer.offset is not None:
            self._fence.stored(entry.batch, answer.offset)
            self._duplicates.note_stored(entry.batch, answer.offset, may_be_duplicate=entry.may_be_duplicate)
        way.lane.settle(entry, answer, self._now_ms())
        self._pump(way)

    def _note_trace(self, entry: QueuedBatch, offset: int, sent_s: float) -> None:
        now_ms, wall_ms = self._now_ms(), time.time_ns() // 1_000_000
        self._traces.note(
            entry.batch,
            offset,
            received_ms=wall_ms - (now_ms - entry.added_ms),
            produced_ms=wall_ms - (now_ms - int(sent_s * 1000)),
            acked_ms=wall_ms,
        )

    def _read(self, way: _QueueState, entry: QueuedBatch, result: ProduceResult) -> Answer:
        producer_id, _, stream, partition = way.key
        code = result.error_code
        verdict = verdict_of(code, entry.batch.header.base_sequence)
        if verdict is BatchAction.STORED:
            known = code is ErrorCode.none and result.base_offset >= 0
            return Answer(verdict=verdict, offset=result.base_offset if known else None)
        if code is ErrorCode.message_too_large and entry.may_be_rewritten:  # the edge's own bytes may still fit
            verdict, entry.may_be_rewritten = BatchAction.RETRY, False
        if tells_of_another_leader(code):
            self._client.forget_leader(stream, partition)
        details: dict[str, Any] = {"stream": stream, "partition": partition, "producer_id": producer_id}
        _log.debug("batch_not_stored", code=code.name, verdict=verdict.value, reason=result.message, **details)
        retriable = verdict is not BatchAction.REFUSED and not is_refused_after_retries(code)
        reason = result.message or f"the core answered {code.name}"
        return Answer(verdict=verdict, error=AckError(code=code.name, reason=reason, retriable=retriable))
