"""Records which edge owns each producer id, in a compacted topic and in a table in memory.

A bridge writes `producer id -> edge` before it gives the id to the edge. When it sees an unknown id, it reads the topic
to the end. So every bridge knows every id, and needs no storage of its own. The same records hold each producer's
progress (see `producer_progress`). The bridge that gives an edge a new id also retires that edge's old ones with
tombstones, so that the topic grows with the number of edges, and not with their restarts.
"""

import asyncio
import random
import sys
import time
from collections.abc import Awaitable, Callable, Container, Iterable, Mapping
from contextlib import suppress
from itertools import islice
from typing import Final

import structlog

from tidegate_bridge.errors import CoreRefused
from tidegate_bridge.kafka.batch_lookup import BatchLookup
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.kafka.internal_streams import CompactedWriter, StreamReader
from tidegate_bridge.kafka.limits import change_topic_setting, read_topic_settings
from tidegate_bridge.kafka.shared_request import SharedRequest
from tidegate_bridge.uplink.batch_checks import CheckedBatch
from tidegate_bridge.uplink.producer_progress import (
    RECORDS_OF_EDGE_MAX,
    SUCCESSORS_MIN,
    ProducerRecord,
    ProgressTracker,
)
from tidegate_runtime.kafka_client.topic_settings import RETENTION
from tidegate_wire.errors import TidegateError
from tidegate_wire.fleet_size import SITES_MAX
from tidegate_wire.identifiers import ProducerId
from tidegate_wire.internal_streams import SITE_OFFLINE_MS_MAX
from tidegate_wire.kafka.batch_lookup import Location, Place, Probe
from tidegate_wire.kafka.messages import MessageError
from tidegate_wire.uplink.event import PRODUCERS_STREAM
from tidegate_wire.uplink.json_fields import from_json, get
from tidegate_wire.uplink.receipts import SAMPLES_MAX, Receipt, Sample, StreamReceipts
from tidegate_wire.uplink.resumption import Behind, Mark, Reach, StreamLog, compare

PRODUCERS_MAX: Final = (SUCCESSORS_MIN + 3) * SITES_MAX
"""The most producer ids in the table, which take about 200 MB. The oldest are dropped first."""

EDGE_PRODUCERS_MAX: Final = 2_000
"""One edge's share of the table. When the table is full, edges with more than this lose their oldest ids first."""

EARLIER_RETENTION: Final = str(180 * 86_400_000)
"""The `retention.ms` with which earlier versions created the topic. A bridge raises it."""

RAISE_AGAIN_S: Final = 3_600.0
"""The pause after the core has refused that. A node of an earlier version does, until it is upgraded."""

LOOK_S: Final = 0.5
"""How often a bridge looks for progress that is to be written."""

RECORDS_WRITTEN_AT_ONCE: Final = 25
"""The most records of progress in one look. Otherwise each batch would cause one after 10,000 edges have connected."""

EDGES_CHECKED_AT_ONCE: Final = 20
"""How many edges' old ids are checked in that time. After a whole fleet has restarted, the work is spread out."""

EDGES_DECODED_AT_ONCE: Final = 500
"""Events wait for the event loop meanwhile."""

_HAD: Final = (Place.PRESENT, Place.DELETED)
"""An edge drops the events that it is told are delivered, so a batch that the bridge may not read does not count."""

_log = structlog.get_logger()


