"""A bridge keeps Sparkplug births, and a consumer that never saw them resolves aliases."""

import asyncio
import pickle

import pytest
from structlog.testing import capture_logs

from tests.bridge.batches import TIME_MS
from tests.bridge.fake_edge import FakeEdge
from tests.support.waiting import until
from tidegate import Consumer, StreamPartition
from tidegate.errors import PayloadError
from tidegate_bridge.errors import CoreUnreachable
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.uplink import births
from tidegate_wire.records import RecordBatchBuilder
from tidegate_wire.sparkplug.births import BIRTHS_STREAM
from tidegate_wire.sparkplug.codec import encode
from tidegate_wire.sparkplug.message import Metric

DATA = ("NDATA", encode([Metric(None, "Int16", -12, alias=1)]))


def birth(name):
    return "NBIRTH", encode([Metric(name, "Int16", 0, alias=1)])


async def publish(port, edge, *messages, claims=None):
    async with FakeEdge(edge, port) as uplink:
        builder = RecordBatchBuilder((await uplink.say_hello("telemetry")).producer_id, 0, 0)
        for sequence, (kind, payload) in enumerate(messages, start=1):
            own = {"edge": claims or edge, "topic": f"spBv1.0/g/{kind}/n", "sequence": sequence, "received": TIME_MS}
            headers = [*own.items(), ("stream", "a user property")]
            builder.append(TIME_MS, b"n", payload, [(name.encode(), str(value).encode()) for name, value in headers])
        return await uplink.send_and_wait(builder.build())


async def check_aliases_resolve(core, port):
    """Offsets 0 to 4 are of plant-1, and 5 and 6 are of plant-2, whose node has the same name."""
    await publish(port, "plant-1", birth("old"), DATA, birth("new"), ("NDATA", b"\xff"), DATA)
    await publish(port, "plant-2", birth("other"), DATA)
    assert (await publish(port, "plant-2", birth("forged"), claims="plant-1")).error.code == "wrong_edge"
    async with Consumer("telemetry", core=str(core), start={0: 3}, sparkplug=True) as consumer:
        malformed, new, _, other = [await anext(consumer) for _ in range(4)]
        await consumer.seek(StreamPartition("telemetry", 0), 1)
        old = await anext(consumer)
    with pytest.raises(PayloadError, match="offset 3: the payload is not Sparkplug B"):
        malformed.sparkplug()
    found = [event.sparkplug().values for event in (old, pickle.loads(pickle.dumps(new)), other)]
    assert found == [{"old": -12}, {"new": -12}, {"other": -12}]


async def test_a_consumer_gets_the_birth_of_that_site_and_that_time(stage):
    core = await stage.core()
    await check_aliases_resolve(core, await stage.bridge_port(core))
    assert len(await stage.read(core, BIRTHS_STREAM)) == 3


async def test_events_pass_while_births_cannot_be_written(stage, monkeypatch):
    core, produce = await stage.core(), KafkaClient.produce

    async def failing(client, topic, *arguments):
        if topic == BIRTHS_STREAM:
            raise CoreUnreachable("the partition has no leader")
        return await produce(client, topic, *arguments)

    port = await stage.bridge_port(core)
    with monkeypatch.context() as patch, capture_logs() as logs:
        patch.setattr(KafkaClient, "produce", failing)
        assert (await publish(port, "plant-1", birth("m"), DATA)).error is None
        await until(lambda: any(line["event"] == "births_not_written" for line in logs), "the warning")
    while not await stage.read(core, BIRTHS_STREAM):  # noqa: ASYNC110 # the core notifies nobody
        await asyncio.sleep(0.05)


async def test_a_site_can_add_only_so_many_births(stage, monkeypatch):
    monkeypatch.setattr(births, "EDGE_BYTES_MAX", 1_000)
    core = await stage.core()
    port = await stage.bridge_port(core)
    await publish(port, "flooding", *[birth("m")] * 50)
    await publish(port, "quiet", birth("m"))
    assert [bool(record.value) for record in await stage.read(core, BIRTHS_STREAM)] == [True, True, False, True]
