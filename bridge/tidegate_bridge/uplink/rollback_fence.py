"""Notices that the cluster was rolled back, or a stream was deleted, while edges stayed connected (ADR 0054).

After a new connection, leader or leader epoch, the bridge produces nothing to a partition until it has found its newest
acknowledged batch again (see `newest_batches`). If the batch is lost, every edge must repeat its handshake first, so
that what it resends is not overtaken. After an ordinary failover, edges notice nothing.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

import structlog

from tidegate_bridge.errors import CoreUnreachable
from tidegate_bridge.kafka.batch_lookup import BatchLookup
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.kafka.shared_request import SharedRequest
from tidegate_bridge.status.edge_roster import EdgeRoster
from tidegate_bridge.uplink.batch_checks import CheckedBatch
from tidegate_bridge.uplink.held_edges import HeldEdges
from tidegate_bridge.uplink.newest_batches import Key, NewestBatches, doubted_streams
from tidegate_wire.errors import TidegateError
from tidegate_wire.kafka.batch_lookup import Probe
from tidegate_wire.kafka.messages import ErrorCode, MessageError
from tidegate_wire.uplink.messages import Feature, Hello

TICK_S: Final = 0.25

POLL_S: Final = 10.0
"""How often the topic ids and leader epochs are compared, so that a change is noticed for idle edges too."""

PATIENCE_S: Final = 5.0
"""How long handshakes and status reports wait for a partition that can't be verified. Its own batches always wait."""

STREAMS_KEPT_MAX: Final = 16
NAME_CHARS_MAX: Final = 64
"""An edge with more streams, or with longer names, is held whichever stream is deleted."""

_log = structlog.get_logger()


@dataclass(frozen=True, slots=True, kw_only=True)
class Host:
    """What the fence needs from the rest of the bridge."""

    roster: EdgeRoster | None
    """Behind a broker, it shows the edges that can reach this bridge after a handshake with another one."""
    on_loss: Callable[[bool], None]
    """Called when the edges are held: with True after a rollback, and with False if a stream is gone."""
    ask_for_check: Callable[[str], None]
    ask_for_report: Callable[[str], None]