class ProducerTable:
    """Producer id to edge, in the order in which ids were learned; no I/O."""

    def __init__(
        self, producers_max: int = PRODUCERS_MAX, forgotten: Callable[[str, int], None] = lambda *_: None
    ) -> None:
        self._forgotten = forgotten
        self._producers_max = producers_max
        self._owners: dict[int, str] = {}
        self._ids: dict[str, list[int]] = {}
        """Each edge's producer ids, oldest first."""
        self._over_share: set[str] = set()

    def __len__(self) -> int:
        return len(self._owners)

    def owner(self, producer_id: int) -> str | None:
        """The edge that was given the id; None if the table does not know it."""
        return self._owners.get(producer_id)

    def older_ids(self, edge: str, kept: int) -> list[int]:
        """Return an edge's ids, except for the newest `kept`."""
        return self._ids.get(edge, [])[:-kept]

    def learn(self, producer_id: int, edge: str) -> None:
        """Record that the id belongs to the edge. The first owner stays, because an id is issued only once."""
        if producer_id in self._owners:
            return
        self._owners[producer_id] = edge = sys.intern(edge)
        own = self._ids.setdefault(edge, [])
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

    def __init__(
        self, client: KafkaClient, lookup: BatchLookup, end_offsets: Callable[[str], tuple[int, ...]] = lambda _id: ()
    ) -> None:
        """`end_offsets(topic_id)` returns offsets that a topic's partitions have reached, or nothing."""
        self._client = client
        self._lookup = lookup
        self._end_offsets = end_offsets
        self._restarted: dict[str, None] = {}
        """The edges that got a new id, and whose old ids have not been checked since."""
        self._table = ProducerTable(forgotten=self._forgotten)
        self._next_table: ProducerTable | None = None
        """While the topic is read again, the table that will replace `_table`."""
        self._reader = StreamReader(client, PRODUCERS_STREAM, self._start_again)
        self._writer = CompactedWriter(client, PRODUCERS_STREAM, chance=random.random)
        self.progress = ProgressTracker(self._writer.put)
        self._reads: SharedRequest[None, None] = SharedRequest(lambda _: self._read())
        self._issues: SharedRequest[tuple[str, bytes], None] = SharedRequest(lambda new: self._writer.write(dict(new)))

    def owner(self, producer_id: int) -> str | None:
        """The edge that an id belongs to, as far as the topic was read."""
        return self._table.owner(producer_id)

    async def granted_topics(self) -> set[tuple[str, str]]:
        """Return the name and id of each topic that a producer id was issued for. Raises like `read_to_end`."""
        await self.read_to_end()
        edges, topics = self.progress.edges(), set[tuple[str, str]]()
        for first in range(0, len(edges), EDGES_DECODED_AT_ONCE):
            topics |= self.progress.topics(edges[first : first + EDGES_DECODED_AT_ONCE])
            await asyncio.sleep(0)
        return topics

    def forget_history(self, *, is_rolled_back: bool) -> None:
        """Read the topic again before the next decision, because the cluster may have lost records of it."""
        self._reader.follower.restart()
        self._writer.discard()
        if is_rolled_back:
            self.progress.forget_unwritten()

    def _start_again(self) -> None:
        self._next_table = ProducerTable(forgotten=self._forgotten)
        self._writer.discard()
        self.progress.forget_records()

    async def run(self, is_away: Callable[[str], bool], settle: Callable[[], Awaitable[None]]) -> None:
        """Write the producers' progress and retire old ids periodically, until cancelled.

        `settle` returns when a rollback of the cluster would have been noticed.
        """

        async def before_flush() -> None:
            await settle()
            await self.read_if_allowed()

        self._writer.before_flush = before_flush
        async with asyncio.TaskGroup() as group:
            group.create_task(self._writer.run())
            group.create_task(self._raise_retention())
            while True:
                await asyncio.sleep(LOOK_S)
                if self._next_table is None:
                    self.progress.write_due(time.monotonic(), is_away, RECORDS_WRITTEN_AT_ONCE)
                    self._retire_finished()

    async def _raise_retention(self) -> None:
        call = self._client.call_any
        while True:
            pause_s = LOOK_S
            try:
                if self._client.partition_count(PRODUCERS_STREAM) is not None:
                    settings = (await read_topic_settings(call, [PRODUCERS_STREAM])).get(PRODUCERS_STREAM)
                    if settings and settings.get(RETENTION) == EARLIER_RETENTION:
                        await change_topic_setting(call, PRODUCERS_STREAM, RETENTION, str(SITE_OFFLINE_MS_MAX))
                    if settings is not None:
                        return
            except CoreRefused as error:
                pause_s = RAISE_AGAIN_S
                _log.warning(
                    "core_limit",
                    limit=f"a site that is offline for 180 days may store its last batches twice: {error}",
                    remedy=f"run `tidegate stream alter {PRODUCERS_STREAM} --force "
                    f"--retention {SITE_OFFLINE_MS_MAX // 86_400_000}d`",
                )
            except TidegateError, MessageError:  # the client logs an outage
                pass
            await asyncio.sleep(pause_s)

    def _retire_finished(self) -> None:
        for edge in list(islice(self._restarted, EDGES_CHECKED_AT_ONCE)):
            del self._restarted[edge]
            finished = self.progress.finished(edge, self._client.cluster_id)
            for producer_id in (*finished, *self._table.older_ids(edge, RECORDS_OF_EDGE_MAX)):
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

    async def behind(
        self, edge: str, logs: Mapping[str, StreamLog], topic_ids: Mapping[str, str]
    ) -> tuple[dict[str, Behind], dict[str, StreamReceipts]]:
        """Find the streams in which the edge has delivered more than its log knows of, through any bridge.

        Also return receipts for those deliveries.

        Raises:
            CoreUnreachable: the core does not answer.
        """
        if not any(log.first_unsent for log in logs.values()):
            return {}, {}
        await self.read_if_allowed()
        found, inherited = {}, {}
        for stream, reaches in self.progress.reaches(edge, self._client.cluster_id).items():
            if stream not in logs or compare(log := logs[stream], reaches.values()) is None:
                continue
            names, topic_id = {epoch.name for epoch in log.epochs}, topic_ids.get(stream, "")
            checked, receipts = [], []
            for producer_id, reach in reaches.items():
                is_related = bool(names & {one.name for one in reach.epochs})
                # A log without a backlog names no epoch that it shares, but it needs the receipts all the same.
                is_needed = is_related or any(mark.sequence >= log.first_unsent for mark in reach.marks.values())
                located = await self._locate(edge, stream, topic_id, producer_id, reach) if is_needed else {}
                marks = {
                    partition: mark
                    if partition in located and located[partition].place in _HAD
                    else Mark(mark.sequence, None)
                    for partition, mark in reach.marks.items()
                }
                checked.append(reach._replace(marks=marks))
                receipts += _receipts_for(producer_id, marks, located)
            if (behind := compare(log, checked)) is not None:
                found[stream] = behind
                receipts.sort(key=lambda receipt: receipt.samples[0].offset)
                inherited[stream] = receipts
        share = SAMPLES_MAX // 2 // max(1, len(inherited))
        return found, {
            name: StreamReceipts(topic_ids.get(name, ""), tuple(some[-share:]))
            for name, some in inherited.items()
            if some
        }

    def is_last_recorded(self, batch: CheckedBatch) -> bool:
        """Whether the progress that this bridge knows of ends with this batch. `position` verifies it."""
        reach = self.progress.reach(batch.edge, batch.header.producer_id, batch.stream, self._client.cluster_id)
        return reach is not None and reach.marks.get(batch.partition, Mark(-1, None)).sequence == batch.last_sequence

    async def position(self, batch: CheckedBatch) -> tuple[Mark | None, int]:
        """Return the progress of a batch's producer in its partition, and an offset before its first batch.

        The mark has no offset if the core is known to have lost that batch.

        Raises:
            CoreUnreachable, CoreRefused: the core does not answer.
        """
        await self.read_to_end()
        edge, producer_id, stream, partition = batch.edge, batch.header.producer_id, batch.stream, batch.partition
        if (reach := self.progress.reach(edge, producer_id, stream, self._client.cluster_id)) is None:
            return None, 0
        topic_id = (await self._client.topic_ids([stream])).get(stream, "")
        if (mark := reach.marks.get(partition)) is not None:
            located = await self._locate(edge, stream, topic_id, producer_id, reach._replace(marks={partition: mark}))
            if partition not in located or located[partition].place is Place.LOST:
                mark = Mark(mark.sequence, None)
        return mark, self.floor(edge, producer_id, stream, partition, topic_id)

    def floor(self, edge: str, producer_id: int, stream: str, partition: int, topic_id: str) -> int:
        """Return an offset before a producer's first batch in a partition."""
        reach = self.progress.reach(edge, producer_id, stream, self._client.cluster_id)
        is_known = reach is not None and reach.topic_id == topic_id and partition < len(reach.floors)
        return reach.floors[partition] if reach is not None and is_known else 0

    async def _locate(
        self, edge: str, stream: str, topic_id: str, producer_id: int, reach: Reach
    ) -> dict[int, Location]:
        """Look up the batches that a producer's progress names, unless their stream or partition was replaced."""
        count = (self._client.partition_count(stream) or 0) if reach.topic_id in ("", topic_id) else 0
        probes = [
            Probe(stream, edge, partition, producer_id, offset)
            for partition, (_, offset) in reach.marks.items()
            if offset is not None and partition < count
        ]
        located = {}
        for probe, location in zip(probes, await self._lookup.find_all(probes), strict=True):
            if isinstance(location, TidegateError):
                raise location
            located[probe.partition] = location
        return located

    async def close(self) -> None:
        """Stop reading and writing."""
        await self._reads.close()
        await self._issues.close()

    async def give_out(
        self, edge: str, streams: dict[str, Reach] | None = None, used: Container[int] = ()
    ) -> tuple[ProducerId, int]:
        """Issue a new producer id and its epoch. It is recorded as the edge's before this returns.

        A cluster that was rolled back may issue an id again. Those in `used` are skipped.

        Raises:
            CoreUnreachable: the core does not answer; the id, if there was one, is used by nobody.
            CoreRefused: the core refuses.
        """
        producer_id, producer_epoch = await self._client.init_producer_id()
        while producer_id in used:
            producer_id, producer_epoch = await self._client.init_producer_id()
        streams = {name: one._replace(floors=self._end_offsets(one.topic_id)) for name, one in (streams or {}).items()}
        value = ProducerRecord(edge, time.time_ns() // 1_000_000, self._client.cluster_id, streams).encode()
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

    async def learn_owners(self, producer_ids: Iterable[int]) -> None:
        """Make `owner` right for these ids. Usually that needs no request."""
        is_trusted = self._reader.follower.is_trusted(self._client.tenure) and self._next_table is None
        if not is_trusted or None in map(self.owner, producer_ids):
            await self.read_if_allowed()

    async def read_if_allowed(self) -> None:
        """Call `read_to_end`. A bridge that may not read has logged that at its start, and goes on without."""
        with suppress(CoreRefused):
            await self.read_to_end()

    async def _read(self) -> None:
        async for records in self._reader.read_on():
            table = self._table if self._next_table is None else self._next_table
            retired = self._writer.pending_deletions()
            for record in records:
                if record.key in retired:  # learned again, it would count as its edge's newest id
                    continue
                if not table.learn_record(record.key, record.value):
                    reason = "the key is not a producer id, or the value names no edge"
                    self._reader.skips.record(record, reason, "producer_record_unreadable")
                with suppress(ValueError):
                    self.progress.learn(int(record.key or b""), record.value or b"")
        if self._next_table is not None:
            self._table, self._next_table = self._next_table, None


def _receipts_for(producer_id: int, marks: Mapping[int, Mark], located: Mapping[int, Location]) -> list[Receipt]:
    """Return a receipt for each of a producer's last batches that is still in its partition."""
    return [
        Receipt(partition, producer_id, one.base_sequence + one.record_count, (Sample(one.base_sequence, offset),))
        for partition, one in located.items()
        if one.place is Place.PRESENT and (offset := marks[partition].offset) is not None
    ]
