"""Answers an edge's handshake: finds or creates its streams, checks its receipts, and issues a producer id.

The edge sends a `Hello`, and the bridge answers with a `Welcome`. Edges take turns in the order of their arrival. An
edge that waits repeats its `Hello` with a new token, and accepts only an answer to the newest. So the bridge keeps only
that one, at the place of the first, and answers it with the work that it has already done.
"""

import asyncio
import time
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import replace
from typing import Final, NamedTuple

import structlog

from tidegate_bridge.errors import Chance, CoreUnreachable
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.settings import BridgeSettings
from tidegate_bridge.uplink.allowance import Allowance
from tidegate_bridge.uplink.producers import Producers
from tidegate_bridge.uplink.receipt_checks import ReceiptChecks
from tidegate_bridge.uplink.rollback_fence import RollbackFence
from tidegate_bridge.uplink.stream_finder import StreamFinder
from tidegate_bridge.uplink.unanswered import HANDSHAKE, Unanswered
from tidegate_runtime.backoff import Backoff
from tidegate_runtime.tasks import cancel_and_wait, spawn_for_client
from tidegate_wire.errors import TidegateError
from tidegate_wire.uplink.messages import PARTITION_BATCHES_MAX, Feature, Hello, StreamInfo, Welcome
from tidegate_wire.uplink.resumption import Reach

EDGES_AT_ONCE_MAX: Final = 1_000
"""The most handshakes in progress. They share their requests to the core, and the other edges wait for their turn."""

EDGES_AT_FIRST: Final = 8
"""The limit until one handshake has succeeded, so that not every edge creates and checks the same streams."""

WAITING_BYTES_MAX: Final = 128 * 1024 * 1024
"""The memory for waiting handshakes, which holds about 40,000. Further ones are dropped, and their edges retry."""

TASK_BYTES: Final = 2_500
"""What a waiting handshake takes besides its `Hello`."""

STREAMS_MAX: Final = 1_000
"""The most streams of one edge, which is what a `Welcome` of less than 100 kB can name."""

ANSWER_MS: Final = 15_000
"""How long a handshake waits for the core. By then the edge has started a new one, unless it was asked to wait."""

PRODUCER_IDS_BURST: Final = 300
PRODUCER_IDS_PER_S: Final = 0.1
"""One edge's share of new producer ids. An edge needs one at each start, and one after each refused batch."""

RETRY_MS: Final = Backoff(first=100, longest=2_000)

EDGE_TOO_OLD: Final = "its edge is older than 0.2.0, and keeps its events until Tidegate is upgraded at the site"
"""Such an edge ignores `partition_batches_max`, so Apache Kafka could store its batches twice."""

_log = structlog.get_logger()

Answer = Callable[[Hello, Welcome], None]
"""Sends a `Welcome` with the token of that `Hello`."""


class _Waiting(NamedTuple):
    """An edge's newest `Hello`, until it is answered."""

    hello: Hello
    size_bytes: int
    received_s: float


