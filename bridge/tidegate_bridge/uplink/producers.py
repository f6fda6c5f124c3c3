"""Records which edge owns each producer id, in a compacted topic and in a table in memory.

A bridge writes `producer id -> edge` before it gives the id to the edge. When it sees an unknown id, it reads the topic
to the end. So every bridge knows every id, and needs no storage of its own. The same records hold each producer's
progress (see `producer_progress`). The bridge that gives an edge a new id also retires that edge's old ones with
tombstones, so that the topic grows with the number of edges, and not with their restarts.
"""

from __future__ import annotations

import asyncio
import random
import sys
import time
from collections import OrderedDict, deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from itertools import islice
from typing import Final

from tidegate_bridge.errors import CoreRefused
from tidegate_bridge.kafka.api import TopicSpec
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.kafka.internal_streams import PROMPT_COMPACTION, CompactedWriter, StreamReader
from tidegate_bridge.kafka.shared_request import SharedRequest
from tidegate_bridge.uplink.producer_progress import ProducerRecord, Progress
from tidegate_wire.identifiers import Offset, ProducerId
from tidegate_wire.records import BatchError, BatchHeader
from tidegate_wire.uplink.event import PRODUCERS_STREAM
from tidegate_wire.uplink.json_fields import from_json, get
from tidegate_wire.uplink.resumption import Behind, Mark, Reach, StreamLog, compare

PRODUCERS_MAX: Final = 1_000_000
"""The most producer ids in the table, which take about 150 MB. The oldest are dropped first."""

EDGE_PRODUCERS_MAX: Final = 2_000
"""One edge's share of the table. When the table is full, edges with more than this lose their oldest ids first."""

RETENTION_MS: Final = 180 * 24 * 60 * 60 * 1000
"""Half a year, as long as cores remember producers; an edge offline for longer has to take a new producer id."""

TOPIC: Final = TopicSpec(
    partitions=1,
    configs={"cleanup.policy": "compact,delete", "retention.ms": str(RETENTION_MS)},
    configs_if_known=PROMPT_COMPACTION,
)

LOOK_S: Final = 0.5
"""How often a bridge looks for progress that is to be written."""

RECORDS_WRITTEN_AT_ONCE: Final = 25
"""The most records of progress in one look. Otherwise each batch would cause one after 10,000 edges have connected."""

EDGES_CHECKED_AT_ONCE: Final = 20
"""How many edges' old ids are checked in that time. After a whole fleet has restarted, the work is spread out."""


class ProducerTable:
    """Producer id to edge, in the order in which ids were learned; no I/O."""

    def __init__(
        self, producers_max: int = PRODUCERS_MAX, forgotten: Callable[[str, int], None] = lambda *_: None
    ) -> None:
        self._forgotten = forgotten
        self._producers_max = producers_max
        self._owners: OrderedDict[int, str] = OrderedDict()
        self._ids: dict[str, deque[int]] = {}
        """Each edge's producer ids, oldest first."""
        self._over_share: set[str] = set()

    def __len__(self) -> int:
        return len(self._owners)

    def owner(self, producer_id: int) -> str | None:
        """The edge that was given the id; None if the table does not know it."""
        return self._owners.get(producer_id)

    def learn(self, producer_id: int, edge: str) -> None:
        """Record that the id belongs to the edge. The first owner stays, because an id is issued only once."""
        if producer_id in self._owners:
            return
        self._owners[producer_id] = sys.intern(edge)
        own = self._ids.setdefault(edge, deque())
        own.append(producer_id)
        if len(own) > EDGE_PRODUCERS_MAX:
            self._over_share.add(edge)
        if len(self._owners) > self._producers_max:
            self.forget(self._ids[next(iter(self._over_share or self._owners.values()))][0])

    def forget(self, producer_id: int) -> None:
        """Drop an id, and call `forgotten(edge, producer_id)`."""
        if (edge := self._owners.pop(producer_id, None)) is not None:
            self._ids[edge].remove(producer_id)
            if len(self._ids[edge]) <= EDGE_PRODUCERS_MAX:
                self._over_share.discard(edge)
            if not self._ids[edge]:
                del self._ids[edge]
            self._forgotten(edge, producer_id)

    def learn_record(self, key: bytes | None, value: bytes | None) -> bool:
        """Learn from a record of the topic. Return False if the record can't be read."""
        if value is None:
            with suppress(ValueError):
                self.forget(int(key or b""))
            return True
        try:
            self.learn(int(key or b""), get(from_json(value, "producer"), "edge", str))
        except ValueError:
            return False
        return True


