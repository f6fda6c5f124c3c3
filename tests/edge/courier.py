"""Provides a minimal uplink that takes events out of a log, and a core that deduplicates as Apache Kafka does."""

import shutil
from collections import defaultdict, deque
from functools import partial

from tests.edge.support import EDGE
from tidegate_edge.event_log import AddBatchSet, SettleBatchSet, TakeProducer
from tidegate_edge.event_log.opening import FILE_NAME
from tidegate_edge.uplink.encoder import BatchEncoder
from tidegate_edge.uplink.outputs import BuildBatchSet
from tidegate_wire.records import BatchHeader, read_records


class Core:
    """Knows a producer's last five batches; any other that is not the next one fails the test."""

    def __init__(self):
        self.records = defaultdict(list)
        self._last = defaultdict(partial(deque, maxlen=5))

    def produce(self, stream, partition, record_batch):
        header = BatchHeader.parse(record_batch)
        last = self._last[header.producer_id, stream, partition]
        if record_batch not in last:
            following = BatchHeader.parse(last[-1]).last_sequence + 1 if last else 0
            assert header.base_sequence == following, "out of order: the edge can't know whether it is stored"
            last.append(record_batch)
            self.records[stream] += read_records(record_batch)

    def sequences(self, stream="events"):
        return [int(record.headers[2][1]) for record in self.records[stream]]


class Courier:
    def __init__(self, log, produce, partitions=1):
        self.log, self.produce, self.partitions = log, produce, partitions
        self.encoder = BatchEncoder(EDGE)
        self.bases = defaultdict(dict)

    async def start(self):
        """Send what was in flight, then take a new producer id."""
        for batch in self.log.batches:
            await self.send(batch)
        for cut in dict.fromkeys(batch.cut for batch in self.log.batches):
            await self.log.change(SettleBatchSet(cut=cut))
        await self.take_producer()
        return self

    async def take_producer(self):
        self.bases.clear()
        held = self.log.stats.producer
        await self.log.change(TakeProducer(producer_id=held.producer_id + 1 if held else 1, producer_epoch=0))

    async def send(self, batch, records_max=None):
        again = partial(self.encoder.again, batch, records_max=records_max)
        span = batch.stream, batch.first_sequence, batch.last_sequence
        self.produce(batch.stream, batch.partition, await self.log.read(*span, again, rows_max=2**62, bytes_max=2**62))

    async def cut(self, stream="events", target_bytes=100_000, *, sends=True):
        first = self.log.stats.streams[stream].first_unbatched
        common = {
            "stream": stream,
            "producer_id": self.log.stats.producer.producer_id,
            "producer_epoch": 0,
            "target_bytes": target_bytes,
        }
        wanted = BuildBatchSet(
            **common,
            partitions=self.partitions,
            by_device=self.partitions > 1,
            base_sequences=self.bases[stream],
            rows_max=10_000,
            batch_bytes_max=2**24,
        )
        async with self.log.cutting(stream):
            made = await self.log.read(
                stream, first, 2**62, partial(self.encoder.cut, wanted), rows_max=10_000, bytes_max=target_bytes
            )
        batches = await self.log.change(
            AddBatchSet(
                **common,
                read_from=first,
                first_sequence=made.first_sequence,
                last_sequence=made.last_sequence,
                device_partitions=self.partitions if wanted.by_device else 0,
                batches=made.batches,
            )
        )
        for batch in made.batches:
            assert len(batch.record_batch) <= target_bytes or made.first_sequence == made.last_sequence
            self.bases[stream][batch.partition] = batch.base_sequence + batch.record_count
            if sends:
                self.produce(stream, batch.partition, batch.record_batch)
        return batches

    async def drain(self):
        for stream in self.log.stats.streams:
            while self.log.stats.streams[stream].unbatched:
                await self.log.change(SettleBatchSet(cut=(await self.cut(stream))[0].cut))


async def drained(log, core=None):
    """A core with all that the log had."""
    core = core or Core()
    await (await Courier(log, core.produce).start()).drain()
    assert log.stats.events == 0
    return core


def crashed(directory, copy):
    """The files as a kill -9 would leave them now, between two transactions."""
    copy.mkdir()
    for name in (FILE_NAME, f"{FILE_NAME}-wal"):
        shutil.copy(directory / name, copy / name)
    return copy