class Handshakes:
    """Handles the handshakes of many edges concurrently."""

    def __init__(
        self,
        client: KafkaClient,
        producers: Producers,
        streams: StreamFinder,
        answer: Answer,
        *,
        checks: ReceiptChecks,
        fence: RollbackFence,
        settings: BridgeSettings,
        chance: Chance,
        unanswered: Unanswered,
        keeps_waiting: Callable[[str], bool],
    ) -> None:
        self._unanswered = unanswered
        self._keeps_waiting = keeps_waiting
        self._in_progress: OrderedDict[str, None] = OrderedDict()
        """The edges whose handshake has had a turn, and is not answered yet."""
        self._client = client
        self._producers = producers
        self._streams = streams
        self._checks = checks
        self._fence = fence
        self._answer = answer
        self._settings = settings
        self._bridge = settings.name
        self._producer_ids = Allowance(burst=PRODUCER_IDS_BURST, per_s=PRODUCER_IDS_PER_S)
        self._chance = chance
        self._waiting: dict[str, _Waiting] = {}
        self._waiting_bytes = 0
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._turns = asyncio.Semaphore(EDGES_AT_FIRST)
        self._further_turns = EDGES_AT_ONCE_MAX - EDGES_AT_FIRST

    @property
    def oldest_in_progress(self) -> str | None:
        """The edge whose handshake has waited longest for the core."""
        return next(iter(self._in_progress), None)

    def put(self, hello: Hello, size_bytes: int) -> bool:
        """Queue a `Hello` whose payload had this size. Return False if too many wait."""
        if self._waiting_bytes >= WAITING_BYTES_MAX:
            return False
        self._forget(hello.edge)
        waiting = self._waiting[hello.edge] = _Waiting(hello, size_bytes + TASK_BYTES, time.monotonic())
        self._waiting_bytes += waiting.size_bytes
        self._unanswered.greeted(hello, waiting.received_s)
        if hello.edge not in self._tasks:
            self._tasks[hello.edge] = spawn_for_client(self._work(hello.edge))
        return True

    async def close(self) -> None:
        """Stop answering."""
        await cancel_and_wait(self._tasks.values())

    def _forget(self, edge: str) -> None:
        if (waiting := self._waiting.pop(edge, None)) is not None:
            self._waiting_bytes -= waiting.size_bytes

    async def _work(self, edge: str) -> None:
        failures = 0
        try:
            while edge in self._waiting:
                if wait_s := self._share_wait_s(edge):
                    reason = (
                        f"the edge has used up its share of producer ids or of checks, and must wait {wait_s:.1f} s"
                    )
                    _log.warning("hello_delayed", edge=edge, reason=reason)
                    await asyncio.sleep(wait_s)
                try:
                    await self._take_turn(edge)
                except (TidegateError, TimeoutError) as error:
                    failures += 1
                    await self._wait_or_give_up(edge, failures, str(error) or "the core does not answer")
        finally:
            self._forget(edge)
            self._in_progress.pop(edge, None)
            self._unanswered.answered(edge, HANDSHAKE, time.monotonic())
            del self._tasks[edge]

    def _share_wait_s(self, edge: str) -> float:
        hello = self._waiting[edge].hello
        for_id_s = self._producer_ids.wait_s(edge, time.monotonic()) if hello.wants_producer_id else 0.0
        return max(for_id_s, self._checks.wait_s(edge) if hello.receipts else 0.0)

    async def _wait_or_give_up(self, edge: str, failures: int, reason: str) -> None:
        if time.monotonic() - self._waiting[edge].received_s >= ANSWER_MS / 1000 and not self._keeps_waiting(edge):
            _log.warning("hello_not_answered", edge=edge, after_ms=ANSWER_MS)
            self._forget(edge)
            return
        if failures == 1:
            _log.warning("hello_delayed", edge=edge, reason=reason)
        await asyncio.sleep(RETRY_MS.jittered(failures, self._chance) / 1000)

    async def _take_turn(self, edge: str) -> None:
        async with self._turns, asyncio.timeout(ANSWER_MS / 1000):
            if self._share_wait_s(edge):  # a newer `Hello` has come during the wait
                return
            hello = self._waiting[edge].hello
            self._in_progress[edge] = None
            welcome = await self._welcome(hello)
        del self._in_progress[edge]
        for _ in range(self._further_turns):
            self._turns.release()
        self._further_turns = 0
        newest = self._waiting[edge].hello
        if newest is hello or replace(newest, session=hello.session) == hello:
            self._forget(edge)
            hello = newest
        self._answer(hello, welcome)
        self._fence.greeted(hello, has_verdicts=bool(welcome.verdicts))
        _log.info(
            "edge_welcomed",
            edge=edge,
            producer_id=welcome.producer_id,
            streams=len(welcome.streams),
            refused=welcome.refused_streams,
        )

    async def _welcome(self, hello: Hello) -> Welcome:
        names = hello.streams[:STREAMS_MAX]
        is_supported = Feature.PARTITION_WINDOW in hello.features
        found = await self._streams.find(hello.edge, names) if is_supported else dict.fromkeys(names, EDGE_TOO_OLD)
        streams = [StreamInfo(name=name, partitions=count) for name, count in found.items() if isinstance(count, int)]
        refused = {name: str(refusal) for name, refusal in found.items() if not isinstance(refusal, int)}
        partition_batches_max = await self._partition_batches_max() if streams else 1
        producer_id, producer_epoch = None, -1
        partitions = {info.name: info.partitions for info in streams}
        logs = {name: log for name, log in hello.logs.items() if name in partitions}
        has_receipts = Feature.RECEIPTS in hello.features  # an edge of 0.3.0 has none, and may return with a backlog
        topic_ids = await self._topic_ids(list(partitions if has_receipts else logs))
        await self._fence.settle()
        losses = self._fence.batches.losses
        behind, inherited = await self._producers.behind(hello.edge, logs, topic_ids)
        verdicts = await self._checks.check(hello, partitions, topic_ids) if has_receipts else {}
        if hello.wants_producer_id and not behind:
            reaches = {
                name: Reach(log.epochs, partitions[name] if log.by_device else 0, {}, topic_ids.get(name, ""))
                for name, log in logs.items()
            }
            used = {receipt.producer_id for stream in hello.receipts.values() for receipt in stream.receipts}
            producer_id, producer_epoch = await self._producers.give_out(hello.edge, reaches, used)
            self._producer_ids.take(hello.edge, time.monotonic())
        if self._fence.batches.losses != losses:
            raise CoreUnreachable("the core has lost events during the handshake")
        known_ids = {name: stream.topic_id for name, stream in hello.receipts.items()}
        return Welcome(
            session=hello.session,
            producer_id=producer_id,
            producer_epoch=producer_epoch,
            streams=tuple(streams),
            refused_streams=refused,
            batch_bytes_max=self._settings.batch_bytes_max,
            window_batches_max=self._settings.window_batches_max,
            partition_batches_max=partition_batches_max,
            bridge=self._bridge,
            cluster=self._client.cluster_id,
            behind=behind,
            topic_ids={name: one for name, one in topic_ids.items() if has_receipts and one != known_ids.get(name, "")},
            verdicts=verdicts,
            inherited=inherited if has_receipts else {},
        )

    async def _topic_ids(self, streams: list[str]) -> dict[str, str]:
        """Return the ids of streams that exist. They are empty if the cluster has none."""
        topics = (await self._client.describe_ids(streams)).topics if streams else {}
        if missing := [name for name in streams if name not in topics]:
            raise CoreUnreachable(f"a node does not know the stream {missing[0]} yet")
        topic_ids = {name: topics[name].topic_id for name in streams}
        self._fence.note_topic_ids(topic_ids)
        return topic_ids

    async def _partition_batches_max(self) -> int:
        """Return how many batches of a partition may be in flight.

        After a restart, Apache Kafka recognises only a producer's last batch. The built-in core recognises all.
        """
        if self._settings.partition_batches_max is not None:
            return self._settings.partition_batches_max
        return PARTITION_BATCHES_MAX if await self._client.is_built_in_core() else 1