class Producers:
    """Keeps the producer table in sync with `tidegate.producers`."""

    def __init__(self, client: KafkaClient) -> None:
        self._client = client
        self._restarted: dict[str, None] = {}
        """The edges that got a new id, and whose old ids have not been checked since."""
        self._table = ProducerTable(forgotten=self._forgotten)
        self._reader = StreamReader(client, PRODUCERS_STREAM, TOPIC)
        self._writer = CompactedWriter(client, PRODUCERS_STREAM, chance=random.random, spec=TOPIC)
        self.progress = Progress(self._writer.put)
        self._reads: SharedRequest[None, None] = SharedRequest(lambda _: self._read())
        self._issues: SharedRequest[tuple[str, bytes], None] = SharedRequest(lambda new: self._writer.write(dict(new)))

    def owner(self, producer_id: int) -> str | None:
        """The edge that an id belongs to, as far as the topic was read."""
        return self._table.owner(producer_id)

    async def run(self, is_away: Callable[[str], bool]) -> None:
        """Write the producers' progress and retire old ids periodically, until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._writer.run())
            while True:
                await asyncio.sleep(LOOK_S)
                self.progress.write_due(time.monotonic(), is_away, RECORDS_WRITTEN_AT_ONCE)
                self._retire_finished()

    def _retire_finished(self) -> None:
        for edge in list(islice(self._restarted, EDGES_CHECKED_AT_ONCE)):
            del self._restarted[edge]
            for producer_id in self.progress.finished(edge, self._client.cluster_id):
                if self.owner(producer_id) == edge and self._writer.put(str(producer_id), None):
                    self._table.forget(producer_id)

    def _forgotten(self, edge: str, producer_id: int) -> None:
        self.progress.forget(edge, producer_id)

    async def flush(self) -> None:
        """Write all pending progress now.

        Raises:
            TidegateError: the core did not take it.
        """
        self.progress.write_due(time.monotonic(), is_away=lambda _: True)
        await self._writer.flush()

    async def behind(self, edge: str, logs: Mapping[str, StreamLog], topic_ids: Mapping[str, str]) -> dict[str, Behind]:
        """Find the streams in which the edge has delivered more than its log knows of, through any bridge.

        Raises:
            CoreUnreachable: the core does not answer.
        """
        if not any(log.first_unsent for log in logs.values()):
            return {}
        with suppress(CoreRefused):  # a bridge that may not read has said so at its start
            await self.read_to_end()
        found = {}
        for stream, reaches in self.progress.reaches(edge, self._client.cluster_id).items():
            if stream not in logs or compare(log := logs[stream], reaches.values()) is None:
                continue
            names = {epoch.name for epoch in log.epochs}
            checked = [
                await self._checked(stream, topic_ids.get(stream, ""), producer_id, reach)
                if names & {one.name for one in reach.epochs}
                else reach
                for producer_id, reach in reaches.items()
            ]
            if (behind := compare(log, checked)) is not None:
                found[stream] = behind
        return found

    async def _checked(self, stream: str, topic_id: str, producer_id: int, reach: Reach) -> Reach:
        """Verify a producer's progress.

        If the stream was restored or recreated, only the edge may still have the events.
        """
        marks, is_new = dict(reach.marks), reach.topic_id not in ("", topic_id)
        for partition, (sequence, offset) in reach.marks.items():
            if is_new or offset is None or not await self._has_batch(stream, partition, Offset(offset), producer_id):
                marks[partition] = Mark(sequence, None)
        return reach._replace(marks=marks)

    async def _has_batch(self, stream: str, partition: int, offset: Offset, producer_id: int) -> bool:
        """Return whether the core has the batch, or had it before retention or compaction.

        Without the right to read, only check that the log reaches that offset.
        """
        if partition >= (self._client.partition_count(stream) or 0):
            return False
        if offset >= await self._client.end_offset(stream, partition):
            return False
        with suppress(CoreRefused, BatchError):
            header = BatchHeader.parse((await self._client.fetch(stream, partition, offset)).records)
            return header.base_offset > offset or header.producer_id == producer_id
        return True

    async def close(self) -> None:
        """Stop reading and writing."""
        await self._reads.close()
        await self._issues.close()

    async def give_out(self, edge: str, streams: dict[str, Reach] | None = None) -> tuple[ProducerId, int]:
        """Issue a new producer id and its epoch. It is recorded as the edge's before this returns.

        Raises:
            CoreUnreachable: the core does not answer; the id, if there was one, is used by nobody.
            CoreRefused: the core refuses.
        """
        producer_id, producer_epoch = await self._client.init_producer_id()
        value = ProducerRecord(edge, time.time_ns() // 1_000_000, self._client.cluster_id, streams or {}).encode()
        await self._issues.ask([(str(producer_id), value)])
        self._table.learn(producer_id, edge)
        self.progress.learn(producer_id, value)
        self._restarted[edge] = None
        return producer_id, producer_epoch

    async def read_to_end(self) -> None:
        """Learn everything that was written before this call; calls made meanwhile share the next read.

        Raises:
            CoreUnreachable: the core does not answer.
            CoreRefused: the core refuses.
        """
        await self._reads.ask()

    async def _read(self) -> None:
        async for records in self._reader.read_on():
            for record in records:
                if not self._table.learn_record(record.key, record.value):
                    reason = "the key is not a producer id, or the value names no edge"
                    self._reader.skips.record(record, reason, "producer_record_unreadable")
                with suppress(ValueError):
                    self.progress.learn(int(record.key or b""), record.value or b"")