class RollbackFence:
    """Verifies partitions, and holds edges. `run` does so for idle partitions too."""

    def __init__(self, client: KafkaClient, lookup: BatchLookup, host: Host) -> None:
        self.edges = HeldEdges(is_behind_broker=host.roster is not None)
        self.batches = NewestBatches(client.tenure)
        self._client = client
        self._lookup = lookup
        self._host = host
        self._settled_at = -1
        """The client's `changes` when all partitions were last verified."""
        self._unsettled_s: float | None = None
        self._verifying: dict[Key, SharedRequest[None, None]] = {}
        self._all: SharedRequest[None, None] = SharedRequest(lambda _: self._verify_all())

    # --- what the bridge learns

    def stored(self, batch: CheckedBatch, offset: int) -> None:
        """Note a batch that the cluster has acknowledged."""
        header = batch.header
        self.batches.note(
            Probe(batch.stream, batch.edge, batch.partition, header.producer_id, offset, header.base_sequence)
        )

    async def found(self, probe: Probe) -> None:
        """Note a receipt's batch. The cluster must have confirmed it, because an invented one would hold all edges.

        Raises:
            TidegateError: the batch that it replaces can't be verified.
        """
        if self.batches.is_newer(probe):
            await self.verify(probe.stream, probe.partition)
            self.batches.note(probe._replace(is_owner=False))  # a rolled-back cluster may issue the producer id again

    def greeted(self, hello: Hello, *, has_verdicts: bool) -> None:
        """Release an edge that has got its `Welcome`. The core may lack its last status report.

        Until a verdict reaches the edge, its reports count the lost events as delivered. So it is held once more.
        """
        if has_verdicts and self.edges.extend_once(hello.edge):
            return
        was_held = self.edges.is_held(hello.edge)
        is_few = len(hello.streams) <= STREAMS_KEPT_MAX and all(len(name) <= NAME_CHARS_MAX for name in hello.streams)
        self.edges.greeted(
            hello.edge, hello.streams if is_few else None, has_receipts=Feature.RECEIPTS in hello.features
        )
        if was_held:
            self._host.ask_for_report(hello.edge)

    def note_topic_ids(self, topic_ids: Mapping[str, str | None]) -> None:
        """Compare the streams' topic ids with the known ones. None means that the stream does not exist."""
        for stream in self.batches.note_topic_ids(topic_ids):
            self._hold(stream, "the stream was deleted, or the cluster was restored without it", is_rolled_back=False)

    async def compare_topic_ids(self, streams: Iterable[str]) -> None:
        """Ask for the streams' topic ids, and hold the edges of each stream that was deleted or replaced.

        Raises:
            CoreUnreachable: no node answers.
        """
        names = list(streams)
        cluster = await self._client.describe_ids(names)
        gone = [name for name in names if cluster.error_of(name) is ErrorCode.unknown_topic_or_partition]
        found = {name: cluster.topics[name] for name in names if name in cluster.topics}
        self.batches.note_missing(gone)
        self.note_topic_ids({name: topic.topic_id for name, topic in found.items()} | dict.fromkeys(gone))
        if lost := self.batches.note_partition_counts({name: len(topic.partitions) for name, topic in found.items()}):
            self._hold(lost.stream, f"partition {lost.partition} no longer exists", is_rolled_back=True)

    # --- what waits for it

    def arrived(self, batch: CheckedBatch) -> None:
        """Stamp a batch. A bridge that has just started can't tell whether the cluster was restored meanwhile."""
        batch.generation = self.edges.generation
        if self._host.roster is not None and self.edges.is_stranger(batch.edge, time.monotonic()):
            state = self._host.roster.state_of(batch.edge)
            if state is not None and state.figures.has_receipts:
                self.edges.meet([batch.edge])
                self.edges.hold([batch.edge])

    def refuses(self, batch: CheckedBatch) -> bool:
        """Whether a batch must be answered with `MUST_CHECK`, and not be produced."""
        return self.edges.refuses(batch.edge, batch.generation)

    async def verify(self, stream: str, partition: int) -> None:
        """Verify a partition, and hold the edges if it has lost a batch.

        Raises:
            TidegateError: its leader does not answer.
        """
        if not self.batches.is_verified(*(key := (stream, partition))):
            if key not in self._verifying:
                self._verifying[key] = SharedRequest(lambda _: self._verify_one(key))
            await self._verifying[key].ask()

    async def settle(self) -> None:
        """Wait until all partitions are verified, or for `PATIENCE_S` since the first of them could not be.

        Raises:
            CoreUnreachable: no node answers.
        """
        while self.batches.newest and self._settled_at != self._client.changes:
            if self._unsettled_s is None:
                self._unsettled_s = time.monotonic()
            if (left_s := self._unsettled_s + PATIENCE_S - time.monotonic()) <= 0:
                return
            try:
                async with asyncio.timeout(left_s):
                    await self._all.ask()
            except TidegateError, MessageError, TimeoutError:
                if not self._client.connections:  # the wait starts when the cluster is back
                    self._unsettled_s = None
                    raise CoreUnreachable("the core does not answer") from None
                await asyncio.sleep(TICK_S / 5)

    async def settle_for(self, stream: str) -> None:
        """Connect to the leader of an internal stream and `settle`, so that the next write can't miss a rollback."""
        await (self._client.leader(stream, 0) if self._client.partition_count(stream) else self._client.refresh(()))
        await self.settle()

    async def run(self) -> None:
        """Work until cancelled."""
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._repeat(self._poll, POLL_S))
                group.create_task(self._repeat(self._verify_if_changed, TICK_S))
                while True:
                    await asyncio.sleep(TICK_S)
                    for edge in self.edges.release_due(time.monotonic()):
                        self._host.ask_for_report(edge)
                    for edge in self.edges.to_ask(time.monotonic(), TICK_S):
                        self._host.ask_for_check(edge)
        finally:
            await asyncio.gather(*(one.close() for one in (self._all, *self._verifying.values())))

    @staticmethod
    async def _repeat(step: Callable[[], Awaitable[None]], pause_s: float) -> None:
        while True:
            await asyncio.sleep(pause_s)
            with suppress(TidegateError, MessageError):  # the client logs an outage
                await step()

    async def _verify_if_changed(self) -> None:
        if not self._client.connections:
            self._unsettled_s = None
        elif self._settled_at != self._client.changes or self.batches.postponed(is_urgent=True):
            await self._all.ask()

    async def _poll(self) -> None:
        if streams := self.batches.topic_ids.keys() | {stream for stream, _ in self.batches.newest}:
            await self.compare_topic_ids(streams)
            await self._client.refresh(streams)
        if keys := self.batches.postponed(is_urgent=False):
            await self._verify(keys)

    # --- verifying

    async def _verify_one(self, key: Key) -> None:
        if not self.batches.is_verified(*key):
            await self._verify([key])

    async def _verify_all(self) -> None:
        changes = self._client.changes
        if keys := self.batches.unverified():
            await self._verify(keys)
        self._settled_at, self._unsettled_s = changes, None

    async def _verify(self, keys: list[Key]) -> None:
        lookup = self.batches.begin(keys)
        probes = lookup.probes()
        answers = dict(zip(probes, await self._lookup.find_all(probes), strict=True))
        if doubted := doubted_streams(answers):
            await self.compare_topic_ids(doubted)
        if lost := self.batches.note_answers(lookup, answers):
            reason = f"partition {lost.partition} has lost the batch at offset {lost.offset}"
            self._hold(lost.stream, reason, is_rolled_back=True)
        self.edges.hold(self.batches.take_checkable_edges(lookup, answers))
        for answer in answers.values():
            if isinstance(answer, CoreUnreachable) and self.batches.losses == lookup.losses:
                raise answer

    def _hold(self, stream: str, reason: str, *, is_rolled_back: bool) -> None:
        self.edges.meet(self._host.roster.with_receipts() if self._host.roster else ())
        edges = self.edges.writers_of(None if is_rolled_back else stream)
        self.edges.hold(edges)
        _log.warning("core_lost_events", stream=stream, reason=reason, edges_to_check=len(edges))
        self._host.on_loss(is_rolled_back)
