"""Authorizes a batch before it is produced: checks its producer id, stream and partition.

Usually the bridge knows all three, and the batch passes at once. If the bridge must ask the core first, the batch
waits. The edge's later batches with that producer id wait too, so that they stay in order. A batch with Sparkplug
births waits in the same way while they are copied, and so does one whose readers may need further mappings.
"""

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable
from typing import Final

import structlog

from tidegate_bridge.errors import Chance, CoreRefused
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.kafka.send_queue import Settled
from tidegate_bridge.uplink.batch_checks import (
    INTERNAL_ERROR,
    STREAM_NOT_ALLOWED,
    CheckedBatch,
    check_partition,
    check_stream,
    refuse,
)
from tidegate_bridge.uplink.births import Births
from tidegate_bridge.uplink.producers import Producers
from tidegate_bridge.uplink.reader_mappings import ReaderMappings
from tidegate_bridge.uplink.rollback_fence import RollbackFence
from tidegate_bridge.uplink.stream_finder import StreamFinder
from tidegate_runtime.backoff import Backoff
from tidegate_runtime.tasks import cancel_and_wait, spawn_for_client
from tidegate_wire.errors import TidegateError
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.uplink.messages import AckError

UNKNOWN_PRODUCER: Final = "unknown_producer_id"
RETRY_MS: Final = Backoff(first=50, longest=1_000)

_log = structlog.get_logger()

Submit = Callable[[CheckedBatch, Settled], None]


class BatchAuthorizer:
    """Passes authorized batches to `submit`, and answers the others with an error."""

    def __init__(
        self,
        client: KafkaClient,
        producers: Producers,
        streams: StreamFinder,
        submit: Submit,
        *,
        fence: RollbackFence,
        births: Births,
        mappings: ReaderMappings,
        retry_ms: int,
        chance: Chance,
    ) -> None:
        self._client = client
        self._producers = producers
        self._streams = streams
        self._policy = streams.policy
        self._submit = submit
        self._fence = fence
        self._births = births
        self._mappings = mappings
        self._retry_ms = retry_ms
        self._chance = chance
        self._queues: dict[tuple[str, int], deque[tuple[CheckedBatch, Settled]]] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    def admit(self, batch: CheckedBatch, settled: Settled) -> None:
        """Check the batch and pass it on, now or when what is missing is known."""
        key = batch.edge, batch.header.producer_id
        queue = self._queues.get(key)
        if queue is not None:
            queue.append((batch, settled))
        elif self._is_known(batch) and not batch.may_have_births and not self._mappings.needs(batch):
            self._decide(batch, settled)
        else:
            self._queues[key] = deque([(batch, settled)])
            task = spawn_for_client(self._work(key), on_failure=lambda: self._give_up(key, INTERNAL_ERROR))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def close(self) -> None:
        """Stop asking the core. Waiting batches get no answer."""
        await cancel_and_wait(self._tasks)

    def _is_known(self, batch: CheckedBatch) -> bool:
        """Whether a decision needs nothing from the core."""
        owner = self._producers.owner(batch.header.producer_id)
        if owner is None:
            return False
        if owner != batch.edge or self._policy.refusal(batch.stream) is not None:
            return True
        partitions = self._client.partition_count(batch.stream)
        return (
            partitions is not None and batch.partition < partitions and self._streams.ownership.may_write(batch.stream)
        )

    def _decide(self, batch: CheckedBatch, settled: Settled) -> None:
        error = self._refusal(batch)
        if error is None:
            self._submit(batch, settled)
        else:
            settled(None, error)

    def _refusal(self, batch: CheckedBatch) -> AckError | None:
        owner = self._producers.owner(batch.header.producer_id)
        if owner is None:
            return refuse(UNKNOWN_PRODUCER, f"no edge was assigned the producer id {batch.header.producer_id}")
        if owner != batch.edge:
            return refuse(UNKNOWN_PRODUCER, f"the producer id {batch.header.producer_id} is not this edge's")
        error = check_stream(batch, self._policy)
        if error is not None:
            return error
        return check_partition(batch, self._client.partition_count(batch.stream) or 0)

    async def _work(self, key: tuple[str, int]) -> None:
        queue = self._queues[key]
        while queue:
            failure = None if self._is_known(queue[0][0]) else await self._ask(queue[0][0])
            if failure is None:
                if queue[0][0].may_have_births and self._refusal(queue[0][0]) is None:
                    await self._births.keep(queue[0][0])
                if self._refusal(queue[0][0]) is None:
                    await self._mappings.keep(queue[0][0])
                self._decide(*queue[0])
                queue.popleft()
                continue
            if not failure.retriable:
                queue.popleft()[1](None, failure)
                continue
            # The core does not answer, so the edge must send all of these batches again.
            self._give_up(key, failure)
            return
        del self._queues[key]

    def _give_up(self, key: tuple[str, int], failure: AckError) -> None:
        for _, settled in self._queues.pop(key, ()):
            settled(None, failure)

    async def _ask(self, batch: CheckedBatch) -> AckError | None:
        """Ask the core for what is missing; return an error if it does not answer in time, or the stream is refused."""
        failures = 0
        failure = AckError(code=ErrorCode.network_exception.name, reason="the core does not answer", retriable=True)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._retry_ms / 1000):
                while True:
                    try:
                        return await self._learn(batch)
                    except TidegateError as error:
                        code = error.code if isinstance(error, CoreRefused) else ErrorCode.network_exception
                        failure = AckError(code=code.name, reason=str(error), retriable=True)
                        failures += 1
                        await asyncio.sleep(RETRY_MS.jittered(failures, self._chance) / 1000)
        return failure

    async def _learn(self, batch: CheckedBatch) -> AckError | None:
        if self._producers.owner(batch.header.producer_id) is None:
            await self._producers.read_to_end()
        if self._producers.owner(batch.header.producer_id) != batch.edge:
            return None
        found = (await self._streams.find(batch.edge, [batch.stream]))[batch.stream]
        if isinstance(found, CoreRefused):
            raise found
        if isinstance(found, str):
            return refuse(STREAM_NOT_ALLOWED, found)
        # The stream may just have been created again. The edge would count this batch among the deleted ones.
        await self._fence.compare_topic_ids([batch.stream])
        return None
