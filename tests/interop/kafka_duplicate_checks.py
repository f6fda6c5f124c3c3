"""Checks that a batch is stored once, through any bridge, although Apache Kafka has forgotten its producer."""

import asyncio
from random import Random

from structlog.testing import capture_logs

from tests.bridge.batches import cut
from tests.bridge.conftest import stop
from tests.bridge.fake_edge import FakeEdge
from tests.bridge.real_site import InProcessRig
from tests.edge.support import event
from tests.sdk.streams import Core
from tests.support.waiting import until
from tidegate_bridge.kafka import batch_search
from tidegate_bridge.kafka import client as kafka_client
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.uplink.batch_intake import BatchIntake
from tidegate_bridge.uplink.producer_progress import ProgressTracker


async def kafka_forgets(address, stream, partition=1):
    """Return when Kafka has stored an old batch twice, and so has forgotten all producers of old batches."""
    client = KafkaClient([address], request_timeout_ms=30_000, chance=Random(1).random)
    try:
        batch = cut((await client.init_producer_id())[0], 0, [b"control"])
        first = await client.produce(stream, partition, batch)
        await until(
            lambda: client.produce(stream, partition, batch),
            "Kafka forgets the batch",
            300,
            every_s=0.05,
            holds=lambda result: result != first,
        )
    finally:
        await client.close()


async def check_other_bridges_find_old_batches(address, stage, monkeypatch):
    stream, ports = "searched", [await stage.bridge_port(address) for _ in range(2)]
    async with FakeEdge("edge-1", ports[0]) as one, FakeEdge("edge-1", ports[1]) as other, asyncio.timeout(90):
        producer_id = (await one.say_hello(stream)).producer_id
        first, second = cut(producer_id, 0, [b"a", b"b"]), cut(producer_id, 2, [b"c", b"d"])

        async def send(edge, batch):
            ack = await edge.send_and_wait(batch, stream=stream)
            return ack.error.code if ack.error else ack.offset, ack.may_be_duplicate

        assert await send(one, first) == (0, False)
        await kafka_forgets(address, stream)
        assert await send(other, first) == (0, False)
        assert await send(other, second) == (2, False)
        await kafka_forgets(address, stream)
        assert await send(one, cut(producer_id, 2, [b"c"])) == ("out_of_order_sequence_number", False), "a probe"
        assert await send(one, second) == (2, False)
        assert [record.value for record in await stage.read(address, stream)] == [b"a", b"b", b"c", b"d"]

        # A search that can't read everything still finds a batch at the end, and otherwise admits its doubt.
        monkeypatch.setattr(batch_search, "READ_BYTES_MAX", 1)
        monkeypatch.setattr(batch_search, "SCAN_KEPT_S", 0)
        monkeypatch.setattr(kafka_client, "FETCH_BYTES_MAX", 1)
        assert await send(one, cut(producer_id, 4, [b"e", b"f"])) == (4, False)
        assert await send(one, last := cut(producer_id, 6, [b"g", b"h"])) == (6, False)
        await kafka_forgets(address, stream)
        assert await send(other, last) == (6, False)
        new_id = (await one.say_hello(stream)).producer_id
        assert await send(one, cut(new_id, 0, [b"i"])) == (8, True)


async def check_returning_site(address, stage, monkeypatch, *, bridge_crashes, batch_is_deleted):
    """A site misses an acknowledgement, and returns to a new bridge after Kafka has forgotten its producer."""
    stream = f"seasonal-{bridge_crashes}-{batch_is_deleted}".lower()
    with capture_logs() as logs:
        site = InProcessRig(stage, logs)
        site.core = address
        bridge = await site.bridge(stream_partitions=2)
        with monkeypatch.context() as patched:
            acks = []
            patched.setattr(BatchIntake, "_send_ack", lambda _self, _edge, ack: acks.append(ack))
            if bridge_crashes:
                patched.setattr(ProgressTracker, "stored", lambda *_: None)
            async with site.edge(default_stream=stream) as edge:
                await edge.log.append([event(0, stream=stream, payload=b"autumn", event_time_ms=1_000)])
                await until(lambda: any(ack.error is None for ack in acks))
            await stop(bridge)
        partition = acks[-1].partition
        await kafka_forgets(address, stream, 1 - partition)
        if batch_is_deleted:
            await asyncio.to_thread(Core(str(address)).delete_before, stream, partition, 1)

        await site.bridge()
        is_unknown = bridge_crashes and batch_is_deleted
        async with site.edge(default_stream=stream) as edge:
            await until(lambda: edge.log.stats.events == 0)
            if is_unknown:
                await site.report(lambda report: report.possible_duplicates == 1)
        client = KafkaClient([address], request_timeout_ms=30_000, chance=Random(1).random)
        try:
            assert await client.end_offset(stream, partition) == 1 + is_unknown
        finally:
            await client.close()
        assert len(site.said("uplink.may_store_twice")) == is_unknown
